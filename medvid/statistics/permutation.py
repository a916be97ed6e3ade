"""Paired permutation tests of the difference between two models, clustered by patient.

If two models are equivalent, their predictions for a patient could be exchanged. The observed difference is compared
with those after such exchanges. All cases of a patient are exchanged together, because they are correlated. For the
choice of a test, see `medvid.statistics.intervals`. Correct the p-values of several tests with `holm`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from medvid.statistics.bootstrap import RESAMPLES, Statistic, extract_column
from medvid.statistics.intervals import UNDEFINED_HERE, StatisticalEstimate, drop_nan_values, warn_of_few_patients
from medvid_core.arrays import Floats
from medvid_core.remarks import Remark

SIGNIFICANCE_LEVEL = 0.05
ROUNDING_TOLERANCE = 1e-9
"""Differences this much smaller than the largest count as zero: sums in another order differ in the last digits."""


@dataclass(frozen=True, kw_only=True)
class PermutationTest(StatisticalEstimate):
    """The result of a permutation test. Its warnings explain why it may have had too little power.

    Attributes:
        difference: first minus second, over all cases.
        p_value: two-sided; NaN if the difference is undefined.
        groups: number of patients.
        discordant: number of patients for whom the models differ.
        least_p: the smallest p-value that could have been reached, 2 / 2^discordant at best.
        permutations: number of permutations evaluated.
        exact: whether these were all possible ones.
    """

    difference: float
    p_value: float
    groups: int
    discordant: int
    least_p: float
    permutations: int
    exact: bool


def sign_flip_test(
    differences_by_group: Mapping[str, Sequence[float]], permutations: int = RESAMPLES, seed: int = 0
) -> PermutationTest:
    """Test whether the mean difference of two models over cases is zero, for metrics that are means over cases.

    If the models are equivalent, each patient's differences might as well have had the opposite sign. The mean is
    compared with those for other signs, chosen per patient: all combinations if there are at most ``permutations``.
    Otherwise that many are sampled, and p = (1 + as extreme) / (1 + sampled), which is never too small (Phipson &
    Smyth, 2010).

    Args:
        differences_by_group: first minus second model, for each case of a patient; NaN is ignored.
        permutations: the number of permutations to sample.
        seed: the random seed.
    """
    group_values = drop_nan_values(differences_by_group)
    if not group_values:
        return summarise_permutations(math.nan, np.zeros(0), groups=0, discordant=0, exact=False)
    sums = np.array([math.fsum(values) for values in group_values]) / sum(map(len, group_values))
    nonzero_sums = sums[np.abs(sums) > ROUNDING_TOLERANCE * np.abs(sums).max()]
    signs, exact = make_sign_patterns(len(nonzero_sums), permutations, seed)
    return summarise_permutations(float(sums.sum()), signs @ nonzero_sums, len(sums), len(nonzero_sums), exact)


def swap_test[T](
    pairs_by_group: Mapping[str, Sequence[tuple[T, T]]],
    statistic: Statistic[T],
    permutations: int = RESAMPLES,
    seed: int = 0,
) -> dict[str, PermutationTest]:
    """Test whether two models differ in a metric that only exists over all cases together, such as AUROC or F1.

    If they are equivalent, the predictions for all cases of a patient might as well have come from the other model.
    Otherwise like `sign_flip_test`, with which it agrees if the metric is a mean over cases.

    Args:
        pairs_by_group: the result of `medvid.statistics.patients.pair_by_patient`.
        statistic: function of the cases of one model; called twice for each permutation and each patient.
        permutations: the number of permutations to sample.
        seed: the random seed.

    Returns:
        One test for each value of the statistic.
    """
    # For each patient: the cases as the first model predicted them, and as the second did.
    groups = [[list(side) for side in zip(*pairs_by_group[name], strict=True)] for name in sorted(pairs_by_group)]
    signs, exact = make_sign_patterns(len(groups), permutations, seed)
    single_swap_signs = 1 - 2 * np.eye(len(groups), dtype=np.int8)

    def compute_differences(group_signs: Sequence[int]) -> dict[str, float]:
        """Return first minus second model, after swapping their predictions for each patient whose sign is -1."""
        first_cases: list[T] = []
        second_cases: list[T] = []
        for sign, (first, second) in zip(group_signs, groups, strict=True):
            first_cases += first if sign > 0 else second
            second_cases += second if sign > 0 else first
        first_values = statistic(first_cases)
        second_values = statistic(second_cases)
        return {name: first_values[name] - second_values[name] for name in first_values}

    observed = compute_differences([1] * len(groups))
    permuted = [compute_differences(row) for row in signs.tolist()]
    single_swaps = [compute_differences(row) for row in single_swap_signs.tolist()]
    tests = {}
    for name, value in observed.items():
        # A patient is discordant if swapping that patient alone changes the difference.
        is_discordant = ~np.isclose(extract_column(single_swaps, name), value, rtol=0, atol=ROUNDING_TOLERANCE)
        num_discordant = int(is_discordant.sum())
        tests[name] = summarise_permutations(value, extract_column(permuted, name), len(groups), num_discordant, exact)
    return tests


def make_sign_patterns(num_groups: int, permutations: int, seed: int) -> tuple[npt.NDArray[np.int8], bool]:
    """Return patterns of signs, 1 or -1, [P,num_groups], and whether these are all combinations."""
    if 2**num_groups <= permutations:
        bits = np.arange(2**num_groups)[:, None] >> np.arange(num_groups) & 1
        return (1 - 2 * bits).astype(np.int8), True
    random_bits = np.random.default_rng(seed).integers(0, 2, (permutations, num_groups), dtype=np.int8)
    return 1 - 2 * random_bits, False


def summarise_permutations(
    value: float, permuted: Floats, groups: int, discordant: int, exact: bool
) -> PermutationTest:
    """Return the test of a difference against its permutations.

    Args:
        value: the difference.
        permuted: the difference after each permutation, [P]; NaN (undefined) counts as extreme.
        groups: number of patients.
        discordant: number of patients for whom the models differ.
        exact: whether there are no other permutations.
    """
    sampling_floor = 0.0 if exact else 1 / (1 + len(permuted))
    min_p_value = min(1.0, max(2.0 ** (1 - discordant), sampling_floor))
    extreme_threshold = abs(value) - ROUNDING_TOLERANCE * np.nanmax(np.abs(permuted), initial=0)
    num_extreme = int(np.sum(~(np.abs(permuted) < extreme_threshold)))
    pseudo_count = 0 if exact else 1  # a random sample of permutations may lack the observed one
    return PermutationTest(
        difference=value,
        p_value=math.nan if math.isnan(value) else (num_extreme + pseudo_count) / (len(permuted) + pseudo_count),
        groups=groups,
        discordant=discordant,
        least_p=min_p_value,
        permutations=len(permuted),
        exact=exact,
        doubts=(UNDEFINED_HERE,) if math.isnan(value) else _warn_of_low_power(discordant, min_p_value),
    )


def _warn_of_low_power(discordant: int, least_p: float) -> tuple[Remark, ...]:
    if discordant == 0:
        return (Remark("doubt", "the models do not differ in any patient"),)
    reason = f"the models differ in {discordant} patients, so that p cannot fall below {least_p:.3g}"
    return () if least_p < SIGNIFICANCE_LEVEL else (warn_of_few_patients(reason),)


def holm(p_values: Mapping[str, float]) -> dict[str, float]:
    """Return p-values corrected for multiple tests (Holm, Scandinavian Journal of Statistics 1979).

    The k-th smallest of m is multiplied by m - k + 1, and is at least as large as the one before. NaN stays NaN and
    does not count.
    """
    ranked = sorted((p, name) for name, p in p_values.items() if not math.isnan(p))
    adjusted = dict(p_values)
    running_max = 0.0
    for rank, (p, name) in enumerate(ranked):
        running_max = max(running_max, min(1.0, (len(ranked) - rank) * p))
        adjusted[name] = running_max
    return adjusted
