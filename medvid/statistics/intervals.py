"""Confidence intervals for metrics, clustered by patient.

Cases of one patient are correlated, so patients, not cases, are resampled, permuted and counted. Treating the cases as
independent gives intervals that are too narrow, and spurious differences. `benchmarks/patients.py` shows both, and how
close the methods here come to 95 % coverage and 5 % false positives. A *group* is a patient. Which method to use:

| metric | interval | is one model better? (`medvid.statistics.permutation`) |
| --- | --- | --- |
| mean over cases (Dice, accuracy, absolute error) | `mean_interval` | `sign_flip_test` |
| defined only on all cases together (AUROC, F1, R²) | `bootstrap` | `swap_test` |
| difference of two models, any metric | the difference of the results of `resample` | |

`bootstrap` and `resample` are in `medvid.statistics.bootstrap`. `medvid.statistics.patients` groups cases by patient.

If all patients have the same score, there is no interval. For a proportion, `fall_back_to_wilson` then provides one.
All results depend only on the arguments and the seed, not on the order of cases and groups.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np
from scipy import special

from medvid_core.errors import DataError
from medvid_core.remarks import Remark

CONFIDENCE_LEVEL = 0.95
MIN_RELIABLE_GROUPS = 20
"""With fewer patients, intervals are marked as rough: at 10, some contain the truth 80 % of the time, not 95 %."""
MIN_SIGN_TEST_GROUPS = 6
"""A difference that is identical in this many patients has no interval, but passes the sign test at 5 %."""

FEW_PATIENTS = "few_patients"
"""The code of the warning that an interval or a test rests on too few patients."""
UNDEFINED_HERE = Remark("doubt", "undefined for these cases")

_CASE_PROPORTIONS = ("accuracy", "balanced-accuracy", "precision", "recall", "recall-absent-zero")
_MASK_PROPORTIONS = ("specificity", "precision-present", "recall-present", "lesions-found", "empty-frames-marked")
_FRAME_PROPORTIONS = ("frame-accuracy", "phase-precision", "phase-recall", "pck")
_ALARM_PROPORTIONS = ("events-found", "false-alarm-time", "sensitivity-at-95-specificity")
PROPORTION_METRICS = frozenset((*_CASE_PROPORTIONS, *_MASK_PROPORTIONS, *_FRAME_PROPORTIONS, *_ALARM_PROPORTIONS))
"""The names of the metrics that are proportions, and so suit `fall_back_to_wilson`."""


@dataclass(frozen=True, kw_only=True)
class StatisticalEstimate:
    """Base class of statistical estimates.

    Attributes:
        doubts: warnings that the estimate is unreliable, for example because there are too few patients.
    """

    doubts: tuple[Remark, ...] = ()

    @property
    def note(self) -> str:
        """The warnings as one text."""
        return "; ".join(map(str, self.doubts))

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as files store them."""
        return {name: value for name, value in asdict(self).items() if name != "doubts"} | {"note": self.note}


@dataclass(frozen=True, kw_only=True)
class Interval(StatisticalEstimate):
    """A value with its confidence interval.

    Attributes:
        value: the metric of all cases.
        low: lower end; NaN if there is no interval.
        high: upper end.
        level: the confidence, 0.95 for 95 %.
        groups: number of patients.
        method: how the interval was computed.
        undefined: fraction of the resamples in which the metric was undefined; these resamples are excluded.
    """

    value: float
    low: float = math.nan
    high: float = math.nan
    level: float = CONFIDENCE_LEVEL
    groups: int
    method: str
    undefined: float = 0.0


def warn_of_few_patients(reason: str) -> Remark:
    """Return a warning with the code `FEW_PATIENTS`."""
    return Remark("doubt", f"n too small: {reason}", code=FEW_PATIENTS)


def has_width(low: float, high: float) -> bool:
    """Return whether both ends of an interval are known, and differ by more than rounding."""
    return high > low and not math.isclose(low, high, abs_tol=1e-12)


def compute_wilson_interval(proportion: float, num_trials: int) -> tuple[float, float]:
    """Return Wilson's score interval (JASA 1927) for a proportion of independent trials. It holds at 0 and 1 too."""
    z = float(special.ndtri((1 + CONFIDENCE_LEVEL) / 2))  # the normal quantile, 1.96
    z2_per_trial = z**2 / num_trials
    spread = math.sqrt(z2_per_trial * proportion * (1 - proportion) + z2_per_trial**2 / 4)

    def compute_lower_end(fraction: float) -> float:
        return (fraction + z2_per_trial / 2 - spread) / (1 + z2_per_trial)

    low = compute_lower_end(proportion)
    high = 1 - compute_lower_end(1 - proportion)  # by the symmetry of successes and failures
    return low, high


def fall_back_to_wilson(interval: Interval, patients: int) -> Interval:
    """Give Wilson's interval to a proportion that has no interval, because all of its ``patients`` score the same.

    ``patients`` counts those who contribute to the proportion, and may be less than ``interval.groups``.
    """
    lacks_interval = math.isnan(interval.low)
    has_several_patients = patients > 0 and interval.groups >= 2
    if not (lacks_interval and has_several_patients and 0 <= interval.value <= 1):
        return interval
    low, high = compute_wilson_interval(interval.value, patients)
    return replace(interval, low=low, high=high, groups=patients, method="Wilson's interval over patients")


def warn_if_few_patients(num_groups: int) -> tuple[Remark, ...]:
    """Return the `Interval.doubts` for this many patients: one warning below `MIN_RELIABLE_GROUPS`, else none."""
    if num_groups >= MIN_RELIABLE_GROUPS:
        return ()
    reason = f"{num_groups} patients; with fewer than {MIN_RELIABLE_GROUPS} intervals tend to be too narrow"
    return (warn_of_few_patients(reason),)


def compute_t_quantile(num_groups: int) -> float:
    """Return Student's quantile for a two-sided interval over this many patients. It tends to 1.96."""
    degrees_of_freedom = num_groups - 1
    return float(special.stdtrit(degrees_of_freedom, (1 + CONFIDENCE_LEVEL) / 2))


def mean_interval(values_by_group: Mapping[str, Sequence[float]]) -> Interval:
    """Return the mean over cases with Student's interval over patients.

    If every patient has the same number of cases, this is the t-interval of the patients' means. In general, with G
    patients, the mean m, and the sum S_g and the number n_g of the values of patient g:

        standard error = √(G/(G-1) Σ (S_g - m n_g)²) / Σ n_g,   with G - 1 degrees of freedom

    This is the ratio estimator of Cochran, Sampling Techniques, 1977, §6.4. The interval is not clipped to the range of
    the metric; see `find_value_range`.

    Args:
        values_by_group: the values of each patient's cases; NaN is ignored.

    Raises:
        DataError: there are no values.
    """
    group_values = drop_nan_values(values_by_group)
    if not group_values:
        raise DataError("There are no values to take the mean of: all are undefined.")
    sums = np.array([sum(values) for values in group_values])
    counts = np.array([len(values) for values in group_values])
    num_groups = len(group_values)
    mean = float(sums.sum() / counts.sum())
    point_estimate = Interval(value=mean, groups=num_groups, method="t-interval over patients")
    if num_groups == 1:
        return replace(point_estimate, doubts=(warn_of_few_patients("one patient, nothing to compare with"),))
    residual = sums - mean * counts
    standard_error = math.sqrt(num_groups / (num_groups - 1) * (residual**2).sum()) / counts.sum()
    half_width = compute_t_quantile(num_groups) * standard_error
    if not has_width(mean - half_width, mean + half_width):
        return point_estimate
    return replace(
        point_estimate, low=mean - half_width, high=mean + half_width, doubts=warn_if_few_patients(num_groups)
    )


def sample_std(values: Sequence[float]) -> float:
    """Return the sample standard deviation (n - 1); NaN for fewer than two values, or if one is NaN."""
    return float(np.std(values, ddof=1)) if len(values) > 1 else math.nan


def find_value_range(values: Iterable[float], is_proportion: bool) -> tuple[float, float]:
    """Return the lowest and highest possible mean of such values: displayed intervals are clipped there.

    Non-negative values have a mean of at least 0. Proportions, which all lie in [0, 1], have a mean of at most 1.

    Args:
        values: the values of the cases; NaN is ignored.
        is_proportion: whether the best value of the metric is 1.
    """
    known_values = [value for value in values if not math.isnan(value)]
    low = 0.0 if min(known_values, default=0.0) >= 0 else -math.inf
    high = 1.0 if is_proportion and low == 0 and max(known_values, default=0.0) <= 1 else math.inf
    return low, high


def clip_interval(interval: Interval, bounds: tuple[float, float]) -> Interval:
    """Return an interval clipped to the bounds; an undefined one stays undefined."""
    low, high = (float(np.clip(end, *bounds)) for end in (interval.low, interval.high))
    return replace(interval, low=low, high=high)


def drop_nan_values(values_by_group: Mapping[str, Sequence[float]]) -> list[list[float]]:
    """Return the values of each patient with any value other than NaN, in the order of their ids."""
    groups = ([value for value in values_by_group[name] if not math.isnan(value)] for name in sorted(values_by_group))
    return [values for values in groups if values]
