"""Whether probabilities ``p`` [N] can be taken at face value, given the ground truth ``y`` [N]. Undefined is NaN."""

import math

import numpy as np
import scipy
from scipy import special

from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import mean

BINS = 10
FEWEST_IN_A_BIN = 20
SUREST = 1e-7
"""For intercept and slope, probabilities stay this far from 0 and 1: float32 resolves no more near 1."""


def bins_of(p: Floats, count: int = BINS) -> Integers:
    """Return the bin of each probability, [N]. Bins are (low, high] and equally wide; 0 is in the first."""
    return np.searchsorted(np.arange(1, count) / count, p)


def _error(p: Floats, y: Bools, bins: Integers) -> float:
    return float(np.abs(np.bincount(bins, y - p)).sum() / len(p)) if len(p) else math.nan


def ece(p: Floats, y: Bools, count: int = BINS) -> float:
    """Return the expected calibration error Σ (n_b / n) |mean y - mean p| over the bins b of `bins_of`, 0 to 1."""
    return _error(p, y, bins_of(p, count))


def ece_by_chance(p: Floats, groups: Integers | None = None) -> float:
    """Return the mean `ece` if these probabilities were exactly right, by simulation.

    Cases with the same number in ``groups`` [N], each below N, share one random draw. All others are independent.
    """
    chance = np.random.default_rng(0)
    draw_of_case = np.arange(len(p)) if groups is None else groups
    return mean([ece(p, chance.random(len(p))[draw_of_case] < p) for _ in range(200)])


def adaptive_ece(p: Floats, y: Bools) -> float:
    """Return the same for bins between the deciles; equal probabilities share a bin. NaN below 200 cases."""
    if len(p) < BINS * FEWEST_IN_A_BIN:
        return math.nan
    return _error(p, y, np.searchsorted(np.quantile(p, np.arange(1, BINS) / BINS), p))


def logistic(x: Floats, y: Bools) -> tuple[float, float]:
    """Return the likeliest a and b in logit P(y) = a + b x; NaN if x separates the classes, so that there are none."""
    if y.all() or not y.any() or not (x[y].min() < x[~y].max() and x[~y].min() < x[y].max()):
        return math.nan, math.nan
    centre = x.mean()
    spread = x.std()
    inputs = np.stack([np.ones_like(x), (x - centre) / spread])
    weights = np.zeros(2)
    for _ in range(100):  # Newton's method: a bootstrap needs thousands of fits
        p = special.expit(weights @ inputs)
        step = np.linalg.solve((inputs * p * (1 - p)) @ inputs.T + 1e-12 * np.eye(2), inputs @ (y - p))
        weights += step
        if np.abs(step).max() < 1e-6:
            return float(weights[0] - weights[1] * centre / spread), float(weights[1] / spread)
    return math.nan, math.nan


def _logit(p: Floats) -> Floats:
    return np.asarray(special.logit(p.clip(SUREST, 1 - SUREST)))


def intercept(p: Floats, y: Bools) -> float:
    """Return a in logit P(y) = a + logit p, the calibration in the large: 0 is ideal, below it p is too high."""
    if y.all() or not y.any() or np.isnan(p).any():
        return math.nan
    x = _logit(p)
    positive = y.sum()
    return float(scipy.optimize.brentq(lambda a: special.expit(a + x).sum() - positive, -50, 50))


def slope(p: Floats, y: Bools) -> float:
    """Return b in logit P(y) = a + b logit p: 1 is ideal, below it the model is too sure."""
    return logistic(_logit(p), y)[1]


def brier(p: Floats, y: Bools | Floats) -> float:
    """Return the mean of (p - y)² where y is known, 0 to 1."""
    return mean((p - y) ** 2)
