"""Metrics of the class of every frame: actions, phases.

Conventions. The predicted class of a frame is the most probable one. Frames without annotation are first removed from
both sequences. A segment is a run of frames of one class; every class counts, background too, except in metrics called
``…-foreground``. Each metric says whether it is averaged over videos or pooled over all of them. Undefined values are
NaN. A metric with values per case is their mean. All are shares, 0 to 1; papers report edit score and segmental F1
times 100.
"""

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from medvid.evaluation.decisions import f1_of, known_frames
from medvid.evaluation.gather import stacked
from medvid.measuring.vocabulary import find_background
from medvid.statistics.segments import segments
from medvid_core.arrays import Integers
from medvid_core.errors import ConfigError
from medvid_core.metrics import ScoredCase, confusion, mean
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import OutputMetric, Parts, average_classes

OVERLAPS = {"10": 0.1, "25": 0.25, "": 0.5}
"""The overlap at which a segment counts as found, for each part of ``segmental-f1``."""

BACKGROUND = "background"
"""The class whose segments ``…-foreground`` leaves out, as MS-TCN's evaluation does (Farha & Gall, CVPR 2019)."""


def matched_segments(true: Integers, predicted: Integers, overlap: float, left_out: int = -1) -> Integers:
    """Return the number of true positive, false positive and false negative segments, [3].

    As in Lea et al., CVPR 2017: a predicted segment is right if its intersection over union with the true segment of
    its class that it overlaps most is at least ``overlap`` and no earlier segment was matched to that one; each true
    segment is found at most once. Segments of the class ``left_out`` do not count.
    """
    wanted = segments(true, left_out)
    classes, starts, ends = segments(predicted, left_out)
    best = np.full(len(classes), -math.inf)
    matches = np.zeros(len(classes), np.int64)
    for number, (name, start, end) in enumerate(zip(*wanted, strict=True)):  # the true segments are usually fewer
        shared = np.minimum(end, ends) - np.maximum(start, starts)
        ratio = shared / (np.maximum(end, ends) - np.minimum(start, starts)) * (classes == name)
        matches[ratio > best] = number
        best = np.maximum(best, ratio)
    right = len(np.unique(matches[best >= overlap]))
    return np.array([right, len(classes) - right, len(wanted[0]) - right])


def edit_score(true: Integers, predicted: Integers, left_out: int = -1) -> float:
    """Return 1 - Levenshtein distance of the two segment sequences / length of the longer one.

    (Lea et al., ECCV 2016.) It depends on the order and number of segments, not on their length. Segments of the class
    ``left_out`` do not count; NaN if there are no others.
    """
    shorter, longer = sorted((segments(true, left_out)[0], segments(predicted, left_out)[0]), key=len)
    if not len(longer):
        return math.nan
    row = places = np.arange(len(longer) + 1)
    for label in shorter:
        without_insertions = np.append(row[0] + 1, np.minimum(row[1:] + 1, row[:-1] + (longer != label)))
        row = np.minimum.accumulate(without_insertions - places) + places
    return 1 - int(row[-1]) / len(longer)


def _count_frames(case: ScoredCase, output: OutputSpec) -> Integers:
    """Return the confusion matrix of a case's frames [K,K]."""
    return confusion(*known_frames(case, output), len(output.classes))


class _OfVideos(OutputMetric):
    """A metric that is a mean over videos. Its parts exist only for all of them together."""

    def score_video(self, case: ScoredCase, output: OutputSpec) -> float:
        """Return the value of one video; NaN where undefined."""
        raise NotImplementedError

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return the value of a video."""
        known = [output for output in self.outputs if output.name in case.true_frames]
        return {self.column(output): self.average([case], output) for output in known}

    def average(self, cases: Sequence[ScoredCase], output: OutputSpec) -> float:
        """Return the mean over videos."""
        return mean(stacked(cases, (self.name, output.name), partial(self.score_video, output=output)))


class FrameAccuracy(_OfVideos):
    """Share of a video's frames whose class is right, then the mean over videos, whatever their length.

    Part ``pooled``: the share over all frames of all videos, as reported in action segmentation.
    """

    def score_video(self, case: ScoredCase, output: OutputSpec) -> float:
        """Return the share of frames that are right."""
        return _share_right(_count_frames(case, output))

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> Parts:
        """Return the mean over videos, and the share of all frames."""
        return {"": self.average(cases, output), "pooled": _share_right(_pool_frames(cases, output))}


class FrameF1(OutputMetric):
    """Macro F1 of frames, pooled over all videos: mean over classes of 2 TP / (2 TP + FP + FN); parts: each class.

    Pooled, because most videos lack some class. Classes that are neither true nor predicted anywhere are left out.
    """

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> Parts:
        """Return the mean over classes, and each class."""
        return average_classes(output.classes, f1_of(_pool_frames(cases, output)).tolist())


class _OfSegments(OutputMetric):
    """A metric of segments.

    Args:
        outputs: the classes of frames.
        foreground: whether to leave out the class `BACKGROUND`.

    Raises:
        ConfigError: there is no such class.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...], foreground: bool = False) -> None:
        super().__init__(outputs)
        self.left_out = {output.name: find_background(output.classes) if foreground else -1 for output in outputs}
        if foreground and max(self.left_out.values()) < 0:
            raise ConfigError(
                f"No class is called {BACKGROUND}: {', '.join(outputs[0].classes)}. Name it so in the data, or set "
                '"metrics=[segmental-f1,edit-score]", which count every class.'
            )


class SegmentalF1(_OfSegments):
    """F1 of segments that overlap a true one by at least 50 % (intersection over union); parts ``10`` and ``25``.

    Lea et al., CVPR 2017 (`matched_segments`). Counts are summed over all videos, then F1 = 2 TP / (2 TP + FP + FN).
    """

    def _matches(self, case: ScoredCase, output: OutputSpec) -> Integers:
        """Return the counts of a case for every overlap, [3,3]."""
        classes = known_frames(case, output)
        left_out = self.left_out[output.name]
        return np.stack([matched_segments(*classes, overlap, left_out) for overlap in OVERLAPS.values()])

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> Parts:
        """Return segmental F1 at 10, 25 and 50 % overlap."""
        counts = stacked(cases, (self.name, output.name), partial(self._matches, output=output))
        totals = counts.reshape(-1, len(OVERLAPS), 3).sum(0).tolist()
        return {
            part: 2 * tp / (2 * tp + fp + fn) if tp + fp + fn else math.nan
            for part, (tp, fp, fn) in zip(OVERLAPS, totals, strict=True)
        }


class EditScore(_OfSegments, _OfVideos):
    """Segmental edit score (Lea et al., ECCV 2016) of each video: `edit_score`; then the mean over videos.

    Part ``segment-ratio``, if every class counts: a video's predicted segments for each true one, averaged likewise.
    """

    def score_video(self, case: ScoredCase, output: OutputSpec) -> float:
        """Return the edit score."""
        return edit_score(*known_frames(case, output), self.left_out[output.name])

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> Parts:
        """Return the means over videos."""
        parts = {"": self.average(cases, output)}
        if self.left_out[output.name] < 0:
            ratios = stacked(cases, ("segment ratio", output.name), partial(_compare_segment_counts, output=output))
            parts["segment-ratio"] = mean(ratios)
        return parts


def _compare_segment_counts(case: ScoredCase, output: OutputSpec) -> float:
    true, predicted = (len(segments(classes)[0]) for classes in known_frames(case, output))
    return predicted / true if true else math.nan


build_segmental_f1_foreground = partial(SegmentalF1, foreground=True)
build_edit_score_foreground = partial(EditScore, foreground=True)


def _pool_frames(cases: Sequence[ScoredCase], output: OutputSpec) -> Integers:
    """Return the confusion matrix of all frames [K,K]."""
    counts = stacked(cases, ("frame confusion", output.name), partial(_count_frames, output=output))
    total: Integers = counts.reshape(-1, len(output.classes), len(output.classes)).sum(0, dtype=np.int64)
    return total


def _share_right(counts: Integers) -> float:
    total = counts.sum()
    return float(np.trace(counts) / total) if total else math.nan
