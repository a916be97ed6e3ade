"""Follow each lesion through a video, and keep it in the masks only if its confidence reaches a threshold.

This file needs only NumPy and SciPy, because exported models bring a copy of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Any

import numpy as np
import numpy.typing as npt
from scipy import ndimage, optimize

Array = npt.NDArray[Any]

DELAY = 50
"""A recorded frame waits for so many later ones, in which its lesions may yet become clear."""

MOST_PIECES = 32
"""Only the largest pieces of a frame are followed. A network that has hardly learnt draws thousands."""

_FAINT = 0.2
"""Fragments belong to one lesion if the probability stays above this on a path between them."""

_GAP_S, _DRIFT = 1.0, 0.25
"""A lesion may be out of sight for so many seconds, and meanwhile drift by this share of the picture a second."""

_NEIGHBOUR_S = 0.25
"""If frames lie closer than this, a lesion must show in two of them."""


@dataclass(eq=False)
class Track:
    """The pieces of mask that are taken for one lesion.

    Attributes:
        box: top, left, bottom and right of its latest pieces, as shares of the picture.
        seen_s: the time of these pieces.
        peak: their highest probability.
        confidence: the highest probability that it has reached twice in a row. A single sighting counts half.
        first: the first frame whose mask shows it; -1 if none does.
        last: the last such frame.
        best: the frame in which to measure it: no other lesion is in touch, and its clear area is largest.
        best_rank: how well that frame meets these demands.
        best_pixels: where it lies in that frame, [h,w] in the pixels of the network.
        best_affine: from the video's pixels to those, [3,3], as the caller has given it.
    """

    box: Array
    seen_s: float
    peak: float = 0.0
    confidence: float = 0.0
    first: int = -1
    last: int = -1
    best: int = -1
    best_rank: tuple[float, ...] = ()
    best_pixels: Array | None = None
    best_affine: Array | None = None


def find_pieces(mask: Array, bridges: Array | bool = False) -> tuple[Array, Array]:
    """Return the number of each pixel's piece [H,W], from 1, and the `Track.box` of each piece [N,4].

    Parts of the mask that are connected by the pixels of ``bridges`` form one piece.
    """
    regions, count = ndimage.label(mask | bridges, np.ones((3, 3)))
    areas = np.bincount(regions[mask], minlength=count + 1)
    areas[areas.argsort(kind="stable")[:-MOST_PIECES]] = 0
    numbers = np.cumsum(areas > 0) * (areas > 0)
    pieces = numbers[regions] * mask
    boxes = [(rows.start, columns.start, rows.stop, columns.stop) for rows, columns in ndimage.find_objects(pieces)]
    return pieces, np.reshape(boxes, (-1, 4)) / (mask.shape * 2)


def measure_gap(times_s: Array) -> float:
    """Return the ``gap_s`` of a `LesionFollower` for a recording. One or two frames count as stills."""
    return float(np.median(np.diff(times_s))) if len(times_s) > 2 else np.inf


class Linker:
    """Gives each piece the track that was last seen nearby, or a new one."""

    def __init__(self) -> None:
        self.tracks: list[Track] = []
        self._previous: list[Track] = []

    def link(self, boxes: Array, time_s: float) -> list[Track]:
        """Return the track of each piece [N,4] of the next frame.

        The pieces of a lesion that falls apart share one, as long as they stay close to each other.
        """
        recent = [track for track in self.tracks if abs(time_s - track.seen_s) <= _GAP_S + 1e-3]
        self.tracks = list(dict.fromkeys([*recent, *self._previous]))  # drawn frames may lie far apart
        earlier = np.reshape([track.box for track in self.tracks], (-1, 1, 4))
        drifts = _DRIFT * np.reshape([abs(time_s - track.seen_s) for track in self.tracks], (-1, 1)).clip(max=_GAP_S)
        centres = _find_centre(boxes)
        is_within = np.asarray(((earlier[..., :2] <= centres) & (centres <= earlier[..., 2:])).all(2))
        # A lost track must not drift into another lesion, and take one of its pieces.
        reaches = _measure_radius(earlier) + _measure_radius(boxes) + drifts * (is_within | ~is_within.any(0))
        distances = np.linalg.norm(_find_centre(earlier) - centres, axis=2) / reaches
        pairs = zip(*optimize.linear_sum_assignment(distances.clip(max=1)), strict=True)
        matched = {piece: self.tracks[track] for track, piece in pairs if distances[track, piece] < 1}
        are_close = _find_close_pairs(boxes)
        linked = []
        for piece, box in enumerate(boxes):
            parted = [track for other, track in matched.items() if not are_close[piece, other]]
            around = (track for track in compress(self.tracks, is_within[:, piece]) if track not in parted)
            linked.append(matched.get(piece) or next(around, None) or Track(box, time_s))
        for track in dict.fromkeys(linked):
            own = boxes[[each is track for each in linked]]
            track.box = np.concatenate([own.min(0)[:2], own.max(0)[2:]])
            track.seen_s = time_s
        self.tracks = list(dict.fromkeys([*self.tracks, *linked]))
        self._previous = linked
        return linked


def _find_centre(boxes: Array) -> Array:
    return np.asarray((boxes[..., :2] + boxes[..., 2:]) / 2)


def _measure_radius(boxes: Array) -> Array:
    return np.asarray((boxes[..., 2:] - boxes[..., :2]).mean(-1) / 2)


def _find_close_pairs(boxes: Array) -> Array:
    """Return for all pairs of boxes [N,N] whether the gap between them is narrower than the larger one."""
    gaps = np.maximum(boxes[:, None, :2] - boxes[:, 2:], boxes[:, :2] - boxes[:, None, 2:]).max(2)
    radii = _measure_radius(boxes)
    return np.asarray(gaps < 2 * np.maximum.outer(radii, radii))


def _overlaps(box: Array, other: Array) -> bool:
    return bool((box[:2] < other[2:]).all() and (other[:2] < box[2:]).all())


@dataclass(frozen=True)
class _Frame:
    """A frame that waits for its verdict, with the track of each piece and each track's `Track.best_rank` here."""

    number: int
    maps: Array
    affine: Array | None
    pieces: Array
    bridges: Array
    tracks: list[Track]
    ranks: dict[Track, tuple[float, ...]]


class LesionFollower:
    """Follows the lesions of one video or stream.

    Args:
        classes: the mask values of the lesions. Classes that touch are parts of one lesion.
        threshold: the confidence that a lesion needs.
        gap_s: the usual seconds from frame to frame; infinite for a still.

    Attributes:
        kept: the tracks that have entered the masks, in the order of their first frames.
    """

    def __init__(self, classes: Sequence[int], threshold: float, gap_s: float) -> None:
        self.classes, self.threshold, self.gap_s = list(classes), threshold, gap_s
        self.kept: list[Track] = []
        self._linker = Linker()

    def follow(self, frames: Iterable[tuple[int, float, Array, Array | None]]) -> Iterator[tuple[Array, Array]]:
        """Yield `decide` for each frame of a recording, given the arguments of `observe`."""
        waiting = deque[_Frame]()
        for frame in frames:
            waiting.append(self.observe(*frame))
            if len(waiting) > DELAY:
                yield self.decide(waiting.popleft())
        yield from map(self.decide, waiting)

    def observe(self, number: int, time_s: float, maps: Array, affine: Array | None = None) -> _Frame:
        """Take in the probabilities [K,h,w] of the next frame. A stream passes the result to `decide` at once."""
        probability = maps[0] if len(maps) == 1 else maps[self.classes].sum(0)
        mask = maps[0] > 0.5 if len(maps) == 1 else np.isin(maps.argmax(0), self.classes)
        bridges = (probability > _FAINT) & ~mask
        pieces, boxes = find_pieces(mask, bridges)
        tracks = self._linker.link(boxes, time_s)
        hidden = [each for each in self._linker.tracks if each not in tracks and each.confidence >= self.threshold]
        ranks: dict[Track, tuple[float, ...]] = {}
        for track in dict.fromkeys(tracks):
            pixels = _select_pixels(pieces, tracks, track)
            values = probability[pixels]
            peak = float(values.max())
            confirmed = peak if self.gap_s > _NEIGHBOUR_S else max(peak / 2, min(peak, track.peak))
            track.confidence = max(track.confidence, confirmed)
            track.peak = peak
            is_alone = not any(_overlaps(track.box, other.box) for other in hidden)
            clear_area = float(np.bincount(pieces[pixels], values >= self.threshold).max())  # of its largest piece
            ranks[track] = (peak >= self.threshold, is_alone, clear_area)
        return _Frame(number, maps, affine, pieces, bridges, tracks, ranks)

    def decide(self, frame: _Frame) -> tuple[Array, Array]:
        """Return the probabilities without the lesions below the threshold, and the confidence [h,w] of every piece.

        The faint pixels that connect fragments have a confidence of -1, so that scores can count the same pieces.
        """
        for track, rank in frame.ranks.items():
            if track.confidence < self.threshold:
                continue
            if track.first < 0:
                track.first = frame.number
                self.kept.append(track)
            track.last = frame.number
            if rank > track.best_rank:
                track.best, track.best_rank, track.best_affine = frame.number, rank, frame.affine
                track.best_pixels = _select_pixels(frame.pieces, frame.tracks, track)
        confidence = np.array([0.0, *(track.confidence for track in frame.tracks)])[frame.pieces]
        confidence[frame.bridges] = -1
        return self._erase(frame.maps, confidence) if self.threshold else frame.maps, confidence

    def forget_lost_tracks(self) -> None:
        """Drop the kept tracks that cannot go on, so that the memory of a stream does not grow."""
        self.kept = [track for track in self.kept if track in self._linker.tracks]

    def _erase(self, maps: Array, confidence: Array) -> Array:
        """Give the background all probability of lesions, except in those that stay and in their soft rims."""
        stays = confidence >= self.threshold
        is_cleared = ~stays & ((confidence > 0) | ~ndimage.maximum_filter(stays, 5))
        if len(maps) == 1:
            return np.asarray(maps * ~is_cleared)
        erased = maps.copy()
        erased[0] += maps[self.classes].sum(0) * is_cleared
        erased[self.classes] *= ~is_cleared
        return erased


def _select_pixels(pieces: Array, tracks: Sequence[Track], wanted: Track) -> Array:
    return np.asarray(np.array([False, *(track is wanted for track in tracks)])[pieces])
