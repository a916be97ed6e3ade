"""Lesion-level metrics: how many lesions are detected, and how often healthy tissue is marked.

In each frame, predicted and annotated connected components are matched one to one, as in picai_eval, which has no time
axis. Components are then linked over time into tracks. An annotated lesion is detected if it is matched in any frame.
A predicted one is a false alarm if it overlaps no annotated lesion enough in any frame.

A *candidate* is a component of the score map. It is *marked* if it also appears in the predicted mask.

A metric's steps pass on only numbers, so each component is a row: three match fields, then its coarse outline. The
outline is a bitmap of the ``GRID`` x ``GRID`` cells that it covers, by which it is linked to the next frame::

    is marked (0 or 1) | score | overlaps an annotation (0 or 1) | cells 0-31 | cells 32-63 | ...
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import torch
from scipy import optimize
from torch import Tensor

from medvid.evaluation.gather import compute_cached
from medvid.measuring.reasons import SPECKS
from medvid.media.subsampling import get_frame_times_s
from medvid.prediction.lesions.classes import list_lesion_values
from medvid.prediction.lesions.following import GRID, THRESHOLDS, LesionTrack, TrackLinker, find_components
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import UNLABELLED
from medvid_core.metrics import Metric, ScoredFrames

_MIN_IOU = 0.1
"""The smallest intersection over union at which two components match."""

# Tiny annotated components (specks) are ignored: those of a few pixels, and those that are small beside both the image
# and the largest component.
_MAX_SPECK_PIXELS = 4
_MAX_SPECK_FRACTION_OF_IMAGE = 1e-4
_MAX_SPECK_FRACTION_OF_LARGEST = 0.01

_NUM_MATCH_FIELDS = 3
_CELLS_PER_NUMBER = 32
_ROW_LENGTH = _NUM_MATCH_FIELDS + GRID**2 // _CELLS_PER_NUMBER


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

    def _pack_components(self, frames: ScoredFrames, rows_by_frame: Sequence[Floats]) -> dict[str, Tensor]:
        """Convert a variable number of components per frame to columns that have one entry per frame.

        ``times`` is the time of each frame. ``piece/<n>`` holds the time and the row of each frame's n-th component, or
        NaN. There are only as many columns as some frame has components, so that healthy video needs little memory.
        """
        num_frames = len(rows_by_frame)
        times_s = get_frame_times_s(frames.case, np.array(frames.indices or range(num_frames)))
        max_components = max(map(len, rows_by_frame))
        columns = np.full((max_components, num_frames, 1 + _ROW_LENGTH), np.nan)
        for index, rows in enumerate(rows_by_frame):
            columns[: len(rows), index, 0] = times_s[index]
            columns[: len(rows), index, 1:] = rows
        component_columns = {
            f"{self.name}/piece/{component_index}": torch.from_numpy(column)
            for component_index, column in enumerate(columns)
        }
        return {f"{self.name}/times": torch.from_numpy(times_s), **component_columns}

    def _unpack_components(self, values: Mapping[str, Floats]) -> dict[float, list[Floats]]:
        """Invert `_pack_components`: return the rows of each frame that has components, by its time."""
        rows_by_time = defaultdict(list)
        for name, column in values.items():
            if name.startswith(f"{self.name}/piece/"):
                has_component = ~np.isnan(column[:, 0])
                for time_and_row in column[has_component]:
                    rows_by_time[time_and_row[0]].append(time_and_row[1:])
        return rows_by_time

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

    def _link_tracks(self, values: Mapping[str, Floats]) -> Floats:
        """Link the components into N tracks; return the maximum of each match field along each track, [3,N]."""
        rows_by_time = self._unpack_components(values)
        linker = TrackLinker()
        fields_by_track: dict[LesionTrack, Floats] = {}
        for time_s in values.get(f"{self.name}/times", ()):
            rows = np.reshape(rows_by_time.pop(time_s, []), (-1, _ROW_LENGTH))
            cells = _unpack_cells(rows[:, _NUM_MATCH_FIELDS:])
            for track, row in zip(linker.link(cells, time_s), rows, strict=True):
                fields_by_track[track] = np.maximum(row[:_NUM_MATCH_FIELDS], fields_by_track.get(track, 0))
        return np.reshape(list(fields_by_track.values()), (-1, _NUM_MATCH_FIELDS)).T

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
        return self._pack_components(frames, [match.annotated for match in matches]) | {f"{self.name}/specks": specks}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the annotated lesions."""
        is_marked, scores, _ = self._link_tracks(values)
        num_specks = float(np.sum(values.get(f"{self.name}/specks", 0)))
        row = self._tabulate(is_marked, scores, total=len(is_marked))
        if num_specks:
            row[SPECKS] = num_specks
        return row


class FalseLesions(_LesionRatio):
    """False alarms in a minute of annotated video. Without a frame rate, a case has a count but no rate."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the candidates, and the duration of each frame, which is 0 in a still and NaN without a frame rate."""
        last_frame = frames.case.frames - 1 if frames.case else 1
        duration_s = float(np.ptp(get_frame_times_s(frames.case, np.array([0, last_frame])))) / max(1, last_frame)
        if frames.case and not frames.case.is_timed:
            duration_s = math.nan
        durations = {f"{self.name}/durations": torch.full(frames.labelled.shape, duration_s, dtype=torch.float64)}
        return self._pack_components(frames, [match.candidates for match in self._match(frames)]) | durations

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the predicted lesions that overlap no annotated one."""
        is_marked, scores, overlaps = self._link_tracks(values)
        times_s = values.get(f"{self.name}/times", np.zeros(1))
        durations_s = values.get(f"{self.name}/durations", np.zeros(1))
        minutes = float(np.nan_to_num(np.ptp(times_s) + durations_s[0])) / 60
        is_false_alarm = overlaps == 0
        return self._tabulate(is_marked[is_false_alarm], scores[is_false_alarm], total=minutes)


def match_components(is_annotated: Bools, is_marked: Bools, score: Floats) -> _FrameMatches:
    """Match a frame's annotated components with its candidates, given the three maps [H,W] of `_read_maps`."""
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
        annotated=np.hstack([matched_fields, _pack_cells(true_cells[~is_speck])]),
        candidates=np.hstack([candidate_fields, _pack_cells(candidate_cells)]),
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
    matched_fields = np.zeros((len(weights), _NUM_MATCH_FIELDS))
    matched_fields[true_indices] = candidate_fields[candidate_indices] * is_match[:, None]
    return matched_fields


def _pack_cells(cells: Bools) -> Array:
    """Pack the grid cells of N components [N,GRID²] into 32-bit numbers, which float64 holds exactly."""
    return np.packbits(cells, axis=1).view(np.uint32)


def _unpack_cells(numbers: Floats) -> Bools:
    """Invert `_pack_cells`."""
    return np.unpackbits(numbers.astype(np.uint32).view(np.uint8), axis=1).view(bool)
