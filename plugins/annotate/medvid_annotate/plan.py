"""Plan the propagation: which objects are tracked from which keyframes, in which direction, and how far.

Each keyframe is tracked independently, forwards and backwards, until its objects are annotated again. So a frame
between two keyframes is reached from both, whose disagreement shows errors; objects need not be matched between
keyframes; and a correction leaves the results of all other keyframes valid.

For example, with one object that is outlined on frames 2 and 6 of 9, there are four *passes*::

    frame        0  1  2  3  4  5  6  7  8
    from 2       <-----K-------->
    from 6                <--------K----->

A *track* is one object across frames, as (class label, instance id). The plan is computed from summaries of the
drawings, without running SAM 2. ``propagation.py`` runs its passes, and ``fusion.py`` blends them.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise

import numpy as np

from medvid.system.hashes import hash_value
from medvid_annotate.drawings import Drawing, ObjectMark, Track, tracks_may_match
from medvid_core.data.cases import UNLABELLED


@dataclass(frozen=True)
class Keyframe:
    """A summary of a frame's drawing, without its pixels.

    Attributes:
        frame: its index.
        digest: the hash of the drawing.
        is_complete: whether the frame is fully annotated by hand.
        present: the tracks that it shows, in order.
        absent: the tracks that are marked absent, each with whether it remains absent until it is drawn again.
        prompted_tracks: the tracks that have only a box or clicks, so that the model must find their outline.
        settled: the classes that are outlined or marked absent, so that they need no prediction.
        prompt_digest: the hash of the prompts for SAM 2.
        occlusions: pairs of the label of a class and of another that it covers.
    """

    frame: int
    digest: str
    is_complete: bool
    present: tuple[Track, ...]
    absent: dict[Track, bool]
    prompted_tracks: frozenset[Track]
    settled: frozenset[int]
    prompt_digest: str
    occlusions: frozenset[tuple[int, int]]

    @classmethod
    def from_drawing(cls, frame: int, drawing: Drawing, settled: Collection[int]) -> Keyframe:
        """Summarise a drawing. ``settled`` are the classes that need no prediction on its frame."""
        marks = drawing.list_marks_with_hidden_pixels()
        prompts = [mark for mark in marks if mark.is_present]
        present = tuple(dict.fromkeys(mark.track for mark in prompts))
        return cls(
            frame=frame,
            digest=hash_drawing(drawing),
            is_complete=drawing.is_complete,
            present=present,
            absent={mark.track: mark.stays_away for mark in marks if mark.track not in present},
            prompted_tracks=frozenset(mark.track for mark in marks if mark.is_prompt),
            settled=frozenset(settled),
            prompt_digest=hash_value([[present.index(mark.track), hash_prompt(mark)] for mark in prompts]),
            occlusions=_find_occlusions(drawing, prompts),
        )

    @property
    def annotated_labels(self) -> set[int]:
        """The classes that it annotates, as present or as absent."""
        return {label for label, _ in (*self.present, *self.absent)} | self.settled

    def find_matching_tracks(self, track: Track) -> tuple[Track, ...] | None:
        """Return the tracks of this keyframe from which a given track can be propagated.

        The result is an empty tuple if the object is absent here, and None if this keyframe says nothing about it.
        """
        label, instance_id = track
        if instance_id and track in self.absent:
            return ()
        if instance_id and track in self.present:
            return (track,)
        # Without an exact match, all objects of the class are used, provided that the keyframe annotates the class.
        annotates_class = (
            self.is_complete
            or any(tracks_may_match(track, other) for other in self.present)
            or (label, 0) in self.absent
        )
        if annotates_class:
            return tuple(other for other in self.present if other[0] == label)
        return None


def _find_occlusions(drawing: Drawing, marks: Sequence[ObjectMark]) -> frozenset[tuple[int, int]]:
    """Return (upper, lower) for each pair of overlapping classes, by a majority vote of their common pixels."""
    masks = [mark.mask for mark in marks if mark.mask is not None]
    if not drawing.covered and len(masks) < 2:
        return frozenset()
    # counts[a, b] is the number of pixels in which class a lies above class b.
    counts = np.zeros((UNLABELLED + 1, UNLABELLED + 1), int)
    for upper, lower in combinations(drawing.build_layer_stack((*masks, *drawing.covered)[0].shape), 2):
        np.add.at(counts, (upper[lower > 0], lower[lower > 0]), 1)
    pairs = np.argwhere((counts > 0) & (counts >= counts.T)).tolist()
    return frozenset((upper, lower) for upper, lower in pairs if UNLABELLED not in (upper, lower))


def hash_prompt(mark: ObjectMark) -> str:
    """Return a hash of a mark's prompt for SAM 2, which does not depend on its class."""
    return hash_value([bool(mark.object), mark.mask, mark.box, mark.points, mark.positive, mark.corrects])


def hash_drawing(drawing: Drawing | None) -> str:
    """Return a hash of a drawing."""
    if drawing is None:
        return ""
    marks = [[mark.track, mark.mask, mark.box, mark.points, mark.positive, mark.stays_away] for mark in drawing.marks]
    optional = (*(mark.corrects for mark in drawing.marks), drawing.ignored, *drawing.covered)
    return hash_value([marks, drawing.mask, *(array for array in optional if array is not None)])


@dataclass(frozen=True)
class TrackStart:
    """A keyframe from which a track reaches a frame.

    Attributes:
        keyframe: where it starts.
        direction: 1 for forwards, -1 for backwards.
        sources: the keyframe's tracks that match the track; none if it is absent there.
    """

    keyframe: Keyframe
    direction: int
    sources: tuple[Track, ...]


class PropagationPlan:
    """The keyframes of a video, and how far each is tracked in each direction.

    Args:
        keyframes: in any order.
        frames: the length of the video.
        proposed: the classes that a trained model has proposed. Their drawings count for their own frames alone.

    Attributes:
        keyframes: by frame index, in ascending order.
        tracks: all tracks that some keyframe shows.
        ranks: by label; where two tracked classes overlap, the one with the higher rank is on top.
        passes: keyframe and direction → the frames to visit, beginning with the keyframe.
    """

    def __init__(self, keyframes: Sequence[Keyframe], frames: int, proposed: Iterable[int] = ()) -> None:
        self.proposed = frozenset(proposed)
        self.keyframes = {
            keyframe.frame: keyframe for keyframe in sorted(keyframes, key=lambda keyframe: keyframe.frame)
        }
        self.tracks = sorted({track for keyframe in keyframes for track in keyframe.present})
        self.ranks = _rank_classes({pair for keyframe in keyframes for pair in keyframe.occlusions})
        # By track: the keyframes that show it or mark it absent. Each of them ends the passes from its neighbours.
        self._keyframes_by_track = {
            track: [
                frame for frame, keyframe in self.keyframes.items() if keyframe.find_matching_tracks(track) is not None
            ]
            for track in self.tracks
        }
        self.passes = self._plan_passes(frames)

    def _plan_passes(self, num_frames: int) -> dict[tuple[int, int], range]:
        """Return the frames of each pass, by its keyframe and direction. It is as long as its longest track needs."""
        # A box or clicks need a pass even with no frame to track, since SAM 2 must outline them on the keyframe itself.
        steps_by_start = {(frame, 1): 0 for frame, keyframe in self.keyframes.items() if keyframe.prompted_tracks}
        for track, track_keyframes in self._keyframes_by_track.items():
            # Visit each gap: before the track's first keyframe, between two of them, and after the last.
            for before, after in pairwise([-1, *track_keyframes, num_frames]):
                gap_length = after - before - 1
                if gap_length <= 0:
                    continue
                for origin in self.list_track_starts(track, before + 1):
                    if origin.sources:
                        start = (origin.keyframe.frame, origin.direction)
                        steps_by_start[start] = max(steps_by_start.get(start, 0), gap_length)
        return {
            (frame, direction): range(frame, frame + direction * (steps + 1), direction)
            for (frame, direction), steps in sorted(steps_by_start.items())
        }

    @property
    def is_empty(self) -> bool:
        """Whether nothing is drawn or proposed."""
        return not self.keyframes and not self.proposed

    @property
    def annotated_labels(self) -> set[int]:
        """The classes that any drawing or the proposal annotates."""
        return set(self.proposed).union(*(keyframe.annotated_labels for keyframe in self.keyframes.values()))

    def affects_only_own_frame(self, frame: int) -> bool:
        """Return whether a frame's drawing, if it has one, needs no SAM 2 and affects no other frame."""
        keyframe = self.keyframes.get(frame)
        return keyframe is None or (not keyframe.prompted_tracks and keyframe.annotated_labels <= self.proposed)

    def list_track_starts(self, track: Track, frame: int) -> list[TrackStart]:
        """Return the keyframes from which a track is propagated to a frame.

        These are the nearest on either side that annotate the track, or only the frame itself if it does. A proposed
        class is never propagated, and an object that was marked to stay absent is not tracked back from a later frame.
        """
        label, _ = track
        track_keyframes = self._keyframes_by_track[track]
        position = bisect_left(track_keyframes, frame)
        previous = track_keyframes[position - 1] if position else None
        following = track_keyframes[position] if position < len(track_keyframes) else None
        starts = []  # pairs of a keyframe and a direction
        if following == frame:
            starts.append((frame, 1))
        elif label not in self.proposed:
            stays_absent = previous is not None and self.keyframes[previous].absent.get(track)
            if previous is not None:
                starts.append((previous, 1))
            if following is not None and not stays_absent:
                starts.append((following, -1))
        return [
            TrackStart(self.keyframes[start], direction, self.keyframes[start].find_matching_tracks(track) or ())
            for start, direction in starts
        ]


def _rank_classes(occlusions: Collection[tuple[int, int]]) -> dict[int, int]:
    """Rank classes so that the upper one of each (upper, lower) pair ranks higher. Contradictory pairs are ignored."""
    pairs = sorted((upper, lower) for upper, lower in occlusions if (lower, upper) not in occlusions)
    ranks = {label: 0 for pair in pairs for label in pair}
    # Longest paths by repeated relaxation, as in the Bellman-Ford algorithm.
    for _ in range(len(ranks)):
        for upper, lower in pairs:
            ranks[upper] = max(ranks[upper], ranks[lower] + 1)
    return ranks
