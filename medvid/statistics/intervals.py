"""Confidence intervals for metrics, clustered by patient.

Cases of one patient are correlated, so patients, not cases, are resampled, permuted and counted. Treating the cases as
independent gives intervals that are too narrow, and spurious differences. `benchmarks/patients.py` shows both, and how
close the methods here come to 95 % coverage and 5 % false positives. A *group* is a patient. Which method to use:

| metric | interval | is one model better? (`medvid.statistics.permutation`) |
| --- | --- | --- |
| mean over cases (Dice, accuracy, absolute error) | `mean_interval` | `sign_flip_test` |
| defined only on all cases together (AUROC, F1, R²) | `bootstrap` | `swap_test` |
| difference of two models, any metric | the difference of the results of `resample` | |

`group_by_patient` prepares the input of `bootstrap`, and `pair_by_patient` that of `swap_test`.

If all patients have the same score, there is no interval. For a proportion, `fall_back_to_wilson` then provides one.
All results depend only on the arguments and the seed, not on the order of cases and groups.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
from scipy import special

from medvid.cohort.pseudonyms import is_pseudonym
from medvid_core.arrays import Floats
from medvid_core.errors import DataError
from medvid_core.remarks import Remark

type Statistic[T] = Callable[[Sequence[T]], Mapping[str, float]]
"""A function from cases to named values, such as `medvid_core.metrics.CaseMetric.summarise`."""

CONFIDENCE_LEVEL = 0.95
RESAMPLES = 2000
MAX_BOOTSTRAP_GROUPS = 500
MIN_RELIABLE_GROUPS = 20
"""With fewer patients, intervals are marked as rough: at 10, some contain the truth 80 % of the time, not 95 %."""
MIN_SIGN_TEST_GROUPS = 6
"""A difference that is identical in this many patients has no interval, but passes the sign test at 5 %."""

_MAX_UNDEFINED_FRACTION = 0.05
"""An interval gets a warning if its metric is undefined in more than this fraction of the resamples."""

FEW_PATIENTS = "few_patients"
"""The code of the warning that an interval or a test rests on too few patients."""
UNDEFINED_HERE = Remark("doubt", "undefined for these cases")

_CASE_PROPORTIONS = ("accuracy", "balanced-accuracy", "precision", "recall", "recall-absent-zero")
_MASK_PROPORTIONS = ("specificity", "precision-present", "recall-present", "lesions-found", "empty-frames-marked")
_FRAME_PROPORTIONS = ("frame-accuracy", "phase-precision", "phase-recall", "pck")
_ALARM_PROPORTIONS = ("events-found", "false-alarm-time", "sensitivity-at-95-specificity")
PROPORTION_METRICS = frozenset((*_CASE_PROPORTIONS, *_MASK_PROPORTIONS, *_FRAME_PROPORTIONS, *_ALARM_PROPORTIONS))


class PatientCase(Protocol):
    """Any object with a case id and a patient id."""

    @property
    def case_id(self) -> str:
        """The id of the case."""

    @property
    def group_id(self) -> str:
        """The id of its patient."""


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


def group_by_patient[C: PatientCase](cases: Sequence[C]) -> dict[str, list[C]]:
    """Return the cases of every patient, in the order of their ids."""
    groups: dict[str, list[C]] = {}
    for case in sorted(cases, key=lambda case: (case.group_id, case.case_id)):
        groups.setdefault(case.group_id, []).append(case)
    return groups


def pair_by_patient[C: PatientCase](first: Sequence[C], second: Sequence[C]) -> dict[str, list[tuple[C, C]]]:
    """Return, by patient, the results of two models on the same cases.

    Raises:
        DataError: they were not scored on the same cases of the same patients, or a case occurs twice.
    """
    second_by_id = {case.case_id: case for case in second}
    first_ids = {case.case_id for case in first}
    if len(second_by_id) < len(second) or len(first_ids) < len(first):
        raise DataError("A case occurs twice among those of one model; case ids must be unique to be compared.")
    unmatched_ids = sorted(second_by_id.keys() ^ first_ids)
    if unmatched_ids:
        raise DataError(
            f"The models were scored on different cases: {len(unmatched_ids)} of one are missing from the other, the "
            f"first is {unmatched_ids[0]!r}. Evaluate both on the same split."
        )
    _require_same_patients(first, second_by_id)
    return {
        group: [(case, second_by_id[case.case_id]) for case in cases]
        for group, cases in group_by_patient(first).items()
    }


def _require_same_patients(first: Sequence[PatientCase], second_by_id: Mapping[str, PatientCase]) -> None:
    """Check that each case has the same patient for both models.

    Another pseudonymisation key gives the same patients other ids, so pseudonyms need only correspond one to one.
    """
    first_to_second: dict[str, str] = {}
    second_to_first: dict[str, str] = {}
    for case in first:
        first_patient = case.group_id
        second_patient = second_by_id[case.case_id].group_id
        expected_second = first_to_second.setdefault(first_patient, second_patient)
        expected_first = second_to_first.setdefault(second_patient, first_patient)
        is_one_to_one = expected_second == second_patient and expected_first == first_patient
        may_be_same = first_patient == second_patient or (is_pseudonym(first_patient) and is_pseudonym(second_patient))
        if not (is_one_to_one and may_be_same):
            raise DataError(
                f"Case {case.case_id!r} is of patient {first_patient!r} for one model and of "
                f"{second_patient!r} for the other. Evaluate both on the same data."
            )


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
        doubts = _warn_of_narrow_interval(num_groups)
        if undefined_fraction > _MAX_UNDEFINED_FRACTION:
            doubts += (Remark("doubt", f"undefined in {undefined_fraction:.0%} of the resamples"),)
        return replace(point_estimate, low=float(low), high=float(high), undefined=undefined_fraction, doubts=doubts)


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

    samples = sample_groups(num_groups, resamples if num_groups > 1 else 0, seed).tolist()
    bootstrap_rows = [evaluate(sample) for sample in samples]
    jackknife_rows = [
        evaluate([index for index in range(num_groups) if index != held_out]) for held_out in range(num_groups)
    ]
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
    indices_by_group = {str(group): [np.flatnonzero(group_of_case == group)] for group in np.unique(group_of_case)}
    intervals = bootstrap(indices_by_group, lambda index_arrays: statistic(np.concatenate(index_arrays)), resamples)
    return {name: replace(interval, groups=len(patient_ids)) for name, interval in intervals.items()}


def sample_groups(num_groups: int, resamples: int, seed: int) -> npt.NDArray[np.int64]:
    """Return the group indices of each resample, sampled with replacement, [resamples,num_groups]."""
    return np.random.default_rng(seed).integers(0, num_groups, (resamples, num_groups))


def extract_column(rows: Sequence[Mapping[str, float]], name: str) -> Floats:
    """Return one value from every row; NaN if a row lacks it."""
    return np.array([row.get(name, math.nan) for row in rows], dtype=np.float64)


def warn_of_few_patients(reason: str) -> Remark:
    """Return a warning with the code `FEW_PATIENTS`."""
    return Remark("doubt", f"n too small: {reason}", code=FEW_PATIENTS)


def has_width(low: float, high: float) -> bool:
    """Return whether both ends of an interval are known, and differ by more than rounding."""
    return high > low and not math.isclose(low, high, abs_tol=1e-12)


def compute_wilson_interval(proportion: float, num_trials: int) -> tuple[float, float]:
    """Return Wilson's score interval (JASA 1927) for a proportion of independent trials. It holds at 0 and 1 too."""
    weight = float(special.ndtri((1 + CONFIDENCE_LEVEL) / 2)) ** 2 / num_trials
    half_width = math.sqrt(weight * proportion * (1 - proportion) + weight**2 / 4)
    low = (proportion + weight / 2 - half_width) / (1 + weight)
    high = 1 - (1 - proportion + weight / 2 - half_width) / (1 + weight)
    return low, high


def fall_back_to_wilson(interval: Interval, patients: int) -> Interval:
    """Give Wilson's interval to a proportion that has no interval, because all of its ``patients`` score the same."""
    lacks_interval = math.isnan(interval.low)
    has_several_patients = patients > 0 and interval.groups >= 2
    if not (lacks_interval and has_several_patients and 0 <= interval.value <= 1):
        return interval
    low, high = compute_wilson_interval(interval.value, patients)
    return replace(interval, low=low, high=high, groups=patients, method="Wilson's interval over patients")


def _compute_bca_levels(value: float, bootstrap_values: Floats, jackknife_values: Floats, num_groups: int) -> Floats:
    """Return the two quantile levels of the bootstrap distribution at which the BCa interval ends."""
    fraction_below = (np.mean(bootstrap_values < value) + np.mean(bootstrap_values <= value)) / 2
    bias = special.ndtri(np.clip(fraction_below, 1 / len(bootstrap_values), 1 - 1 / len(bootstrap_values)))
    deviations = jackknife_values.mean() - jackknife_values if len(jackknife_values) else np.zeros(1)
    sum_of_squares = (deviations**2).sum()
    acceleration = (deviations**3).sum() / (6 * sum_of_squares**1.5) if sum_of_squares > 0 else 0.0
    quantile = math.sqrt(num_groups / (num_groups - 1)) * special.stdtrit(num_groups - 1, (1 + CONFIDENCE_LEVEL) / 2)
    z = bias + np.array([-quantile, quantile])
    # The denominator reaches 0 only with few patients. From there on, the end is the most extreme resample.
    denominator = np.maximum(1 - acceleration * z, 1e-9)
    levels: Floats = special.ndtr(bias + z / denominator)
    return levels


def _warn_of_narrow_interval(num_groups: int) -> tuple[Remark, ...]:
    reason = f"{num_groups} patients; with fewer than {MIN_RELIABLE_GROUPS} intervals tend to be too narrow"
    return (warn_of_few_patients(reason),) if num_groups < MIN_RELIABLE_GROUPS else ()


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
    half_width = float(special.stdtrit(num_groups - 1, (1 + CONFIDENCE_LEVEL) / 2)) * standard_error
    if not has_width(mean - half_width, mean + half_width):
        return point_estimate
    return replace(
        point_estimate, low=mean - half_width, high=mean + half_width, doubts=_warn_of_narrow_interval(num_groups)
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
