"""ROC and precision-recall statistics for scores with binary labels. An undefined result is NaN."""

import math

import numpy as np

from medvid_core.arrays import Bools, Floats

SPECIFICITY = 0.95
"""The specificity at which sensitivity is read off and alarms are raised."""


def _is_undefined(scores: Floats, positive: Bools) -> bool:
    """Return whether one class is missing, or a score is NaN."""
    num_positive = np.count_nonzero(positive)
    return num_positive in (0, len(positive)) or bool(np.isnan(scores).any())


def auroc(scores: Floats, positive: Bools) -> float:
    """Return the area under the ROC curve: how often a positive scores above a negative, with ties counting half.

    (Hanley & McNeil, Radiology 1982: the Mann-Whitney statistic over the number of pairs.)

    Args:
        scores: [N], larger if positive is likelier.
        positive: the ground truth [N].

    Returns:
        0 to 1; NaN if only one class occurs, or a score is NaN.
    """
    if _is_undefined(scores, positive):
        return math.nan
    negatives = np.sort(scores[~positive])
    positives = scores[positive]
    num_below = negatives.searchsorted(positives, "left").sum()
    num_not_above = negatives.searchsorted(positives, "right").sum()
    return float((num_below + num_not_above) / (2 * len(positives) * len(negatives)))


def average_precision(scores: Floats, positive: Bools) -> float:
    """Return the average precision Σ (R_i - R_(i-1)) P_i over all distinct thresholds i, as in scikit-learn.

    Args:
        scores: [N], larger if positive is likelier.
        positive: the ground truth [N].

    Returns:
        0 to 1; random scores reach the prevalence. NaN if only one class occurs, or a score is NaN.
    """
    if _is_undefined(scores, positive):
        return math.nan
    order = np.argsort(-scores)
    sorted_scores = scores[order]
    cumulative_positives = positive[order].cumsum()
    threshold_indices = np.append(np.flatnonzero(sorted_scores[1:] != sorted_scores[:-1]), len(sorted_scores) - 1)
    true_positives = cumulative_positives[threshold_indices]
    recall_steps = np.diff(true_positives, prepend=0) / true_positives[-1]
    num_predicted_positive = threshold_indices + 1
    return float((recall_steps * true_positives / num_predicted_positive).sum())


def find_alarm_threshold(normal_scores: Floats) -> float:
    """Return the lowest of the normal scores that has at least the fraction `SPECIFICITY` of them at or below it.

    Anything that scores above it raises an alarm. NaN without scores, or if one is NaN.
    """
    if not len(normal_scores) or np.isnan(normal_scores).any():
        return math.nan
    num_at_or_below = math.ceil(SPECIFICITY * len(normal_scores) - 1e-9)  # rounding may lift 0.95 n above an integer
    rank = max(0, num_at_or_below - 1)
    return float(np.partition(normal_scores, rank)[rank])


def fraction_above(scores: Floats, thresholds: Floats) -> float:
    """Return the fraction of scores [N] above their thresholds [N]; NaN without scores, or if any value is NaN.

    For positives this is the sensitivity at these thresholds, and for negatives 1 - specificity.
    """
    if not len(scores) or np.isnan(scores).any() or np.isnan(thresholds).any():
        return math.nan
    return float((scores > thresholds).mean())
