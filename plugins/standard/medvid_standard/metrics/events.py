"""Event metrics: the F1 of instants (events without a duration), and the error in counting bouts and instants."""

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from medvid.evaluation.decisions import select_annotated_frames
from medvid.evaluation.gather import stack_case_values
from medvid.measuring.vocabulary import find_background
from medvid.statistics.segments import find_segments
from medvid_core.arrays import Floats, Integers
from medvid_core.metrics import ScoredCase, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricValues, OutputMetric, average_classes
from medvid_standard.metrics.workflow import VideoMetric

TOLERANCES_S = {"": 0.1, "one-frame": 0.0, "one-second": 1.0}
"""The tolerance of ``instant-f1`` and of its parts. A neighbouring frame is always near enough."""


def count_matches(case: ScoredCase, output: OutputSpec, tolerance_s: float = TOLERANCES_S[""]) -> Integers:
    """Return the matched, the predicted and the true instants of each class but the background, [K-1,3]."""
    predicted = case.predicted[output.name].argmax(1)
    true = case.true_frames.get(output.name, np.full(len(predicted), math.nan))
    times_s = np.arange(len(true)) / (case.fps or math.nan) if case.times_s is None else case.times_s
    counts = []
    for class_index in range(1, len(output.classes)):
        predicted_frames = np.flatnonzero((predicted == class_index) & ~np.isnan(true))
        true_frames = np.flatnonzero(true == class_index)
        counts.append(
            (
                _match_in_order(predicted_frames, true_frames, times_s, tolerance_s),
                len(predicted_frames),
                len(true_frames),
            )
        )
    return np.array(counts, np.int64).reshape(-1, 3)


def _match_in_order(predicted_frames: Integers, true_frames: Integers, times_s: Floats, tolerance_s: float) -> int:
    """Return the size of the largest one-to-one matching of two sorted lists of frames, within the tolerance."""
    remaining = true_frames.tolist()[::-1]
    matches = 0

    def is_near(first: int, second: int) -> bool:
        return abs(first - second) <= 1 or round(float(abs(times_s[first] - times_s[second])), 6) <= tolerance_s

    for frame in predicted_frames.tolist():
        while remaining and remaining[-1] < frame and not is_near(frame, remaining[-1]):
            remaining.pop()
        if remaining and is_near(frame, remaining[-1]):
            remaining.pop()
            matches += 1
    return matches


class InstantF1(OutputMetric):
    """F1 of instants within 0.1 s, from the counts of all videos, as a mean over classes; see `TOLERANCES_S`.

    Each true instant is found at most once. Without a frame rate, every tolerance is one frame.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the F1 at each tolerance, and that of each class."""
        parts: MetricValues = {}
        for part, tolerance_s in TOLERANCES_S.items():
            count = partial(count_matches, output=output, tolerance_s=tolerance_s)
            counts = stack_case_values(cases, (self.name, output.name, part), count)
            matched, predicted, true = counts.reshape(-1, len(output.classes) - 1, 3).sum(0).T
            scores = np.where(predicted + true > 0, 2 * matched / (predicted + true).clip(1), math.nan)
            if part:
                parts[part] = mean(scores)
            else:
                parts |= average_classes(output.classes[1:], scores.tolist())
        return parts


class CountError(VideoMetric):
    """The absolute error of the number of each class's bouts or instants in a video. The background is not counted."""

    def score_classes(self, case: ScoredCase, output: OutputSpec) -> Floats:
        """Return the error of each class."""
        true, predicted = (
            np.bincount(find_segments(classes)[0], minlength=len(output.classes))
            for classes in select_annotated_frames(case, output)
        )
        is_counted = true.any() & (np.arange(len(true)) != find_background(output.classes))
        return np.where(is_counted, abs(predicted - true), math.nan)
