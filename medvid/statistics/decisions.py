"""Decision thresholds and their statistics, for probabilities ``p`` [N] and binary labels ``y`` [N].

A case is called positive if its probability is at least the threshold.
"""

import math

import numpy as np

from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import mean

YOUDEN = "largest Youden index"
SENSITIVITY = 0.9

_MAX_EM_ITERATIONS = 5000
_EM_TOLERANCE = 1e-7


def _count_at_or_above(p: Floats, thresholds: Floats) -> Floats:
    """Count the probabilities that reach each threshold."""
    return np.asarray(len(p) - np.sort(p).searchsorted(thresholds), np.float64)


def choose_thresholds(p: Floats, y: Bools, sensitivity: float = SENSITIVITY) -> dict[str, float]:
    """Return two thresholds by the name of their rule: the highest with this sensitivity, and Youden's.

    Both classes must occur.
    """
    thresholds = _list_candidate_thresholds(p)
    sensitivities = _count_at_or_above(p[y], thresholds) / y.sum()
    highest_threshold = float(thresholds[sensitivities >= sensitivity][-1])
    return {f"sensitivity at least {sensitivity:g}": highest_threshold, YOUDEN: find_youden_threshold(p, y)}


def find_youden_threshold(p: Floats, y: Bools) -> float:
    """Return the threshold with the largest sensitivity + specificity - 1; of equally good ones, the lowest."""
    thresholds = _list_candidate_thresholds(p)
    true_positives = _count_at_or_above(p[y], thresholds)
    false_positives = _count_at_or_above(p[~y], thresholds)
    scaled_youden_index = true_positives * (~y).sum() - false_positives * y.sum()  # whole numbers, so ties are exact
    return float(thresholds[np.argmax(scaled_youden_index)])


def _list_candidate_thresholds(p: Floats) -> Floats:
    """Return 0 and the points halfway between neighbouring probabilities, where rounding changes no decision."""
    values = np.unique(p)
    return np.append(0.0, (values[1:] + values[:-1]) / 2)


def compute_sensitivity_specificity(p: Floats, y: Bools, threshold: float) -> tuple[float, float]:
    """Return sensitivity and specificity; NaN without cases of that class."""
    predicted_positive = (p >= threshold).astype(np.float64)
    return mean(predicted_positive[y]), 1 - mean(predicted_positive[~y])


def predictive_values(sensitivity: float, specificity: float, prevalence: float) -> tuple[float, float]:
    """Return PPV and NPV by Bayes' rule; NaN if no case is called positive, or negative."""
    tp = sensitivity * prevalence
    fn = (1 - sensitivity) * prevalence
    tn = specificity * (1 - prevalence)
    fp = (1 - specificity) * (1 - prevalence)
    ppv = tp / (tp + fp) if tp + fp else math.nan
    npv = tn / (tn + fn) if tn + fn else math.nan
    return ppv, npv


def net_benefit(p: Floats, y: Bools, thresholds: Floats) -> Floats:
    """Return TP/n - FP/n · t/(1 - t) at thresholds t < 1, [M] (Vickers and Elkin 2006). To treat all, pass p = 1."""
    true_positives = _count_at_or_above(p[y], thresholds)
    false_positives = _count_at_or_above(p[~y], thresholds)
    return (true_positives - false_positives * thresholds / (1 - thresholds)) / len(p)


def shift_prior(p: Floats, prior: Floats, prevalence: Floats) -> Floats:
    """Adjust probabilities [N,K] from the class frequencies ``prior`` [K] to ``prevalence`` [K], by Bayes' rule."""
    weighted = p * prevalence / np.maximum(prior, 1e-300)
    return np.asarray(weighted / weighted.sum(1, keepdims=True))


def estimate_prevalence(p: Floats, prior: Floats) -> Floats:
    """Estimate the class frequencies [K] without labels, by expectation maximisation (Saerens et al. 2002).

    It holds only if the videos of each class look the same as where the model was calibrated.

    Args:
        p: calibrated probabilities [N,K]; each row adds up to 1.
        prior: the class frequencies that they assume, [K]: `medvid_core.models.info.Calibration.prior`.

    Returns:
        NaN if the estimate does not converge, as for probabilities that hardly differ.
    """
    estimate = prior
    for _ in range(_MAX_EM_ITERATIONS):
        previous_estimate = estimate
        estimate = shift_prior(p, prior, estimate).mean(0)
        if np.abs(estimate - previous_estimate).max() < _EM_TOLERANCE:
            return np.asarray(estimate)
    return np.full(len(prior), math.nan)
