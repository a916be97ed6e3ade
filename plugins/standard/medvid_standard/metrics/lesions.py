"""Lesion-level metrics: how many lesions are detected, and how often healthy tissue is marked.

In each frame, predicted and annotated connected components are matched one to one, as in picai_eval, which has no time
axis. Components are then linked over time into tracks. An annotated lesion is detected if it is matched in any frame.
A predicted one is a false alarm if it overlaps no annotated lesion enough in any frame.

A *candidate* is a component of the score map. It is *marked* if it also appears in the predicted mask.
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
from medvid.prediction.lesions.following import GRID, THRESHOLDS, Track, TrackLinker, find_components
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import UNLABELLED
from medvid_core.metrics import Metric, ScoredFrames

_MIN_IOU = 0.1
"""The smallest intersection over union at which two components match."""

_MAX_SPECK_PIXELS = 4
_MAX_SPECK_FRACTION = 1e-4
"""Tiny annotated components (specks) are ignored: those of at most `_MAX_SPECK_PIXELS`, and those below this fraction
of the image that are also below 1 % of the largest component."""


_NUM_MATCH_FIELDS = 3
"""A row of `match_components` begins with this many fields. The component's grid cells follow, 32 in each number."""


class _FrameMatches(NamedTuple):
    """The matched components of one frame.

    Attributes:
        maxima: the maximum of each of the three maps of `_LesionRatio._read_maps`.
        annotated: the rows of `match_components` for the annotated components.
        candidates: those for the candidates.
        specks: how many annotated components are ignored as too small.
    """

    maxima: Sequence[float]
    annotated: Floats
    candidates: Floats
    specks: int


class _LesionRatio(Metric):
    """A ``count`` divided by a ``total``, both summed over all cases. Its curve is the count at all `THRESHOLDS`."""

    thread_safe = True

    def _match(self, frames: ScoredFrames) -> list[_FrameMatches]:
        """Match the components of each frame; the result is cached for all lesion metrics."""
        indices = range(len(frames.labelled))
        return compute_cached(
            frames, "lesions", lambda: [match_components(*self._read_maps(frames, index)) for index in indices]
        )

    def _pack_components(self, frames: ScoredFrames, rows: Sequence[Floats]) -> dict[str, Tensor]:
        """Return the time of each frame, and one column for its first component, its second and so on, with that time.

        There are only as many columns as some frame has components, so that healthy video needs little memory.
        """
        times_s = get_frame_times_s(frames.case, np.array(frames.indices or range(len(rows))))
        columns = np.full((max(map(len, rows)), len(rows), 1 + rows[0].shape[1]), np.nan)
        for index, frame_rows in enumerate(rows):
            columns[: len(frame_rows), index, 0] = times_s[index]
            columns[: len(frame_rows), index, 1:] = frame_rows
        component_columns = {
            f"{self.name}/piece/{component_index}": torch.from_numpy(column)
            for component_index, column in enumerate(columns)
        }
        return {f"{self.name}/times": torch.from_numpy(times_s), **component_columns}

    def _read_maps(self, frames: ScoredFrames, index: int) -> tuple[Bools, Bools, Floats]:
        """Return the annotated lesion mask, the predicted one, and the score map of all candidates, [H,W] each."""
        values = list_lesion_values(self.outputs[0])
        mask = frames.mask_array[index]
        is_labelled = mask != UNLABELLED
        is_marked = np.isin(frames.predicted_array[index], values) & is_labelled
        score: Array = is_marked.astype(np.float64)
        if frames.detections and self.outputs[0].lesions:
            by_class, affine = frames.detections[frames.indices[index]]
            score = (by_class[0] if len(by_class) == 1 else by_class[values].sum(0)).numpy()
            flags = cv2.WARP_INVERSE_MAP | cv2.INTER_NEAREST
            score = cv2.warpAffine(score, affine[:2], mask.shape[::-1], flags=flags)
        return np.isin(mask, values), is_marked, score * is_labelled

    def _link_tracks(self, values: Mapping[str, Floats]) -> Floats:
        """Link the components into N tracks; return the maximum of each match field along each track, [3,N]."""
        rows_by_time = defaultdict(list)
        for column in (values[name] for name in values if name.startswith(f"{self.name}/piece/")):
            for row in column[~np.isnan(column[:, 0])]:
                rows_by_time[row[0]].append(row[1:])
        linker = TrackLinker()
        fields_by_track: dict[Track, Floats] = {}
        for time_s in values.get(f"{self.name}/times", ()):
            rows = np.reshape(rows_by_time.pop(time_s, []), (-1, _NUM_MATCH_FIELDS + GRID**2 // 32))
            cells = np.unpackbits(rows[:, _NUM_MATCH_FIELDS:].astype(np.uint32).view(np.uint8), axis=1).view(bool)
            for track, row in zip(linker.link(cells, time_s), rows, strict=True):
                fields_by_track[track] = np.maximum(row[:_NUM_MATCH_FIELDS], fields_by_track.get(track, 0))
        return np.reshape(list(fields_by_track.values()), (-1, _NUM_MATCH_FIELDS)).T

    def _tabulate(self, is_marked: Array, scores: Floats, total: float) -> dict[str, float | Floats]:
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
        rows = values.get(f"{self.name}/maxima", np.zeros((0, 3)))
        _, is_marked, scores = rows[rows[:, 0] == 0].T
        return self._tabulate(is_marked, scores, len(is_marked))


class LesionsFound(_LesionRatio):
    """Lesion-level sensitivity: the fraction of the annotated lesions that are detected."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the annotated components, and the number of specks."""
        matches = self._match(frames)
        specks = torch.tensor([match.specks for match in matches])
        return self._pack_components(frames, [match.annotated for match in matches]) | {f"{self.name}/specks": specks}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the annotated lesions."""
        is_marked, scores, _ = self._link_tracks(values)
        specks = float(np.sum(values.get(f"{self.name}/specks", 0)))
        row = self._tabulate(is_marked, scores, len(is_marked))
        if specks:
            row[SPECKS] = specks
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
        return self._tabulate(is_marked[overlaps == 0], scores[overlaps == 0], minutes)


def match_components(is_annotated: Bools, is_marked: Bools, score: Floats) -> _FrameMatches:
    """Match a frame's annotated components with its candidates, and return a row for each of both.

    A candidate's row has three fields (whether it is marked, its score, whether it overlaps an annotated component
    enough) and its grid cells. An annotated component's row has the three fields of its match, or zeros, and its own
    cells. The candidates with the highest scores are matched first, so the result holds at every threshold.
    """
    true_labels, true_cells = find_components(is_annotated)
    candidate_labels, candidate_cells = find_components(score > 0, score < 0)

    # Pixel counts for each pair of an annotated component and a candidate. Index 0 is the background.
    shape = (len(true_cells) + 1, len(candidate_cells) + 1)
    pair_indices = (true_labels * shape[1] + candidate_labels).ravel()
    intersections = np.bincount(pair_indices, minlength=math.prod(shape)).reshape(shape)
    unions = intersections.sum(1, keepdims=True) + intersections.sum(0) - intersections
    ious = intersections[1:, 1:] / unions[1:, 1:]
    is_overlapping = ious >= _MIN_IOU

    areas = intersections[1:].sum(1)
    relative_limit = min(_MAX_SPECK_FRACTION * true_labels.size, 0.01 * areas.max(initial=0))
    is_speck = (areas <= _MAX_SPECK_PIXELS) | (areas < relative_limit)

    candidate_masks = (candidate_labels == label for label in range(1, shape[1]))
    marks_and_scores = np.reshape([(is_marked[mask].any(), score[mask].max()) for mask in candidate_masks], (-1, 2))
    candidate_fields = np.column_stack([marks_and_scores, is_overlapping.any(0)])

    # The rank of the score dominates the weight of a pair, and the IoU only breaks ties.
    score_ranks = np.unique(candidate_fields[:, 1], return_inverse=True)[1]
    weights = is_overlapping[~is_speck] * (shape[0] * (score_ranks + 1) + ious[~is_speck])
    rows, columns = optimize.linear_sum_assignment(weights, maximize=True)
    matched_fields = np.zeros((len(weights), _NUM_MATCH_FIELDS))
    matched_fields[rows] = candidate_fields[columns] * (weights[rows, columns, None] > 0)
    return _FrameMatches(
        maxima=[float(image.max()) for image in (is_annotated, is_marked, score)],
        annotated=np.hstack([matched_fields, np.packbits(true_cells[~is_speck], axis=1).view(np.uint32)]),
        candidates=np.hstack([candidate_fields, np.packbits(candidate_cells, axis=1).view(np.uint32)]),
        specks=int(is_speck.sum()),
    )
