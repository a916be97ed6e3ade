"""Metrics of events in a video: the F1 of instants, and the error in counting bouts and instants.

An *instant* is an event without a duration, such as a heel strike: one frame has its class, and class 0 is the
background. A *bout* is a run of frames of one class. The predicted class of a frame is the most probable one.
"""

import math
from collections import deque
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

MAIN_TOLERANCE_S = 0.1
"""How far a predicted instant may lie from the true one. A neighbouring frame is always near enough."""

SUB_METRIC_TOLERANCES_S = {"one-frame": 0.0, "one-second": 1.0}


def count_matches(case: ScoredCase, output: OutputSpec, tolerance_s: float = MAIN_TOLERANCE_S) -> Integers:
    """Return the numbers of matched, predicted and true instants of each class but the background, [K-1,3]."""
    predicted = case.predicted[output.name].argmax(1)
    true = case.true_frames.get(output.name, np.full(len(predicted), math.nan))
    is_annotated = ~np.isnan(true)
    times_s = case.times_s
    if times_s is None:
        times_s = np.arange(len(true)) / (case.fps or math.nan)
    counts = []
    for class_index in range(1, len(output.classes)):
        predicted_frames = np.flatnonzero((predicted == class_index) & is_annotated)
        true_frames = np.flatnonzero(true == class_index)
        num_matched = _match_in_order(predicted_frames, true_frames, times_s, tolerance_s)
        counts.append((num_matched, len(predicted_frames), len(true_frames)))
    return np.array(counts, np.int64).reshape(-1, 3)


def _match_in_order(predicted_frames: Integers, true_frames: Integers, times_s: Floats, tolerance_s: float) -> int:
    """Return the size of the largest one-to-one matching of two sorted lists of frames, within the tolerance."""

    def is_near(first: int, second: int) -> bool:
        are_neighbours = abs(first - second) <= 1
        return are_neighbours or round(float(abs(times_s[first] - times_s[second])), 6) <= tolerance_s

    predicted = deque(predicted_frames.tolist())
    true = deque(true_frames.tolist())
    num_matched = 0
    while predicted and true:
        if is_near(predicted[0], true[0]):
            num_matched += 1
            predicted.popleft()
            true.popleft()
        elif true[0] < predicted[0]:  # a missed instant
            true.popleft()
        else:  # a false positive
            predicted.popleft()
    return num_matched


class InstantF1(OutputMetric):
    """F1 of instants within 0.1 s, from the counts of all videos, as a mean over classes.

    Sub-metrics: each class, and the mean at the tolerances ``one-frame`` and ``one-second``. Each true instant is found
    at most once. Without a frame rate, every tolerance is one frame.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the F1 at each tolerance, and that of each class."""
        class_scores = self._compute_class_f1(cases, output, MAIN_TOLERANCE_S, sub_metric="")
        values = average_classes(output.classes[1:], class_scores.tolist())
        for sub_metric, tolerance_s in SUB_METRIC_TOLERANCES_S.items():
            values[sub_metric] = mean(self._compute_class_f1(cases, output, tolerance_s, sub_metric))
        return values

    def _compute_class_f1(
        self, cases: Sequence[ScoredCase], output: OutputSpec, tolerance_s: float, sub_metric: str
    ) -> Floats:
        """Return the F1 of each class but the background, [K-1]; NaN if a class is neither true nor predicted."""
        cache_key = (self.name, output.name, sub_metric)
        counts = stack_case_values(cases, cache_key, partial(count_matches, output=output, tolerance_s=tolerance_s))
        num_matched, num_predicted, num_true = counts.reshape(-1, len(output.classes) - 1, 3).sum(0).T
        total = num_predicted + num_true
        return np.where(total > 0, 2 * num_matched / total.clip(min=1), math.nan)


class CountError(VideoMetric):
    """The absolute error of the number of each class's bouts or instants in a video. The background is not counted."""

    def score_classes(self, case: ScoredCase, output: OutputSpec) -> Floats:
        """Return the error of each class."""
        num_classes = len(output.classes)
        true_classes, predicted_classes = select_annotated_frames(case, output)
        true_counts = _count_runs(true_classes, num_classes)
        predicted_counts = _count_runs(predicted_classes, num_classes)
        is_annotated = true_counts.any()
        is_foreground = np.arange(len(true_counts)) != find_background(output.classes)
        return np.where(is_annotated & is_foreground, abs(predicted_counts - true_counts), math.nan)


def _count_runs(frame_classes: Integers, num_classes: int) -> Integers:
    """Return the number of runs of each class [K]: the frames 0, 1, 1, 0, 1 have two runs of either class."""
    run_classes, _, _ = find_segments(frame_classes)
    return np.bincount(run_classes, minlength=num_classes)
