"""Proportional bias of a regression: the slope of predicted on true values, and the error by range of the true value.

A model that shrinks every prediction towards the mean has no overall bias, yet is wrong for the extreme values that
matter most. A "quantity" is a regression target, or a measurement in predicted masks, such as an ejection fraction.
A "range" is a band of its true values, such as the lowest third.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np
from scipy import special

from medvid.formatting import as_float
from medvid.measuring.reasons import BY_CAMUS
from medvid.statistics.agreement import has_variation, slope
from medvid.statistics.intervals import CONFIDENCE_LEVEL, has_width
from medvid.statistics.permutation import SIGNIFICANCE_LEVEL
from medvid_core.arrays import Floats, Integers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

MIN_PATIENTS_FOR_SLOPE = 5
"""With fewer patients, a slope gets no confidence interval."""
FLAT_SLOPE = 0.9
"""A slope gets a warning if it is below this, and significantly below 1."""
_ROUNDING = 1e-6
"""A slope nearer to 0 than this counts as 0."""
_TAIL_PROBABILITY = (1 - CONFIDENCE_LEVEL) / 2
_MIN_CASES_FOR_THIRDS = 9
_MIN_CASES_FOR_FIVE_RANGES = 50

Distortion = Literal["", "flat", "pulled", "reversed"]
"""What is wrong with a slope that gets a warning.

- ``reversed``: the slope is significantly below 0.
- ``pulled``: both extremes are pulled towards the true mean. In the lowest and in the highest range, the mean
  prediction lies within `FLAT_SLOPE` times the true distance from it.
- ``flat``: any other slope with a warning. With a bias, one end may well move away from the mean.
"""


@dataclass(frozen=True)
class Range:
    """The cases whose true value lies between ``low`` and ``high``, both included, with their means."""

    low: float
    high: float
    cases: int
    true: float
    predicted: float
    bias: float
    mae: float


@dataclass(frozen=True)
class MeasurementAgreement:
    """The agreement of one predicted quantity with its true value, over all cases that have both.

    Attributes:
        name: the output and target, or the column of the metric that measures the quantity in masks.
        from_masks: whether it is measured in masks.
        overall: the summary of all cases.
        slope: of predicted on true values, by least squares.
        low: lower bound of its 95 % interval over patients; NaN if there is none.
        high: its upper bound.
        distortion: empty unless the slope gets a warning.
        pulled_to_mean: whether the distortion is ``pulled``.
        ranges: from the lowest true values to the highest; empty if there are few cases.
    """

    name: str
    from_masks: bool
    overall: Range
    slope: float
    low: float
    high: float
    distortion: Distortion
    pulled_to_mean: bool
    ranges: tuple[Range, ...]


class _Quantity(NamedTuple):
    """The true and predicted values [N] of a quantity in the cases that have both, with their patient indices [N]."""

    name: str
    true: Floats
    predicted: Floats
    patients: Integers
    from_masks: bool


class _ColumnPair(NamedTuple):
    """The columns of ``cases.csv`` that hold the true and the predicted value of a quantity."""

    name: str
    true_column: str
    predicted_column: str
    from_masks: bool


def is_minor(name: str, from_masks: bool) -> bool:
    """Whether a number is only for the tables: a volume behind an ejection fraction, or a value by CAMUS's formula."""
    return from_masks and (name.endswith(("/edv", "/esv")) or name.startswith(BY_CAMUS))


def analyse_measurements(
    rows: Sequence[Mapping[str, Any]], outputs: Sequence[OutputSpec]
) -> list[MeasurementAgreement]:
    """Analyse every quantity in the rows of ``cases.csv`` (as text or parsed) whose true values vary."""
    quantities = []
    patient_ids = [str(row.get("group_id") or row.get("case_id")) for row in rows]
    _, patients = np.unique(patient_ids, return_inverse=True)
    for columns in _find_numeric_columns(rows, outputs):
        true = np.array([as_float(row.get(columns.true_column)) for row in rows])
        predicted = np.array([as_float(row.get(columns.predicted_column)) for row in rows])
        is_known = np.isfinite(true) & np.isfinite(predicted)
        if has_variation(true[is_known]):
            quantities.append(
                _Quantity(columns.name, true[is_known], predicted[is_known], patients[is_known], columns.from_masks)
            )
    num_tests = max(1, sum(not is_minor(quantity.name, quantity.from_masks) for quantity in quantities))
    return [analyse_measurement(*quantity, tests=num_tests) for quantity in quantities]


def _find_numeric_columns(rows: Sequence[Mapping[str, Any]], outputs: Sequence[OutputSpec]) -> Iterator[_ColumnPair]:
    """Yield the true and the predicted column of each quantity.

    A regression has columns such as ``true/ef`` and ``predicted/ef``. A measurement in masks has the reverse order:
    ``ejection-fraction/true`` and ``ejection-fraction/predicted``.
    """
    prefixes = [f"true/{output.name}/" for output in outputs if task_of(output).numeric]
    for column in dict.fromkeys(column for row in rows for column in row):
        if f"{column}/".startswith(tuple(prefixes)):
            name = column.removeprefix("true/")
            yield _ColumnPair(name, true_column=column, predicted_column=f"predicted/{name}", from_masks=False)
        elif column.endswith("/true"):
            name = column.removesuffix("/true")
            yield _ColumnPair(name, true_column=column, predicted_column=f"{name}/predicted", from_masks=True)


def analyse_measurement(
    name: str, true: Floats, predicted: Floats, patients: Integers, from_masks: bool = False, tests: int = 1
) -> MeasurementAgreement:
    """Return the slope and ranges of true and predicted values [N], given the patient index of each [N].

    From 50 cases on, the ranges are cut at the 10th, 30th, 70th and 90th percentile; from 9 on, into thirds. The
    significance level is divided by the number of ``tests`` (Bonferroni).
    """
    fitted_slope = slope(predicted, true)
    standard_error = _estimate_standard_error(true, predicted, patients)
    low, high = _compute_interval(fitted_slope, standard_error, patients)
    upper_bound = fitted_slope + standard_error * _find_critical_value(true, patients, tests)
    overall = _summarise_range(true, predicted)
    ranges = _divide_into_ranges(true, predicted)
    distortion = _find_distortion(fitted_slope, upper_bound, overall.true, ranges)
    return MeasurementAgreement(
        name=name,
        from_masks=from_masks,
        overall=overall,
        slope=fitted_slope,
        low=low,
        high=high,
        distortion=distortion,
        pulled_to_mean=distortion == "pulled",
        ranges=ranges,
    )


def _compute_interval(fitted_slope: float, standard_error: float, patients: Integers) -> tuple[float, float]:
    """Return the ends of the slope's t interval; NaN if it has no width."""
    degrees_of_freedom = len(np.unique(patients)) - 1
    half_width = standard_error * float(special.stdtrit(degrees_of_freedom, 1 - _TAIL_PROBABILITY))
    low = fitted_slope - half_width
    high = fitted_slope + half_width
    return (low, high) if has_width(low, high) else (math.nan, math.nan)


def _find_critical_value(true: Floats, patients: Integers, num_tests: int) -> float:
    """Return the t quantile for the one-sided test of a slope. The test is never laxer than the interval shown."""
    alpha = min(_TAIL_PROBABILITY, SIGNIFICANCE_LEVEL / num_tests)
    degrees_of_freedom = min(len(np.unique(patients)) - 1, _count_effective_patients(true, patients))
    return float(special.stdtrit(degrees_of_freedom, 1 - alpha))


def _count_effective_patients(true: Floats, patients: Integers) -> float:
    """Return Satterthwaite's degrees of freedom: a slope rests mostly on the patients with extreme values."""
    leverages = np.bincount(patients, (true - true.mean()) ** 2)
    return float(leverages.sum() ** 2 / (leverages @ leverages))


def _divide_into_ranges(true: Floats, predicted: Floats) -> tuple[Range, ...]:
    quantiles = (0.1, 0.3, 0.7, 0.9) if len(true) >= _MIN_CASES_FOR_FIVE_RANGES else (1 / 3, 2 / 3)
    cuts = np.quantile(true, quantiles, method="lower")
    bands = np.searchsorted(cuts, true)
    ranges = tuple(_summarise_range(true[bands == band], predicted[bands == band]) for band in np.unique(bands))
    return ranges if len(true) >= _MIN_CASES_FOR_THIRDS and len(ranges) > 1 else ()


def _find_distortion(fitted_slope: float, upper_bound: float, mean: float, ranges: Sequence[Range]) -> Distortion:
    """Classify a slope as `Distortion` describes. ``upper_bound`` is its one-sided upper confidence bound."""
    if not (fitted_slope < FLAT_SLOPE and upper_bound < 1):
        return ""
    if upper_bound < -_ROUNDING:
        return "reversed"
    if not ranges:
        return "flat"
    extremes = (ranges[0], ranges[-1])
    are_both_pulled = all(abs(end.predicted - mean) < FLAT_SLOPE * abs(end.true - mean) for end in extremes)
    return "pulled" if are_both_pulled else "flat"


def _summarise_range(true: Floats, predicted: Floats) -> Range:
    errors = predicted - true
    return Range(
        low=float(true.min()),
        high=float(true.max()),
        cases=len(true),
        true=float(true.mean()),
        predicted=float(predicted.mean()),
        bias=float(errors.mean()),
        mae=float(np.abs(errors).mean()),
    )


def _estimate_standard_error(true: Floats, predicted: Floats, patients: Integers) -> float:
    """Return the slope's standard error by the jackknife, leaving out patients; NaN if they are too few."""
    _, patients = np.unique(patients, return_inverse=True)  # number them without gaps
    x = true - true.mean()
    y = predicted - predicted.mean()
    sums = np.stack([np.bincount(patients, term) for term in (np.ones_like(x), x, y, x * x, x * y)])
    num_patients = sums.shape[1]
    if num_patients < MIN_PATIENTS_FOR_SLOPE:
        return math.nan
    # The sums of least squares without each patient in turn, each [num_patients].
    count, sum_x, sum_y, sum_xx, sum_xy = sums.sum(1, keepdims=True) - sums
    spread = sum_xx - sum_x**2 / count
    if spread.min() <= 1e-9 * (x @ x):  # the slope rests on one patient
        return math.nan
    slopes = (sum_xy - sum_x * sum_y / count) / spread
    return math.sqrt((num_patients - 1) * slopes.var())
