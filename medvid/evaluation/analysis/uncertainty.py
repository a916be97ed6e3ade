"""The 95 % intervals, over patients, of the results of a run, and of what it gains from seeing other frames."""

import math
from collections.abc import Collection, Sequence
from typing import Any

from medvid.evaluation.analysis.contrast import RunsCase, Scores
from medvid.evaluation.scored import Scored
from medvid.formatting import as_float
from medvid_core.evaluation.scoring import CaseRow, summarise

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
    return {name: (value.low, value.high) for name, value in found.items() if math.isfinite(value.high - value.low)}


def list_cases(rows: Sequence[CaseRow], metrics: Collection[str]) -> list[RunsCase]:
    """Return rows in the form in which runs are compared, with the columns of some metrics."""
    columns = [name for name in dict.fromkeys(name for row in rows for name in row) if name.split("/")[0] in metrics]
    return [
        RunsCase(row["case_id"], row["group_id"], ({name: as_float(row.get(name)) for name in columns},), (row.scored,))
        for row in rows
    ]


def compare_frames_alone(scored: Scored) -> dict[str, Any] | None:
    """Return both scores in the first metric, and their paired difference; None if there are not both."""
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
    return {
        "metric": name,
        "cases": len(alone),
        "patients": difference.patients,
        "whole": summarise(whole, [metric])[name],
        "alone": summarise(alone, [metric])[name],
        "difference": difference.difference,
        "low": difference.low,
        "high": difference.high,
        "higher_is_better": scored.metrics[metric.name],
    }
