"""Anomaly metrics at the operating point of 95 % specificity: sensitivity, and the delay until detection.

An *alarm* is a score above the threshold that 95 % of the normal frames do not exceed; videos have a threshold of their
own. These are not the model's threshold. They are fixed on held-out patients (`choose_alarm_thresholds`) or else,
somewhat too optimistically, chosen on the scored cases.

The argument ``kind`` is ``"frame"`` or ``"video"``. ``score`` returns a metric's main value under the key ``""``, and
each sub-metric under its name.
"""

import math
from collections.abc import Sequence

import numpy as np

from medvid.statistics.curves import find_alarm_threshold, fraction_above
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.alarm_delays import compute_delays, stack_fixed_thresholds
from medvid_standard.metrics.anomaly_scores import (
    ScoresAndLabels,
    count_labelled_frames,
    has_video_label,
    list_labelled_videos,
    pool_labelled_frames,
)
from medvid_standard.metrics.base import MetricValues, OutputMetric


class Sensitivity(OutputMetric):
    """Fraction of abnormal frames that raise an alarm; sub-metric ``video``: the same for abnormal videos.

    An alarm is a score above those of 95 % of normal frames (videos). The sub-metrics ``specificity`` and
    ``video-specificity`` are the fraction of normal ones that raise no alarm: 95 % if the threshold suits these cases.
    """

    of_alarms = True

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the sensitivity of frames and of videos, and the specificity of both."""
        frame_scores, is_abnormal_frame = pool_labelled_frames(cases, output)
        frame_thresholds = np.repeat(_find_thresholds(cases, output, "frame"), count_labelled_frames(cases, output))
        sensitivity, specificity = _compute_sensitivity_specificity(frame_scores, is_abnormal_frame, frame_thresholds)

        videos = list_labelled_videos(cases, output)
        video_thresholds = _find_thresholds(cases, output, "video")[has_video_label(cases, output)]
        video_sensitivity, video_specificity = _compute_sensitivity_specificity(
            videos.top_k_scores, videos.is_abnormal, video_thresholds
        )
        return {
            "": sensitivity,
            "video": video_sensitivity,
            "specificity": specificity,
            "video-specificity": video_specificity,
        }


def _compute_sensitivity_specificity(scores: Floats, is_abnormal: Bools, thresholds: Floats) -> tuple[float, float]:
    """Return the sensitivity and the specificity of scores [N], each of which has its own alarm threshold [N]."""
    sensitivity = fraction_above(scores[is_abnormal], thresholds[is_abnormal])
    specificity = 1 - fraction_above(scores[~is_abnormal], thresholds[~is_abnormal])
    return sensitivity, specificity


class DetectionDelay(OutputMetric):
    """Frames from the onset of an anomaly to the first alarm at or after it, or else to the end of the video.

    The onset is a video's first frame annotated as abnormal. An alarm is a score above those of 95 % of normal frames
    (`find_alarm_threshold`). Sub-metrics: ``seconds``, for videos with a known frame rate, and ``missed``, the fraction
    of videos with an onset but no alarm after it. Earlier alarms do not count.
    """

    of_alarms = True

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean delay in frames and in seconds, and the fraction of onsets missed."""
        delays = compute_delays(cases, output, _find_thresholds(cases, output, "frame"))
        return {
            "": mean(delays.frames),
            "seconds": mean(delays.seconds),
            "missed": mean(delays.is_missed.astype(np.float64)),
        }


def choose_alarm_thresholds(output: OutputSpec, cases: Sequence[ScoredCase]) -> dict[str, float]:
    """Return the thresholds of 95 % specificity on these cases, such as ``{"frame": 0.7, "video": 0.8}``.

    A kind is left out if none of its items is normal, or if a score is NaN. `ScoredCase.alarms` holds the result.
    """
    thresholds = {kind: _choose_threshold(cases, output, kind) for kind in ("frame", "video")}
    return {kind: threshold for kind, threshold in thresholds.items() if not math.isnan(threshold)}


def _pool_scores(cases: Sequence[ScoredCase], output: OutputSpec, kind: str) -> ScoresAndLabels:
    """Return the scores and labels of each labelled ``frame`` or ``video``."""
    if kind == "frame":
        return pool_labelled_frames(cases, output)
    videos = list_labelled_videos(cases, output)
    return videos.top_k_scores, videos.is_abnormal


def _choose_threshold(cases: Sequence[ScoredCase], output: OutputSpec, kind: str) -> float:
    """Return the score at or below which 95 % of the normal frames, or videos, of these cases lie."""
    scores, is_abnormal = _pool_scores(cases, output, kind)
    return find_alarm_threshold(scores[~is_abnormal])


def _find_thresholds(cases: Sequence[ScoredCase], output: OutputSpec, kind: str) -> Floats:
    """Return the score above which each case raises an alarm [N]: fixed beforehand, else chosen on these cases."""
    fixed_thresholds = stack_fixed_thresholds(cases, output, kind)
    are_all_fixed = not np.isnan(fixed_thresholds).any()
    if are_all_fixed:
        return fixed_thresholds
    return np.full(len(fixed_thresholds), _choose_threshold(cases, output, kind))
