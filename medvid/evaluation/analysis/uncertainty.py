"""The 95 % intervals, over patients, of the results of a run, and of what it gains from seeing other frames."""

import itertools
import math
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from medvid.evaluation.analysis.contrast import RunsCase, Scores
from medvid.evaluation.scored import Scored
from medvid.formatting import as_float
from medvid.statistics.intervals import bootstrap_places
from medvid_core.arrays import Integers
from medvid_core.evaluation.scoring import CaseRow, summarise
from medvid_core.metrics import CaseMetric, Metric

RESAMPLES = 500
"""Resamples of patients, for metrics that exist only for all cases together."""

OF_CLASSES = ("recall", "auroc", "frame-f1")
"""Metrics that say how well a class is found. Reports show them beside the first metric."""

LEAST_PATIENTS = 3
MOST_VALUES = 200_000
"""Fewer patients give no useful interval, and more predicted values would take minutes to resample."""


def estimate_intervals(scored: Scored) -> dict[str, tuple[float, float]]:
    """Return intervals for the metrics that have a value in each case, for the first one, and for `OF_CLASSES`."""
    rows = [row for row in scored.rows if row["scored_frames"]]
    values = sum(each.size for row in rows if row.scored for each in row.scored.predicted.values())
    if len({row["group_id"] for row in rows}) < LEAST_PATIENTS or values > MOST_VALUES:
        return {}
    wanted = {next(iter(scored.metrics)), *OF_CLASSES, *(name.split("/")[0] for name in rows[0])}
    metrics = [metric for metric in scored.scorer.metrics if metric.name in wanted]
    cases = list_cases(rows, {metric.name for metric in metrics})
    found = Scores(cases, metrics, scored.metrics, RESAMPLES).estimate_values()
    ends = {name: (value.low, value.high) for name, value in found.items()}
    if (first := metrics[0]).name not in ends and len(first.outputs) > 1:
        ends[first.name] = _estimate_mean_of_outputs(rows, first)
    return {name: (low, high) for name, (low, high) in ends.items() if math.isfinite(high - low)}


def _estimate_mean_of_outputs(rows: Sequence[CaseRow], metric: Metric | CaseMetric) -> tuple[float, float]:
    """Return the interval of a metric's mean over its outputs, which is a run's result."""

    def score(indices: Integers) -> dict[str, float]:
        return {metric.name: summarise([rows[index] for index in indices], [metric]).get(metric.name, math.nan)}

    interval = bootstrap_places([row["group_id"] for row in rows], score, RESAMPLES)[metric.name]
    return interval.low, interval.high


def list_cases(rows: Sequence[CaseRow], metrics: Collection[str]) -> list[RunsCase]:
    """Return rows in the form in which runs are compared, with the columns of some metrics."""
    columns = [name for name in dict.fromkeys(name for row in rows for name in row) if name.split("/")[0] in metrics]
    return [
        RunsCase(row["case_id"], row["group_id"], ({name: as_float(row.get(name)) for name in columns},), (row.scored,))
        for row in rows
    ]


def compare_frames_alone(scored: Scored) -> dict[str, Any] | None:
    """Return both scores in the first metric, and their paired difference; None if there are not both.

    A bootstrap's interval is too narrow for few patients, so it comes with the ``p_value`` of a permutation test.
    """
    usual = {row["case_id"]: row for row in scored.rows if row["scored_frames"]}
    alone = [row for row in scored.rows_alone if row["scored_frames"] and row["case_id"] in usual]
    if not alone:
        return None
    metric = scored.scorer.metrics[0]
    whole = [usual[row["case_id"]] for row in alone]
    of_whole = Scores(list_cases(whole, [metric.name]), [metric], scored.metrics, RESAMPLES)
    of_alone = Scores(list_cases(alone, [metric.name]), [metric], scored.metrics, RESAMPLES)
    differences = of_whole.estimate_differences(of_alone)
    name = metric.name if metric.name in differences else next(iter(differences))
    difference = differences[name]
    is_mean = name in of_whole.of_cases and name in of_alone.of_cases
    if is_mean:  # the difference is of the cases that have both values
        is_paired = ~np.isnan(of_whole.of_cases[name] - of_alone.of_cases[name])
        whole, alone = (list(itertools.compress(rows, is_paired)) for rows in (whole, alone))
    if math.isnan(difference.difference):
        return None
    return {
        "metric": name,
        "cases": len(alone),
        "patients": difference.patients,
        "whole": summarise(whole, [metric])[name],
        "alone": summarise(alone, [metric])[name],
        "difference": difference.difference,
        "low": difference.low,
        "high": difference.high,
        **({} if is_mean else {"p_value": difference.p_value}),
        "higher_is_better": scored.metrics[metric.name],
    }
