"""The record of results. Its rows are runs, folds or models, and every table of metrics is a view of it.

A value is named by its metric, such as ``dice``, or by a part of the metric, such as ``dice/lv``. The views are in
`medvid.reports.result_tables`.
"""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from medvid.formatting import as_float
from medvid.statistics.intervals import Estimate, deviation, has_width
from medvid_core.specs import OutputSpec

BASELINES = {
    "untrained": "untrained network",
    "constant": "constant prediction",
    "position": "position in the video",
    "single-frames": "prediction from single frames",
    "carry-forward": "last value carried forward",
    "trend": "straight line through earlier values",
    "mixed-model": "mixed model of earlier values",
}
"""The labels of the baselines, by the names under which they are stored."""

OF_THE_MODEL = ("untrained", "single-frames")
"""The baselines that differ between models, and that look at the video."""

SMALL = 10
"""A result on fewer patients gets a caution."""


@dataclass(frozen=True)
class Value(Estimate):
    """The result of a row in one metric. Whatever is unknown or undefined is NaN.

    Attributes:
        value: over all test cases; for several seeds, their mean.
        low: lower end of the 95 % interval over patients.
        high: its upper end.
        patients: their number.
        of_seeds: the value of each run.
        method: how the interval was computed.
        deviation: the standard deviation (n - 1) of the seeds, folds or cases whose mean the value is.
    """

    value: float = math.nan
    low: float = math.nan
    high: float = math.nan
    patients: int = 0
    of_seeds: tuple[float, ...] = ()
    method: str = ""
    deviation: float = math.nan

    @property
    def is_defined(self) -> bool:
        """Whether there is a number."""
        return not math.isnan(self.value)


@dataclass(frozen=True)
class Difference(Estimate):
    """A row's value minus that of the reference row, on the same cases.

    Attributes:
        difference: of the two values.
        low: lower end of the 95 % interval over patients; NaN if there is none.
        high: its upper end.
        p_value: of the permutation test over patients, two-sided; NaN if the test is impossible.
        p_holm: the same, corrected by Holm for comparing several models.
        patients: their number.
        discordant: number of patients for whom the two differ.
    """

    difference: float
    low: float
    high: float
    p_value: float
    p_holm: float
    patients: int
    discordant: int


@dataclass(frozen=True)
class Row:
    """The results of a run, a fold, a model or a baseline. ``row[name]`` is undefined if it lacks that value.

    Attributes:
        label: its name in tables and pictures.
        values: by name.
        differences: from the reference row, by name; empty if the row is compared with none.
    """

    label: str
    values: Mapping[str, Value]
    differences: Mapping[str, Difference] = field(default_factory=dict)

    def __getitem__(self, name: str) -> Value:
        return self.values.get(name, Value())

    @property
    def numbers(self) -> dict[str, float]:
        """The values without their intervals."""
        return {name: value.value for name, value in self.values.items()}

    def to_dict(self) -> dict[str, dict[str, Any]]:
        """Return the values with the fields that ``cv.json`` and ``comparison.json`` hold."""
        stored = ("value", "low", "high", "patients", "of_seeds", "method", "note")
        return {name: {key: getattr(value, key) for key in stored} for name, value in self.values.items()}


@dataclass(frozen=True, kw_only=True)
class Results[RowT_co: Row]:
    """Rows of results in the same metrics.

    Attributes:
        rows: the runs, folds or models. The main result comes first.
        baselines: what simpler answers reach on the same cases, by their names in `BASELINES`.
        metrics: whether higher is better, for each metric; the headline comes first.
        outputs: what is predicted.
        cases: number of scored cases.
        patients: number of their patients.
    """

    rows: Sequence[RowT_co]
    baselines: Mapping[str, Row] = field(default_factory=dict)
    metrics: Mapping[str, bool]
    outputs: Sequence[OutputSpec]
    cases: int
    patients: int

    @property
    def rows_and_baselines(self) -> list[Row]:
        """The rows, followed by the baselines."""
        return [*self.rows, *self.baselines.values()]

    @functools.cached_property
    def names(self) -> list[str]:
        """The names of the first row's values, each metric followed by its parts."""
        return [name for metric in self.metrics for name in self.rows[0].values if metric_of(name) == metric]

    @functools.cached_property
    def main(self) -> list[str]:
        """The names that are not parts. A metric of several outputs has one for each, such as ``mae/ef``."""
        unnamed = [metric for metric in self.metrics if metric not in self.names]
        of_outputs = {f"{metric}/{output.name}" for metric in unnamed for output in self.outputs}
        return [name for name in self.names if name in self.metrics or name in of_outputs]

    @property
    def headline(self) -> str:
        """The name of the first value; empty if there is none."""
        return next(iter(self.main), "")

    @property
    def classes(self) -> list[str]:
        """The classes and numbers for which metrics may have parts."""
        several = [output for output in self.outputs if len(output.classes) > 1]
        return list(dict.fromkeys(label for output in several for label in output.classes))

    def list_class_parts(self, name: str) -> dict[str, str]:
        """Return class → name for the classes in which a value is also given: ``dice`` has ``lv`` → ``dice/lv``."""
        return {label: f"{name}/{label}" for label in self.classes if f"{name}/{label}" in self.names}

    def find_unit(self, name: str) -> str:
        """Return the unit of a distance, which a part with the same value states: ``hd95/mm``. Empty for others."""
        values = self.rows[0]
        units = (unit for unit in ("mm", "pixels") if values[f"{name}/{unit}"].is_defined)
        return next((unit for unit in units if math.isclose(values[f"{name}/{unit}"].value, values[name].value)), "")

    def is_redundant(self, name: str) -> bool:
        """Whether a part tells a reader nothing: it repeats a value to state its unit, or counts no undefined case."""
        whole, _, part = name.rpartition("/")
        if not whole or part in self.classes:
            return False
        return part == self.find_unit(whole) or (part == "undefined" and not any(row[name].value for row in self.rows))

    def is_higher_better(self, name: str) -> bool:
        """Whether larger values of a metric, or of its part, are better."""
        return self.metrics.get(metric_of(name), True)

    def beats(self, one: Row, other: Row) -> bool:
        """Whether one row has a better headline value than another; false if either is undefined."""
        return is_better(one[self.headline].value, other[self.headline].value, self.is_higher_better(self.headline))

    def beats_clearly(self, one: Row, baseline: Row) -> bool:
        """Whether the whole interval of a row's headline value is better than a baseline's value.

        Without an interval, as when all patients score alike, the value decides if there are enough patients.
        """
        if not self.beats(one, baseline):
            return False
        value = one[self.headline]
        if not has_width(value.low, value.high):
            return self.patients >= SMALL
        return not value.low <= baseline[self.headline].value <= value.high

    def doubt_lead(self, one: Row, baseline: Row) -> str:
        """Return the words between a row and a baseline in a caution; empty for a clear lead, or without values."""
        if not (one[self.headline].is_defined and baseline[self.headline].is_defined):
            return ""
        if not self.beats(one, baseline):
            return "does not beat"
        return "" if self.beats_clearly(one, baseline) else "may be no better than"

    @property
    def strongest_baseline(self) -> Row | None:
        """The baseline with the best headline value; None if none has one."""
        scored = [row for row in self.baselines.values() if row[self.headline].is_defined]
        choose = max if self.is_higher_better(self.headline) else min
        return choose(scored, key=lambda row: row[self.headline].value, default=None)


def is_better(value: float, other: float, is_higher_better: bool) -> bool:
    """Whether a value is better than another by more than the rounding of float32; false if either is undefined."""
    if math.isclose(value, other, rel_tol=1e-6, abs_tol=1e-12):
        return False
    return value > other if is_higher_better else value < other


def metric_of(name: str) -> str:
    """Return the metric of a value's name: ``dice`` for ``dice/lv``."""
    return name.partition("/")[0]


def average_rows(label: str, rows: Sequence[Row]) -> Row:
    """Return the mean of some rows with its standard deviation. A row counts where its value is defined."""
    names = dict.fromkeys(name for row in rows for name in row.values)
    return Row(label, {name: _average([row[name].value for row in rows if row[name].is_defined]) for name in names})


def _average(numbers: Sequence[float]) -> Value:
    return Value(float(np.mean(numbers)), deviation=deviation(numbers)) if numbers else Value()


def read_row(label: str, scores: Mapping[str, Any], intervals: Mapping[str, Sequence[Any]] | None = None) -> Row:
    """Return stored scores as a row; ``intervals`` has the two ends for some of them."""
    ends = {name: tuple(map(as_float, both)) for name, both in (intervals or {}).items() if both}
    values = {}
    for name, score in scores.items():
        low, high = ends.get(name, (math.nan, math.nan))
        values[name] = Value(as_float(score), low, high)
    return Row(label, values)


def read_baselines(record: Mapping[str, Any]) -> dict[str, Row]:
    """Return the baselines in the record of a run or an evaluation, in the order of `BASELINES`."""
    stored = record.get("baselines") or {}
    scored = [name for name in dict.fromkeys([*BASELINES, *stored]) if stored.get(name)]
    return {name: read_row(BASELINES.get(name, name), stored[name]) for name in scored}


def read_results(
    record: Mapping[str, Any], metrics: Mapping[str, bool], outputs: Sequence[OutputSpec], patients: Iterable[str]
) -> Results[Row]:
    """Return the results of a run or an evaluation: the row ``model`` and, if there is that second answer, ``live``.

    Args:
        record: ``run.json`` or ``summary.json``.
        metrics: see `Results.metrics`.
        outputs: what is predicted.
        patients: the patient of each scored case.
    """
    rows = [read_row("model", record.get("results") or {}, record.get("intervals"))]
    if record.get("live"):
        rows.append(read_row("live", record["live"]))
    of_cases = list(patients)
    return Results(
        rows=rows,
        baselines=read_baselines(record),
        metrics=metrics,
        outputs=outputs,
        cases=len(of_cases),
        patients=len(set(of_cases)),
    )
