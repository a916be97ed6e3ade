"""Threshold-free metrics of anomaly scores, of frames and of whole videos: AUROC and average precision.

- A higher score means more abnormal. `medvid_standard.metrics.anomaly_scores` says which frames and videos count.
- The score of a video is the mean of its highest sixteenth of frame scores. The sub-metric ``max`` uses its highest
  frame score instead.
- AUROC looks good if anomalies are rare. Read it together with average precision and ``prevalence``, the average
  precision of random scores.
- A metric is NaN without both normal and abnormal frames (or videos).
- ``score`` returns a metric's main value under the key ``""``, and each sub-metric under its name.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np

from medvid.evaluation.gather import stack_case_values
from medvid.statistics.curves import auroc, average_precision
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.anomaly_scores import list_labelled_videos, pool_labelled_frames, select_labelled_frames
from medvid_standard.metrics.base import MetricValues, OutputMetric


class _FrameCurveMetric(OutputMetric):
    """The area under a ROC or precision-recall curve of frames: pooled over all videos, and the mean ``per-video``."""

    curve: Callable[[Floats, Bools], float]

    def _average_over_videos(self, cases: Sequence[ScoredCase], output: OutputSpec) -> float:
        """Return the mean area of the videos that have both normal and abnormal frames."""

        def score_video(case: ScoredCase) -> float:
            return type(self).curve(*select_labelled_frames(case, output))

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
