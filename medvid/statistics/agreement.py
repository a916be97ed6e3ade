"""How predicted numbers agree with true ones: bias, limits of agreement and slope. Undefined is NaN."""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.metrics import mean


def list_pairs(column: str, rows: Sequence[Mapping[str, float]]) -> Floats:
    """Return the true and the predicted number of each case, [N,2]; NaN if unknown."""
    names = (f"{column}/true", f"{column}/predicted")
    return np.array([[row.get(name, math.nan) for row in rows] for name in names], np.float64).T


def agreement(column: str, pairs: Floats) -> dict[str, float]:
    """Return how predicted numbers agree with true ones, in pairs [N,2] (true, predicted), NaN if unknown."""
    known = ~np.isnan(pairs[:, 0])
    missed = np.isnan(pairs[known, 1])
    true, predicted = pairs[known][~missed].T
    bias, half = bias_and_half_width(predicted, true)
    return {
        column: mae(predicted, true),
        f"{column}/bias": bias,
        f"{column}/lower": bias - half,
        f"{column}/upper": bias + half,
        f"{column}/rmse": rmse(predicted, true),
        f"{column}/correlation": correlation(predicted, true),
        f"{column}/slope": slope(predicted, true),
        f"{column}/undefined": mean(missed.astype(np.float64)),
    }


def mae(predicted: Floats, true: Floats) -> float:
    """Return the mean absolute error of some numbers [N]."""
    return mean(np.abs(predicted - true))


def rmse(predicted: Floats, true: Floats) -> float:
    """Return the root of the mean squared error."""
    return math.sqrt(mean((predicted - true) ** 2))


def r_squared(predicted: Floats, true: Floats) -> float:
    """Return 1 - SSE / SST: 0 for predicting the mean, negative if worse. Papers often mean `squared_correlation`."""
    return float(1 - ((predicted - true) ** 2).sum() / ((true - true.mean()) ** 2).sum()) if varies(true) else math.nan


def correlation(predicted: Floats, true: Floats) -> float:
    """Return Pearson's correlation; NaN if either side is constant."""
    if not (varies(predicted) and varies(true)):
        return math.nan
    centred = np.array([_centre(true), _centre(predicted)])
    covariance = centred @ centred.T * (1 / (len(true) - 1))  # rounds as np.corrcoef does
    value = covariance[0, 1] / np.sqrt(covariance[0, 0]) / np.sqrt(covariance[1, 1])
    return min(max(float(value), -1.0), 1.0)


def squared_correlation(predicted: Floats, true: Floats) -> float:
    """Return R² of the best straight line through the predictions. It is blind to a bias and to a wrong scale."""
    return correlation(predicted, true) ** 2


def bias_and_half_width(predicted: Floats, true: Floats) -> tuple[float, float]:
    """Return the mean of predicted - true [N], and 1.96 SD (n - 1), NaN for fewer than two: the limits of agreement."""
    difference = predicted - true
    if len(difference) < 2:
        return mean(difference), math.nan
    return mean(difference), 1.96 * math.sqrt(np.square(_centre(difference)).sum() / (len(difference) - 1))


def slope(predicted: Floats, true: Floats) -> float:
    """Return the least-squares slope of predicted on true [N]: 1 if right, 0 if constant; NaN if true is constant."""
    if not varies(true):
        return math.nan
    centred = _centre(true)
    return float(centred @ _centre(predicted) / (centred @ centred))


def _centre(values: Floats) -> Floats:
    """Subtract the mean. A bootstrap does so for few values many times, so the overhead of ``np.mean`` would count."""
    centred: Floats = values - values.sum() / len(values)
    return centred


def varies(values: Floats) -> bool:
    """Whether there are two values that differ."""
    return len(values) > 1 and bool(np.count_nonzero(values != values[0]))
