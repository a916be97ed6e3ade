"""Metrics of anomaly scores, of frames and of whole videos.

Conventions:

- A higher score means more abnormal.
- A frame is scored if its label is known: it is annotated, or it lies in a video that is labelled normal.
- A video is abnormal if it is labelled so. Without a label, it is abnormal if any frame is, and normal if all are.
- The score of a video is the mean of its highest sixteenth of frame scores, as in training
  (`medvid_standard.losses.classes.top_k_mean`). The part ``max`` uses its highest frame score instead.
- AUROC looks good if anomalies are rare. Read it together with average precision and ``prevalence``, the average
  precision of random scores.
- Metrics that need both normal and abnormal items are NaN if either is missing.
- A metric with values per case is their mean.

`Sensitivity` and `DetectionDelay` are measured at 95 % specificity, and not at the model's threshold. That operating
point is fixed on held-out patients (`choose_alarm_thresholds`) or else, somewhat too optimistically, on the scored
cases.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from medvid.evaluation.gather import ResampledCases, compute_cached, stack_case_values
from medvid.statistics.curves import auroc, average_precision, find_alarm_threshold, fraction_above
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricValues, OutputMetric

ScoresAndLabels = tuple[Floats, Bools]
"""Anomaly scores [N], and whether each frame or video is truly abnormal [N]."""


def find_video_label(case: ScoredCase, output: OutputSpec) -> float:
    """Return 1 for an abnormal video, 0 for a normal one, NaN where unknown."""
    if output.name in case.true:
        return float(case.true[output.name])
    true = case.label_anomalies(output.name)
    if (true > 0).any():
        return 1.0
    return 0.0 if len(true) and not np.isnan(true).any() else math.nan


def compute_video_scores(scores: Floats) -> tuple[float, float]:
    """Return the mean of the highest sixteenth (at least one) of the scores [T], and the highest score."""
    count = math.ceil(len(scores) / 16)
    highest = np.sort(scores)[-count:]
    return float(highest.mean()), float(highest[-1])


def _select_labelled_frames(case: ScoredCase, output: OutputSpec) -> ScoresAndLabels:
    """Return the scores and labels of a case's labelled frames, cached on the case."""

    def compute() -> ScoresAndLabels:
        true = case.label_anomalies(output.name)
        known = ~np.isnan(true)
        return case.predicted[output.name][known], true[known] > 0

    return compute_cached(case, ("anomaly frames", output.name), compute)


def pool_labelled_frames(cases: Sequence[ScoredCase], output: OutputSpec) -> ScoresAndLabels:
    """Return the scores and labels of the labelled frames of all cases."""
    if isinstance(cases, ResampledCases):  # a bootstrap resample, which several metrics share
        return compute_cached(cases, ("pooled frames", output.name), partial(_pool_resampled_frames, cases, output))
    frames_by_case = [_select_labelled_frames(case, output) for case in cases]
    if not frames_by_case:
        return np.zeros(0), np.zeros(0, dtype=bool)
    return np.concatenate([scores for scores, _ in frames_by_case]), np.concatenate(
        [truth for _, truth in frames_by_case]
    )


def _pool_resampled_frames(cases: ResampledCases, output: OutputSpec) -> ScoresAndLabels:
    """Return the frames of a bootstrap resample, by indexing those of all cases, which are concatenated only once."""
    scores, abnormal = cases.compute_for_pool(
        ("pooled frames", output.name), partial(pool_labelled_frames, output=output)
    )
    counts = cases.compute_for_pool(("frame counts", output.name), partial(_count_labelled_frames, output=output))
    starts_in_pool = (counts.cumsum() - counts)[cases.indices]
    resampled_counts = counts[cases.indices]
    starts_in_resample = resampled_counts.cumsum() - resampled_counts
    indices = np.arange(resampled_counts.sum()) + np.repeat(starts_in_pool - starts_in_resample, resampled_counts)
    return scores[indices], abnormal[indices]


def _count_labelled_frames(cases: Sequence[ScoredCase], output: OutputSpec) -> Integers:
    """Return the number of labelled frames of each case, [N]."""
    return stack_case_values(
        cases, ("frame counts", output.name), lambda case: len(_select_labelled_frames(case, output)[0])
    ).astype(np.int64)


def list_labelled_videos(cases: Sequence[ScoredCase], output: OutputSpec) -> tuple[Floats, Floats, Bools]:
    """Return top-sixteenth and highest scores, and ground truth, [N] each, of videos known to be normal or abnormal."""
    scores, highest, true = _stack_video_rows(cases, output).T
    known = ~np.isnan(true)
    return scores[known], highest[known], true[known] > 0


def _stack_video_rows(cases: Sequence[ScoredCase], output: OutputSpec) -> Floats:
    """Return both scores and the ground truth (NaN if unknown) of every video, [N,3]."""

    def describe(case: ScoredCase) -> tuple[float, float, float]:
        return *compute_video_scores(case.predicted[output.name]), find_video_label(case, output)

    return stack_case_values(cases, ("anomaly video", output.name), describe).reshape(-1, 3)


class _FrameCurveMetric(OutputMetric):
    """A summary of a ROC or precision-recall curve over all frames; ``per-video``: its mean over mixed videos."""

    curve: Callable[[Floats, Bools], float]

    def _average(self, cases: Sequence[ScoredCase], output: OutputSpec) -> float:
        return mean(
            stack_case_values(
                cases, (self.name, output.name), lambda case: type(self).curve(*_select_labelled_frames(case, output))
            )
        )

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the value of the video's own frames."""
        return {self.column(output, "per-video"): self._average([case], output) for output in self.outputs}

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the pooled value and the mean over videos."""
        return {"": type(self).curve(*pool_labelled_frames(cases, output)), "per-video": self._average(cases, output)}


class FrameAUROC(_FrameCurveMetric):
    """Area under the ROC curve of all frames of all videos; part ``per-video``: mean over videos with both kinds.

    The pooled value also depends on whether scores of different videos are comparable; the value per video only on
    whether abnormal frames stand out within their video.
    """

    curve = staticmethod(auroc)


class FrameAP(_FrameCurveMetric):
    """Average precision of all frames of all videos; parts ``per-video``, as in `FrameAUROC`, and ``prevalence``."""

    curve = staticmethod(average_precision)

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the pooled value, the mean over videos, and the fraction of abnormal frames."""
        _, abnormal = pool_labelled_frames(cases, output)
        return super().score(cases, output) | {"prevalence": mean(abnormal.astype(np.float64))}


class VideoAUROC(OutputMetric):
    """Area under the ROC curve of the scores of videos; part ``max``: of their highest frame scores."""

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the AUROC of both scores."""
        scores, highest, true = list_labelled_videos(cases, output)
        return {"": auroc(scores, true), "max": auroc(highest, true)}


class VideoAP(OutputMetric):
    """Average precision of the scores of videos; parts ``max``, of their highest frame scores, and ``prevalence``."""

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the average precision of both scores, and the fraction of abnormal videos."""
        scores, highest, true = list_labelled_videos(cases, output)
        return {
            "": average_precision(scores, true),
            "max": average_precision(highest, true),
            "prevalence": mean(true.astype(np.float64)),
        }


class AnomalyAUROC(OutputMetric):
    """The single value that checkpoint selection needs: pooled `FrameAUROC` or, if that is NaN, `VideoAUROC`.

    So it is defined with labelled frames as well as with only labelled videos, if there are normal and abnormal ones.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the area for frames, else for videos."""
        value = auroc(*pool_labelled_frames(cases, output))
        return {"": auroc(*_pool_scores(cases, output, "video")) if math.isnan(value) else value}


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
    scores, _, is_abnormal = list_labelled_videos(cases, output)
    return scores, is_abnormal


def _choose_threshold(cases: Sequence[ScoredCase], output: OutputSpec, kind: str) -> float:
    scores, is_abnormal = _pool_scores(cases, output, kind)
    return find_alarm_threshold(scores[~is_abnormal])


def _find_thresholds(cases: Sequence[ScoredCase], output: OutputSpec, kind: str) -> Floats:
    """Return the score above which each case raises an alarm [N]: fixed beforehand, else chosen on these cases."""
    fixed = _stack_fixed_thresholds(cases, output, kind)
    return np.full(len(fixed), _choose_threshold(cases, output, kind)) if np.isnan(fixed).any() else fixed


class Sensitivity(OutputMetric):
    """Fraction of abnormal frames that raise an alarm; part ``video``: the same for abnormal videos.

    An alarm is a score above those of 95 % of normal frames (videos). Parts ``specificity`` and ``video-specificity``:
    the fraction of scored normal ones that raise no alarm, 95 % if the threshold fits them.
    """

    of_alarms = True

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the sensitivity of frames and of videos, and the specificity of both."""
        scores, is_abnormal = pool_labelled_frames(cases, output)
        thresholds = np.repeat(_find_thresholds(cases, output, "frame"), _count_labelled_frames(cases, output))
        top_k_scores, is_abnormal_video = _pool_scores(cases, output, "video")
        has_video_label = ~np.isnan(_stack_video_rows(cases, output)[:, 2])
        video_thresholds = _find_thresholds(cases, output, "video")[has_video_label]
        return {
            "": fraction_above(scores[is_abnormal], thresholds[is_abnormal]),
            "video": fraction_above(top_k_scores[is_abnormal_video], video_thresholds[is_abnormal_video]),
            "specificity": 1 - fraction_above(scores[~is_abnormal], thresholds[~is_abnormal]),
            "video-specificity": 1
            - fraction_above(top_k_scores[~is_abnormal_video], video_thresholds[~is_abnormal_video]),
        }


class DetectionDelay(OutputMetric):
    """Frames from the onset of an anomaly to the first alarm at or after it, or else to the end of the video.

    The onset is a video's first frame annotated as abnormal. An alarm is a score above those of 95 % of normal frames
    (`find_alarm_threshold`). Parts: ``seconds``, for videos with a known frame rate, and ``missed``, the fraction of
    videos with an onset but no alarm after it. Earlier alarms do not count.
    """

    of_alarms = True

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean delay in frames and in seconds, and the fraction of onsets missed."""
        thresholds = _find_thresholds(cases, output, "frame")
        onsets = stack_case_values(cases, ("onset", output.name), partial(_find_onset, output=output))
        is_scored = (onsets >= 0) & ~np.isnan(thresholds)
        if (_stack_fixed_thresholds(cases, output, "frame") == thresholds).all():  # fixed: the same in every resample
            delays = stack_case_values(
                cases,
                ("delay", output.name),
                lambda case: _measure_delay(case, output, _get_fixed_threshold(case, output)),
            )
        else:
            delays = np.full(len(thresholds), math.nan)
            for index in np.flatnonzero(is_scored).tolist():
                delays[index] = _measure_delay(cases[index], output, thresholds[index])
        is_missed = np.isnan(delays)
        lengths = stack_case_values(cases, ("length", output.name), lambda case: len(case.predicted[output.name]))
        delays = np.where(is_missed, lengths - onsets, delays)
        seconds = delays / stack_case_values(cases, "fps", lambda case: case.fps)
        has_timestamps = stack_case_values(cases, "uneven", lambda case: case.times_s is not None) > 0
        for index in np.flatnonzero(has_timestamps & is_scored).tolist():
            times = np.asarray(cases[index].times_s)
            onset = int(onsets[index])
            seconds[index] = times[min(onset + int(delays[index]), len(times) - 1)] - times[onset]
        return {
            "": mean(delays[is_scored]),
            "seconds": mean(seconds[is_scored]),
            "missed": mean(is_missed[is_scored] * 1.0),
        }


def _stack_fixed_thresholds(cases: Sequence[ScoredCase], output: OutputSpec, kind: str) -> Floats:
    """Return the thresholds that were fixed beforehand [N]; NaN if none was."""
    return stack_case_values(
        cases, ("alarm", kind, output.name), partial(_get_fixed_threshold, output=output, kind=kind)
    ).astype(np.float64)


def _get_fixed_threshold(case: ScoredCase, output: OutputSpec, kind: str = "frame") -> float:
    return case.alarms.get(output.name, {}).get(kind, math.nan)


def _find_onset(case: ScoredCase, output: OutputSpec) -> int:
    """Return the first abnormal frame; -1 if there is none."""
    abnormal = np.flatnonzero(case.label_anomalies(output.name) > 0)
    return int(abnormal[0]) if len(abnormal) else -1


def _measure_delay(case: ScoredCase, output: OutputSpec, threshold: float) -> float:
    """Return the frames from the onset to the first alarm at or after it; NaN if either is missing."""
    onset = compute_cached(case, ("onset", output.name), partial(_find_onset, case, output))
    alarms = case.predicted[output.name][onset:] > threshold
    return float(alarms.argmax()) if onset >= 0 and alarms.any() else math.nan
