"""Find the answer to one of CardioBench's tasks in the tables of a run, an evaluation or predictions."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from medvid.evaluation.analysis.finished import read_scored
from medvid.evaluation.mapping.units import unit_by_range
from medvid.formatting import as_float
from medvid.measuring import gate
from medvid.measuring.quantities import quantity, split_unit
from medvid.measuring.vocabulary import term
from medvid.runs.cautions import answers_for
from medvid.statistics.decisions import YOUDEN
from medvid_clinic.cardiobench.formats import FINDINGS, VIEWS, view_named
from medvid_clinic.datasets.echonet_lvh import POINTS
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.io.tables import read_rows
from medvid_core.runs.stored import StoredRun
from medvid_standard.metrics.point_distances import lengths

Answers = dict[str, dict[str, Any]]
"""Case id → CardioBench's columns, without the key."""

_YES = ("1", "yes", "true", "positive", "present")


@dataclass(frozen=True)
class Results:
    """What a command has written.

    Attributes:
        folder: where.
        record: of the run or evaluation; empty for predictions.
        rows: one for each video or study that got an answer.
        unpooled: whether these are the single videos behind pooled answers.
        notes: what the user should know about the answers taken so far.
    """

    folder: Path
    record: Mapping[str, Any]
    rows: Sequence[Mapping[str, str]]
    unpooled: bool
    notes: list[str] = field(default_factory=list)

    def columns(self, kind: str) -> list[str]:
        """Return the columns that begin with a word, such as ``p`` or ``predicted``."""
        return [name for name in self.rows[0] if name.startswith(f"{kind}/")]

    def values(self, columns: Sequence[str]) -> dict[str, float]:
        """Return the sum of some columns by case id, where it is a number. ConfigError: there is no such column."""
        for column in columns:
            if column not in self.rows[0] or column.startswith("true/"):
                known = few([*self.columns("p"), *self.columns("predicted")], 20)
                raise ConfigError(f"--column {column}: {self.folder} has no such prediction. It has: {known}.")
        sums = {row["case_id"]: math.fsum(as_float(row[column]) for column in set(columns)) for row in self.rows}
        return {name: value for name, value in sums.items() if math.isfinite(value)}


def read_results(folder: Path, of_studies: bool) -> Results:
    """Read a folder of results; of pooled answers the single videos, unless ``of_studies``.

    Raises:
        DataError: it holds no answers, or those of several models.
    """
    run = StoredRun(folder)
    table = next((path for path in (run / run.CASES, folder / "predictions.csv") if path.is_file()), None)
    rows = [row for row in read_rows(table) if not row.get("problem")] if table else []
    if not rows:
        raise DataError(f"{folder} holds no answers. Name the folder of a finished run, of evaluate or of predict.")
    if len({row.get("model") for row in rows}) > 1:
        raise DataError(f"{table} mixes the predictions of several models. Predict again with a new --out.")
    places = dict.fromkeys(folder / row.get("folder", "") / "clips.csv" for row in rows)
    clips = [row for path in places if not of_studies and path.is_file() for row in read_rows(path)]
    record = run.evaluation_record or run.training_record
    notes = ["each video has its own, uncalibrated answer, not that of its study"] if clips else []
    return Results(folder, record, clips or rows, bool(clips), notes)


def _column(results: Results, task: str) -> str:
    """Return the one column whose name says that it answers a task."""
    offered, found = results.columns("p" if task in FINDINGS else "predicted"), []
    for column in offered:
        *_, before, last = column.split("/")
        if term(before if last.lower() in _YES else split_unit(last)[0]) == term(task):
            found.append(column)
    if len(found) != 1:
        raise ConfigError(
            f"It is not clear which column of {results.folder} answers {task}. Name it with --column; several classes "
            f"are added up. The model's answers: {few(offered, 20) or 'none of this kind'}."
        )
    return found[0]


def numbers(results: Results, task: str, columns: Sequence[str]) -> Answers:
    """Return a predicted number or, from a model of points on EchoNet-LVH, the length of a line in cm."""
    if not columns and f"{task}_start" in POINTS.classes and "mm/row" in results.rows[0]:
        values = _lengths(results, task)
    else:
        values = _converted(results, task, results.values(columns or [_column(results, task)]))
    known = quantity(task)
    if doubtful := sum(bool(gate.judged(known.name, value).reason) for value in values.values()) if known else 0:
        results.notes.append(f"{doubtful} of {len(values)} answers are implausible; they stay, so that they are scored")
    return {name: {f"{task}_pred": value} for name, value in values.items()}


def _converted(results: Results, task: str, values: Mapping[str, float]) -> dict[str, float]:
    """Return numbers in % or cm. Tables hold them in the model's unit, whatever that of the data."""
    median = float(np.median([*values.values()])) if values else math.nan
    unit, size = unit_by_range(task, median)
    if size != 1:
        results.notes.append(
            f"judged by their median, {median:.3g}, the answers' unit is {unit}: multiplied by {size:g}"
        )
    return {name: value * size for name, value in values.items()}


def _lengths(results: Results, line: str) -> dict[str, float]:
    if not results.record:
        raise DataError("Predicted points do not say in which frame to measure. Use the folder that evaluate writes.")
    results.notes.append("lengths are measured between predicted points; frame and scale come from the annotation")
    found = {}
    for case in read_scored(results.folder, [POINTS]):
        predicted, true = (lengths(POINTS, case, of[POINTS.name])[line] for of in (case.predicted, case.true_frames))
        if len(measured := predicted[~np.isnan(true)]) and not np.isnan(case.spacing).any():
            found[case.case_id] = float(measured[0]) / 10
    return found


def decisions(results: Results, task: str, columns: Sequence[str], threshold: float | None) -> Answers:
    """Return the probability of a finding, and 1 if it reaches the threshold; None: the one from validation.

    Raises:
        ConfigError: the columns are unclear or no probability, or there is no threshold.
    """
    columns = columns or [_column(results, task)]
    values = results.values(columns)
    if not all(0 <= p <= 1 + 1e-4 for p in values.values()):
        raise ConfigError(f"--column: {' + '.join(columns)} is not between 0 and 1, so it is no probability.")
    origin = f"{YOUDEN} on validation cases" if threshold is None else "--threshold"
    cut = _from_validation(results, columns) if threshold is None else threshold
    results.notes.append(f"positive if {' + '.join(columns)} is at least {cut:.4g} ({origin})")
    word = task.lower()
    return {name: {f"{word}_pred": int(p >= cut), f"prob_{word}": min(p, 1.0)} for name, p in values.items()}


def _from_validation(results: Results, columns: Sequence[str]) -> float:
    """Return the threshold that ``calibrate`` chose, if it was chosen for these very probabilities."""
    model = results.record.get("model", {})
    for fit in () if results.unpooled else model.get("calibration", ()):
        for label, cut in _thresholds(results.record, fit).items():
            if [f"p/{fit['output']}/{label}"] == list(columns) and fit["answers"] == answers_for(model["pooling"]):
                return cut
    if model.get("calibration"):
        raise ConfigError(
            f"The model has no threshold from validation for {' + '.join(columns)}: merged classes and differently "
            "pooled answers have none. Choose one on validation cases, and give it with --threshold."
        )
    raise ConfigError(
        "CardioBench scores only the decision, 0 or 1, and these results hold no threshold from validation. Give one "
        "with --threshold, or run medvid-run calibrate RUN and evaluate the calibrated model."
    )


def _thresholds(record: Mapping[str, Any], fit: Mapping[str, Any]) -> dict[str, float]:
    """Return the thresholds of a calibration under the names that its classes have after a mapping."""
    own = {label: float(rules[YOUDEN]) for label, rules in fit["thresholds"].items()}
    pair = record.get("mapping", {}).get("outputs", {}).get(fit["output"])
    if pair is None:
        return own
    return {name: own[label] for name, sides in pair["classes"].items() for label in own if sides["model"] == [label]}


def views(results: Results, columns: Sequence[str]) -> Answers:
    """Return the probabilities of CardioBench's five views as they are: it takes what is left for ``Other``.

    Raises:
        ConfigError: no output, or more than one, has such classes.
    """
    named = {column: view_named(column.rpartition("/")[2]) for column in columns or results.columns("p")}
    named = {column: "" if column.endswith("/4") else view for column, view in named.items()}  # a number is no name
    outputs = {column.split("/")[1] for column, view in named.items() if view}
    if len(outputs) != 1:
        raise ConfigError(
            f"The task view needs one output with classes such as {', '.join(VIEWS)}, not {len(outputs)}."
        )
    if other := [column for column, view in named.items() if not view and column.split("/")[1] in outputs]:
        results.notes.append(f"counted as Other: {', '.join(other)}")
    sums = {view: results.values([column for column in named if named[column] == view]) for view in VIEWS}
    found: Answers = {}
    for name in results.values(list(named)):
        five = {view: sums[view][name] for view in VIEWS}
        six = {**five, "Other": 1 - sum(five.values())}
        found[name] = {"view_pred": max(six, key=six.__getitem__), **{f"prob_{view}": p for view, p in five.items()}}
    return found
