"""How a predicted number follows the true one over its range: the slope, and the error by range of the true value.

A model that pulls every answer towards the mean has no bias overall, yet is wrong where it matters most.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from scipy import special

from medvid.formatting import as_float
from medvid.measuring.reasons import BY_CAMUS
from medvid.statistics.agreement import slope, varies
from medvid.statistics.intervals import LEVEL, has_width
from medvid.statistics.permutation import SIGNIFICANT
from medvid_core.arrays import Floats, Integers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

FEWEST_PATIENTS = 5
"""With fewer, a slope has no interval."""
FLAT = 0.9
"""A slope gets a warning if it is below this, and significantly below 1."""
_ROUNDING = 1e-6

Distortion = Literal["", "flat", "pulled", "reversed"]
"""What is wrong with a slope that gets a warning.

It is ``reversed`` if it is significantly below 0. Extremes are ``pulled`` if the predictions for the lowest and the
highest range lie nearer to the true mean, within `FLAT` times the true distance. Any other slope is just ``flat``: with
a bias, one end may well move away from the mean.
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
class Measurement:
    """One number over all cases in which it is known and predicted.

    Attributes:
        name: the output and number, or the column of the metric that measures it in masks.
        from_masks: whether it is the latter.
        overall: all cases.
        slope: of predicted on true, by least squares.
        low: lower end of its 95 % interval over patients; NaN if there is none.
        high: upper end.
        distortion: empty unless the slope gets a warning.
        pulled_to_mean: whether that is ``pulled``.
        ranges: from the lowest true values to the highest; empty for few cases.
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


def is_minor(name: str, from_masks: bool) -> bool:
    """Whether a number is only for the tables: a volume behind an ejection fraction, or a value by CAMUS's formula."""
    return from_masks and (name.endswith(("/edv", "/esv")) or name.startswith(BY_CAMUS))


def measurements_of(rows: Sequence[Mapping[str, Any]], outputs: Sequence[OutputSpec]) -> list[Measurement]:
    """Return every number in the rows of ``cases.csv``, as text or parsed, whose true values vary."""
    numbers = []
    patients = np.unique([str(row.get("group_id") or row.get("case_id")) for row in rows], return_inverse=True)[1]
    for name, from_masks, *columns in _numbers(rows, outputs):
        true, predicted = (np.array([as_float(row.get(column)) for row in rows]) for column in columns)
        known = np.isfinite(true) & np.isfinite(predicted)
        if varies(true[known]):
            numbers.append((name, true[known], predicted[known], patients[known], from_masks))
    tests = max(1, sum(not is_minor(name, from_masks) for name, *_, from_masks in numbers))
    return [measure(*number, tests=tests) for number in numbers]


def _numbers(rows: Sequence[Mapping[str, Any]], outputs: Sequence[OutputSpec]) -> Iterator[tuple[str, bool, str, str]]:
    """Yield the name of each number, whether it is measured in masks, and its true and predicted column."""
    numeric = [f"true/{output.name}/" for output in outputs if task_of(output).numeric]
    for column in dict.fromkeys(column for row in rows for column in row):
        if f"{column}/".startswith(tuple(numeric)):
            name = column.removeprefix("true/")
            yield name, False, column, f"predicted/{name}"
        elif column.endswith("/true"):
            name = column.removesuffix("/true")
            yield name, True, column, f"{name}/predicted"


def measure(
    name: str, true: Floats, predicted: Floats, patients: Integers, from_masks: bool = False, tests: int = 1
) -> Measurement:
    """Return slope and ranges of true and predicted values [N], given the number of each one's patient [N].

    From 50 cases on, the ranges are cut at the 10th, 30th, 70th and 90th percentile; from 9 on, into thirds. The
    chance of a false warning is shared among the ``tests`` of all numbers (Bonferroni).
    """
    value = slope(predicted, true)
    error = _estimate_standard_error(true, predicted, patients)
    freedom = len(np.unique(patients)) - 1
    tail = (1 - LEVEL) / 2
    half = error * float(special.stdtrit(freedom, 1 - tail))
    level = min(tail, SIGNIFICANT / tests)  # never laxer than the interval that is shown
    effective_freedom = min(freedom, _count_effective_patients(true, patients))
    highest_slope = value + error * float(special.stdtrit(effective_freedom, 1 - level))

    overall = _range(true, predicted)
    ranges = _divide_into_ranges(true, predicted)
    distortion = _find_distortion(value, highest_slope, overall.true, ranges)
    return Measurement(
        name=name,
        from_masks=from_masks,
        overall=overall,
        slope=value,
        low=value - half if has_width(value - half, value + half) else math.nan,
        high=value + half if has_width(value - half, value + half) else math.nan,
        distortion=distortion,
        pulled_to_mean=distortion == "pulled",
        ranges=ranges,
    )


def _count_effective_patients(true: Floats, patients: Integers) -> float:
    """Return Satterthwaite's degrees of freedom: a slope rests mostly on the patients with extreme values."""
    leverages = np.bincount(patients, (true - true.mean()) ** 2)
    return float(leverages.sum() ** 2 / (leverages @ leverages))


def _divide_into_ranges(true: Floats, predicted: Floats) -> tuple[Range, ...]:
    cuts = np.quantile(true, (0.1, 0.3, 0.7, 0.9) if len(true) >= 50 else (1 / 3, 2 / 3), method="lower")
    bands = np.searchsorted(cuts, true)
    ranges = tuple(_range(true[bands == band], predicted[bands == band]) for band in np.unique(bands))
    return ranges if len(true) >= 9 and len(ranges) > 1 else ()


def _find_distortion(value: float, highest_slope: float, mean: float, ranges: Sequence[Range]) -> Distortion:
    if not (value < FLAT and highest_slope < 1):
        return ""
    if highest_slope < -_ROUNDING:
        return "reversed"
    if ranges and all(abs(end.predicted - mean) < FLAT * abs(end.true - mean) for end in (ranges[0], ranges[-1])):
        return "pulled"
    return "flat"


def _range(true: Floats, predicted: Floats) -> Range:
    means = (float(values.mean()) for values in (true, predicted, predicted - true, np.abs(predicted - true)))
    return Range(float(true.min()), float(true.max()), len(true), *means)


def _estimate_standard_error(true: Floats, predicted: Floats, patients: Integers) -> float:
    """Return the slope's standard error by the jackknife, leaving out patients; NaN if they are too few."""
    patients = np.unique(patients, return_inverse=True)[1]
    x = true - true.mean()
    y = predicted - predicted.mean()
    sums = np.stack([np.bincount(patients, term) for term in (np.ones_like(x), x, y, x * x, x * y)])
    count = sums.shape[1]
    if count < FEWEST_PATIENTS:
        return math.nan
    n, sx, sy, sxx, sxy = sums.sum(1, keepdims=True) - sums
    spread = sxx - sx**2 / n
    if spread.min() <= 1e-9 * (x @ x):  # the slope rests on one patient
        return math.nan
    slopes = (sxy - sx * sy / n) / spread
    return math.sqrt((count - 1) * slopes.var())
