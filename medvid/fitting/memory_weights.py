"""Fit the weights of the cues in an anomaly score.

The cues of a video are an array [T,7]: the distances of its appearance and of its motion to the memory bank, followed
by five further motion cues. `medvid.fitting.memory` measures them. Each cue's deviation from its median in normal
videos is weighted, and a frame's score is the larger of two sums: that of appearance, and that of motion.

If there are abnormal videos, the weights are learnt from the labels of whole videos, without any label of a frame.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy import optimize, special

from medvid_core.arrays import Floats

_DISTANCE_ONLY_WEIGHTS = np.array([1.0, 1, 0, 0, 0, 0, 0])

_CUE_GROUPS = np.array([[1.0, 0, 0, 0, 0, 0, 0], [0, 1, 1, 1, 1, 1, 1]])
"""Masks that select the appearance cue and the motion cues."""

_MIN_SPREAD = 0.005
"""Normal cues are taken to vary at least this much, so that rounding raises no alarm in a still scene."""

_MIN_WEIGHT = 0.05
"""Both distances keep this weight, so that what is grossly unusual scores high even if the labels teach nothing."""

_PENALTY = 5.0
"""The weight of the ridge penalty, relative to the loss of one video."""


class Weighting(NamedTuple):
    """The median [7] of each cue in normal frames (``medians``), and the weights [7] of the deviations from it."""

    medians: Floats
    weights: Floats

    def score(self, cues: Floats) -> Floats:
        """Return the score [T] of each frame: the larger of its appearance score and its motion score."""
        scores: Floats = ((cues - self.medians) @ (_CUE_GROUPS * self.weights).T).max(1)
        return scores


def fit_weighting(normal: Sequence[Floats], abnormal: Sequence[Floats]) -> Weighting:
    """Weigh the cues in units of their normal spread. Without abnormal videos, both distances count alike."""
    usual, high = np.quantile(np.concatenate(normal), (0.5, 0.9), axis=0)
    spread = np.maximum(high - usual, _MIN_SPREAD)
    if not abnormal:
        return Weighting(usual, _DISTANCE_ONLY_WEIGHTS / spread)
    # Each frame becomes two rows, one for each group, so a video's highest row is its highest score.
    videos = [np.vstack([group * (cues - usual) / spread for group in _CUE_GROUPS]) for cues in (*normal, *abnormal)]
    weights = _learn_from_videos(videos, np.repeat([0.0, 1.0], [len(normal), len(abnormal)]))
    return Weighting(usual, weights / np.linalg.norm(weights) / spread)


def _learn_from_videos(videos: Sequence[Floats], labels: Floats) -> Floats:
    """Return the weights [7] of a logistic regression on each video's highest frame (multiple-instance learning)."""
    balance = 0.5 / np.where(labels, labels.mean(), 1 - labels.mean())

    def compute_loss(parameters: Floats) -> tuple[float, Floats]:
        weights = parameters[:-1]
        bias = parameters[-1]
        peaks = np.array([cues[(cues @ weights).argmax()] for cues in videos])
        logits = peaks @ weights + bias
        loss = balance @ (np.logaddexp(0, logits) - labels * logits) + _PENALTY / 2 * weights @ weights
        errors = balance * (special.expit(logits) - labels)
        return loss, np.append(errors @ peaks + _PENALTY * weights, errors.sum())

    start = np.append(_DISTANCE_ONLY_WEIGHTS, 0)
    bounds = optimize.Bounds(np.where(start, _MIN_WEIGHT, -np.inf))
    solution: Floats = optimize.minimize(compute_loss, start, jac=True, bounds=bounds).x
    return solution[:-1]
