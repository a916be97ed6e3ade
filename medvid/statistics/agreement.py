"""Agreement between predicted and true numbers: errors, Bland-Altman bias and limits, correlation and slope.

An undefined result is NaN.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.metrics import mean


def list_pairs(column: str, rows: Sequence[Mapping[str, float]]) -> Floats:
    """Return the true and the predicted number of each case, [N,2]; NaN if unknown."""
    names = (f"{column}/true", f"{column}/predicted")
    return np.array([[row.get(name, math.nan) for row in rows] for name in names], np.float64).T


def compute_agreement(column: str, pairs: Floats) -> dict[str, float]:
    """Return the agreement statistics of pairs [N,2] (true, predicted), in which NaN marks an unknown value."""
    is_labelled = ~np.isnan(pairs[:, 0])
    is_undefined = np.isnan(pairs[is_labelled, 1])
    true, predicted = pairs[is_labelled][~is_undefined].T
    bias, half_width = compute_bland_altman(predicted, true)
    return {
        column: mae(predicted, true),
        f"{column}/bias": bias,
        f"{column}/lower": bias - half_width,
        f"{column}/upper": bias + half_width,
        f"{column}/rmse": rmse(predicted, true),
        f"{column}/correlation": correlation(predicted, true),
        f"{column}/slope": slope(predicted, true),
        f"{column}/undefined": mean(is_undefined.astype(np.float64)),
    }


def mae(predicted: Floats, true: Floats) -> float:
    """Return the mean absolute error of some numbers [N]."""
    return mean(np.abs(predicted - true))


def rmse(predicted: Floats, true: Floats) -> float:
    """Return the root of the mean squared error."""
    return math.sqrt(mean((predicted - true) ** 2))


def r_squared(predicted: Floats, true: Floats) -> float:
    """Return 1 - SSE / SST: 0 for predicting the mean, negative if worse. Papers often mean `squared_correlation`."""
    if not has_variation(true):
        return math.nan
    residual_sum_of_squares = ((predicted - true) ** 2).sum()
    total_sum_of_squares = ((true - true.mean()) ** 2).sum()
    return float(1 - residual_sum_of_squares / total_sum_of_squares)


def correlation(predicted: Floats, true: Floats) -> float:
    """Return Pearson's correlation; NaN if either side is constant."""
    return float(np.corrcoef(true, predicted)[0, 1]) if has_variation(predicted) and has_variation(true) else math.nan


def squared_correlation(predicted: Floats, true: Floats) -> float:
    """Return R² of the best straight line through the predictions. It is blind to a bias and to a wrong scale."""
    return correlation(predicted, true) ** 2


def compute_bland_altman(predicted: Floats, true: Floats) -> tuple[float, float]:
    """Return the bias (the mean of predicted - true, [N]) and the half-width of the 95 % limits of agreement.

    The half-width is 1.96 sample standard deviations, and NaN for fewer than two values.
    """
    difference = predicted - true
    half_width = 1.96 * float(difference.std(ddof=1)) if len(difference) > 1 else math.nan
    return mean(difference), half_width


def slope(predicted: Floats, true: Floats) -> float:
    """Return the least-squares slope of predicted on true [N]: 1 if right, 0 if constant; NaN if true is constant."""
    if not has_variation(true):
        return math.nan
    centred = true - true.mean()
    return float(centred @ (predicted - predicted.mean()) / (centred @ centred))


def has_variation(values: Floats) -> bool:
    """Return whether at least two of the values differ."""
    return len(values) > 1 and bool((values != values[0]).any())
