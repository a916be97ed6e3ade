"""Scores of lesions: how many are found, and how often healthy tissue is marked.

In each frame, predicted and drawn pieces are matched one to one as in picai_eval, which knows no time. A drawn lesion
is found if it is matched in any frame. A predicted one is a false alarm if it overlaps none enough in any frame.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence

import cv2
import numpy as np
import torch
from scipy import optimize, special
from torch import Tensor

from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data import UNLABELLED
from medvid_core.metrics import Metric, ScoredFrames
from medvid_standard._lesions.blocks import find_seconds, list_lesion_values
from medvid_standard._lesions.following import MOST_PIECES, Linker, find_pieces
from medvid_standard.metrics.gather import remembered

THRESHOLDS = np.append(0, special.expit(np.arange(0.25, 10, 0.25)).round(5))
"""The confidences at which the curves are taken. They are denser towards 1."""

_LEAST_OVERLAP = 0.1
"""The intersection over union from which two pieces match."""


class _LesionRatio(Metric):
    """A ``count`` divided by a ``total``, both summed over all cases. Its curve is the count at all `THRESHOLDS`."""

    thread_safe = True

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the columns of `_compare`, which all scores of lesions share."""
        columns = remembered(frames, "lesions", lambda: self._compare(frames))
        return {f"{self.name}/{name}": torch.from_numpy(column) for name, column in columns.items()}

    def _compare(self, frames: ScoredFrames) -> dict[str, Floats]:
        """Return the maxima [T,3] of `_read`, the rows [T,2,32,7] of `match_pieces`, and the times and durations."""
        count, video = len(frames.labelled), frames.case
        maxima, pieces = np.zeros((count, 3)), np.full((count, 2, MOST_PIECES, 7), np.nan)
        for place in range(count):
            maps = self._read(frames, place)
            maxima[place] = [each.max() for each in maps]
            for side, found in enumerate(match_pieces(*maps)):
                pieces[place, side, : len(found)] = found
        times_s = find_seconds(video, np.array(frames.indices or range(count)))
        last = video.frames - 1 if video else 1
        durations_s = np.full(count, np.ptp(find_seconds(video, np.array([0, last]))) / max(1, last))  # 0 in a still
        return {"maxima": maxima, "pieces": pieces, "times": times_s, "durations": durations_s}

    def _read(self, frames: ScoredFrames, place: int) -> tuple[Bools, Bools, Floats]:
        """Return where lesions are drawn, where they are marked, and the confidence of all candidates, [H,W] each."""
        values, mask = list_lesion_values(self.outputs[0]), frames.mask_array[place]
        is_labelled = mask != UNLABELLED
        is_marked = np.isin(frames.predicted_array[place], values) & is_labelled
        confidence: Array = is_marked.astype(np.float64)
        if frames.detections and self.outputs[0].lesions:
            by_class, affine = frames.detections[frames.indices[place]]
            confidence = (by_class[0] if len(by_class) == 1 else by_class[values].sum(0)).numpy()
            flags = cv2.WARP_INVERSE_MAP | cv2.INTER_NEAREST
            confidence = cv2.warpAffine(confidence, affine[:2], mask.shape[::-1], flags=flags)
        return np.isin(mask, values), is_marked, confidence * is_labelled

    def _link(self, values: Mapping[str, Floats], side: int) -> Floats:
        """Return the last three columns of `match_pieces` [3,N], each as its highest value along a track."""
        linker, tracks = Linker(), defaultdict(list)
        for both, time_s in zip(*(values.get(f"{self.name}/{name}", ()) for name in ("pieces", "times")), strict=True):
            pieces = both[side][~np.isnan(both[side, :, 0])]
            for track, piece in zip(linker.link(pieces[:, :4], time_s), pieces, strict=True):
                tracks[track].append(piece[4:])
        return np.reshape([np.max(own, axis=0) for own in tracks.values()], (-1, 3)).T

    def _tabulate(self, is_marked: Array, confidences: Floats, total: float) -> dict[str, float | Floats]:
        count, curve = float(is_marked.sum()), (confidences[confidences > 0, None] >= THRESHOLDS).sum(0)
        parts: dict[str, float | Floats] = {"/count": count, "/total": float(total), self.CURVE: curve.astype(float)}
        return {self.name: count / total if total else math.nan} | {self.name + part: parts[part] for part in parts}

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the ratio over all cases together."""
        known = [row for row in rows if row.get(f"{self.name}/total", 0) > 0]
        count, total = (sum(row[f"{self.name}/{part}"] for row in known) for part in ("count", "total"))
        return {self.name: count / total if total else math.nan}


class EmptyFramesMarked(_LesionRatio):
    """Share of the frames without a drawn lesion in which one is marked."""

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the empty frames."""
        rows = values.get(f"{self.name}/maxima", np.zeros((0, 3)))
        _, is_marked, confidences = rows[rows[:, 0] == 0].T
        return self._tabulate(is_marked, confidences, len(is_marked))


class LesionsFound(_LesionRatio):
    """Share of the drawn lesions that are found."""

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the drawn lesions."""
        is_marked, confidences, _ = self._link(values, side=0)
        return self._tabulate(is_marked, confidences, len(is_marked))


class FalseLesions(_LesionRatio):
    """False alarms in a minute of annotated video. Stills have a count, but add nothing to the rate."""

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Count the predicted lesions that overlap no drawn one."""
        is_marked, confidences, overlaps = self._link(values, side=1)
        times_s, durations_s = (values.get(f"{self.name}/{name}", np.zeros(1)) for name in ("times", "durations"))
        minutes = float(np.ptp(times_s) + durations_s[0]) / 60
        return self._tabulate(is_marked[overlaps == 0], confidences[overlaps == 0], minutes)


def match_pieces(is_drawn: Bools, is_marked: Bools, confidence: Floats) -> tuple[Floats, Floats]:
    """Return a row for each drawn piece of a frame [N,7], and one for each candidate [M,7].

    A candidate has its box, whether it is marked, its confidence, and whether it overlaps a drawn piece enough. A drawn
    piece has its box and the last three of its match, or zeros.
    """
    (drawn, drawn_boxes), (candidates, boxes) = find_pieces(is_drawn), find_pieces(confidence > 0, confidence < 0)
    shape = len(drawn_boxes) + 1, len(boxes) + 1
    shared = np.bincount((drawn * shape[1] + candidates).ravel(), minlength=math.prod(shape)).reshape(shape)
    overlaps = shared[1:, 1:] / (shared.sum(1, keepdims=True) + shared.sum(0) - shared)[1:, 1:]
    is_enough = overlaps >= _LEAST_OVERLAP
    pixels = (candidates == number for number in range(1, shape[1]))
    verdicts = np.reshape([(is_marked[own].any(), confidence[own].max()) for own in pixels], (-1, 2))
    verdicts = np.column_stack([verdicts, is_enough.any(0)])
    rows, columns = optimize.linear_sum_assignment(is_enough * (1 + overlaps + verdicts[:, 0]), maximize=True)
    matched = np.zeros((len(drawn_boxes), 3))
    matched[rows] = verdicts[columns] * is_enough[rows, columns, None]
    return np.hstack([drawn_boxes, matched]), np.hstack([boxes, verdicts])
