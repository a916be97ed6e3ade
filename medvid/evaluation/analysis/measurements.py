"""How a predicted number follows the true one over its range: the slope, and the error by range of the true value.

A model that pulls every answer towards the mean has no bias overall, yet is wrong where it matters most.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy import special

from medvid.formatting import as_float
from medvid.statistics.agreement import slope, varies
from medvid.statistics.intervals import has_width
from medvid_core.arrays import Floats, Integers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

FEWEST_PATIENTS = 5
"""With fewer, a slope has no interval."""
FLAT = 0.9
"""Extremes count as pulled to the mean if the slope is below this and its whole interval below 1."""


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
        pulled_to_mean: see `FLAT`.
        ranges: from the lowest true values to the highest; empty for few cases.
    """

    name: str
    from_masks: bool
    overall: Range
    slope: float
    low: float
    high: float
    pulled_to_mean: bool
    ranges: tuple[Range, ...]


def measurements_of(rows: Sequence[Mapping[str, Any]], outputs: Sequence[OutputSpec]) -> list[Measurement]:
    """Return every number in the rows of ``cases.csv``, as text or parsed, whose true values vary."""
    found = []
    patients = np.unique([str(row.get("group_id") or row.get("case_id")) for row in rows], return_inverse=True)[1]
    for name, from_masks, *columns in _numbers(rows, outputs):
        true, predicted = (np.array([as_float(row.get(column)) for row in rows]) for column in columns)
        known = np.isfinite(true) & np.isfinite(predicted)
        if varies(true[known]):
            found.append(measure(name, true[known], predicted[known], patients[known], from_masks))
    return found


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


def measure(name: str, true: Floats, predicted: Floats, patients: Integers, from_masks: bool = False) -> Measurement:
    """Return slope and ranges of true and predicted values [N], given the number of each one's patient [N].

    From 50 cases on, the ranges are cut at the 10th, 30th, 70th and 90th percentile; from 9 on, into thirds.
    """
    value = slope(predicted, true)
    half = _half_width(true, predicted, patients)
    cuts = np.quantile(true, (0.1, 0.3, 0.7, 0.9) if len(true) >= 50 else (1 / 3, 2 / 3), method="lower")
    bands = np.searchsorted(cuts, true)
    ranges = [_range(true[bands == band], predicted[bands == band]) for band in np.unique(bands)]
    return Measurement(
        name=name,
        from_masks=from_masks,
        overall=_range(true, predicted),
        slope=value,
        low=value - half if has_width(value - half, value + half) else math.nan,
        high=value + half if has_width(value - half, value + half) else math.nan,
        pulled_to_mean=value < FLAT and value + half < 1,
        ranges=tuple(ranges) if len(true) >= 9 and len(ranges) > 1 else (),
    )


def _range(true: Floats, predicted: Floats) -> Range:
    means = (float(values.mean()) for values in (true, predicted, predicted - true, np.abs(predicted - true)))
    return Range(float(true.min()), float(true.max()), len(true), *means)


def _half_width(true: Floats, predicted: Floats, patients: Integers) -> float:
    """Return half the slope's 95 % interval: Student's quantile times the jackknife's error, leaving out patients."""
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
    return float(special.stdtrit(count - 1, 0.975) * math.sqrt((count - 1) * slopes.var()))
