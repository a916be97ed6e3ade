"""Metrics of anomaly scores, of frames and of whole videos.

Conventions:

- A higher score means more abnormal.
- A frame is scored if its label is known: it is annotated, or it lies in a video that is labelled normal.
- A video is abnormal if it is labelled so. Without a label, it is abnormal if any frame is, and normal if all are.
- The score of a video is the mean of its highest sixteenth of frame scores, as in training
  (`medvid_standard.losses.classes.top_k_mean`). The sub-metric ``max`` uses its highest frame score instead.
- AUROC looks good if anomalies are rare. Read it together with average precision and ``prevalence``, the average
  precision of random scores.
- Metrics that need both normal and abnormal items are NaN if either is missing.
- ``score`` returns a metric's main value under the key ``""``, and each sub-metric under its name.

`Sensitivity` and `DetectionDelay` are measured at 95 % specificity, and not at the model's threshold. That operating
point is fixed on held-out patients (`choose_alarm_thresholds`) or else, somewhat too optimistically, on the scored
cases.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from medvid.evaluation.gather import ResampledCases, compute_cached, stack_case_values
from medvid.statistics.curves import auroc, average_precision, find_alarm_threshold, fraction_above
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.alarm_delays import compute_delays, stack_fixed_thresholds
from medvid_standard.metrics.base import MetricValues, OutputMetric

ScoresAndLabels = tuple[Floats, Bools]
"""Anomaly scores [N], and whether each frame or video is truly abnormal [N]."""


class LabelledVideos(NamedTuple):
    """The N videos that are known to be normal or abnormal.

    Attributes:
        top_k_scores: the mean of the highest sixteenth of each video's frame scores, [N].
        max_scores: each video's highest frame score, [N].
        is_abnormal: the ground truth, [N].
    """

    top_k_scores: Floats
    max_scores: Floats
    is_abnormal: Bools


def find_video_label(case: ScoredCase, output: OutputSpec) -> float:
    """Return 1 for an abnormal video, 0 for a normal one, NaN where unknown."""
    if output.name in case.true:
        return float(case.true[output.name])
    frame_labels = case.label_anomalies(output.name)
    if (frame_labels > 0).any():
        return 1.0
    are_all_labelled = len(frame_labels) > 0 and not np.isnan(frame_labels).any()
    return 0.0 if are_all_labelled else math.nan


def compute_video_scores(scores: Floats) -> tuple[float, float]:
    """Return the mean of the highest sixteenth (at least one) of the scores [T], and the highest score."""
    k = math.ceil(len(scores) / 16)
    highest = np.sort(scores)[-k:]
    return float(highest.mean()), float(highest[-1])


def _select_labelled_frames(case: ScoredCase, output: OutputSpec) -> ScoresAndLabels:
    """Return the scores and labels of a case's labelled frames, cached on the case."""

    def compute() -> ScoresAndLabels:
        true = case.label_anomalies(output.name)
        is_labelled = ~np.isnan(true)
        return case.predicted[output.name][is_labelled], true[is_labelled] > 0

    return compute_cached(case, ("anomaly frames", output.name), compute)


def pool_labelled_frames(cases: Sequence[ScoredCase], output: OutputSpec) -> ScoresAndLabels:
    """Return the scores and labels of the labelled frames of all cases."""
    if isinstance(cases, ResampledCases):  # a bootstrap resample, which several metrics share
        return compute_cached(cases, ("pooled frames", output.name), partial(_pool_resampled_frames, cases, output))
    frames_by_case = [_select_labelled_frames(case, output) for case in cases]
    if not frames_by_case:
        return np.zeros(0), np.zeros(0, dtype=bool)
    scores = np.concatenate([scores for scores, _ in frames_by_case])
    is_abnormal = np.concatenate([is_abnormal for _, is_abnormal in frames_by_case])
    return scores, is_abnormal


def _pool_resampled_frames(cases: ResampledCases, output: OutputSpec) -> ScoresAndLabels:
    """Return the frames of a bootstrap resample, by indexing those of all cases, which are concatenated only once."""
    scores, is_abnormal = cases.compute_for_pool(
        ("pooled frames", output.name), partial(pool_labelled_frames, output=output)
    )
    counts = cases.compute_for_pool(("frame counts", output.name), partial(_count_labelled_frames, output=output))
    starts = counts.cumsum() - counts
    indices = _concatenate_ranges(starts[cases.indices], counts[cases.indices])
    return scores[indices], is_abnormal[indices]


def _concatenate_ranges(starts: Integers, lengths: Integers) -> Integers:
    """Return consecutive indices from each start on: starts (7, 2) and lengths (2, 3) give 7, 8, 2, 3, 4."""
    starts_in_result = lengths.cumsum() - lengths
    indices: Integers = np.arange(lengths.sum()) + np.repeat(starts - starts_in_result, lengths)
    return indices


def _count_labelled_frames(cases: Sequence[ScoredCase], output: OutputSpec) -> Integers:
    """Return the number of labelled frames of each case, [N]."""
    return stack_case_values(
        cases, ("frame counts", output.name), lambda case: len(_select_labelled_frames(case, output)[0])
    ).astype(np.int64)


def list_labelled_videos(cases: Sequence[ScoredCase], output: OutputSpec) -> LabelledVideos:
    """Return the scores and the ground truth of the videos that are known to be normal or abnormal."""
    top_k_scores, max_scores, labels = _stack_video_rows(cases, output).T
    is_labelled = ~np.isnan(labels)
    return LabelledVideos(top_k_scores[is_labelled], max_scores[is_labelled], labels[is_labelled] > 0)


def _stack_video_rows(cases: Sequence[ScoredCase], output: OutputSpec) -> Floats:
    """Return a row for every video, [N,3]: its top-k score, its highest score, and its label (NaN if unknown)."""

    def describe(case: ScoredCase) -> tuple[float, float, float]:
        return *compute_video_scores(case.predicted[output.name]), find_video_label(case, output)

    return stack_case_values(cases, ("anomaly video", output.name), describe).reshape(-1, 3)


class _FrameCurveMetric(OutputMetric):
    """The area under a ROC or precision-recall curve of frames: pooled over all videos, and the mean ``per-video``."""

    curve: Callable[[Floats, Bools], float]

    def _average_over_videos(self, cases: Sequence[ScoredCase], output: OutputSpec) -> float:
        """Return the mean area of the videos that have both normal and abnormal frames."""

        def score_video(case: ScoredCase) -> float:
            return type(self).curve(*_select_labelled_frames(case, output))

        return mean(stack_case_values(cases, (self.name, output.name), score_video))

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the value of the video's own frames."""
        return {self.column(output, "per-video"): self._average_over_videos([case], output) for output in self.outputs}

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the pooled value and the mean over videos."""
        return {
            "": type(self).curve(*pool_labelled_frames(cases, output)),
            "per-video": self._average_over_videos(cases, output),
        }


class FrameAUROC(_FrameCurveMetric):
    """AUROC of all frames of all videos; sub-metric ``per-video``: the mean over videos with both kinds of frames.

    The pooled value also depends on whether scores of different videos are comparable; the value per video only on
    whether abnormal frames stand out within their video.
    """

    curve = staticmethod(auroc)


class FrameAP(_FrameCurveMetric):
    """Average precision of all frames; sub-metrics ``per-video``, as in `FrameAUROC`, and ``prevalence``."""

    curve = staticmethod(average_precision)

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the pooled value, the mean over videos, and the fraction of abnormal frames."""
        _, is_abnormal = pool_labelled_frames(cases, output)
        return super().score(cases, output) | {"prevalence": mean(is_abnormal.astype(np.float64))}


class VideoAUROC(OutputMetric):
    """Area under the ROC curve of the scores of videos; sub-metric ``max``: of their highest frame scores."""

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the AUROC of both scores."""
        videos = list_labelled_videos(cases, output)
        return {"": auroc(videos.top_k_scores, videos.is_abnormal), "max": auroc(videos.max_scores, videos.is_abnormal)}


class VideoAP(OutputMetric):
    """Average precision of video scores; sub-metrics ``max``, of their highest frame scores, and ``prevalence``."""

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the average precision of both scores, and the fraction of abnormal videos."""
        videos = list_labelled_videos(cases, output)
        return {
            "": average_precision(videos.top_k_scores, videos.is_abnormal),
            "max": average_precision(videos.max_scores, videos.is_abnormal),
            "prevalence": mean(videos.is_abnormal.astype(np.float64)),
        }


class AnomalyAUROC(OutputMetric):
    """The single value that checkpoint selection needs: pooled `FrameAUROC` or, if that is NaN, `VideoAUROC`.

    So it is defined with labelled frames as well as with only labelled videos, if there are normal and abnormal ones.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the area for frames, else for videos."""
        frame_auroc = auroc(*pool_labelled_frames(cases, output))
        if not math.isnan(frame_auroc):
            return {"": frame_auroc}
        videos = list_labelled_videos(cases, output)
        return {"": auroc(videos.top_k_scores, videos.is_abnormal)}


def choose_alarm_thresholds(output: OutputSpec, cases: Sequence[ScoredCase]) -> dict[str, float]:
    """Return the scores above which a ``frame`` or a ``video`` raises an alarm: `ScoredCase.alarms`.

    95 % of the normal ones in these cases lie at or below them. Absent if none is normal or a score is NaN.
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
    if not np.isnan(fixed_thresholds).any():
        return fixed_thresholds
    return np.full(len(fixed_thresholds), _choose_threshold(cases, output, kind))


class Sensitivity(OutputMetric):
    """Fraction of abnormal frames that raise an alarm; sub-metric ``video``: the same for abnormal videos.

    An alarm is a score above those of 95 % of normal frames (videos). The sub-metrics ``specificity`` and
    ``video-specificity`` are the fraction of normal ones that raise no alarm: 95 % if the threshold suits these cases.
    """

    of_alarms = True

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the sensitivity of frames and of videos, and the specificity of both."""
        frame_scores, is_abnormal_frame = pool_labelled_frames(cases, output)
        frame_thresholds = np.repeat(_find_thresholds(cases, output, "frame"), _count_labelled_frames(cases, output))
        sensitivity, specificity = _compute_sensitivity_specificity(frame_scores, is_abnormal_frame, frame_thresholds)

        videos = list_labelled_videos(cases, output)
        _, _, video_labels = _stack_video_rows(cases, output).T
        video_thresholds = _find_thresholds(cases, output, "video")[~np.isnan(video_labels)]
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
