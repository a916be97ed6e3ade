"""A model's predictions for a case, together with the ground truth. Metrics score it, and tasks format it."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np

from medvid_core.arrays import Floats

LOCATION_SUFFIX = ":place"
"""Suffix of an anomaly output's name for where each frame is most abnormal: x and y [T,2] in the recording's pixels."""

UNCALIBRATED_SUFFIX = ":uncalibrated"
"""Suffix of a calibrated output's name for its probabilities before calibration."""

WEIGHTED_SUFFIX = ":weighted"
"""Suffix of an output's name for its probabilities before they are corrected for the class weights of training."""


@dataclass(frozen=True, kw_only=True)
class ScoredCase:
    """A model's predictions for a case, except masks, and the ground truth.

    All arrays are float64, by output name. Predictions have the shape of their task: probabilities [K] for
    classification and multilabel; numbers [D] for regression; for ordinal the probabilities [K-1] of lying above each
    grade but the last; for every frame, probabilities [T,K] for frame_classification, a score [T] for anomaly, and x
    and y [T,K,2] for points, in pixels of the recording.

    Attributes:
        case_id: the id of the case.
        group_id: the id of its patient.
        predicted: the predictions, by output.
        true: the ground truth of the whole case, by output: a class or grade is its index, shape []; multilabel [K];
            regression [D]; an anomaly 0 or 1, shape []. Outputs whose target is unknown are absent.
        true_frames: the ground truth of every frame, by output: [T], or [T,K,2] for points; NaN where unknown. Outputs
            without known frames are absent.
        fps: frames per second, NaN where unknown.
        spacing: mm per pixel of the recording (row, column) where its points lie, NaN where unknown.
        last: for numbers, the previous measurement, by output [D]; NaN where unknown. Outputs without one are absent.
        alarms: for anomalies, by output, the scores above which a ``frame`` and a ``video`` raise an alarm, chosen on
            validation cases. If absent, metrics choose them on the cases they are given. Predictions use
            ``threshold``, whose rate ``false_alarms_per_hour`` was estimated on so many held-out ``patients``.
        clips: for a study, by output, the predictions for its videos [N,K]; NaN for those that cannot be read.
        weights: for a study, by output, the pooling weights of these predictions [N,K].
        uncalibrated: for calibrated outputs, what ``predicted`` was before calibration.
        times_s: when each frame was taken, in seconds, if they are not evenly spaced.
    """

    case_id: str
    group_id: str
    predicted: Mapping[str, Floats]
    true: Mapping[str, Floats]
    true_frames: Mapping[str, Floats] = field(default_factory=dict)
    fps: float = math.nan
    spacing: tuple[float, float] = (math.nan, math.nan)
    last: Mapping[str, Floats] = field(default_factory=dict)
    alarms: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    clips: Mapping[str, Floats] = field(default_factory=dict)
    weights: Mapping[str, Floats] = field(default_factory=dict)
    uncalibrated: Mapping[str, Floats] = field(default_factory=dict)
    times_s: Floats | None = None

    def get_weighted(self, output: str) -> Floats:
        """Return the probabilities that decide the class. Unlike ``predicted``, they include the class weights."""
        return self.predicted.get(output + WEIGHTED_SUFFIX, self.predicted[output])

    def label_anomalies(self, output: str) -> Floats:
        """Return 1 for abnormal frames and 0 for normal ones [T]. Unlabelled ones are NaN, except in a normal video."""
        true = self.true_frames.get(output, np.full(len(self.predicted[output]), math.nan))
        return np.nan_to_num(true) if self.true.get(output, math.nan) == 0 else true
