"""Surgical workflow metrics: the overlap and the duration of a recording's phases.

Each video is scored alone, without relaxed boundaries. A phase that its annotation lacks has no value there, even if it
is predicted, as in the evaluation script of Cholec80. A video's score is the mean over its phases, and the result is
the mean over videos. Funke et al. (arXiv:2305.13961) show that papers differ in these choices. The conventions of
`medvid_standard.metrics.frames` apply too.
"""

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from medvid.evaluation.decisions import select_annotated_frames
from medvid.evaluation.gather import stack_case_values
from medvid.prediction.segments import FrameClock
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase, compute_confusion_matrix, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricValues, OutputMetric


class VideoMetric(OutputMetric):
    """A metric of each class in each video. A video's own value is the mean over its classes."""

    is_mean = True

    def score_classes(self, case: ScoredCase, output: OutputSpec) -> Floats:
        """Return the value of each class in a video [K]; NaN where undefined."""
        raise NotImplementedError

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the means over videos."""

        def score_video(case: ScoredCase) -> list[float]:
            values = self.score_classes(case, output)
            return [mean(values), *values]

        names = ("", *output.classes)
        videos = stack_case_values(cases, (self.name, output.name), score_video)
        return dict(zip(names, map(mean, videos.reshape(-1, len(names)).T), strict=True))


class PhaseOverlap(VideoMetric):
    """Jaccard, TP / (TP + FP + FN), of each phase's frames. Without FN it is precision, and without FP recall.

    The precision of a phase that is never predicted is undefined.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...], counts_false: bool = True, counts_missed: bool = True) -> None:
        super().__init__(outputs)
        self.counts_false = counts_false
        self.counts_missed = counts_missed

    def score_classes(self, case: ScoredCase, output: OutputSpec) -> Floats:
        """Return the value of each phase."""
        counts = compute_confusion_matrix(*select_annotated_frames(case, output), len(output.classes))
        true_positives = counts.diagonal()
        true = counts.sum(1)
        predicted = counts.sum(0)
        total = true_positives
        if self.counts_false:
            total = total + (predicted - true_positives)
        if self.counts_missed:
            total = total + (true - true_positives)
        return np.where((true > 0) & (total > 0), true_positives / total.clip(1), math.nan)


build_precision = partial(PhaseOverlap, counts_missed=False)
build_recall = partial(PhaseOverlap, counts_false=False)


class DurationError(VideoMetric):
    """The absolute error of each phase's total duration, in seconds. It is undefined without a frame rate or times."""

    def score_classes(self, case: ScoredCase, output: OutputSpec) -> Floats:
        """Return the value of each phase."""
        true, predicted = select_annotated_frames(case, output)
        errors = np.full(len(output.classes), math.nan)
        borders_s = FrameClock(case, len(case.predicted[output.name])).seconds
        if len(true) and borders_s is not None:
            frame_durations_s = np.diff(borders_s)[~np.isnan(case.true_frames[output.name])]
            true_s, predicted_s = (
                np.bincount(classes, frame_durations_s, len(errors)) for classes in (true, predicted)
            )
            errors = np.where(true_s > 0, abs(predicted_s - true_s), math.nan)
        return errors
