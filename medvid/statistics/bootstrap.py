"""Bootstrap confidence intervals that resample patients, for any statistic of cases, such as AUROC or F1.

A *group* holds the cases of one patient, which are always drawn together. A *replicate* is the value of the statistic
on one sample of groups. `medvid.statistics.intervals` says which method suits which metric.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
from scipy import special

from medvid.statistics.intervals import (
    UNDEFINED_HERE,
    Interval,
    compute_t_quantile,
    has_width,
    warn_if_few_patients,
    warn_of_few_patients,
)
from medvid_core.arrays import Floats
from medvid_core.errors import DataError
from medvid_core.remarks import Remark

type Statistic[T] = Callable[[Sequence[T]], Mapping[str, float]]
"""A function from cases to named values, such as `medvid_core.metrics.CaseMetric.summarise`."""

RESAMPLES = 2000
MAX_BOOTSTRAP_GROUPS = 500

_MAX_UNDEFINED_FRACTION = 0.05
"""An interval gets a warning if its metric is undefined in more than this fraction of the resamples."""


@dataclass(frozen=True)
class BootstrapDistribution:
    """A statistic with its bootstrap and jackknife replicates; NaN where it is undefined.

    Attributes:
        value: the statistic of all patients.
        bootstrap_values: its value for each resample of patients with replacement, [resamples].
        jackknife_values: its value with each patient held out in turn, [patients].
    """

    value: float
    bootstrap_values: Floats
    jackknife_values: Floats

    def __sub__(self, other: BootstrapDistribution) -> BootstrapDistribution:
        return BootstrapDistribution(
            self.value - other.value,
            self.bootstrap_values - other.bootstrap_values,
            self.jackknife_values - other.jackknife_values,
        )

    def estimate_interval(self) -> Interval:
        """Return the BCa interval (Efron, JASA 1987).

        Its ends are percentiles of the resampled values, corrected for bias and for a spread that depends on the value.
        They are read off at √(G/(G-1)) times Student's quantile instead of the normal quantile, because plain
        percentiles are too narrow for few patients G (Hesterberg, The American Statistician 2015).
        """
        num_groups = len(self.jackknife_values)
        defined_replicates = self.bootstrap_values[~np.isnan(self.bootstrap_values)]
        point_estimate = Interval(value=self.value, groups=num_groups, method="BCa bootstrap")
        if num_groups == 1:
            return replace(point_estimate, doubts=(warn_of_few_patients("one patient, nothing to resample"),))
        if math.isnan(self.value) or not len(defined_replicates):
            return replace(point_estimate, doubts=(UNDEFINED_HERE,))
        jackknife_values = self.jackknife_values[~np.isnan(self.jackknife_values)]
        levels = _compute_bca_levels(self.value, defined_replicates, jackknife_values, num_groups)
        low, high = np.quantile(defined_replicates, levels)
        if not has_width(low, high):
            return point_estimate
        undefined_fraction = 1 - len(defined_replicates) / len(self.bootstrap_values)
        doubts = warn_if_few_patients(num_groups)
        if undefined_fraction > _MAX_UNDEFINED_FRACTION:
            doubts += (Remark("doubt", f"undefined in {undefined_fraction:.0%} of the resamples"),)
        return replace(point_estimate, low=float(low), high=float(high), undefined=undefined_fraction, doubts=doubts)


def _compute_bca_levels(value: float, bootstrap_values: Floats, jackknife_values: Floats, num_groups: int) -> Floats:
    """Return the two quantile levels of the bootstrap distribution at which the BCa interval ends."""
    bias = _estimate_bias(value, bootstrap_values)
    acceleration = _estimate_acceleration(jackknife_values)
    quantile = math.sqrt(num_groups / (num_groups - 1)) * compute_t_quantile(num_groups)
    z = bias + np.array([-quantile, quantile])
    # The denominator reaches 0 only with few patients. From there on, the end is the most extreme resample.
    denominator = np.maximum(1 - acceleration * z, 1e-9)
    levels: Floats = special.ndtr(bias + z / denominator)  # the normal CDF
    return levels


def _estimate_bias(value: float, bootstrap_values: Floats) -> float:
    """Return BCa's z0: the normal quantile of the fraction of replicates below the value. Ties count half."""
    fraction_below = (np.mean(bootstrap_values < value) + np.mean(bootstrap_values <= value)) / 2
    min_fraction = 1 / len(bootstrap_values)  # the quantiles of 0 and 1 are infinite
    return float(special.ndtri(np.clip(fraction_below, min_fraction, 1 - min_fraction)))


def _estimate_acceleration(jackknife_values: Floats) -> float:
    """Return BCa's a, from the skewness of the jackknife replicates; 0 if they do not vary."""
    if not len(jackknife_values):
        return 0.0
    deviations = jackknife_values.mean() - jackknife_values
    sum_of_squares = (deviations**2).sum()
    return float((deviations**3).sum() / (6 * sum_of_squares**1.5)) if sum_of_squares > 0 else 0.0


def resample[T](
    groups: Sequence[Sequence[T]], statistic: Statistic[T], resamples: int, seed: int = 0
) -> dict[str, BootstrapDistribution]:
    """Compute a statistic on bootstrap and jackknife samples of patients. One seed gives two models the same samples.

    Raises:
        DataError: there are no patients.
    """
    num_groups = len(groups)
    if not num_groups:
        raise DataError("There are no cases to resample.")

    def evaluate(group_indices: Sequence[int]) -> Mapping[str, float]:
        return statistic([case for index in group_indices for case in groups[index]]) if group_indices else {}

    def omit_group(held_out: int) -> list[int]:
        return [index for index in range(num_groups) if index != held_out]

    num_resamples = resamples if num_groups > 1 else 0
    bootstrap_rows = [evaluate(sample) for sample in sample_groups(num_groups, num_resamples, seed).tolist()]
    jackknife_rows = [evaluate(omit_group(held_out)) for held_out in range(num_groups)]
    return {
        name: BootstrapDistribution(value, extract_column(bootstrap_rows, name), extract_column(jackknife_rows, name))
        for name, value in evaluate(range(num_groups)).items()
    }


def bootstrap[T](
    cases_by_group: Mapping[str, Sequence[T]], statistic: Statistic[T], resamples: int = RESAMPLES, seed: int = 0
) -> dict[str, Interval]:
    """Return an interval for every value of a statistic, given the cases of every patient."""
    distributions = resample([cases_by_group[name] for name in sorted(cases_by_group)], statistic, resamples, seed)
    return {name: values.estimate_interval() for name, values in distributions.items()}


def bootstrap_indices(
    patients: npt.ArrayLike, statistic: Callable[[npt.NDArray[np.int64]], Mapping[str, float]], resamples: int
) -> dict[str, Interval]:
    """Return the `bootstrap` of a statistic of case indices; ``patients`` [N] names the patient of each case.

    The same patients give the same resamples. More than `MAX_BOOTSTRAP_GROUPS` patients are pooled into that many
    random groups, which are as independent as patients are. A jackknife over all patients would take quadratic time.
    """
    patient_ids, patient_indices = np.unique(np.asarray(patients), return_inverse=True)
    shuffled_patient_numbers = np.random.default_rng(0).permutation(len(patient_ids))
    group_of_case = shuffled_patient_numbers[patient_indices] % MAX_BOOTSTRAP_GROUPS
    # `bootstrap` takes a list of items for each group. Here that list has one item: the array of the group's cases.
    indices_by_group = {str(group): [np.flatnonzero(group_of_case == group)] for group in np.unique(group_of_case)}

    def evaluate(index_arrays: Sequence[npt.NDArray[np.int64]]) -> Mapping[str, float]:
        return statistic(np.concatenate(index_arrays))

    intervals = bootstrap(indices_by_group, evaluate, resamples)
    return {name: replace(interval, groups=len(patient_ids)) for name, interval in intervals.items()}


def sample_groups(num_groups: int, resamples: int, seed: int) -> npt.NDArray[np.int64]:
    """Return the group indices of each resample, sampled with replacement, [resamples,num_groups]."""
    return np.random.default_rng(seed).integers(0, num_groups, (resamples, num_groups))


def extract_column(rows: Sequence[Mapping[str, float]], name: str) -> Floats:
    """Return one value from every row; NaN if a row lacks it."""
    return np.array([row.get(name, math.nan) for row in rows], dtype=np.float64)
