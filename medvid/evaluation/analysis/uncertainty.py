"""95 % confidence intervals over patients, for a run's results and for its gain from temporal context."""

import itertools
import math
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from medvid.evaluation.analysis.case_results import CaseResults
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.scored import Scored
from medvid.formatting import as_float
from medvid.statistics.intervals import bootstrap_indices
from medvid_core.arrays import Integers
from medvid_core.evaluation.scoring import CaseRow, summarise
from medvid_core.metrics import CaseMetric, Metric

RESAMPLES = 500
"""Resamples of patients, for metrics that exist only for all cases together."""

PER_CLASS_METRICS = ("recall", "auroc", "frame-f1")
"""Metrics of how well each class is detected. Reports show them beside the first metric."""

MIN_PATIENTS = 3
MAX_VALUES = 200_000
"""Fewer patients give no useful interval, and more predicted values would take minutes to resample."""


def estimate_intervals(scored: Scored) -> dict[str, tuple[float, float]]:
    """Return intervals for the metrics that have a value in each case, for the first one, and for
    `PER_CLASS_METRICS`.
    """
    rows = [row for row in scored.rows if row["scored_frames"]]
    num_values = sum(prediction.size for row in rows if row.scored for prediction in row.scored.predicted.values())
    if len({row["group_id"] for row in rows}) < MIN_PATIENTS or num_values > MAX_VALUES:
        return {}
    wanted_names = {next(iter(scored.metrics)), *PER_CLASS_METRICS, *(name.split("/")[0] for name in rows[0])}
    metrics = [metric for metric in scored.scorer.metrics if metric.name in wanted_names]
    cases = list_cases(rows, {metric.name for metric in metrics})
    estimates = ModelScores(cases, metrics, scored.metrics, RESAMPLES).estimate_values()
    bounds = {name: (value.low, value.high) for name, value in estimates.items()}
    first_metric = metrics[0]
    if first_metric.name not in bounds and len(first_metric.outputs) > 1:
        bounds[first_metric.name] = _estimate_mean_of_outputs(rows, first_metric)
    return {name: (low, high) for name, (low, high) in bounds.items() if math.isfinite(high - low)}


def _estimate_mean_of_outputs(rows: Sequence[CaseRow], metric: Metric | CaseMetric) -> tuple[float, float]:
    """Return the interval of a metric's mean over its outputs, which is a run's result."""

    def score(indices: Integers) -> dict[str, float]:
        return {metric.name: summarise([rows[index] for index in indices], [metric]).get(metric.name, math.nan)}

    interval = bootstrap_indices([row["group_id"] for row in rows], score, RESAMPLES)[metric.name]
    return interval.low, interval.high


def list_cases(rows: Sequence[CaseRow], metrics: Collection[str]) -> list[CaseResults]:
    """Convert result rows to `CaseResults` objects of a single run, keeping the columns of the named metrics."""
    columns = [name for name in dict.fromkeys(name for row in rows for name in row) if name.split("/")[0] in metrics]
    return [
        CaseResults(
            row["case_id"], row["group_id"], ({name: as_float(row.get(name)) for name in columns},), (row.scored,)
        )
        for row in rows
    ]


def compare_frames_alone(scored: Scored) -> dict[str, Any] | None:
    """Compare the first metric on whole videos with that on single frames (paired); None if either is missing.

    A bootstrap's interval is too narrow for few patients, so it comes with the ``p_value`` of a permutation test.
    """
    rows_by_id = {row["case_id"]: row for row in scored.rows if row["scored_frames"]}
    single_frame_rows = [
        row for row in scored.single_frame_rows if row["scored_frames"] and row["case_id"] in rows_by_id
    ]
    if not single_frame_rows:
        return None
    metric = scored.scorer.metrics[0]
    video_rows = [rows_by_id[row["case_id"]] for row in single_frame_rows]
    video_scores = ModelScores(list_cases(video_rows, [metric.name]), [metric], scored.metrics, RESAMPLES)
    single_frame_scores = ModelScores(list_cases(single_frame_rows, [metric.name]), [metric], scored.metrics, RESAMPLES)
    differences = video_scores.estimate_differences(single_frame_scores)
    name = metric.name if metric.name in differences else next(iter(differences))
    difference = differences[name]
    is_mean = name in video_scores.case_values and name in single_frame_scores.case_values
    if is_mean:  # the difference is of the cases that have both values
        is_paired = ~np.isnan(video_scores.case_values[name] - single_frame_scores.case_values[name])
        video_rows = list(itertools.compress(video_rows, is_paired))
        single_frame_rows = list(itertools.compress(single_frame_rows, is_paired))
    if math.isnan(difference.difference):
        return None
    return {
        "metric": name,
        "cases": len(single_frame_rows),
        "patients": difference.patients,
        "whole": summarise(video_rows, [metric])[name],
        "alone": summarise(single_frame_rows, [metric])[name],
        "difference": difference.difference,
        "low": difference.low,
        "high": difference.high,
        **({} if is_mean else {"p_value": difference.p_value}),
        "higher_is_better": scored.metrics[metric.name],
    }
