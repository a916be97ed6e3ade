"""Collect the anomaly scores of frames and of whole videos, with their ground truth, for the anomaly metrics.

- A higher score means more abnormal.
- A frame is *labelled* if it is annotated, or if it lies in a video that is labelled normal.
- A video is abnormal if it is labelled so. Without a label, it is abnormal if any frame is, and normal if all are.
- The score of a video is the mean of its highest sixteenth of frame scores, as in training
  (`medvid_standard.losses.classes.top_k_mean`).

A bootstrap asks for these arrays thousands of times, so they are cached. The tuples that are passed to
`compute_cached`, `stack_case_values` and ``compute_for_pool`` are cache keys.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from medvid.evaluation.gather import ResampledCases, compute_cached, stack_case_values
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec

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


def select_labelled_frames(case: ScoredCase, output: OutputSpec) -> ScoresAndLabels:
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
    frames_by_case = [select_labelled_frames(case, output) for case in cases]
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
    counts = cases.compute_for_pool(("frame counts", output.name), partial(count_labelled_frames, output=output))
    starts = counts.cumsum() - counts
    indices = _concatenate_ranges(starts[cases.indices], counts[cases.indices])
    return scores[indices], is_abnormal[indices]


def _concatenate_ranges(starts: Integers, lengths: Integers) -> Integers:
    """Return consecutive indices from each start on: starts (7, 2) and lengths (2, 3) give 7, 8, 2, 3, 4."""
    starts_in_result = lengths.cumsum() - lengths
    indices: Integers = np.arange(lengths.sum()) + np.repeat(starts - starts_in_result, lengths)
    return indices


def count_labelled_frames(cases: Sequence[ScoredCase], output: OutputSpec) -> Integers:
    """Return the number of labelled frames of each case, [N]."""

    def count(case: ScoredCase) -> int:
        scores, _ = select_labelled_frames(case, output)
        return len(scores)

    return stack_case_values(cases, ("frame counts", output.name), count).astype(np.int64)


def list_labelled_videos(cases: Sequence[ScoredCase], output: OutputSpec) -> LabelledVideos:
    """Return the scores and the ground truth of the videos that are known to be normal or abnormal."""
    top_k_scores, max_scores, labels = _stack_video_rows(cases, output).T
    is_labelled = ~np.isnan(labels)
    return LabelledVideos(top_k_scores[is_labelled], max_scores[is_labelled], labels[is_labelled] > 0)


def has_video_label(cases: Sequence[ScoredCase], output: OutputSpec) -> Bools:
    """Return which of the cases `list_labelled_videos` includes, [N]."""
    _, _, labels = _stack_video_rows(cases, output).T
    is_labelled: Bools = ~np.isnan(labels)
    return is_labelled


def _stack_video_rows(cases: Sequence[ScoredCase], output: OutputSpec) -> Floats:
    """Return a row for every video, [N,3]: its top-k score, its highest score, and its label (NaN if unknown)."""

    def describe(case: ScoredCase) -> tuple[float, float, float]:
        return *compute_video_scores(case.predicted[output.name]), find_video_label(case, output)

    return stack_case_values(cases, ("anomaly video", output.name), describe).reshape(-1, 3)
