"""Tables of results, whose rows are runs, folds or models. Every table of metrics in a report is built from these.

A value is named after its metric, such as ``dice``. A sub-value adds a suffix for a class, unit or output, such as
``dice/lv``. The first value is the "headline", the main result. For example, this `Results` has one `ResultRow` and one
baseline, and each cell is a `MetricValue`::

                          dice               dice/lv            hd95
    model                 0.91 (0.89-0.93)   0.94 (0.93-0.95)   4.1 (3.6-4.7)
    constant prediction   0.62               0.70               15.3

`medvid.reports.result_tables` renders the tables.
"""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from medvid.formatting import as_float
from medvid.statistics.intervals import StatisticalEstimate, has_width, sample_std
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

MODEL_DEPENDENT_BASELINES = ("untrained", "single-frames")
"""The baselines that differ between models, and that look at the video."""

SMALL_SAMPLE_PATIENTS = 10
"""A result on fewer patients than this gets a small-sample warning."""


@dataclass(frozen=True)
class MetricValue(StatisticalEstimate):
    """The result of a row in one metric. Whatever is unknown or undefined is NaN.

    Attributes:
        value: the value over all test cases; for several seeds, their mean.
        low: lower bound of the 95 % confidence interval over patients.
        high: its upper bound.
        patients: the number of patients.
        of_seeds: the value of each seed's run.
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
class Difference(StatisticalEstimate):
    """A row's value minus that of the reference row, on the same cases.

    Attributes:
        difference: the difference of the two values.
        low: lower bound of the 95 % confidence interval over patients; NaN if there is none.
        high: its upper bound.
        p_value: of the two-sided permutation test over patients; NaN if the test is impossible.
        p_holm: the p-value after Holm's correction for comparing several models.
        patients: the number of patients.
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
class ResultRow:
    """The results of a run, a fold, a model or a baseline. ``row[name]`` is undefined if it lacks that value.

    Attributes:
        label: its name in tables and figures.
        values: by name.
        differences: from the reference row, by name; empty if the row is compared with none.
    """

    label: str
    values: Mapping[str, MetricValue]
    differences: Mapping[str, Difference] = field(default_factory=dict)

    def __getitem__(self, name: str) -> MetricValue:
        return self.values.get(name, MetricValue())

    @property
    def numbers(self) -> dict[str, float]:
        """The values without their intervals."""
        return {name: value.value for name, value in self.values.items()}

    def to_dict(self) -> dict[str, dict[str, Any]]:
        """Return the values with the fields that ``cv.json`` and ``comparison.json`` hold."""
        stored_fields = ("value", "low", "high", "patients", "of_seeds", "method", "note")
        return {name: {key: getattr(value, key) for key in stored_fields} for name, value in self.values.items()}


@dataclass(frozen=True, kw_only=True)
class Results[RowT_co: ResultRow]:
    """Rows of results in the same metrics.

    Attributes:
        rows: the runs, folds or models. The main result comes first.
        baselines: the results of simple baselines on the same cases, by their names in `BASELINES`.
        metrics: whether higher is better, for each metric; the headline comes first.
        outputs: what is predicted.
        cases: number of scored cases.
        patients: number of their patients.
    """

    rows: Sequence[RowT_co]
    baselines: Mapping[str, ResultRow] = field(default_factory=dict)
    metrics: Mapping[str, bool]
    outputs: Sequence[OutputSpec]
    cases: int
    patients: int

    @property
    def rows_and_baselines(self) -> list[ResultRow]:
        """The rows, followed by the baselines."""
        return [*self.rows, *self.baselines.values()]

    @functools.cached_property
    def names(self) -> list[str]:
        """The names of the first row's values, each metric followed by its sub-values."""
        return [name for metric in self.metrics for name in self.rows[0].values if get_metric_name(name) == metric]

    @functools.cached_property
    def top_level_names(self) -> list[str]:
        """The names that a table of main results shows, such as ``dice`` but not ``dice/lv``.

        A metric of several outputs has no value under its bare name. It is shown once per output: ``mae/ef``.
        """
        per_output_metrics = [metric for metric in self.metrics if metric not in self.names]
        per_output_names = {f"{metric}/{output.name}" for metric in per_output_metrics for output in self.outputs}
        return [name for name in self.names if name in self.metrics or name in per_output_names]

    @property
    def headline(self) -> str:
        """The name of the first value; empty if there is none."""
        return next(iter(self.top_level_names), "")

    @property
    def classes(self) -> list[str]:
        """The classes and regression targets for which metrics may have sub-values."""
        multiclass_outputs = [output for output in self.outputs if len(output.classes) > 1]
        return list(dict.fromkeys(label for output in multiclass_outputs for label in output.classes))

    def list_class_values(self, name: str) -> dict[str, str]:
        """Return class → name for the classes in which a value is also given: ``dice`` has ``lv`` → ``dice/lv``."""
        return {label: f"{name}/{label}" for label in self.classes if f"{name}/{label}" in self.names}

    def find_unit(self, name: str) -> str:
        """Return the unit of a distance, read from the sub-value that repeats it (``hd95/mm``); else ""."""
        first_row = self.rows[0]
        for unit in ("mm", "pixels"):
            in_unit = first_row[f"{name}/{unit}"]
            if in_unit.is_defined and math.isclose(in_unit.value, first_row[name].value):
                return unit
        return ""

    def is_redundant(self, name: str) -> bool:
        """Return whether a sub-value can be hidden: it only repeats a value with its unit, or counts zero cases."""
        parent, _, suffix = name.rpartition("/")
        if not parent or suffix in self.classes:
            return False
        repeats_with_unit = suffix == self.find_unit(parent)
        is_zero_count = suffix == "undefined" and not any(row[name].value for row in self.rows)
        return repeats_with_unit or is_zero_count

    def is_higher_better(self, name: str) -> bool:
        """Return whether larger is better for a metric or one of its sub-values."""
        return self.metrics.get(get_metric_name(name), True)

    def beats(self, row: ResultRow, other: ResultRow) -> bool:
        """Whether one row has a better headline value than another; false if either is undefined."""
        return is_better(row[self.headline].value, other[self.headline].value, self.is_higher_better(self.headline))

    def beats_clearly(self, row: ResultRow, baseline: ResultRow) -> bool:
        """Whether the whole interval of a row's headline value is better than a baseline's value.

        Without an interval, as when all patients score alike, the value decides if there are enough patients.
        """
        if not self.beats(row, baseline):
            return False
        value = row[self.headline]
        if not has_width(value.low, value.high):
            return self.patients >= SMALL_SAMPLE_PATIENTS
        is_baseline_in_interval = value.low <= baseline[self.headline].value <= value.high
        return not is_baseline_in_interval

    def describe_weak_lead(self, row: ResultRow, baseline: ResultRow) -> str:
        """Return the phrase of a warning that a row does not clearly beat a baseline; "" if it does or is undefined."""
        if not (row[self.headline].is_defined and baseline[self.headline].is_defined):
            return ""
        if not self.beats(row, baseline):
            return "does not beat"
        return "" if self.beats_clearly(row, baseline) else "may be no better than"

    @property
    def strongest_baseline(self) -> ResultRow | None:
        """The baseline with the best headline value; None if none has one."""
        scored_baselines = [row for row in self.baselines.values() if row[self.headline].is_defined]
        choose = max if self.is_higher_better(self.headline) else min
        return choose(scored_baselines, key=lambda row: row[self.headline].value, default=None)


def is_better(value: float, other: float, is_higher_better: bool) -> bool:
    """Whether a value is better than another by more than the rounding of float32; false if either is undefined."""
    if math.isclose(value, other, rel_tol=1e-6, abs_tol=1e-12):
        return False
    return value > other if is_higher_better else value < other


def get_metric_name(name: str) -> str:
    """Return the metric of a value's name: ``dice`` for ``dice/lv``."""
    return name.partition("/")[0]


def average_rows(label: str, rows: Sequence[ResultRow]) -> ResultRow:
    """Return the mean of some rows with its standard deviation. A row counts where its value is defined."""
    names = dict.fromkeys(name for row in rows for name in row.values)
    return ResultRow(
        label, {name: _average([row[name].value for row in rows if row[name].is_defined]) for name in names}
    )


def _average(numbers: Sequence[float]) -> MetricValue:
    return MetricValue(float(np.mean(numbers)), deviation=sample_std(numbers)) if numbers else MetricValue()


def read_row(label: str, scores: Mapping[str, Any], intervals: Mapping[str, Sequence[Any]] | None = None) -> ResultRow:
    """Return stored scores as a row; ``intervals`` has the two ends for some of them."""
    bounds = {name: tuple(map(as_float, interval)) for name, interval in (intervals or {}).items() if interval}
    values = {}
    for name, score in scores.items():
        low, high = bounds.get(name, (math.nan, math.nan))
        values[name] = MetricValue(as_float(score), low, high)
    return ResultRow(label, values)


def read_baselines(record: Mapping[str, Any]) -> dict[str, ResultRow]:
    """Return the baselines in the record of a run or an evaluation, in the order of `BASELINES`."""
    stored = record.get("baselines") or {}
    scored_names = [name for name in dict.fromkeys([*BASELINES, *stored]) if stored.get(name)]
    return {name: read_row(BASELINES.get(name, name), stored[name]) for name in scored_names}


def read_results(
    record: Mapping[str, Any], metrics: Mapping[str, bool], outputs: Sequence[OutputSpec], patients: Iterable[str]
) -> Results[ResultRow]:
    """Return the results of a run or an evaluation: the row ``model``, and ``live`` if there are causal predictions.

    Args:
        record: ``run.json`` or ``summary.json``.
        metrics: see `Results.metrics`.
        outputs: what is predicted.
        patients: the patient of each scored case.
    """
    rows = [read_row("model", record.get("results") or {}, record.get("intervals"))]
    if record.get("live"):
        rows.append(read_row("live", record["live"]))
    patient_ids = list(patients)
    return Results(
        rows=rows,
        baselines=read_baselines(record),
        metrics=metrics,
        outputs=outputs,
        cases=len(patient_ids),
        patients=len(set(patient_ids)),
    )
