"""Calibration metrics for predicted probabilities ``p`` [N] and binary labels ``y`` [N]. An undefined result is NaN."""

import math

import numpy as np
import scipy
from scipy import special

from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import mean

NUM_BINS = 10
MIN_CASES_PER_BIN = 20
PROBABILITY_EPSILON = 1e-7
"""For intercept and slope, probabilities are clipped to this distance from 0 and 1, the float32 resolution near 1."""


def assign_bins(p: Floats, num_bins: int = NUM_BINS) -> Integers:
    """Return the bin of each probability, [N]. Bins are (low, high] and equally wide; 0 is in the first."""
    return np.searchsorted(np.arange(1, num_bins) / num_bins, p)


def _compute_binned_error(p: Floats, y: Bools, bins: Integers) -> float:
    return float(np.abs(np.bincount(bins, y - p)).sum() / len(p)) if len(p) else math.nan


def ece(p: Floats, y: Bools, num_bins: int = NUM_BINS) -> float:
    """Return the expected calibration error Σ (n_b / n) |mean y - mean p| over the bins b of `assign_bins`, 0 to 1."""
    return _compute_binned_error(p, y, assign_bins(p, num_bins))


def ece_by_chance(p: Floats, groups: Integers | None = None) -> float:
    """Return the mean `ece` that perfectly calibrated probabilities would show by chance, from 200 simulations.

    Cases with the same number in ``groups`` [N], each below N, share one random draw. All others are independent.
    """
    generator = np.random.default_rng(0)
    draw_of_case = np.arange(len(p)) if groups is None else groups
    return mean([ece(p, generator.random(len(p))[draw_of_case] < p) for _ in range(200)])


def adaptive_ece(p: Floats, y: Bools) -> float:
    """Return the `ece` for bins between the deciles; equal probabilities share a bin. NaN below 200 cases."""
    if len(p) < NUM_BINS * MIN_CASES_PER_BIN:
        return math.nan
    return _compute_binned_error(p, y, np.searchsorted(np.quantile(p, np.arange(1, NUM_BINS) / NUM_BINS), p))


def fit_logistic_regression(x: Floats, y: Bools) -> tuple[float, float]:
    """Fit logit P(y) = a + b x by maximum likelihood, and return a and b. Both are NaN if x separates the classes."""
    has_both_classes = y.any() and not y.all()
    classes_overlap = has_both_classes and x[y].min() < x[~y].max() and x[~y].min() < x[y].max()
    if not classes_overlap:
        return math.nan, math.nan
    centre = x.mean()
    std = x.std()
    inputs = np.stack([np.ones_like(x), (x - centre) / std])
    weights = np.zeros(2)
    for _ in range(100):  # Newton's method: a bootstrap needs thousands of fits
        p = special.expit(weights @ inputs)
        hessian = (inputs * p * (1 - p)) @ inputs.T + 1e-12 * np.eye(2)
        gradient = inputs @ (y - p)
        step = np.linalg.solve(hessian, gradient)
        weights += step
        if np.abs(step).max() < 1e-6:
            return float(weights[0] - weights[1] * centre / std), float(weights[1] / std)
    return math.nan, math.nan


def _logit(p: Floats) -> Floats:
    return np.asarray(special.logit(p.clip(PROBABILITY_EPSILON, 1 - PROBABILITY_EPSILON)))


def intercept(p: Floats, y: Bools) -> float:
    """Return the calibration intercept, a in logit P(y) = a + logit p. 0 is ideal; below 0, p is too high."""
    if y.all() or not y.any() or np.isnan(p).any():
        return math.nan
    x = _logit(p)
    num_positive = y.sum()
    return float(scipy.optimize.brentq(lambda a: special.expit(a + x).sum() - num_positive, -50, 50))


def slope(p: Floats, y: Bools) -> float:
    """Return the calibration slope, b in logit P(y) = a + b logit p. 1 is ideal; below 1, p is overconfident."""
    return fit_logistic_regression(_logit(p), y)[1]


def brier(p: Floats, y: Bools | Floats) -> float:
    """Return the Brier score, the mean of (p - y)² where y is known, 0 to 1."""
    return mean((p - y) ** 2)
