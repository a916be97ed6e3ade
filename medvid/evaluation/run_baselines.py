"""Reuse a run's baselines when an evaluation repeats the run's own test.

A run stores the scores of its baselines, such as the untrained network. They still apply if the evaluation reproduces
the run's results.
"""

import math
from collections.abc import Mapping
from typing import Any

from medvid.cohort.partial_labels import mark_unknown_classes
from medvid.evaluation.plan import EvaluationPlan
from medvid_core.data.cases import Case
from medvid_core.tasks import drop_unneeded_masks

_RESULT_TOLERANCE = 1e-4
"""Two values of a metric that differ by less than this count as the same result."""


def matches_run_results(results: dict[str, float], run_results: dict[str, float | None]) -> bool:
    """Return whether the results equal those stored by the run, in which case its baselines still apply."""
    finite_results = {name: value for name, value in results.items() if math.isfinite(value)}
    if any(name not in run_results for name in finite_results):
        return False
    differences = (abs((run_results[name] or 0.0) - value) for name, value in finite_results.items())
    return all(difference < _RESULT_TOLERANCE for difference in differences)


def list_baseline_training_cases(plan: EvaluationPlan, run_record: Mapping[str, Any]) -> list[Case]:
    """Return the cases to which the run has fitted its baselines; none if other classes are scored now."""
    if plan.class_mapping:
        return []
    damaged = run_record.get("damaged", {})
    cases = [case for case in plan.index.cases if plan.split_by_case.get(case.case_id) == "train"]
    cases = [drop_unneeded_masks(case, plan.outputs) for case in cases if case.case_id not in damaged]
    partial_classes = plan.resolved.config.train.partial_classes
    return list(mark_unknown_classes(cases, plan.outputs, partial_classes)) if partial_classes else cases


def add_run_baselines(
    scores: dict[str, dict[str, float]], results: dict[str, float], run_record: Mapping[str, Any]
) -> dict[str, dict[str, float]]:
    """Add the run's stored baselines, such as the untrained network, if the common metrics reproduce its results."""
    earlier_results = run_record.get("results") or {}
    common_results = {name: value for name, value in results.items() if name in earlier_results}
    if not matches_run_results(common_results, earlier_results):
        return scores
    combined = dict(scores)
    for baseline, values in (run_record.get("baselines") or {}).items():
        earlier_scores = {name: value for name, value in values.items() if name in common_results and value is not None}
        if earlier_scores:
            combined[baseline] = scores.get(baseline, {}) | earlier_scores
    return combined
