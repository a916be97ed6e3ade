"""95 % confidence intervals over patients, for a run's results and for its gain from temporal context.

A metric gives one or more named values, such as ``dice`` and ``dice/lv``; the first metric is the run's main result.
A case's "row" is its line of ``cases.csv``, and ``scored_frames`` is 0 there if the case could not be scored.
"""

import itertools
import math
from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from medvid.evaluation.analysis.case_results import CaseResults
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.results import get_metric_name
from medvid.evaluation.scored import Scored
from medvid.formatting import as_float
from medvid.statistics.bootstrap import bootstrap_indices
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
    """Return (low, high) by the name of a value; empty if there are too few patients or too many predicted values.

    Intervals are given for the first metric, for `PER_CLASS_METRICS`, and for the metrics with a value in each case.
    """
    rows = [row for row in scored.rows if row["scored_frames"]]
    num_patients = len({row["group_id"] for row in rows})
    num_values = sum(prediction.size for row in rows if row.scored for prediction in row.scored.predicted.values())
    if num_patients < MIN_PATIENTS or num_values > MAX_VALUES:
        return {}
    first_name = next(iter(scored.metrics))
    per_case_names = [get_metric_name(column) for column in rows[0]]
    wanted_names = {first_name, *PER_CLASS_METRICS, *per_case_names}
    metrics = [metric for metric in scored.scorer.metrics if metric.name in wanted_names]
    cases = list_cases(rows, {metric.name for metric in metrics})
    estimates = ModelScores(cases, metrics, scored.metrics, RESAMPLES).estimate_values()
    bounds = {name: (value.low, value.high) for name, value in estimates.items()}
    first_metric = metrics[0]
    has_only_per_output_values = first_metric.name not in bounds and len(first_metric.outputs) > 1
    if has_only_per_output_values:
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
    all_columns = dict.fromkeys(name for row in rows for name in row)
    columns = [name for name in all_columns if get_metric_name(name) in metrics]
    cases = []
    for row in rows:
        scores = {name: as_float(row.get(name)) for name in columns}
        cases.append(CaseResults(row["case_id"], row["group_id"], rows=(scores,), scored=(row.scored,)))
    return cases


def compare_frames_alone(scored: Scored) -> dict[str, Any] | None:
    """Compare the first metric on whole videos with that on single frames (paired); None if either is missing.

    ``whole`` is the score on whole videos, and ``alone`` the score when each frame is predicted without its neighbours.
    A metric that is not a mean over cases gets a bootstrap interval. That is too narrow for few patients, so it comes
    with the ``p_value`` of a permutation test.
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
    name = metric.name if metric.name in differences else next(iter(differences))  # such as ``mae/ef`` for ``mae``
    difference = differences[name]
    if math.isnan(difference.difference):
        return None

    is_mean = name in video_scores.case_values and name in single_frame_scores.case_values
    if is_mean:  # the difference is of the cases that have both values
        is_paired = ~np.isnan(video_scores.case_values[name] - single_frame_scores.case_values[name])
        video_rows = list(itertools.compress(video_rows, is_paired))
        single_frame_rows = list(itertools.compress(single_frame_rows, is_paired))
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
