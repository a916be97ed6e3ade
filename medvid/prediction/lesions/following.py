"""Lesion tracking: link connected components through a video, and keep a track only if its peak reaches a threshold.

A network's masks contain brief false detections. `LesionFollower` removes them, in three steps for each frame:

1. `Components` finds the connected components of the lesion classes.
2. `TrackLinker` assigns each to a `LesionTrack`, which is one lesion over time. This updates the track's *peak*: the
   highest probability that it has reached in two consecutive frames. With 0.6, 0.9 and 0.8 in three frames, the peak is
   0.8.
3. `DELAY_FRAMES` frames later, the frame is *decided*: components whose track is still below the threshold are erased.
   The delay keeps the first, faint frames of a lesion that becomes clear later.

This file may import only NumPy and SciPy, because a copy of it is shipped with exported models.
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


@dataclass(eq=False)
class LesionTrack:
    """One lesion over time: the connected components that were linked from frame to frame.

    Attributes:
        distances: the distance from each cell of the grid to its latest components.
        last_seen_s: the time of these components.
        latest_peak: their highest probability.
        peak: the highest probability that it has reached twice in a row. A single sighting counts half.
        num_frames: the number of frames in which it was kept in the masks.
        probability_sum: the sum of its mean probability in each of these frames.
        first_frame: the first frame whose mask shows it; -1 if none does.
        last_frame: the last such frame.
        best_frame: where to measure it: it touches no other lesion, and its area above the threshold is largest.
        best_rank: the sort key by which that frame was chosen.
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
    # Keep the largest regions, and renumber them from 1. All other regions get the id 0, like the background.
    areas = np.bincount(regions[mask], minlength=num_regions + 1)
    areas[areas.argsort(kind="stable")[:-MAX_COMPONENTS]] = 0
    component_ids = np.cumsum(areas > 0) * (areas > 0)
    components = component_ids[regions] * mask
    rows, columns = np.nonzero(components)
    cells = np.zeros((component_ids.max(), GRID, GRID), bool)
    cells[components[rows, columns] - 1, rows * GRID // mask.shape[0], columns * GRID // mask.shape[1]] = True
    return components, cells.reshape(-1, GRID**2)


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
        self.probability = maps[0] if len(maps) == 1 else maps[classes].sum(0)
        mask = maps[0] > 0.5 if len(maps) == 1 else np.isin(maps.argmax(0), classes)
        self.bridges = (self.probability > _BRIDGE_PROBABILITY) & ~mask
        self.ids, self.cells = find_components(mask, self.bridges)
        peaks = [self.probability[self.ids == index + 1].max() for index in range(len(self.cells))]
        self.peaks = np.array(peaks, np.float64)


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
        distances = np.array([ndimage.distance_transform_edt(~row.reshape(GRID, GRID)).ravel() for row in cells])
        distances = distances.astype(np.float32) / GRID
        matched, is_touching = self._match(cells, distances, time_s)
        # Two components are close if the gap between them is smaller than the width of the larger one.
        widths = np.sqrt(cells.mean(1))
        are_close = _measure_gaps(distances, cells) < np.maximum.outer(widths, widths)
        linked = []
        for component, component_distances in enumerate(distances):
            track = matched.get(component) or self._find_touched_track(
                is_touching[:, component], are_close[component], matched
            )
            linked.append(track or LesionTrack(component_distances, time_s))
        for track in dict.fromkeys(linked):
            track.distances = distances[[other_track is track for other_track in linked]].min(0)
            track.last_seen_s = time_s
        self.tracks = list(dict.fromkeys([*self.tracks, *linked]))
        self._previous = linked
        return linked

    def _find_touched_track(
        self, touches_track: Array, is_near_component: Array, matched: dict[int, LesionTrack]
    ) -> LesionTrack | None:
        """Return the track that an unmatched component joins: one that it touches, and whose match is not far away."""
        distant_tracks = [track for component, track in matched.items() if not is_near_component[component]]
        touched_tracks = (self.tracks[index] for index in np.flatnonzero(touches_track))
        return next((track for track in touched_tracks if track not in distant_tracks), None)

    def _match(self, cells: Array, distances: Array, time_s: float) -> tuple[dict[int, LesionTrack], Array]:
        """Match components to tracks by the Hungarian method. Also return which tracks touch which of them, [M,N]."""
        # M tracks and N components. A track's distance map is 0 in the cells that it covered when it was last seen.
        earlier = np.reshape([track.distances for track in self.tracks], (-1, GRID**2))
        earlier_cells = (earlier == 0).astype(np.float32)
        earlier_areas = earlier_cells.sum(1, keepdims=True)
        areas = cells.sum(1)
        elapsed_s = np.reshape([min(abs(time_s - track.last_seen_s), _MAX_GAP_S) for track in self.tracks], (-1, 1))
        area_similarity = np.minimum(earlier_areas, areas) / np.maximum(earlier_areas, areas)
        gaps = _measure_gaps(earlier, cells)
        is_touching = gaps < _TOUCH_DISTANCE
        is_in_reach = gaps < _DRIFT_DISTANCE * np.sqrt(elapsed_s) + _JUMP_DISTANCE * area_similarity
        # A component that touches tracks may match only those. Otherwise a lost track could drift in and take it.
        is_allowed = np.where(is_touching.any(0), is_touching, is_in_reach)
        # The cost is the mean distance from each shape to the other. A forbidden pair costs 2, more than any distance.
        mean_distances = (earlier @ cells.T / areas + earlier_cells @ distances.T / earlier_areas) / 2
        pairs = zip(*scipy.optimize.linear_sum_assignment(np.where(is_allowed, mean_distances, 2)), strict=True)
        matched = {component: self.tracks[track] for track, component in pairs if is_allowed[track, component]}
        return matched, is_touching


def _measure_gaps(distances: Array, cells: Array) -> Array:
    """Return the minimum of each of M distance maps within each of N components, [M,N]."""
    return np.stack([distances[:, component_cells].min(1) for component_cells in cells], axis=1)


@dataclass(frozen=True)
class _PendingFrame:
    """A frame that is not decided yet.

    Attributes:
        number: its index in the video.
        maps: its class probabilities, [K,h,w].
        affine: from the video's pixels to those of the maps, [3,3].
        components: its lesion components.
        tracks: the track of each component.
        ranks: how well each track can be measured here, as a sort key: whether it reaches the threshold, whether it is
            apart from other lesions, and its area above the threshold.
    """

    number: int
    maps: Array
    affine: Array | None
    components: Components
    tracks: list[LesionTrack]
    ranks: dict[LesionTrack, tuple[float, ...]]


class LesionFollower:
    """Tracks the lesions of one video or stream, and erases the false detections. No threshold affects the tracking.

    Args:
        classes: the mask values of the lesions. Classes that touch belong to one lesion.
        threshold: the `LesionTrack.peak` that a lesion needs.
        gap_s: the usual time from frame to frame; infinite for a still.
        level: a second threshold, for single components. One that reaches neither is erased even if its track is kept.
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
        confident_areas = np.bincount(
            components.ids[components.probability >= self.threshold], minlength=MAX_COMPONENTS + 1
        )[1:]
        tracks = self._linker.link(components.cells, time_s)
        # Confirmed lesions without a component in this frame. They may have merged with one of its components.
        hidden_tracks = [track for track in self._linker.tracks if track not in tracks and track.peak >= self.threshold]
        ranks: dict[LesionTrack, tuple[float, ...]] = {}
        for track in dict.fromkeys(tracks):
            indices = [index for index, other_track in enumerate(tracks) if other_track is track]
            peak = float(components.peaks[indices].max())
            self._update_peak(track, peak)
            is_alone = all((track.distances + other.distances).min() >= _TOUCH_DISTANCE for other in hidden_tracks)
            ranks[track] = (peak >= self.threshold, is_alone, int(confident_areas[indices].max()))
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
            is_kept = [
                other_track is track and score >= self.threshold
                for other_track, score in zip(frame.tracks, scores, strict=True)
            ]
            if any(is_kept):
                kept_pixels = np.array([False, *is_kept])[components.ids]  # the id 0 is the background
                self._add_sighting(track, frame, kept_pixels, rank)
        score_map = np.append(0.0, scores)[components.ids]
        score_map[components.bridges] = -1
        maps = self._erase(frame.maps, score_map) if self.threshold else frame.maps
        return maps, score_map

    def _add_sighting(self, track: LesionTrack, frame: _PendingFrame, pixels: Array, rank: tuple[float, ...]) -> None:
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
        is_rejected_component = score_map > 0
        is_near_kept = ndimage.maximum_filter(is_kept, 5)  # within 2 pixels
        is_cleared = ~is_kept & (is_rejected_component | ~is_near_kept)
        if len(maps) == 1:
            return np.asarray(maps * ~is_cleared)
        without_lesions = maps.copy()
        without_lesions[self.classes] = 0
        without_lesions[0] += np.finfo(np.float32).tiny  # a pixel in which all other classes are 0 becomes background
        return np.where(is_cleared, without_lesions / without_lesions.sum(0), maps)
