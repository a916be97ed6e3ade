"""Intervals and tests for metrics when patients may have several cases each.

Cases of one patient are alike, so patients, not cases, are resampled, swapped and counted; treating their cases as
independent gives intervals that are too narrow and differences that do not exist (`benchmarks/patients.py` shows both,
and how close the methods here come to 95 and 5 %). Which to use:

| metric | interval | is one model better? (`medvid.statistics.permutation`) |
| --- | --- | --- |
| mean of values of cases (Dice, accuracy, absolute error) | `mean_interval` | `sign_flip_test` |
| only of all cases together (AUROC, F1, R²) | `bootstrap` of `by_group` | `swap_test` of `paired` |
| difference of two models, any metric | the difference of what `resample` gives for each | |

If all patients score alike, there is no interval; `bound_share` then gives one to a share. All results depend only on
the arguments and the seed, not on the order of cases and groups.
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

LEVEL = 0.95
RESAMPLES = 2000
MOST_DRAWN = 500
FEWEST_GROUPS = 20
"""With fewer patients, intervals are marked as rough: at 10, some contain the truth 80 % of the time, not 95 %."""
FEWEST_ALIKE = 6
"""A difference that is the same in so many patients has no interval, but passes the sign test at 5 %."""

FEW_PATIENTS = "few_patients"
"""The code of the doubts that an interval or a test rests on too few patients."""
UNDEFINED_HERE = Remark("doubt", "undefined for these cases")

_OF_CASES = ("accuracy", "balanced-accuracy", "precision", "recall", "recall-absent-zero")
_OF_MASKS = ("specificity", "precision-present", "recall-present", "lesions-found", "empty-frames-marked")
_OF_FRAMES = ("frame-accuracy", "phase-precision", "phase-recall", "pck")
_OF_ALARMS = ("events-found", "false-alarm-time", "sensitivity-at-95-specificity")
SHARES = frozenset((*_OF_CASES, *_OF_MASKS, *_OF_FRAMES, *_OF_ALARMS))


class Identified(Protocol):
    """A case that knows its patient."""

    @property
    def case_id(self) -> str:
        """The case."""

    @property
    def group_id(self) -> str:
        """Its patient."""


@dataclass(frozen=True, kw_only=True)
class Estimate:
    """A number that is estimated from some patients, with the reasons not to trust it."""

    doubts: tuple[Remark, ...] = ()

    @property
    def note(self) -> str:
        """The doubts as one text."""
        return "; ".join(map(str, self.doubts))

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as files store them."""
        return {name: value for name, value in asdict(self).items() if name != "doubts"} | {"note": self.note}


@dataclass(frozen=True, kw_only=True)
class Interval(Estimate):
    """A value with its confidence interval.

    Attributes:
        value: the metric of all cases.
        low: lower end; NaN if there is no interval.
        high: upper end.
        level: the confidence, 0.95 for 95 %.
        groups: number of patients.
        method: how the interval was computed.
        undefined: share of the resamples in which the metric was undefined; these resamples are left out.
    """

    value: float
    low: float = math.nan
    high: float = math.nan
    level: float = LEVEL
    groups: int
    method: str
    undefined: float = 0.0


def by_group[C: Identified](cases: Sequence[C]) -> dict[str, list[C]]:
    """Return the cases of every patient, in the order of their ids."""
    found: dict[str, list[C]] = {}
    for case in sorted(cases, key=lambda case: (case.group_id, case.case_id)):
        found.setdefault(case.group_id, []).append(case)
    return found


def paired[C: Identified](first: Sequence[C], second: Sequence[C]) -> dict[str, list[tuple[C, C]]]:
    """Return, by patient, the results of two models on the same cases.

    Raises:
        DataError: they were not scored on the same cases of the same patients, or a case occurs twice.
    """
    theirs = {case.case_id: case for case in second}
    if len(theirs) < len(second) or len({case.case_id for case in first}) < len(first):
        raise DataError("A case occurs twice among those of one model; case ids must be unique to be compared.")
    if lonely := sorted(theirs.keys() ^ {case.case_id for case in first}):
        raise DataError(
            f"The models were scored on different cases: {len(lonely)} of one are missing from the other, the first is "
            f"{lonely[0]!r}. Evaluate both on the same split."
        )
    there: dict[str, str] = {}  # another key gives the same patients other pseudonyms
    back: dict[str, str] = {}
    for case in first:
        mine = case.group_id
        other = theirs[case.case_id].group_id
        one_to_one = (there.setdefault(mine, other), back.setdefault(other, mine)) == (other, mine)
        if not one_to_one or (mine != other and not (is_pseudonym(mine) and is_pseudonym(other))):
            raise DataError(
                f"Case {case.case_id!r} is of patient {case.group_id!r} for one model and of "
                f"{theirs[case.case_id].group_id!r} for the other. Evaluate both on the same data."
            )
    return {group: [(case, theirs[case.case_id]) for case in cases] for group, cases in by_group(first).items()}


@dataclass(frozen=True)
class Resampled:
    """A value for several sets of patients; NaN where it is undefined.

    Attributes:
        value: for all patients.
        drawn: for patients drawn with repetition, [resamples].
        without: for all patients but one, [patients].
    """

    value: float
    drawn: Floats
    without: Floats

    def __sub__(self, other: Resampled) -> Resampled:
        return Resampled(self.value - other.value, self.drawn - other.drawn, self.without - other.without)

    def estimate_interval(self) -> Interval:
        """Return the BCa interval (Efron, JASA 1987).

        Its ends are percentiles of the resampled values, corrected for bias and for a spread that depends on the value.
        They are read off at √(G/(G-1)) times Student's quantile instead of the normal quantile, because plain
        percentiles are too narrow for few patients G (Hesterberg, The American Statistician 2015).
        """
        groups = len(self.without)
        defined = self.drawn[~np.isnan(self.drawn)]
        bare = Interval(value=self.value, groups=groups, method="BCa bootstrap")
        if groups == 1:
            return replace(bare, doubts=(doubt_few_patients("one patient, nothing to resample"),))
        if math.isnan(self.value) or not len(defined):
            return replace(bare, doubts=(UNDEFINED_HERE,))
        low, high = np.quantile(
            defined, _bca_levels(self.value, defined, self.without[~np.isnan(self.without)], groups)
        )
        if not has_width(low, high):
            return bare
        undefined = 1 - len(defined) / len(self.drawn)
        doubts = _doubt_width(groups)
        if undefined > 0.05:
            doubts += (Remark("doubt", f"undefined in {undefined:.0%} of the resamples"),)
        return replace(bare, low=float(low), high=float(high), undefined=undefined, doubts=doubts)


def resample[T](
    groups: Sequence[Sequence[T]], statistic: Statistic[T], resamples: int, seed: int = 0
) -> dict[str, Resampled]:
    """Draw patients with all their cases. The same seed draws the same patients for two models.

    Raises:
        DataError: there are no patients.
    """
    count = len(groups)
    if not count:
        raise DataError("There are no cases to resample.")

    def of(chosen: Sequence[int]) -> Mapping[str, float]:
        return statistic([case for number in chosen for case in groups[number]]) if chosen else {}

    drawn = [of(chosen) for chosen in draw_groups(count, resamples if count > 1 else 0, seed).tolist()]
    without = [of([i for i in range(count) if i != left_out]) for left_out in range(count)]
    return {name: Resampled(v, column(drawn, name), column(without, name)) for name, v in of(range(count)).items()}


def bootstrap[T](
    cases_by_group: Mapping[str, Sequence[T]], statistic: Statistic[T], resamples: int = RESAMPLES, seed: int = 0
) -> dict[str, Interval]:
    """Return an interval for every value of a statistic, given the cases of every patient."""
    found = resample([cases_by_group[name] for name in sorted(cases_by_group)], statistic, resamples, seed)
    return {name: values.estimate_interval() for name, values in found.items()}


def bootstrap_places(
    patients: npt.ArrayLike, statistic: Callable[[npt.NDArray[np.int64]], Mapping[str, float]], resamples: int
) -> dict[str, Interval]:
    """Return the `bootstrap` of a statistic of case indices; ``patients`` [N] names the patient of each case.

    The same patients give the same draws. More than `MOST_DRAWN` are drawn in that many random bundles, which are as
    independent as patients are: leaving out each patient in turn would take quadratic time.
    """
    names, numbers = np.unique(np.asarray(patients), return_inverse=True)
    bundles = np.random.default_rng(0).permutation(len(names))[numbers] % MOST_DRAWN
    places = {str(bundle): [np.flatnonzero(bundles == bundle)] for bundle in np.unique(bundles)}
    found = bootstrap(places, lambda drawn: statistic(np.concatenate(drawn)), resamples)
    return {name: replace(interval, groups=len(names)) for name, interval in found.items()}


def draw_groups(count: int, resamples: int, seed: int) -> npt.NDArray[np.int64]:
    """Return the groups (of ``count``) in each resample, with repetition, [resamples,count]."""
    return np.random.default_rng(seed).integers(0, count, (resamples, count))


def column(rows: Sequence[Mapping[str, float]], name: str) -> Floats:
    """Return one value from every row; NaN if a row lacks it."""
    return np.array([row.get(name, math.nan) for row in rows], dtype=np.float64)


def doubt_few_patients(reason: str) -> Remark:
    """Return a doubt with the code `FEW_PATIENTS`."""
    return Remark("doubt", f"n too small: {reason}", code=FEW_PATIENTS)


def has_width(low: float, high: float) -> bool:
    """Whether two ends are known, and differ by more than rounding."""
    return high > low and not math.isclose(low, high, abs_tol=1e-12)


def find_wilson_ends(share: float, count: int) -> tuple[float, float]:
    """Return Wilson's interval (JASA 1927) for a share of ``count`` independent trials. It holds at 0 and 1 too."""
    weight = float(special.ndtri((1 + LEVEL) / 2)) ** 2 / count
    half = math.sqrt(weight * share * (1 - share) + weight**2 / 4)
    return (share + weight / 2 - half) / (1 + weight), 1 - (1 - share + weight / 2 - half) / (1 + weight)


def bound_share(interval: Interval, patients: int) -> Interval:
    """Give Wilson's interval to a share in which all score alike. ``patients`` are those who count for the share."""
    if not patients or interval.groups < 2 or not 0 <= interval.value <= 1 or not math.isnan(interval.low):
        return interval
    low, high = find_wilson_ends(interval.value, patients)
    return replace(interval, low=low, high=high, groups=patients, method="Wilson's interval over patients")


def _bca_levels(value: float, drawn: Floats, without: Floats, groups: int) -> Floats:
    """Return the two shares of the resampled values between which the interval lies."""
    below = (np.mean(drawn < value) + np.mean(drawn <= value)) / 2
    bias = special.ndtri(np.clip(below, 1 / len(drawn), 1 - 1 / len(drawn)))
    deviations = without.mean() - without if len(without) else np.zeros(1)
    spread = (deviations**2).sum()
    acceleration = (deviations**3).sum() / (6 * spread**1.5) if spread > 0 else 0.0
    half = math.sqrt(groups / (groups - 1)) * special.stdtrit(groups - 1, (1 + LEVEL) / 2)
    z = bias + np.array([-half, half])
    # the pole is reached only with few patients; from there on, the end is the most extreme resample
    shrunk = np.maximum(1 - acceleration * z, 1e-9)
    levels: Floats = special.ndtr(bias + z / shrunk)
    return levels


def _doubt_width(groups: int) -> tuple[Remark, ...]:
    reason = f"{groups} patients; with fewer than {FEWEST_GROUPS} intervals tend to be too narrow"
    return (doubt_few_patients(reason),) if groups < FEWEST_GROUPS else ()


def mean_interval(values_by_group: Mapping[str, Sequence[float]]) -> Interval:
    """Return the mean over cases with Student's interval over patients.

    The standard error is that of a ratio of sums over patients, √(G/(G-1) Σ (S_g - m n_g)²) / Σ n_g where S_g is the
    sum and n_g the number of a patient's values (Cochran, Sampling Techniques, 1977, §6.4), and there are G - 1 degrees
    of freedom. If every patient has the same number of cases, this is the t-interval of the patients' means. It is not
    clipped to the range of a metric, 0 to 1: see `bounds_of`.

    Args:
        values_by_group: the values of each patient's cases; NaN is left out.

    Raises:
        DataError: there are no values.
    """
    kept = defined_values(values_by_group)
    if not kept:
        raise DataError("There are no values to take the mean of: all are undefined.")
    sums = np.array([sum(values) for values in kept])
    counts = np.array([len(values) for values in kept])
    groups = len(kept)
    mean = float(sums.sum() / counts.sum())
    bare = Interval(value=mean, groups=groups, method="t-interval over patients")
    if groups == 1:
        return replace(bare, doubts=(doubt_few_patients("one patient, nothing to compare with"),))
    residual = sums - mean * counts
    error = math.sqrt(groups / (groups - 1) * (residual**2).sum()) / counts.sum()
    half = float(special.stdtrit(groups - 1, (1 + LEVEL) / 2)) * error
    if not has_width(mean - half, mean + half):
        return bare
    return replace(bare, low=mean - half, high=mean + half, doubts=_doubt_width(groups))


def deviation(values: Sequence[float]) -> float:
    """Return the sample standard deviation (n - 1); NaN for fewer than two values, or if one is NaN."""
    return float(np.std(values, ddof=1)) if len(values) > 1 else math.nan


def bounds_of(values: Iterable[float], share: bool) -> tuple[float, float]:
    """Return the lowest and highest possible mean of such values: displayed intervals are clipped there.

    Non-negative values have a mean of at least 0; values of a ``share``, which all lie in [0, 1], a mean of at most 1.

    Args:
        values: of cases; NaN is left out.
        share: whether the best value of the metric is 1.
    """
    known = [value for value in values if not math.isnan(value)]
    low = 0.0 if min(known, default=0.0) >= 0 else -math.inf
    return low, 1.0 if share and low == 0 and max(known, default=0.0) <= 1 else math.inf


def cut(interval: Interval, bounds: tuple[float, float]) -> Interval:
    """Return an interval clipped to the bounds; an undefined one stays undefined."""
    low, high = (float(np.clip(end, *bounds)) for end in (interval.low, interval.high))
    return replace(interval, low=low, high=high)


def defined_values(values_by_group: Mapping[str, Sequence[float]]) -> list[list[float]]:
    """Return the values of each patient with any value other than NaN, in the order of their ids."""
    kept = ([v for v in values_by_group[name] if not math.isnan(v)] for name in sorted(values_by_group))
    return [values for values in kept if values]
