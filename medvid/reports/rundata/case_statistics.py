"""Add a standard deviation and a 95 % confidence interval to a result that is the mean of per-case values."""

import dataclasses
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from medvid.evaluation.results import MetricValue, get_metric_name
from medvid.statistics.intervals import (
    PROPORTION_METRICS,
    clip_interval,
    fall_back_to_wilson,
    find_value_range,
    has_width,
    mean_interval,
    sample_std,
)
from medvid_core.specs import OutputSpec

if TYPE_CHECKING:
    from medvid.reports.rundata import RunData

_MIN_PATIENTS_FOR_INTERVAL = 3


def add_case_statistics(run: RunData, column: str, stored: MetricValue) -> MetricValue:
    """Return the result of a column, such as ``dice/lv``, completed from the values of the single cases.

    ``stored`` is the result that the run has saved. If it is undefined, the mean of the cases takes its place.
    """
    case_values = run.values(column)
    if not case_values:
        return stored
    mean = sum(case_values) / len(case_values)  # NaN for infinities of both signs, where fmean would raise
    result = stored if stored.is_defined else dataclasses.replace(stored, value=mean)

    is_binary = set(case_values) <= {0.0, 1.0}
    is_mean = math.isclose(mean, result.value, rel_tol=1e-6, abs_tol=1e-9)  # not so if pooled over all frames
    if len(case_values) < 2 or is_binary or not is_mean:  # the spread of the cases would say nothing useful
        return result

    result = dataclasses.replace(result, deviation=sample_std(case_values))
    has_stored_interval = has_width(result.low, result.high)
    return result if has_stored_interval else _add_interval(run, column, result)


def _add_interval(run: RunData, column: str, result: MetricValue) -> MetricValue:
    """Add a confidence interval over patients to a mean over cases, unless there are too few patients."""
    values_by_patient: dict[str, list[float]] = {}
    for patient_id, row in zip(run.patient_ids, run.scored_rows, strict=True):
        values_by_patient.setdefault(patient_id, []).append(row.get(column, math.nan))
    value_range = find_value_range(run.values(column), run.higher_is_better(column))
    interval = clip_interval(mean_interval(values_by_patient), value_range)
    if _is_proportion(column, run.outputs):
        interval = fall_back_to_wilson(interval, interval.groups)
    if interval.groups < _MIN_PATIENTS_FOR_INTERVAL:
        return result
    return dataclasses.replace(result, low=interval.low, high=interval.high)


def _is_proportion(column: str, outputs: Sequence[OutputSpec]) -> bool:
    """Return whether a column is a proportion.

    ``recall``, ``recall/CLASS``, ``recall/OUTPUT`` and ``recall/OUTPUT/CLASS`` are, but ``recall/count`` is not.
    """
    metric = get_metric_name(column)
    proportion_columns = {metric}
    for output in outputs:
        for prefix in (metric, f"{metric}/{output.name}"):
            proportion_columns.add(prefix)
            proportion_columns.update(f"{prefix}/{label}" for label in output.classes)
    return metric in PROPORTION_METRICS and column in proportion_columns
