"""Metrics of frame classification, as in action segmentation and phase recognition.

Conventions:

- The predicted class of a frame is the most probable one. Frames without annotation are first removed from both
  sequences.
- A segment is a run of frames of one class. Every class counts, background too, except in the ``…-foreground`` metrics.
- Each metric states whether it is averaged over videos or pooled over all of them. Undefined values are NaN.
- All are fractions, 0 to 1; papers report edit score and segmental F1 times 100.
"""

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from medvid.evaluation.decisions import compute_f1, select_annotated_frames
from medvid.evaluation.gather import stack_case_values
from medvid.measuring.vocabulary import find_background
from medvid.statistics.segments import find_segments
from medvid_core.arrays import Integers
from medvid_core.errors import ConfigError
from medvid_core.metrics import ScoredCase, compute_confusion_matrix, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricValues, OutputMetric, average_classes

IOU_THRESHOLDS = {"10": 0.1, "25": 0.25, "": 0.5}
"""The IoU at which a segment counts as detected: for each sub-metric of ``segmental-f1``, and its main value."""

BACKGROUND = "background"
"""The class whose segments ``…-foreground`` ignores, as MS-TCN's evaluation does (Farha & Gall, CVPR 2019)."""

_NO_CLASS = -1
"""As ``excluded_class``, it excludes nothing. `find_background` returns it if there is no background class."""


def count_segment_matches(
    true: Integers, predicted: Integers, min_iou: float, excluded_class: int = _NO_CLASS
) -> Integers:
    """Return the number of true positive, false positive and false negative segments, [3].

    As in Lea et al., CVPR 2017. Each predicted segment is paired with the true segment of its class that it overlaps
    most. A true segment is found (one true positive) if any of its pairs has an IoU of at least ``min_iou``. All
    other predicted segments are false positives. Segments of the class ``excluded_class`` do not count.
    """
    true_classes, true_starts, true_ends = find_segments(true, excluded_class)
    predicted_classes, predicted_starts, predicted_ends = find_segments(predicted, excluded_class)
    best_iou = np.full(len(predicted_classes), -math.inf)
    best_match = np.zeros(len(predicted_classes), np.int64)
    # Loop over the true segments, which are usually fewer than the predicted ones.
    for index, (true_class, true_start, true_end) in enumerate(zip(true_classes, true_starts, true_ends, strict=True)):
        intersection = np.minimum(true_end, predicted_ends) - np.maximum(true_start, predicted_starts)
        union = np.maximum(true_end, predicted_ends) - np.minimum(true_start, predicted_starts)
        iou = intersection / union * (predicted_classes == true_class)
        best_match[iou > best_iou] = index
        best_iou = np.maximum(best_iou, iou)
    true_positives = len(np.unique(best_match[best_iou >= min_iou]))
    false_positives = len(predicted_classes) - true_positives
    false_negatives = len(true_classes) - true_positives
    return np.array([true_positives, false_positives, false_negatives])


def edit_score(true: Integers, predicted: Integers, excluded_class: int = _NO_CLASS) -> float:
    """Return 1 - Levenshtein distance of the two segment sequences / length of the longer one.

    (Lea et al., ECCV 2016.) It depends on the order and number of segments, not on their length. Segments of the class
    ``excluded_class`` do not count; NaN if there are no others.
    """
    true_classes, _, _ = find_segments(true, excluded_class)
    predicted_classes, _, _ = find_segments(predicted, excluded_class)
    shorter, longer = sorted((true_classes, predicted_classes), key=len)
    if not len(longer):
        return math.nan
    return 1 - _compute_levenshtein_distance(shorter, longer) / len(longer)


def _compute_levenshtein_distance(source: Integers, target: Integers) -> int:
    """Return the edit distance by dynamic programming, with one vectorised step for each item of ``source``."""
    prefix_lengths = np.arange(len(target) + 1)
    distances = prefix_lengths  # from the items of the source so far to each prefix of the target
    for item in source:
        by_deletion = distances + 1
        by_substitution = distances[:-1] + (target != item)
        without_insertions = np.append(by_deletion[0], np.minimum(by_deletion[1:], by_substitution))
        # With insertions, distances[j] is the minimum over i <= j of without_insertions[i] + (j - i).
        distances = np.minimum.accumulate(without_insertions - prefix_lengths) + prefix_lengths
    return int(distances[-1])


def _compute_frame_confusion(case: ScoredCase, output: OutputSpec) -> Integers:
    """Return the confusion matrix of a case's frames [K,K]."""
    return compute_confusion_matrix(*select_annotated_frames(case, output), len(output.classes))


class _MeanOverVideos(OutputMetric):
    """A metric whose main value is a mean over videos. Its sub-metrics are computed only over all videos together."""

    def score_video(self, case: ScoredCase, output: OutputSpec) -> float:
        """Return the value of one video; NaN where undefined."""
        raise NotImplementedError

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the value of a video."""
        labelled_outputs = [output for output in self.outputs if output.name in case.true_frames]
        return {self.column(output): self.average([case], output) for output in labelled_outputs}

    def average(self, cases: Sequence[ScoredCase], output: OutputSpec) -> float:
        """Return the mean over videos."""
        return mean(stack_case_values(cases, (self.name, output.name), partial(self.score_video, output=output)))


class FrameAccuracy(_MeanOverVideos):
    """Fraction of a video's frames whose class is correct, then the mean over videos, whatever their length.

    Sub-metric ``pooled``: the fraction over all frames of all videos, as reported in action segmentation.
    """

    def score_video(self, case: ScoredCase, output: OutputSpec) -> float:
        """Return the fraction of frames that are correct."""
        return _compute_accuracy(_compute_frame_confusion(case, output))

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over videos, and the accuracy over all frames."""
        return {"": self.average(cases, output), "pooled": _compute_accuracy(_pool_frame_confusion(cases, output))}


class FrameF1(OutputMetric):
    """Macro F1 of frames, pooled over all videos: the mean of 2 TP / (2 TP + FP + FN), and the value of each class.

    Pooled, because most videos lack some class. Classes that are neither true nor predicted anywhere are skipped.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the mean over classes, and each class."""
        return average_classes(output.classes, compute_f1(_pool_frame_confusion(cases, output)).tolist())


class _SegmentMetric(OutputMetric):
    """A metric of segments.

    Args:
        outputs: the classes of frames.
        foreground: whether to ignore the class `BACKGROUND`.

    Raises:
        ConfigError: there is no such class.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...], foreground: bool = False) -> None:
        super().__init__(outputs)
        self.excluded_class_by_output = {
            output.name: find_background(output.classes) if foreground else _NO_CLASS for output in outputs
        }
        if foreground and max(self.excluded_class_by_output.values()) == _NO_CLASS:
            raise ConfigError(
                f"No class is called {BACKGROUND}: {', '.join(outputs[0].classes)}. Name it so in the data, or set "
                '"metrics=[segmental-f1,edit-score]", which count every class.'
            )


class SegmentalF1(_SegmentMetric):
    """F1 of segments that overlap a true one with an IoU of at least 50 %; sub-metrics ``10`` and ``25`` for less.

    As in Lea et al., CVPR 2017 (`count_segment_matches`). The counts are summed over all videos, and then
    F1 = 2 TP / (2 TP + FP + FN).
    """

    def _count_matches(self, case: ScoredCase, output: OutputSpec) -> Integers:
        """Return a case's TP, FP and FN at each IoU threshold, [thresholds,3]."""
        true, predicted = select_annotated_frames(case, output)
        excluded_class = self.excluded_class_by_output[output.name]
        return np.stack(
            [count_segment_matches(true, predicted, min_iou, excluded_class) for min_iou in IOU_THRESHOLDS.values()]
        )

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return segmental F1 at 10, 25 and 50 % overlap."""
        counts = stack_case_values(cases, (self.name, output.name), partial(self._count_matches, output=output))
        totals = counts.reshape(-1, len(IOU_THRESHOLDS), 3).sum(0).tolist()
        return {
            name: 2 * tp / (2 * tp + fp + fn) if tp + fp + fn else math.nan
            for name, (tp, fp, fn) in zip(IOU_THRESHOLDS, totals, strict=True)
        }


class EditScore(_SegmentMetric, _MeanOverVideos):
    """Segmental edit score (Lea et al., ECCV 2016) of each video: `edit_score`; then the mean over videos.

    Sub-metric ``segment-ratio``, unless the background is excluded: predicted segments per true one, averaged likewise.
    """

    def score_video(self, case: ScoredCase, output: OutputSpec) -> float:
        """Return the edit score."""
        return edit_score(*select_annotated_frames(case, output), self.excluded_class_by_output[output.name])

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the means over videos."""
        values = {"": self.average(cases, output)}
        if self.excluded_class_by_output[output.name] == _NO_CLASS:
            ratios = stack_case_values(
                cases, ("segment ratio", output.name), partial(_compute_segment_ratio, output=output)
            )
            values["segment-ratio"] = mean(ratios)
        return values


def _compute_segment_ratio(case: ScoredCase, output: OutputSpec) -> float:
    """Return the number of predicted segments per true segment."""
    true, predicted = select_annotated_frames(case, output)
    true_segments, _, _ = find_segments(true)
    predicted_segments, _, _ = find_segments(predicted)
    return len(predicted_segments) / len(true_segments) if len(true_segments) else math.nan


build_segmental_f1_foreground = partial(SegmentalF1, foreground=True)
build_edit_score_foreground = partial(EditScore, foreground=True)


def _pool_frame_confusion(cases: Sequence[ScoredCase], output: OutputSpec) -> Integers:
    """Return the confusion matrix of all frames [K,K]."""
    counts = stack_case_values(
        cases, ("frame confusion", output.name), partial(_compute_frame_confusion, output=output)
    )
    total: Integers = counts.reshape(-1, len(output.classes), len(output.classes)).sum(0, dtype=np.int64)
    return total


def _compute_accuracy(counts: Integers) -> float:
    total = counts.sum()
    return float(np.trace(counts) / total) if total else math.nan
