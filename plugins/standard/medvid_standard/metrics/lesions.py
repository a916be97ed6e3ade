"""Lesion-level metrics: how many lesions are detected, and how often healthy tissue is marked.

In each frame, predicted and annotated connected components are matched one to one, as in picai_eval, which has no time
axis. Components are then linked over time into tracks. An annotated lesion is detected if it is matched in any frame.
A predicted one is a false alarm if it overlaps no annotated lesion enough in any frame.

A *candidate* is a component of the score map. It is *marked* if it also appears in the predicted mask.

| metric | count | divided by |
| --- | --- | --- |
| `LesionsFound` | detected lesions | annotated lesions |
| `FalseLesions` | false alarms | minutes of video |
| `EmptyFramesMarked` | lesion-free frames with a predicted lesion | lesion-free frames |

A metric's ``per_frame`` matches the components, and its ``per_case`` links and counts them. In between, a component is
a row of numbers (`medvid_standard.metrics.lesion_rows`) with three *match fields*: whether it is marked, its score, and
whether it overlaps an annotated lesion.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import torch
from scipy import optimize
from torch import Tensor

from medvid.evaluation.gather import compute_cached
from medvid.measuring.reasons import SPECKS_COLUMN
from medvid.media.subsampling import get_frame_times_s
from medvid.prediction.lesions.classes import list_lesion_values
from medvid.prediction.lesions.following import THRESHOLDS, find_components
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import UNLABELLED
from medvid_core.metrics import Metric, ScoredFrames
from medvid_standard.metrics.lesion_rows import NUM_MATCH_FIELDS, link_tracks, make_rows, pack_columns

_MIN_IOU = 0.1
"""The smallest intersection over union at which two components match."""

# Tiny annotated components (specks) are ignored: those of a few pixels, and those that are small beside both the image
# and the largest component.
_MAX_SPECK_PIXELS = 4
_MAX_SPECK_FRACTION_OF_IMAGE = 1e-4
_MAX_SPECK_FRACTION_OF_LARGEST = 0.01


class _FrameMatches(NamedTuple):
    """The matched components of one frame.

    Attributes:
        maxima: whether a lesion is annotated (0 or 1), whether one is predicted, and the highest score.
        annotated: a row for each annotated component, with the match fields of its candidate, or zeros.
        candidates: a row for each candidate.
        num_specks: how many annotated components are ignored as too small.
    """

    maxima: Sequence[float]
    annotated: Floats
    candidates: Floats
    num_specks: int


class _LesionRatio(Metric):
    """A ``count`` divided by a ``total``, both summed over all cases. Its curve is the count at all `THRESHOLDS`."""

    thread_safe = True

    def _match(self, frames: ScoredFrames) -> list[_FrameMatches]:
        """Match the components of each frame; the result is cached for all lesion metrics."""
        indices = range(len(frames.labelled))
        return compute_cached(
            frames, "lesions", lambda: [match_components(*self._read_maps(frames, index)) for index in indices]
        )

    def _read_maps(self, frames: ScoredFrames, index: int) -> tuple[Bools, Bools, Floats]:
        """Return the annotated lesion mask, the predicted one, and the score map of all candidates, [H,W] each."""
        lesion_labels = list_lesion_values(self.outputs[0])
        mask = frames.mask_array[index]
        is_labelled = mask != UNLABELLED
        is_marked = np.isin(frames.predicted_array[index], lesion_labels) & is_labelled
        score: Array = is_marked.astype(np.float64)
        if frames.detections and self.outputs[0].lesions:
            class_scores, affine = frames.detections[frames.indices[index]]
            score = (class_scores[0] if len(class_scores) == 1 else class_scores[lesion_labels].sum(0)).numpy()
            flags = cv2.WARP_INVERSE_MAP | cv2.INTER_NEAREST
            score = cv2.warpAffine(score, affine[:2], mask.shape[::-1], flags=flags)  # onto the pixels of the mask
        return np.isin(mask, lesion_labels), is_marked, score * is_labelled

    def _tabulate(self, is_marked: Array, scores: Floats, total: float) -> dict[str, float | Floats]:
        """Return the columns of a case: its marked items out of ``total``, and their count at each score threshold."""
        count = float(is_marked.sum())
        curve = (scores[scores > 0, None] >= THRESHOLDS).sum(0)
        return {
            self.name: count / total if total else math.nan,
            f"{self.name}/count": count,
            f"{self.name}/total": float(total),
            self.name + self.CURVE: curve.astype(float),
        }

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the ratio over all cases together."""
        scored_rows = [row for row in rows if row.get(f"{self.name}/total", 0) > 0]
        count = sum(row[f"{self.name}/count"] for row in scored_rows)
        total = sum(row[f"{self.name}/total"] for row in scored_rows)
        return {self.name: count / total if total else math.nan}


class EmptyFramesMarked(_LesionRatio):
    """Fraction of the frames without an annotated lesion in which one is predicted."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return whether a lesion is annotated, whether one is predicted, and the highest score."""
        return {
            f"{self.name}/maxima": torch.tensor([match.maxima for match in self._match(frames)], dtype=torch.float64)
        }

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the empty frames."""
        has_annotation, is_marked, scores = values.get(f"{self.name}/maxima", np.zeros((0, 3))).T
        is_empty = has_annotation == 0
        return self._tabulate(is_marked[is_empty], scores[is_empty], total=int(is_empty.sum()))


class LesionsFound(_LesionRatio):
    """Lesion-level sensitivity: the fraction of the annotated lesions that are detected."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the annotated components, and the number of specks."""
        matches = self._match(frames)
        specks = torch.tensor([match.num_specks for match in matches])
        columns = pack_columns(self.name, frames, [match.annotated for match in matches])
        return columns | {f"{self.name}/specks": specks}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the annotated lesions."""
        tracks = link_tracks(self.name, values)
        num_specks = float(np.sum(values.get(f"{self.name}/specks", 0)))
        row = self._tabulate(tracks.is_marked, tracks.scores, total=len(tracks.is_marked))
        if num_specks:
            row[SPECKS_COLUMN] = num_specks
        return row


class FalseLesions(_LesionRatio):
    """False alarms in a minute of annotated video. Without a frame rate, a case has a count but no rate."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the candidates, and the duration of each frame."""
        durations_s = torch.full(frames.labelled.shape, _find_frame_duration_s(frames), dtype=torch.float64)
        columns = pack_columns(self.name, frames, [match.candidates for match in self._match(frames)])
        return columns | {f"{self.name}/durations": durations_s}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the predicted lesions that overlap no annotated one."""
        tracks = link_tracks(self.name, values)
        times_s = values.get(f"{self.name}/times", np.zeros(1))
        durations_s = values.get(f"{self.name}/durations", np.zeros(1))
        minutes = float(np.nan_to_num(np.ptp(times_s) + durations_s[0])) / 60
        is_false_alarm = tracks.overlaps_annotation == 0
        return self._tabulate(tracks.is_marked[is_false_alarm], tracks.scores[is_false_alarm], total=minutes)


def _find_frame_duration_s(frames: ScoredFrames) -> float:
    """Return the mean duration of a frame: 0 in a still image, and NaN without a frame rate."""
    case = frames.case
    if case and not case.is_timed:
        return math.nan
    last_frame = case.frames - 1 if case else 1
    first_and_last_s = get_frame_times_s(case, np.array([0, last_frame]))
    return float(np.ptp(first_and_last_s)) / max(1, last_frame)


def match_components(is_annotated: Bools, is_marked: Bools, score: Floats) -> _FrameMatches:
    """Match a frame's annotated components with its candidates.

    Args:
        is_annotated: the annotated lesion mask, [H,W].
        is_marked: the predicted lesion mask, [H,W].
        score: the score map, [H,W]; 0 outside the candidates.
    """
    true_labels, true_cells = find_components(is_annotated)
    candidate_labels, candidate_cells = find_components(score > 0, score < 0)

    # Pixel counts for each pair of an annotated component and a candidate. Index 0 is the background.
    shape = (len(true_cells) + 1, len(candidate_cells) + 1)
    pair_indices = (true_labels * shape[1] + candidate_labels).ravel()
    intersections = np.bincount(pair_indices, minlength=math.prod(shape)).reshape(shape)
    unions = intersections.sum(1, keepdims=True) + intersections.sum(0) - intersections
    ious = intersections[1:, 1:] / unions[1:, 1:]
    is_speck = _find_specks(areas=intersections[1:].sum(1), image_area=true_labels.size)

    candidate_masks = (candidate_labels == label for label in range(1, shape[1]))
    marks_and_scores = np.reshape([(is_marked[mask].any(), score[mask].max()) for mask in candidate_masks], (-1, 2))
    overlaps_annotation = (ious >= _MIN_IOU).any(0)
    candidate_fields = np.column_stack([marks_and_scores, overlaps_annotation])
    matched_fields = _assign_candidates(ious[~is_speck], candidate_fields, score_weight=shape[0])
    return _FrameMatches(
        maxima=[float(image.max()) for image in (is_annotated, is_marked, score)],
        annotated=make_rows(matched_fields, true_cells[~is_speck]),
        candidates=make_rows(candidate_fields, candidate_cells),
        num_specks=int(is_speck.sum()),
    )


def _find_specks(areas: Array, image_area: int) -> Bools:
    """Return which annotated components are too small to count, given their areas [A] in pixels."""
    largest_area = areas.max(initial=0)
    relative_limit = min(_MAX_SPECK_FRACTION_OF_IMAGE * image_area, _MAX_SPECK_FRACTION_OF_LARGEST * largest_area)
    is_speck: Bools = (areas <= _MAX_SPECK_PIXELS) | (areas < relative_limit)
    return is_speck


def _assign_candidates(ious: Floats, candidate_fields: Floats, score_weight: int) -> Floats:
    """Match A annotated components with C candidates, one to one; return each one's candidate fields [A,3], or zeros.

    The candidates with the highest scores are matched first, so the result holds at every threshold.

    Args:
        ious: the intersection over union of every pair, [A,C].
        candidate_fields: the match fields of the candidates, [C,3].
        score_weight: the weight of one rank of the score. It exceeds A, so that the IoUs only break ties.
    """
    _, scores, _ = candidate_fields.T
    _, score_ranks = np.unique(scores, return_inverse=True)
    weights = (ious >= _MIN_IOU) * (score_weight * (score_ranks + 1) + ious)
    true_indices, candidate_indices = optimize.linear_sum_assignment(weights, maximize=True)
    is_match = weights[true_indices, candidate_indices] > 0
    matched_fields = np.zeros((len(weights), NUM_MATCH_FIELDS))
    matched_fields[true_indices] = candidate_fields[candidate_indices] * is_match[:, None]
    return matched_fields
