"""Extract the predictions for a CardioBench task from the tables that training, evaluation or prediction wrote.

CardioBench is a benchmark for echocardiography that scores CSV files with fixed columns. Each of its *tasks* asks for a
number (such as the ejection fraction), a yes-or-no *finding* (such as an atrial septal defect), or the view.

The command reads medvid's table with `read_results`. It has a row for each *case*, which is a video or a study, a
column ``predicted/NAME`` for each number, and a column ``p/OUTPUT/CLASS`` for each probability::

    case_id,predicted/ef,p/asd/no,p/asd/yes
    a01,57.3,0.9,0.1

One of three functions converts it. Their argument ``columns`` holds those that the user has named with ``--column``;
if it is empty, the columns are found by their names.

===========================  ==========================================================
function                     CardioBench's columns
===========================  ==========================================================
`get_numeric_predictions`    ``TASK_pred``, in % or cm
`get_binary_predictions`     ``task_pred`` (0 or 1) and ``prob_task``
`get_view_predictions`       ``view_pred``, and ``prob_VIEW`` for each of five views
===========================  ==========================================================
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from medvid.evaluation.analysis.stored_predictions import read_scored
from medvid.evaluation.mapping.units import infer_unit_from_range
from medvid.formatting import as_float
from medvid.measuring.quantities import find_quantity, split_unit
from medvid.measuring.readings import validate_value
from medvid.measuring.vocabulary import find_term
from medvid.runs.model_warnings import describe_prediction_unit
from medvid.statistics.decisions import YOUDEN
from medvid_clinic.cardiobench.formats import FINDINGS, VIEWS, parse_view
from medvid_clinic.datasets.echonet_lvh import POINTS
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.io.tables import read_rows
from medvid_core.runs.stored import StoredRun
from medvid_standard.metrics.point_distances import compute_line_lengths

Predictions = dict[str, dict[str, Any]]
"""Case id → CardioBench's columns, such as ``{"a01": {"asd_pred": 0, "prob_asd": 0.1}}``."""

_POSITIVE_CLASS_NAMES = ("1", "yes", "true", "positive", "present")
_MAX_PROBABILITY = 1 + 1e-4  # allows for rounding in a sum of probabilities
_MM_PER_CM = 10


@dataclass(frozen=True)
class ResultTable:
    """The predictions in a folder of results.

    Attributes:
        folder: the folder of results.
        record: the JSON record of the run or evaluation; empty for the output of ``predict``.
        rows: one for each video or study that has a prediction.
        is_unpooled: whether the rows are single videos, although the model pools (combines) those of a study.
        notes: messages for the user, collected while predictions are extracted.
    """

    folder: Path
    record: Mapping[str, Any]
    rows: Sequence[Mapping[str, str]]
    is_unpooled: bool
    notes: list[str] = field(default_factory=list)

    def list_columns(self, prefix: str) -> list[str]:
        """Return the columns with a prefix, such as ``p`` or ``predicted``."""
        return [name for name in self.rows[0] if name.startswith(f"{prefix}/")]

    def sum_columns(self, columns: Sequence[str]) -> dict[str, float]:
        """Return the sum of some columns by case id, where it is a number. ConfigError: there is no such column."""
        for column in columns:
            if column not in self.rows[0] or column.startswith("true/"):
                available = join_truncated([*self.list_columns("p"), *self.list_columns("predicted")], 20)
                raise ConfigError(f"--column {column}: {self.folder} has no such prediction. It has: {available}.")
        sums = {row["case_id"]: math.fsum(as_float(row[column]) for column in set(columns)) for row in self.rows}
        return {case_id: value for case_id, value in sums.items() if math.isfinite(value)}


def read_results(folder: Path, is_per_study: bool) -> ResultTable:
    """Read a folder of results. For pooled predictions, the single videos are read unless ``is_per_study``.

    Raises:
        DataError: the folder holds no predictions, or those of several models.
    """
    run = StoredRun(folder)
    case_rows = _read_case_rows(run, folder)
    video_rows = [] if is_per_study else _read_videos_of_studies(folder, case_rows)
    record = run.evaluation_record or run.training_record
    if video_rows:
        note = "Each video has its own, uncalibrated prediction, not that of its study."
        return ResultTable(folder, record, video_rows, is_unpooled=True, notes=[note])
    return ResultTable(folder, record, case_rows, is_unpooled=False)


def _read_case_rows(run: StoredRun, folder: Path) -> Sequence[Mapping[str, str]]:
    """Return the rows of the cases that did not fail, from the table of a run, an evaluation or ``predict``."""
    candidates = (run / run.CASES, folder / "predictions.csv")
    table = next((path for path in candidates if path.is_file()), None)
    rows = [row for row in read_rows(table) if not row.get("problem")] if table else []
    if not rows:
        raise DataError(f"{folder} holds no predictions. Name the folder of a finished run, of evaluate or of predict.")
    if len({row.get("model") for row in rows}) > 1:
        raise DataError(f"{table} mixes the predictions of several models. Predict again with a new --out.")
    return rows


def _read_videos_of_studies(folder: Path, case_rows: Sequence[Mapping[str, str]]) -> Sequence[Mapping[str, str]]:
    """Return a row for each video of the pooled studies; no rows if the model does not pool.

    These are in ``clips.csv``, which lies in the subfolder that a study's row names, or else in ``folder`` itself.
    """
    tables = dict.fromkeys(folder / row.get("folder", "") / "clips.csv" for row in case_rows)
    return [row for table in tables if table.is_file() for row in read_rows(table)]


def _find_task_column(results: ResultTable, task: str) -> str:
    """Return the only column whose name matches a task."""
    candidates = results.list_columns("p" if task in FINDINGS else "predicted")
    # `find_term` maps all spellings of a clinical term to one entry.
    matches = [column for column in candidates if find_term(_get_column_subject(column)) == find_term(task)]
    if len(matches) != 1:
        raise ConfigError(
            f"It is not clear which column of {results.folder} predicts {task}. Name it with --column; several classes "
            f"are added up. The model's predictions: {join_truncated(candidates, 20) or 'none of this kind'}."
        )
    return matches[0]


def _get_column_subject(column: str) -> str:
    """Return what a column predicts: ``asd`` for both ``p/asd/yes`` and ``p/label/asd``. A unit is left out."""
    *_, parent, last = column.split("/")
    if last.lower() in _POSITIVE_CLASS_NAMES:
        return parent
    name, _unit = split_unit(last)
    return name


# -- Numbers -----------------------------------------------------------------------------------------------------------


def get_numeric_predictions(results: ResultTable, task: str, columns: Sequence[str]) -> Predictions:
    """Return the number that a task asks for, in % or cm.

    A model may predict it directly. A model trained on EchoNet-LVH instead predicts the two ends of each measured line
    (the output `POINTS`, with classes such as ``TASK_start``), and the number is their distance.
    """
    is_line_length = f"{task}_start" in POINTS.classes
    has_predicted_points = "mm/row" in results.rows[0]  # the column of the pixel spacing, which comes with points
    if is_line_length and has_predicted_points and not columns:
        values = _measure_lengths(results, task)
    else:
        model_values = results.sum_columns(columns or [_find_task_column(results, task)])
        values = _convert_units(results, task, model_values)
    _note_implausible_values(results, task, values)
    return {case_id: {f"{task}_pred": value} for case_id, value in values.items()}


def _note_implausible_values(results: ResultTable, task: str, values: Mapping[str, float]) -> None:
    quantity = find_quantity(task)
    if not quantity:  # medvid knows no plausible range for it
        return
    rejection_reasons = [validate_value(quantity.name, value).reason for value in values.values()]
    num_implausible = sum(1 for reason in rejection_reasons if reason)
    if num_implausible:
        results.notes.append(
            f"{num_implausible} of {len(values)} predictions are implausible; they stay, so that they are scored."
        )


def _convert_units(results: ResultTable, task: str, values: Mapping[str, float]) -> dict[str, float]:
    """Convert predictions to % or cm. Tables hold them in the model's unit, which is inferred from their median."""
    median = float(np.median([*values.values()])) if values else math.nan
    unit, factor = infer_unit_from_range(task, median)
    if factor != 1:
        results.notes.append(
            f"Judged by their median, {median:.3g}, the predictions' unit is {unit}: they are multiplied by {factor:g}."
        )
    return {case_id: value * factor for case_id, value in values.items()}


def _measure_lengths(results: ResultTable, line: str) -> dict[str, float]:
    """Return the length in cm of a line between predicted points, in the first annotated frame of each case."""
    if not results.record:
        raise DataError("Predicted points do not say in which frame to measure. Use the folder that evaluate writes.")
    results.notes.append("Lengths are measured between predicted points; frame and scale come from the annotation.")
    lengths_cm = {}
    for case in read_scored(results.folder, [POINTS]):
        predicted = compute_line_lengths(POINTS, case, case.predicted[POINTS.name])[line]
        annotated = compute_line_lengths(POINTS, case, case.true_frames[POINTS.name])[line]
        measured_mm = predicted[~np.isnan(annotated)]
        if len(measured_mm) and not np.isnan(case.spacing).any():
            lengths_cm[case.case_id] = float(measured_mm[0]) / _MM_PER_CM
    return lengths_cm


# -- Findings ----------------------------------------------------------------------------------------------------------


def get_binary_predictions(
    results: ResultTable, task: str, columns: Sequence[str], threshold: float | None
) -> Predictions:
    """Return the probability of a finding and the binary decision. Without a threshold, the calibrated one is used.

    Raises:
        ConfigError: the columns are ambiguous or hold no probability, or there is no threshold.
    """
    columns = columns or [_find_task_column(results, task)]
    values = results.sum_columns(columns)
    if not all(0 <= p <= _MAX_PROBABILITY for p in values.values()):
        raise ConfigError(f"--column: {' + '.join(columns)} is not between 0 and 1, so it is no probability.")
    if threshold is None:
        cutoff = _find_calibrated_threshold(results, columns)
        origin = f"{YOUDEN} on validation cases"
    else:
        cutoff = threshold
        origin = "--threshold"
    results.notes.append(f"A prediction is positive if {' + '.join(columns)} is at least {cutoff:.4g} ({origin}).")
    column_name = task.lower()
    return {
        case_id: {f"{column_name}_pred": int(p >= cutoff), f"prob_{column_name}": min(p, 1.0)}
        for case_id, p in values.items()
    }


def _find_calibrated_threshold(results: ResultTable, columns: Sequence[str]) -> float:
    """Return the threshold that ``calibrate`` chose on validation cases, by Youden's index, for these probabilities.

    The record lists a calibration for each output. Its ``answers`` say whether it was fitted on videos or on studies::

        {"output": "asd", "answers": "…", "thresholds": {"yes": {YOUDEN: 0.31, …}}}

    A threshold applies only to its own column, and only if the videos are pooled as they were for the calibration.
    """
    model = results.record.get("model", {})
    calibrations = () if results.is_unpooled else model.get("calibration", ())
    for calibration in calibrations:
        for label, threshold in _get_thresholds(results.record, calibration).items():
            if list(columns) != [f"p/{calibration['output']}/{label}"]:
                continue
            is_pooled_alike = calibration["answers"] == describe_prediction_unit(model["pooling"])
            if is_pooled_alike:
                return threshold
    if model.get("calibration"):
        raise ConfigError(
            f"The model has no threshold from validation for {' + '.join(columns)}: merged classes and differently "
            "pooled predictions have none. Choose one on validation cases, and give it with --threshold."
        )
    raise ConfigError(
        "CardioBench scores only the decision, 0 or 1, and these results hold no threshold from validation. Give one "
        "with --threshold, or run medvid-run calibrate RUN and evaluate the calibrated model."
    )


def _get_thresholds(record: Mapping[str, Any], calibration: Mapping[str, Any]) -> dict[str, float]:
    """Return the threshold of each class in a calibration.

    An evaluation may map the model's classes to those of another data set. The thresholds then take the new names:
    ``{"mild": ["grade1"], "severe": ["grade2", "grade3"]}`` gives "mild" the threshold of "grade1", and "severe" none.
    """
    thresholds = {label: float(rules[YOUDEN]) for label, rules in calibration["thresholds"].items()}
    output_mapping = record.get("mapping", {}).get("outputs", {}).get(calibration["output"])
    if output_mapping is None:
        return thresholds
    mapped_thresholds = {}
    for mapped_name, class_mapping in output_mapping["classes"].items():
        for label, threshold in thresholds.items():
            is_only_this_class = class_mapping["model"] == [label]
            if is_only_this_class:
                mapped_thresholds[mapped_name] = threshold
    return mapped_thresholds


# -- Views -------------------------------------------------------------------------------------------------------------


def get_view_predictions(results: ResultTable, columns: Sequence[str]) -> Predictions:
    """Return the probabilities of CardioBench's five views, not renormalised: it takes the remainder as ``Other``.

    Raises:
        ConfigError: no output, or more than one, has such classes.
    """
    view_by_column = {column: _parse_column_view(column) for column in columns or results.list_columns("p")}
    outputs = {_get_output_name(column) for column, view in view_by_column.items() if view}
    if len(outputs) != 1:
        raise ConfigError(
            f"The task view needs one output with classes such as {', '.join(VIEWS)}, not {len(outputs)}."
        )
    (view_output,) = outputs
    other_columns = [
        column for column, view in view_by_column.items() if not view and _get_output_name(column) == view_output
    ]
    if other_columns:
        results.notes.append(f"These classes count as Other: {', '.join(other_columns)}.")

    probabilities_by_view = {}  # view → case id → probability
    for view in VIEWS:
        view_columns = [column for column in view_by_column if view_by_column[column] == view]
        probabilities_by_view[view] = results.sum_columns(view_columns)
    complete_case_ids = results.sum_columns(list(view_by_column)).keys()  # those with a number in every column
    return {
        case_id: _build_view_row({view: probabilities_by_view[view][case_id] for view in VIEWS})
        for case_id in complete_case_ids
    }


def _get_output_name(column: str) -> str:
    """Return OUTPUT of a column ``p/OUTPUT/CLASS``."""
    return column.split("/")[1]


def _parse_column_view(column: str) -> str:
    """Return the view that a column's class stands for, such as that of ``p/view/a4c``; empty if there is none."""
    if column.endswith("/4"):  # `parse_view` takes "4" for the four-chamber view, but here it is only a class number
        return ""
    class_name = column.rpartition("/")[2]
    return parse_view(class_name)


def _build_view_row(probability_by_view: Mapping[str, float]) -> dict[str, Any]:
    """Return CardioBench's columns for one case: the most probable view, and the probability of each."""
    with_other = {**probability_by_view, "Other": 1 - sum(probability_by_view.values())}
    return {
        "view_pred": max(with_other, key=with_other.__getitem__),
        **{f"prob_{view}": p for view, p in probability_by_view.items()},
    }
