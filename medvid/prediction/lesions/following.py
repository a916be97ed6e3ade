"""Lesion tracking: link connected components through a video, and keep a track only if its peak reaches a threshold.

A network's masks contain brief false detections. `LesionFollower` removes them, in three steps for each frame:

1. `Components` finds the connected components of the lesion classes.
2. `TrackLinker` assigns each to a `LesionTrack`, which is one lesion over time. This updates the track's *peak*: the
   highest probability that it has reached in two consecutive frames. With 0.6, 0.9 and 0.8 in three frames, the peak is
   0.8.
3. `DELAY_FRAMES` frames later, the frame is *decided*: components whose track is still below the threshold are erased.
   The delay keeps the first, faint frames of a lesion that becomes clear later.

Two scales are in use. Masks and probabilities are in the network's pixels, [h,w]. Tracking compares components on a
coarse grid, flattened to [GRID²]: a component's *cells* are those that it covers, and its *distance map* holds the
distance from every cell to the nearest of them. N counts the components of a frame, and M the tracks.

This file may import only NumPy and SciPy, because a copy of it is shipped with exported models.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import scipy
from scipy import ndimage, special

Array = npt.NDArray[Any]

DELAY_FRAMES = 50
"""A recorded frame is delayed by this many later ones, in which its lesions may still reach the threshold."""

THRESHOLDS = np.append(0, special.expit(np.arange(0.25, 10, 0.25)).round(5))
"""The thresholds at which detection curves are evaluated. They are denser towards 1."""

MAX_COMPONENTS = 32
"""Only the largest components of a frame are tracked. A barely trained network predicts thousands."""

_BRIDGE_PROBABILITY = 0.2
"""Fragments belong to one lesion if the probability stays above this on a path between them."""

GRID = 48
"""Components are compared on a grid with this many cells per side. Distances are fractions of the image's side."""

_MAX_GAP_S = 1.0
"""A track continues after a gap of up to this many seconds."""

_DRIFT_DISTANCE = 0.25
"""How far a lesion may drift in a second. A probe moves like a random walk, so this grows with the root of the time."""

_JUMP_DISTANCE = 0.15
"""A component of the same area may lie this much farther away, as a small lesion does in a quick sweep."""

_TOUCH_DISTANCE = 1.5 / GRID
"""Components touch if they are closer than this: in neighbouring cells, also diagonally."""

_NEIGHBOUR_S = 0.25
"""If frames lie closer than this, a lesion must appear in two consecutive ones to count fully."""

_FORBIDDEN_COST = 2
"""The cost of a track and a component that may not be matched. It exceeds any distance."""


@dataclass(eq=False)
class LesionTrack:
    """One lesion over time: the connected components that were linked from frame to frame.

    Attributes:
        distances: the distance map of its latest components.
        last_seen_s: the time of these components.
        latest_peak: their highest probability.
        peak: the highest probability that it has reached twice in a row. A single sighting counts half.
        num_frames: the number of frames in which it was kept in the masks.
        probability_sum: the sum of its mean probability in each of these frames.
        first_frame: the first frame whose mask shows it; -1 if none does.
        last_frame: the last such frame.
        best_frame: where to measure it: it touches no other lesion, and its area above the threshold is largest.
        best_rank: the `_Rank` of that frame; empty, and so below any rank, until there is one.
        best_pixels: where it lies in that frame, [h,w] in the pixels of the network.
        best_affine: from the video's pixels to those, [3,3], as the caller has given it.
    """

    distances: Array
    last_seen_s: float
    latest_peak: float = 0.0
    peak: float = 0.0
    num_frames: int = 0
    probability_sum: float = 0.0
    first_frame: int = -1
    last_frame: int = -1
    best_frame: int = -1
    best_rank: tuple[float, ...] = ()
    best_pixels: Array | None = None
    best_affine: Array | None = None

    @property
    def confidence(self) -> float:
        """Its mean probability. Unlike the peak, this does not reach 1 in every lesion."""
        return self.probability_sum / max(1, self.num_frames)


def find_components(mask: Array, bridges: Array | bool = False) -> tuple[Array, Array]:
    """Label the connected components of a mask, keeping only the `MAX_COMPONENTS` largest.

    Regions of the mask that are connected by the pixels of ``bridges`` form one component.

    Returns:
        The id of each pixel's component [H,W], from 1; and the grid cells that each component covers [N,GRID²].
    """
    regions, num_regions = ndimage.label(mask | bridges, np.ones((3, 3)))
    areas = np.bincount(regions[mask], minlength=num_regions + 1)
    smallest_regions = areas.argsort(kind="stable")[:-MAX_COMPONENTS]
    areas[smallest_regions] = 0
    # The kept regions are numbered from 1. All others get the id 0, like the background.
    is_kept = areas > 0
    id_of_region = np.where(is_kept, np.cumsum(is_kept), 0)
    ids = id_of_region[regions] * mask

    height, width = mask.shape
    rows, columns = np.nonzero(ids)
    cells = np.zeros((id_of_region.max(), GRID, GRID), bool)
    cells[ids[rows, columns] - 1, rows * GRID // height, columns * GRID // width] = True
    return ids, cells.reshape(-1, GRID**2)


class Components:
    """The N connected lesion components in the probabilities [K,h,w] of a frame, given the lesions' mask values.

    Attributes:
        probability: of all lesion classes together, [h,w].
        ids: the id of each pixel's component, from 1.
        bridges: the low-probability pixels that connect fragments.
        cells: see `find_components`.
        peaks: the highest probability in each component, [N].
    """

    def __init__(self, maps: Array, classes: list[int]) -> None:
        is_binary = len(maps) == 1
        self.probability = maps[0] if is_binary else maps[classes].sum(0)
        mask = maps[0] > 0.5 if is_binary else np.isin(maps.argmax(0), classes)
        self.bridges = (self.probability > _BRIDGE_PROBABILITY) & ~mask
        self.ids, self.cells = find_components(mask, self.bridges)
        peaks = [self.probability[self.ids == index + 1].max() for index in range(len(self.cells))]
        self.peaks = np.array(peaks, np.float64)

    def paint(self, values: Array, background: float) -> Array:
        """Return a map [h,w] in which the pixels of each component have its entry of ``values`` [N]."""
        return np.append(background, values)[self.ids]


def measure_gap(times_s: Array) -> float:
    """Return the ``gap_s`` of a `LesionFollower` for a recording. One or two frames count as stills."""
    return float(np.median(np.diff(times_s))) if len(times_s) > 2 else np.inf


class TrackLinker:
    """Data association: assigns each component to a track that was last seen nearby, or to a new one."""

    def __init__(self) -> None:
        self.tracks: list[LesionTrack] = []  # those that may still continue
        self._previous: list[LesionTrack] = []  # the track of each component of the previous frame

    def link(self, cells: Array, time_s: float) -> list[LesionTrack]:
        """Return the track of each component of the next frame, given the cells from `find_components`.

        The fragments of a lesion that splits share one track, as long as they stay close to each other.
        """
        recent = [track for track in self.tracks if abs(time_s - track.last_seen_s) <= _MAX_GAP_S + 1e-3]
        # The tracks of the previous frame stay whatever the time gap, since annotated frames may lie far apart.
        self.tracks = list(dict.fromkeys([*recent, *self._previous]))
        self._previous = []
        if not len(cells):
            return []
        distances = _compute_distance_maps(cells)
        linked = self._assign_tracks(cells, distances, time_s)
        for track, indices in _group_by_track(linked).items():
            track.distances = distances[indices].min(0)
            track.last_seen_s = time_s
        self.tracks = list(dict.fromkeys([*self.tracks, *linked]))
        self._previous = linked
        return linked

    def _assign_tracks(self, cells: Array, distances: Array, time_s: float) -> list[LesionTrack]:
        """Return the track of each component, by the first rule that applies:

        1. The track that the one-to-one matching gives it.
        2. The first track that it touches, unless that track's match is far from it. So a lesion can split.
        3. A new track.
        """
        track_distances = np.reshape([track.distances for track in self.tracks], (-1, GRID**2))
        gaps = _measure_gaps(track_distances, cells)
        is_touching = gaps < _TOUCH_DISTANCE
        # A component that touches tracks may match only those. Otherwise a lost track could drift in and take it.
        is_in_reach = gaps < self._compute_reach(track_distances, cells, time_s)
        is_allowed = np.where(is_touching.any(0), is_touching, is_in_reach)
        pairs = _match_one_to_one(_compute_mean_distances(track_distances, cells, distances), is_allowed)
        matched = {component: self.tracks[track_index] for track_index, component in pairs}

        # Two components are close if the gap between them is smaller than the width of the larger one.
        widths = np.sqrt(cells.mean(1))
        are_close = _measure_gaps(distances, cells) < np.maximum.outer(widths, widths)

        def choose_track(component: int) -> LesionTrack:
            if component in matched:
                return matched[component]
            distant_tracks = [track for other, track in matched.items() if not are_close[component, other]]
            for track, touches in zip(self.tracks, is_touching[:, component], strict=True):
                if touches and track not in distant_tracks:
                    return track
            return LesionTrack(distances[component], time_s)

        return [choose_track(component) for component in range(len(cells))]

    def _compute_reach(self, track_distances: Array, cells: Array, time_s: float) -> Array:
        """Return the gap [M,N] that each track may have crossed to become each component."""
        elapsed_s = np.reshape([min(abs(time_s - track.last_seen_s), _MAX_GAP_S) for track in self.tracks], (-1, 1))
        track_areas = _recover_cells(track_distances).sum(1, keepdims=True)
        areas = cells.sum(1)
        area_similarity = np.minimum(track_areas, areas) / np.maximum(track_areas, areas)
        return np.asarray(_DRIFT_DISTANCE * np.sqrt(elapsed_s) + _JUMP_DISTANCE * area_similarity)


def _compute_distance_maps(cells: Array) -> Array:
    """Return the distance map of each component, [N,GRID²]."""
    in_cells = np.array([ndimage.distance_transform_edt(~row.reshape(GRID, GRID)).ravel() for row in cells])
    return in_cells.astype(np.float32) / GRID


def _recover_cells(distances: Array) -> Array:
    """Return the cells of some distance maps: 1.0 where the distance is 0, and 0.0 elsewhere."""
    return np.asarray(distances == 0, np.float32)


def _compute_mean_distances(track_distances: Array, cells: Array, distances: Array) -> Array:
    """Return the symmetric mean distance [M,N] between the cells of each track and those of each component."""
    track_cells = _recover_cells(track_distances)
    component_to_track = track_distances @ cells.T / cells.sum(1)
    track_to_component = track_cells @ distances.T / track_cells.sum(1, keepdims=True)
    return np.asarray((component_to_track + track_to_component) / 2)


def _match_one_to_one(costs: Array, is_allowed: Array) -> list[tuple[int, int]]:
    """Return the allowed (row, column) pairs of the cheapest assignment, by the Hungarian method."""
    rows, columns = scipy.optimize.linear_sum_assignment(np.where(is_allowed, costs, _FORBIDDEN_COST))
    return [(row, column) for row, column in zip(rows, columns, strict=True) if is_allowed[row, column]]


def _group_by_track(tracks: Sequence[LesionTrack]) -> dict[LesionTrack, list[int]]:
    """Return the indices of each track's components, given the track of each component."""
    indices: dict[LesionTrack, list[int]] = {}
    for index, track in enumerate(tracks):
        indices.setdefault(track, []).append(index)
    return indices


def _measure_gaps(distances: Array, cells: Array) -> Array:
    """Return the minimum of each of M distance maps within each of N components, [M,N]."""
    return np.stack([distances[:, component_cells].min(1) for component_cells in cells], axis=1)


class _Rank(NamedTuple):
    """How well a track can be measured in one frame. Ranks are compared field by field, and the highest is best."""

    reaches_threshold: bool
    is_apart_from_others: bool
    pixels_above_threshold: int


@dataclass(frozen=True)
class _PendingFrame:
    """A frame that is not decided yet.

    Attributes:
        number: its index in the video.
        maps: its class probabilities, [K,h,w].
        affine: from the video's pixels to those of the maps, [3,3].
        components: its lesion components.
        tracks: the track of each component.
        ranks: how well each track can be measured here.
    """

    number: int
    maps: Array
    affine: Array | None
    components: Components
    tracks: list[LesionTrack]
    ranks: dict[LesionTrack, _Rank]


class LesionFollower:
    """Tracks the lesions of one video or stream, and erases the false detections. No threshold affects the tracking.

    Feed it with `push` and `finish`, or with `follow`. For each frame, they give the pair that `decide` returns.

    Args:
        classes: the mask values of the lesions. Classes that touch belong to one lesion.
        threshold: the `LesionTrack.peak` that a lesion needs.
        gap_s: the usual time from frame to frame; infinite for a still.
        level: a second threshold, for single components. A component whose own highest probability is below both
            ``level`` and ``threshold`` is erased, even if its track is kept.
        delay: the number of frames by which each decision is delayed; 0 for a stream.

    Attributes:
        kept_tracks: the tracks that have entered the masks, in the order of their first frames.
    """

    def __init__(
        self, classes: Sequence[int], threshold: float, gap_s: float, level: float = 0.0, delay: int = DELAY_FRAMES
    ) -> None:
        self.classes = list(classes)
        self.threshold = threshold
        self.frame_interval_s = gap_s
        self.component_threshold = level
        self.kept_tracks: list[LesionTrack] = []
        self._delay = delay
        self._linker = TrackLinker()
        self._waiting = deque[_PendingFrame]()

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

    def observe(self, number: int, time_s: float, maps: Array, affine: Array | None = None) -> _PendingFrame:
        """Link the components in the next frame's probabilities [K,h,w], and update the peaks of their tracks."""
        components = Components(maps, self.classes)
        # For each component, the number of pixels that reach the threshold.
        confident_ids = components.ids[components.probability >= self.threshold]
        confident_areas = np.bincount(confident_ids, minlength=MAX_COMPONENTS + 1)[1:]  # the id 0 is the background
        tracks = self._linker.link(components.cells, time_s)
        # Confirmed lesions without a component in this frame. They may have merged with one of its components.
        hidden_tracks = [track for track in self._linker.tracks if track not in tracks and track.peak >= self.threshold]
        ranks: dict[LesionTrack, _Rank] = {}
        for track, indices in _group_by_track(tracks).items():
            probability = float(components.peaks[indices].max())
            self._update_peak(track, probability)
            # The minimum of the sum of two distance maps is the gap between their shapes.
            gaps = ((track.distances + hidden.distances).min() for hidden in hidden_tracks)
            ranks[track] = _Rank(
                reaches_threshold=probability >= self.threshold,
                is_apart_from_others=all(gap >= _TOUCH_DISTANCE for gap in gaps),
                pixels_above_threshold=int(confident_areas[indices].max()),
            )
        return _PendingFrame(number, maps, affine, components, tracks, ranks)

    def _update_peak(self, track: LesionTrack, probability: float) -> None:
        """Update a track's peak with its highest probability in a new frame.

        Between close frames, only as much counts as the previous sighting reached too, but at least half. So 0.9 after
        0.6 counts as 0.6, and 0.9 at the first sighting counts as 0.45.
        """
        confirmed = probability
        if self.frame_interval_s <= _NEIGHBOUR_S:
            confirmed = max(probability / 2, min(probability, track.latest_peak))
        track.peak = max(track.peak, confirmed)
        track.latest_peak = probability

    def decide(self, frame: _PendingFrame) -> tuple[Array, Array]:
        """Return the probabilities without the rejected components, and a score map [h,w].

        A component's score is the highest threshold at which it is kept. The pixels that connect fragments have a score
        of -1, so that metrics can count the same components.
        """
        components = frame.components
        # A component's score is its track's peak. The score of a faint one is limited to its own peak.
        scores = np.array([track.peak for track in frame.tracks])
        is_faint = components.peaks < self.component_threshold
        scores = np.where(is_faint, np.minimum(scores, components.peaks), scores)
        for track, rank in frame.ranks.items():
            is_of_track = np.array([owner is track for owner in frame.tracks])
            is_kept = is_of_track & (scores >= self.threshold)
            if is_kept.any():
                self._add_sighting(track, frame, components.paint(is_kept, background=False), rank)
        score_map = components.paint(scores, background=0.0)
        score_map[components.bridges] = -1
        maps = self._erase(frame.maps, score_map) if self.threshold else frame.maps
        return maps, score_map

    def _add_sighting(self, track: LesionTrack, frame: _PendingFrame, pixels: Array, rank: _Rank) -> None:
        """Record that a track is kept in a frame, at these pixels. Remember the frame if it is the best so far."""
        if track.first_frame < 0:
            track.first_frame = frame.number
            self.kept_tracks.append(track)
        track.last_frame = frame.number
        track.num_frames += 1
        track.probability_sum += float(frame.components.probability[pixels].mean())
        if rank > track.best_rank:
            track.best_frame = frame.number
            track.best_rank = rank
            track.best_affine = frame.affine
            track.best_pixels = pixels

    def forget_lost_tracks(self) -> None:
        """Drop the kept tracks that can no longer continue, so that the memory of a stream does not grow."""
        self.kept_tracks = [track for track in self.kept_tracks if track in self._linker.tracks]

    def _erase(self, maps: Array, score_map: Array) -> Array:
        """Redistribute the lesion probability to the other classes, except in kept lesions and their soft borders."""
        is_kept = score_map >= self.threshold
        is_in_component = score_map > 0
        is_near_kept = ndimage.maximum_filter(is_kept, 5)  # within 2 pixels
        is_cleared = ~is_kept & (is_in_component | ~is_near_kept)
        if len(maps) == 1:
            return np.asarray(maps * ~is_cleared)
        without_lesions = maps.copy()
        without_lesions[self.classes] = 0
        without_lesions[0] += np.finfo(np.float32).tiny  # a pixel in which all other classes are 0 becomes background
        return np.where(is_cleared, without_lesions / without_lesions.sum(0), maps)
