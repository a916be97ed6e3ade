"""The input of a report: the contents of a run's files, any of which may be missing or incomplete.

The sections of a report take a `RunData`. It comes from `read_run` for a stored run, or from `collect_run_data` for a
model that has just been scored. Both give the same data, so a report can be written again later from the files alone.
"""

import csv
import dataclasses
import functools
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.evaluation.analysis.stored_predictions import read_pixels, read_with_alarms
from medvid.evaluation.results import MetricValue, Results, get_metric_name, read_results
from medvid.evaluation.results import ResultRow as ResultRow
from medvid.formatting import as_float, metric_name
from medvid.measuring.reasons import IMPLAUSIBLE, WITHHELD_PREFIX
from medvid.prediction.colours import palette, to_hex
from medvid.statistics.intervals import (
    PROPORTION_METRICS,
    clip_interval,
    fall_back_to_wilson,
    find_value_range,
    has_width,
    mean_interval,
    sample_std,
)
from medvid_core.arrays import Integers
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json
from medvid_core.metrics import ScoredCase
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

if TYPE_CHECKING:
    from medvid.evaluation.scored import Scored

Row = dict[str, Any]
TEXT_COLUMNS = ("case_id", "group_id", "problem", "doubtful", "adapted")
COUNT_COLUMNS = ("frames", "scored_frames")
_CLASS_COLUMN_PREFIXES = ("true", "predicted")  # prefixes of the columns that hold a class name, as in ``true/view``
_MIN_PATIENTS_FOR_INTERVAL = 3


@dataclass(frozen=True)
class RunData:
    """The contents of a run directory, with the results and columns that the report derives from them.

    A *row* holds the results of one case. A *column* is the name of one value of a metric, such as ``dice``,
    ``dice/lv`` or ``bland-altman/edv/bias``. To look up a column:

        run.values("dice")     its value for each scored case
        run.result("dice")     its value over all cases
        run.results            all columns over all cases, with their intervals and the baselines

    Attributes:
        directory: the run directory.
        record: see `StoredRun.record`.
        log: see `StoredRun.log`.
        rows: ``cases.csv``: ids and names of classes as text, everything else as numbers, NaN if undefined.
        splits: the case ids of each split.
        config: its settings, as YAML.
        overlays: ``overlays/index.json``.
        predictions: the predictions other than masks, with their ground truth.
        pixel_confusion: confusion matrix of the masks' pixels, [K,K], one row per true class; None if unknown.
        problem: why the predictions and the pixel counts could not be read.
    """

    directory: Path
    record: Mapping[str, Any]
    log: Sequence[Mapping[str, Any]] = ()
    rows: Sequence[Row] = ()
    splits: Mapping[str, Sequence[str]] = field(default_factory=dict)
    config: str = ""
    overlays: Sequence[Mapping[str, Any]] = ()
    predictions: Sequence[ScoredCase] = ()
    pixel_confusion: Integers | None = None
    problem: str = ""

    def with_rows(self, rows: Sequence[Mapping[Any, Any]]) -> RunData:
        """Return a copy with these rows: ids, names of classes and reasons as text, everything else as numbers."""
        class_columns = [
            f"{kind}/{output.name}"
            for output in self.outputs
            if task_of(output).exclusive
            for kind in _CLASS_COLUMN_PREFIXES
        ]
        reason_columns = {
            name for row in rows for name in row if name and name.startswith((WITHHELD_PREFIX, IMPLAUSIBLE))
        }
        text_columns = {*TEXT_COLUMNS, *class_columns, *reason_columns}
        return dataclasses.replace(self, rows=[_parse_row(row, text_columns) for row in rows])

    def with_predictions(self, predictions: Sequence[ScoredCase], pixels: Sequence[Integers]) -> RunData:
        """Return a copy with the predictions that have every output, and the sum of the cases' confusion matrices."""
        complete = [
            prediction
            for prediction in predictions
            if all(prediction.predicted[output.name].size for output in self.non_mask_outputs)
        ]
        return dataclasses.replace(
            self, predictions=complete, pixel_confusion=np.sum(pixels, axis=0) if pixels else None
        )

    @functools.cached_property
    def stored(self) -> StoredRun:
        """The `StoredRun` of the folder. It uses `record`, which is newer than the file while a run is in progress."""
        run = StoredRun(self.directory)
        run.record = dict(self.record)  # assigning these cached properties keeps the file from being read
        run.training_record = run.record
        return run

    @functools.cached_property
    def results(self) -> Results[ResultRow]:
        """The results of the model and of its baselines. Means over cases get a standard deviation and an interval."""
        patients = [_get_patient_id(row) for row in self.scored_rows]
        stored = read_results(self.record, self.metrics, self.outputs, patients)
        model_row, *causal_rows = stored.rows  # a model with a causal (online) mode has a second row for it
        values = {name: self._add_case_statistics(name, model_row[name]) for name in self.columns}
        baselines = dict(stored.baselines)
        if "constant" in baselines and task_of(self.outputs[0]).belongs_to == "pixel":
            baselines["constant"] = dataclasses.replace(baselines["constant"], label="best constant map")
        return dataclasses.replace(stored, rows=[ResultRow(model_row.label, values), *causal_rows], baselines=baselines)

    def _add_case_statistics(self, name: str, stored: MetricValue) -> MetricValue:
        """Add the deviation and a confidence interval to a stored value, if it is the mean of per-case values."""
        case_values = self.values(name)
        if not case_values:
            return stored
        mean = sum(case_values) / len(case_values)  # NaN for infinities of both signs, where fmean would raise
        value = stored if stored.is_defined else dataclasses.replace(stored, value=mean)
        is_binary = set(case_values) <= {0.0, 1.0}
        is_mean = math.isclose(mean, value.value, rel_tol=1e-6, abs_tol=1e-9)  # not so if pooled over all frames
        if len(case_values) < 2 or is_binary or not is_mean:  # the spread of the cases would say nothing useful
            return value
        value = dataclasses.replace(value, deviation=sample_std(case_values))
        if has_width(value.low, value.high):  # keep an interval that was stored with the result
            return value
        return self._add_interval(name, value)

    def _add_interval(self, name: str, value: MetricValue) -> MetricValue:
        """Add a confidence interval over patients to a mean over cases, unless there are too few patients."""
        values_by_patient: dict[str, list[float]] = {}
        for row in self.scored_rows:
            values_by_patient.setdefault(_get_patient_id(row), []).append(row.get(name, math.nan))
        value_range = find_value_range(self.values(name), self.higher_is_better(name))
        interval = clip_interval(mean_interval(values_by_patient), value_range)
        if self._is_proportion(name):
            interval = fall_back_to_wilson(interval, interval.groups)
        if interval.groups < _MIN_PATIENTS_FOR_INTERVAL:
            return value
        return dataclasses.replace(value, low=interval.low, high=interval.high)

    def _is_proportion(self, column: str) -> bool:
        """Return whether a column is a proportion: ``recall`` and ``recall/CLASS`` are, ``recall/count`` is not."""
        metric = get_metric_name(column)
        proportions = {metric}
        for output in self.outputs:
            for prefix in (metric, f"{metric}/{output.name}"):
                proportions |= {prefix, *(f"{prefix}/{name}" for name in output.classes)}
        return metric in PROPORTION_METRICS and column in proportions

    @property
    def metrics(self) -> dict[str, bool]:
        """Metric name → whether higher is better; the first is the headline."""
        return dict(self.record.get("metrics") or {})

    @functools.cached_property
    def headline(self) -> str:
        """Column of the first metric, for the first output if several have it; empty if there is none."""
        name = next(iter(self.metrics), "")
        output_columns = [f"{name}/{output.name}" for output in self.outputs]
        return next((column for column in (name, *output_columns) if column in self.columns), name)

    @functools.cached_property
    def scored_rows(self) -> list[Row]:
        """The rows of cases with an annotated frame. In a table without ``scored_frames``, all rows count."""
        return [row for row in self.rows if row.get("scored_frames", 1)]

    @functools.cached_property
    def outputs(self) -> list[OutputSpec]:
        """What the model predicts; records of older runs list only one segmentation."""
        data = self.record.get("dataset") or {}
        stored_outputs = [_parse_output(entry) for entry in data.get("outputs") or [] if isinstance(entry, Mapping)]
        known_outputs = [output for output in stored_outputs if task_of(output).name]
        classes = tuple(str(name) for name in data.get("classes") or [])
        return known_outputs or [OutputSpec(name="mask", task="segmentation", classes=classes)]

    @property
    def non_mask_outputs(self) -> list[OutputSpec]:
        """All outputs other than masks."""
        return list(list_non_mask_outputs(self.outputs))

    @property
    def mask_classes(self) -> list[str]:
        """Class names of the masks: one if binary, else background first; empty without masks."""
        masks = find_mask_output(self.outputs)
        return [] if masks is None else list(masks.classes)

    @property
    def absent_classes(self) -> list[str]:
        """The mask classes that are annotated in no scored case."""
        if self.pixel_confusion is None or len(self.mask_classes) < 2:
            return []
        return [label for label, count in zip(self.mask_classes, self.pixel_confusion.sum(1), strict=True) if not count]

    @property
    def has_masks(self) -> bool:
        """Whether masks are predicted."""
        return len(self.non_mask_outputs) < len(self.outputs)

    @functools.cached_property
    def columns(self) -> dict[str, None]:
        """The names of all result columns, as an ordered set."""
        names = [*(self.record.get("results") or {}), *(name for row in self.rows[:1] for name in row)]
        return dict.fromkeys(name for name in names if get_metric_name(name) in self.metrics)

    def colour(self, label: str) -> str | None:
        """Return the colour of a class, ``#rrggbb``; None if it is not a class. The background is black."""
        for output in self.outputs:
            if label in output.classes:
                offset = 0 if task_of(output).belongs_to == "pixel" else 1  # skip the colour of the background
                colours = palette(len(output.classes) + offset)[offset:]
                return to_hex(colours[output.classes.index(label)])
        return None

    def higher_is_better(self, name: str) -> bool:
        """Return whether larger values are better, for a metric or one of its columns."""
        return self.metrics.get(get_metric_name(name), True)

    def values(self, name: str) -> list[float]:
        """Return the defined values of a metric over the scored cases."""
        values = [row.get(name, math.nan) for row in self.scored_rows]
        return [value for value in values if isinstance(value, float) and not math.isnan(value)]

    def split_off_class(self, column: str) -> tuple[str, str]:
        """Split a column into the column over all classes, and the class: ``f1/lv`` → ``f1``, ``lv``.

        Other components stay: ``bland-altman/edv/bias`` → ``bland-altman/bias``, ``edv``. A column without a class is
        returned unchanged, with "".
        """
        metric, *components = column.split("/")
        output_names = [output.name for output in self.outputs] if len(self.outputs) > 1 else []
        kept_components = [metric]
        # With several outputs, the first component may name one. It is set aside, so that it is not taken for a class.
        if components and components[0] in output_names:
            kept_components.append(components.pop(0))
        remainder = "/".join(components)
        # A class name may itself contain a slash, so search the text for it, and try longer names first.
        for label in sorted(self.results.classes, key=len, reverse=True):
            before, separator, after = f"/{remainder}/".partition(f"/{label}/")
            if separator:
                kept_components += [text for text in (before.strip("/"), after.strip("/")) if text]
                return "/".join(kept_components), label
        return column, ""

    @property
    def ranking_criterion(self) -> str:
        """A description of the criterion that sorts cases from best to worst."""
        by_metric = bool(self.values(self.headline)) or not self.non_mask_outputs
        return metric_name(self.headline) if by_metric else task_of(self.non_mask_outputs[0]).fit_meaning

    def is_mean_over_cases(self, name: str) -> bool:
        """Return whether a value is the mean of per-case values that are not merely 0 or 1."""
        return not math.isnan(self.results.rows[0][name].deviation)

    def result(self, name: str) -> float:
        """Return a metric over all scored cases; NaN if undefined."""
        return self.results.rows[0][name].value

    @property
    def live_results(self) -> dict[str, float]:
        """The results of causal (online) prediction, without later frames; empty if the model has no such mode."""
        return {name: as_float(value) for name, value in (self.record.get("live") or {}).items()}


def _get_patient_id(row: Row) -> str:
    return str(row.get("group_id") or row.get("case_id"))


def _parse_output(entry: Mapping[str, Any]) -> OutputSpec:
    """Return an output as the record describes it."""

    def parse_numbers(key: str) -> tuple[float, ...]:
        return tuple(as_float(value) for value in entry.get(key) or ())

    classes = tuple(str(label) for label in entry.get("classes") or ())
    return OutputSpec(
        name=str(entry.get("name", "")),
        task=str(entry.get("task", "")),
        classes=classes,
        center=parse_numbers("center"),
        scale=parse_numbers("scale"),
        lesions=tuple(entry.get("lesions") or ()),
    )


def read_run(directory: Path) -> RunData:
    """Read a run directory; all files except its record may be missing.

    Raises:
        DataError: there is no readable record.
    """
    run = StoredRun(directory).require_run()
    try:
        record = run.record
    except DataError as error:  # its advice to remove a damaged record does not help a report
        raise DataError(f"{run / run.RECORD} cannot be read: {error.__cause__ or error}") from error
    rows = list(run.table()) if (run / run.CASES).exists() else []
    return _read_predictions(_read_files(run, record).with_rows(rows))


def _read_predictions(run: RunData) -> RunData:
    """Add what ``cases.csv``, ``frames.csv`` and ``pixels.csv`` hold; damage is a `problem`, never an error."""
    masks = find_mask_output(run.outputs)
    try:
        pixels = read_pixels(run.directory, masks) if masks and (run.directory / StoredRun.PIXELS).is_file() else {}
        has_predictions = bool(run.non_mask_outputs and run.rows)
        predictions = read_with_alarms(run.directory, run.non_mask_outputs, run.record) if has_predictions else []
        return run.with_predictions(predictions, list(pixels.values()))
    except (DataError, KeyError, IndexError, TypeError, ValueError, csv.Error) as error:
        return dataclasses.replace(run, problem=str(error) or type(error).__name__)


def _read_files(run: StoredRun, record: Mapping[str, Any]) -> RunData:
    """Read the files of a run, or of an evaluation, beside its record and table; any of them may be missing."""
    try:
        splits = run.splits
    except DataError:
        splits = {}
    try:
        overlays = parse_json(_read_text(run / "overlays" / "index.json"))
    except ValueError:
        overlays = []
    return RunData(
        directory=run.path,
        record=record,
        log=run.log,
        splits=splits,
        config=_read_text(run / run.CONFIG),
        overlays=overlays if isinstance(overlays, list) else [],
    )


def collect_run_data(scored: Scored, overlays: Sequence[Mapping[str, Any]] = ()) -> RunData:
    """Return what a report needs about a model that was just scored, in the form returned by `read_run`.

    Args:
        scored: the model.
        overlays: the overlays that were written, see `medvid.reports.overlay.write_overlays`.
    """
    record = scored.record
    if not scored.trained:
        # The record of an evaluation: add the entries that the report expects from the record of a training run.
        dataset = record["dataset"]
        is_training_dataset = bool(dataset.get("of_the_run"))
        record = {**record, "metrics": dict(scored.metrics), "split": dataset["split"] if is_training_dataset else ""}
    columns = dict.fromkeys(name for row in scored.rows for name in row)
    run = dataclasses.replace(_read_files(StoredRun(scored.folder), record), overlays=overlays)
    run = run.with_rows([{name: row.get(name, "") for name in columns} for row in scored.rows])
    predictions = [row.scored for row in scored.rows if row["scored_frames"] and row.scored is not None]
    return run.with_predictions(predictions, [row.pixels for row in scored.rows if row.pixels is not None])


def _read_text(path: Path) -> str:
    return path.read_text("utf-8", errors="replace") if path.exists() else ""


def _parse_row(row: Mapping[str | None, Any], text_columns: Collection[str]) -> Row:
    """Return a row with its ``text_columns`` as text, counts as integers, and all other values as floats."""
    typed: Row = {}
    for name, value in row.items():
        if name is None:  # the key under which `csv.DictReader` collects cells beyond the header
            continue
        if name in text_columns:
            typed[name] = value or ""
        else:
            number = as_float(value)
            is_count = name in COUNT_COLUMNS and not math.isnan(number)
            typed[name] = int(number) if is_count else number
    return typed
