"""The "gap" of a subgroup: its score minus that of all other cases, with a confidence interval."""

import math
from collections.abc import Sequence

from medvid.evaluation.analysis.case_results import CaseResults, Metrics, MetricStatistic
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.statistics.bootstrap import bootstrap_indices
from medvid.statistics.intervals import Interval
from medvid_core.arrays import Integers
from medvid_core.metrics import mean


def estimate_subgroup_gaps(
    subgroup: Sequence[CaseResults], others: Sequence[CaseResults], metrics: Metrics, resamples: int
) -> dict[str, Interval]:
    """Return every metric of a subgroup minus that of the other cases, bootstrapped over the patients of both."""
    cases = [*subgroup, *others]
    scores = ModelScores(cases, metrics, higher_is_better={}, resamples=resamples)
    compute_pooled_values = MetricStatistic(cases, scores.pooled_metrics)

    def score(indices: Integers) -> dict[str, float]:
        if not len(indices):
            return {}
        means = {name: mean(values[indices]) for name, values in scores.case_values.items()}
        return compute_pooled_values(indices.tolist()) | means

    def compute_gap(indices: Integers) -> dict[str, float]:
        is_in_subgroup = indices < len(subgroup)
        subgroup_values = score(indices[is_in_subgroup])
        other_values = score(indices[~is_in_subgroup])
        return {
            name: subgroup_values.get(name, math.nan) - other_values.get(name, math.nan)
            for name in scores.values_by_run
        }

    return bootstrap_indices([case.group_id for case in cases], compute_gap, resamples)
