"""Follow each lesion through a video, and keep it in the masks only if its peak reaches a threshold.

This file needs only NumPy and SciPy, because exported models bring a copy of it.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import scipy
from scipy import ndimage, special

Array = npt.NDArray[Any]

DELAY = 50
"""A recorded frame waits for so many later ones, in which its lesions may yet become clear."""

THRESHOLDS = np.append(0, special.expit(np.arange(0.25, 10, 0.25)).round(5))
"""The thresholds at which curves are taken. They are denser towards 1."""

MOST_PIECES = 32
"""Only the largest pieces of a frame are followed. A network that has hardly learnt draws thousands."""

_FAINT = 0.2
"""Fragments belong to one lesion if the probability stays above this on a path between them."""

GRID = 48
"""Pieces are compared on a grid of so many cells a side. Distances are shares of the picture's side."""

_GAP_S = 1.0
"""A lesion may be out of sight for so many seconds."""

_DRIFT = 0.25
"""How far a lesion may drift in a second. A probe or a camera wanders, so the reach grows with the root of the time."""

_JUMP = 0.15
"""A piece of the same area may lie this much farther away, as a small lesion does in a quick sweep."""

_TOUCH = 1.5 / GRID

_NEIGHBOUR_S = 0.25
"""If frames lie closer than this, a lesion must show in two of them."""


@dataclass(eq=False)
class Track:
    """The pieces of mask that are taken for one lesion.

    Attributes:
        distances: from each cell of the grid to its latest pieces.
        seen_s: the time of these pieces.
        latest_peak: their highest probability.
        peak: the highest probability that it has reached twice in a row. A single sighting counts half.
        sightings: in how many frames it has stayed in the masks.
        total: the sum of its mean probability in each of these frames.
        first: the first frame whose mask shows it; -1 if none does.
        last: the last such frame.
        best: the frame in which to measure it: no other lesion is in touch, and its clear area is largest.
        best_rank: how well that frame meets these demands.
        best_pixels: where it lies in that frame, [h,w] in the pixels of the network.
        best_affine: from the video's pixels to those, [3,3], as the caller has given it.
    """

    distances: Array
    seen_s: float
    latest_peak: float = 0.0
    peak: float = 0.0
    sightings: int = 0
    total: float = 0.0
    first: int = -1
    last: int = -1
    best: int = -1
    best_rank: tuple[float, ...] = ()
    best_pixels: Array | None = None
    best_affine: Array | None = None

    @property
    def confidence(self) -> float:
        """Its mean probability. Unlike the peak, this does not reach 1 in every lesion."""
        return self.total / max(1, self.sightings)


def find_pieces(mask: Array, bridges: Array | bool = False) -> tuple[Array, Array]:
    """Return the number of each pixel's piece [H,W], from 1, and which cells of the grid each piece covers [N,GRID²].

    Parts of the mask that are connected by the pixels of ``bridges`` form one piece.
    """
    regions, count = ndimage.label(mask | bridges, np.ones((3, 3)))
    areas = np.bincount(regions[mask], minlength=count + 1)
    areas[areas.argsort(kind="stable")[:-MOST_PIECES]] = 0
    numbers = np.cumsum(areas > 0) * (areas > 0)
    pieces = numbers[regions] * mask
    rows, columns = np.nonzero(pieces)
    cells = np.zeros((numbers.max(), GRID, GRID), bool)
    cells[pieces[rows, columns] - 1, rows * GRID // mask.shape[0], columns * GRID // mask.shape[1]] = True
    return pieces, cells.reshape(-1, GRID**2)


class Pieces:
    """The N pieces of lesion in the probabilities [K,h,w] of a frame, given the mask values of the lesions.

    Attributes:
        probability: of all classes of lesions together, [h,w].
        numbers: the number of each pixel's piece, from 1.
        bridges: the faint pixels, which connect fragments.
        cells: see `find_pieces`.
        peaks: the highest probability in each piece, [N].
    """

    def __init__(self, maps: Array, classes: list[int]) -> None:
        self.probability = maps[0] if len(maps) == 1 else maps[classes].sum(0)
        mask = maps[0] > 0.5 if len(maps) == 1 else np.isin(maps.argmax(0), classes)
        self.bridges = (self.probability > _FAINT) & ~mask
        self.numbers, self.cells = find_pieces(mask, self.bridges)
        peaks = [self.probability[self.numbers == piece + 1].max() for piece in range(len(self.cells))]
        self.peaks = np.array(peaks, np.float64)


def measure_gap(times_s: Array) -> float:
    """Return the ``gap_s`` of a `LesionFollower` for a recording. One or two frames count as stills."""
    return float(np.median(np.diff(times_s))) if len(times_s) > 2 else np.inf


class Linker:
    """Gives each piece the track that was last seen nearby, or a new one."""

    def __init__(self) -> None:
        self.tracks: list[Track] = []
        self._previous: list[Track] = []

    def link(self, cells: Array, time_s: float) -> list[Track]:
        """Return the track of each piece of the next frame, given the cells of `find_pieces`.

        The pieces of a lesion that falls apart share one, as long as they stay close to each other.
        """
        recent = [track for track in self.tracks if abs(time_s - track.seen_s) <= _GAP_S + 1e-3]
        self.tracks = list(dict.fromkeys([*recent, *self._previous]))  # drawn frames may lie far apart
        self._previous = []
        if not len(cells):
            return []
        distances = np.array([ndimage.distance_transform_edt(~each.reshape(GRID, GRID)).ravel() for each in cells])
        distances = distances.astype(np.float32) / GRID
        matched, is_touching = self._match(cells, distances, time_s)
        widths = np.sqrt(cells.mean(1))
        are_close = _measure_gaps(distances, cells) < np.maximum.outer(widths, widths)
        linked = []
        for piece, own in enumerate(distances):
            parted = [track for other, track in matched.items() if not are_close[piece, other]]
            touched = (self.tracks[place] for place in np.flatnonzero(is_touching[:, piece]))
            around = (track for track in touched if track not in parted)
            linked.append(matched.get(piece) or next(around, None) or Track(own, time_s))
        for track in dict.fromkeys(linked):
            track.distances = distances[[each is track for each in linked]].min(0)
            track.seen_s = time_s
        self.tracks = list(dict.fromkeys([*self.tracks, *linked]))
        self._previous = linked
        return linked

    def _match(self, cells: Array, distances: Array, time_s: float) -> tuple[dict[int, Track], Array]:
        """Pair pieces and tracks one to one. Also return which of the M tracks touch which pieces, [M,N]."""
        earlier = np.reshape([track.distances for track in self.tracks], (-1, GRID**2))
        earlier_cells = (earlier == 0).astype(np.float32)
        earlier_areas = earlier_cells.sum(1, keepdims=True)
        areas = cells.sum(1)
        elapsed_s = np.reshape([min(abs(time_s - track.seen_s), _GAP_S) for track in self.tracks], (-1, 1))
        likeness = np.minimum(earlier_areas, areas) / np.maximum(earlier_areas, areas)
        gaps = _measure_gaps(earlier, cells)
        is_touching = gaps < _TOUCH
        is_in_reach = gaps < _DRIFT * np.sqrt(elapsed_s) + _JUMP * likeness
        # A lost track must not drift into another lesion, and take one of its pieces.
        is_allowed = np.where(is_touching.any(0), is_touching, is_in_reach)
        mean_distances = (earlier @ cells.T / areas + earlier_cells @ distances.T / earlier_areas) / 2
        pairs = zip(*scipy.optimize.linear_sum_assignment(np.where(is_allowed, mean_distances, 2)), strict=True)
        return {piece: self.tracks[track] for track, piece in pairs if is_allowed[track, piece]}, is_touching


def _measure_gaps(distances: Array, cells: Array) -> Array:
    """Return the least of each of M maps of distances within each of N pieces, [M,N]."""
    return np.stack([distances[:, own].min(1) for own in cells], axis=1)


@dataclass(frozen=True)
class _Frame:
    """A frame that waits for its verdict, with the track of each piece and each track's `Track.best_rank` here."""

    number: int
    maps: Array
    affine: Array | None
    pieces: Pieces
    tracks: list[Track]
    ranks: dict[Track, tuple[float, ...]]


class LesionFollower:
    """Follows the lesions of one video or stream. Which pieces are linked depends on neither threshold nor level.

    Args:
        classes: the mask values of the lesions. Classes that touch are parts of one lesion.
        threshold: the `Track.peak` that a lesion needs.
        gap_s: the usual seconds from frame to frame; infinite for a still.
        level: the peak that each piece of such a lesion needs, unless it reaches the threshold itself.
        delay: the later frames for which each frame waits; 0 for a stream.

    Attributes:
        kept: the tracks that have entered the masks, in the order of their first frames.
    """

    def __init__(
        self, classes: Sequence[int], threshold: float, gap_s: float, level: float = 0.0, delay: int = DELAY
    ) -> None:
        self.classes = list(classes)
        self.threshold = threshold
        self.gap_s = gap_s
        self.level = level
        self.kept: list[Track] = []
        self._delay = delay
        self._linker = Linker()
        self._waiting = deque[_Frame]()

    def push(self, number: int, time_s: float, maps: Array, affine: Array | None) -> list[tuple[Array, Array]]:
        """`observe` the next frame, and return `decide` for the one that has waited long enough, if any."""
        self._waiting.append(self.observe(number, time_s, maps, affine))
        return [self.decide(self._waiting.popleft())] if len(self._waiting) > self._delay else []

    def finish(self) -> Iterator[tuple[Array, Array]]:
        """Yield `decide` for the frames that still wait."""
        while self._waiting:
            yield self.decide(self._waiting.popleft())

    def follow(self, frames: Iterable[tuple[int, float, Array, Array | None]]) -> Iterator[tuple[Array, Array]]:
        """Push all frames of a recording, and finish. Exported scripts call this."""
        for frame in frames:
            yield from self.push(*frame)
        yield from self.finish()

    def observe(self, number: int, time_s: float, maps: Array, affine: Array | None = None) -> _Frame:
        """Take in the probabilities [K,h,w] of the next frame."""
        pieces = Pieces(maps, self.classes)
        clear_areas = np.bincount(pieces.numbers[pieces.probability >= self.threshold], minlength=MOST_PIECES + 1)[1:]
        tracks = self._linker.link(pieces.cells, time_s)
        hidden = [each for each in self._linker.tracks if each not in tracks and each.peak >= self.threshold]
        ranks: dict[Track, tuple[float, ...]] = {}
        for track in dict.fromkeys(tracks):
            own = [piece for piece, each in enumerate(tracks) if each is track]
            peak = float(pieces.peaks[own].max())
            confirmed = peak if self.gap_s > _NEIGHBOUR_S else max(peak / 2, min(peak, track.latest_peak))
            track.peak = max(track.peak, confirmed)
            track.latest_peak = peak
            is_alone = all((track.distances + other.distances).min() >= _TOUCH for other in hidden)
            ranks[track] = (peak >= self.threshold, is_alone, int(clear_areas[own].max()))
        return _Frame(number, maps, affine, pieces, tracks, ranks)

    def decide(self, frame: _Frame) -> tuple[Array, Array]:
        """Return the probabilities without what is erased, and for each piece [h,w] the highest threshold it passes.

        The faint pixels that connect fragments have a score of -1, so that metrics can count the same pieces.
        """
        pieces = frame.pieces
        scores = np.array([track.peak for track in frame.tracks])
        scores = np.where(pieces.peaks < self.level, np.minimum(scores, pieces.peaks), scores)
        for track, rank in frame.ranks.items():
            stays = [own is track and score >= self.threshold for own, score in zip(frame.tracks, scores, strict=True)]
            if any(stays):
                self._add_sighting(track, frame, np.array([False, *stays])[pieces.numbers], rank)
        score_map = np.append(0.0, scores)[pieces.numbers]
        score_map[pieces.bridges] = -1
        return self._erase(frame.maps, score_map) if self.threshold else frame.maps, score_map

    def _add_sighting(self, track: Track, frame: _Frame, pixels: Array, rank: tuple[float, ...]) -> None:
        if track.first < 0:
            track.first = frame.number
            self.kept.append(track)
        track.last = frame.number
        track.sightings += 1
        track.total += float(frame.pieces.probability[pixels].mean())
        if rank > track.best_rank:
            track.best = frame.number
            track.best_rank = rank
            track.best_affine = frame.affine
            track.best_pixels = pixels

    def forget_lost_tracks(self) -> None:
        """Drop the kept tracks that cannot go on, so that the memory of a stream does not grow."""
        self.kept = [track for track in self.kept if track in self._linker.tracks]

    def _erase(self, maps: Array, score_map: Array) -> Array:
        """Share the probability of lesions among the other classes, except in those that stay and their soft rims."""
        stays = score_map >= self.threshold
        is_cleared = ~stays & ((score_map > 0) | ~ndimage.maximum_filter(stays, 5))
        if len(maps) == 1:
            return np.asarray(maps * ~is_cleared)
        others = maps.copy()
        others[self.classes] = 0
        others[0] += np.finfo(np.float32).tiny  # the background gets a pixel that no other class claims
        return np.where(is_cleared, others / others.sum(0), maps)
