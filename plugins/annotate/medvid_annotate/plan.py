"""Plan the propagation: which objects are tracked from which keyframes, in which direction, and how far.

Each keyframe is tracked independently, forwards and backwards, until its objects are annotated again. So a frame
between two keyframes is reached from both, whose disagreement shows errors; objects need not be matched between
keyframes; and a correction leaves the results of all other keyframes valid.

For example, with one object that is outlined on frames 2 and 6 of 9, there are four *passes*::

    frame        0  1  2  3  4  5  6  7  8
    from 2       <-----K-------->
    from 6                <--------K----->

A *keyframe* is a frame with a manual annotation. A *track* is one object across frames, as (class label, instance id).
The plan is computed without running SAM 2. ``propagation.py`` runs its passes, and ``fusion.py`` blends them.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from medvid_annotate.drawings import Track
from medvid_annotate.keyframes import Keyframe, Occlusion

FORWARDS = 1
BACKWARDS = -1


@dataclass(frozen=True)
class TrackStart:
    """A keyframe from which an object is propagated to a frame.

    Attributes:
        keyframe: where the propagation starts.
        direction: `FORWARDS` or `BACKWARDS`.
        matching_tracks: the keyframe's own tracks that stand for the object; none if it is absent there.
    """

    keyframe: Keyframe
    direction: int
    matching_tracks: tuple[Track, ...]


class PropagationPlan:
    """The keyframes of a video, and how far each is tracked in each direction.

    Args:
        keyframes: in any order.
        num_frames: the length of the video.
        proposed: the labels of the classes that a trained model has predicted on all frames. They are not tracked, so
            a manual annotation of such a class changes only its own frame.

    Attributes:
        keyframes: by frame index, in ascending order.
        tracks: all tracks that some keyframe shows.
        ranks: by label; where two tracked classes overlap, the one with the higher rank is on top.
        passes: the frames of each pass, by its keyframe and direction, such as ``{(6, -1): range(6, 2, -1)}``.
    """

    def __init__(self, keyframes: Sequence[Keyframe], num_frames: int, proposed: Iterable[int] = ()) -> None:
        self.proposed = frozenset(proposed)
        in_order = sorted(keyframes, key=lambda keyframe: keyframe.frame)
        self.keyframes = {keyframe.frame: keyframe for keyframe in in_order}
        self.tracks = sorted({track for keyframe in keyframes for track in keyframe.present})
        self.ranks = _rank_classes({occlusion for keyframe in keyframes for occlusion in keyframe.occlusions})
        # For each track, the frames that show it or mark it absent, in ascending order.
        self._annotated_frames = {
            track: [frame for frame, keyframe in self.keyframes.items() if keyframe.annotates(track)]
            for track in self.tracks
        }
        self.passes = self._plan_passes(num_frames)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is drawn or proposed."""
        return not self.keyframes and not self.proposed

    @property
    def annotated_labels(self) -> set[int]:
        """The classes that any drawing or the proposal annotates."""
        return set(self.proposed).union(*(keyframe.annotated_labels for keyframe in self.keyframes.values()))

    def affects_only_own_frame(self, frame: int) -> bool:
        """Return whether a frame's manual annotation, if it has one, needs no SAM 2 and affects no other frame."""
        keyframe = self.keyframes.get(frame)
        if keyframe is None:
            return True
        needs_outlines = bool(keyframe.prompted_tracks)
        has_only_proposed_classes = keyframe.annotated_labels <= self.proposed
        return has_only_proposed_classes and not needs_outlines

    def list_track_starts(self, track: Track, frame: int) -> list[TrackStart]:
        """Return the keyframes from which a track is propagated to a frame.

        1. If the frame annotates the track, it is the only start.
        2. Otherwise, a proposed class has no start.
        3. Otherwise, the starts are the nearest keyframes on either side that annotate the track. The later one is
           left out if the earlier one says that the object stays absent.
        """
        label, _ = track
        annotated_frames = self._annotated_frames[track]
        position = bisect_left(annotated_frames, frame)
        earlier = annotated_frames[position - 1] if position > 0 else None
        same_or_later = annotated_frames[position] if position < len(annotated_frames) else None
        if same_or_later == frame:
            return [self._build_start(track, frame, FORWARDS)]
        if label in self.proposed:
            return []

        starts = []
        if earlier is not None:
            starts.append(self._build_start(track, earlier, FORWARDS))
        stays_absent = earlier is not None and track in self.keyframes[earlier].staying_absent
        if same_or_later is not None and not stays_absent:
            starts.append(self._build_start(track, same_or_later, BACKWARDS))
        return starts

    def _build_start(self, track: Track, frame: int, direction: int) -> TrackStart:
        keyframe = self.keyframes[frame]
        return TrackStart(keyframe, direction, keyframe.find_matching_tracks(track))

    def _plan_passes(self, num_frames: int) -> dict[tuple[int, int], range]:
        """Return the frames of each pass, by its keyframe and direction. A pass crosses its tracks' longest gap."""
        # A box or clicks need a pass even with no frame to track, since SAM 2 must outline them on the keyframe itself.
        steps_by_pass = {(frame, FORWARDS): 0 for frame, keyframe in self.keyframes.items() if keyframe.prompted_tracks}
        for track in self.tracks:
            for gap in self._find_gaps(track, num_frames):
                for start in self.list_track_starts(track, gap.start):
                    if start.matching_tracks:
                        key = (start.keyframe.frame, start.direction)
                        steps_by_pass[key] = max(steps_by_pass.get(key, 0), len(gap))
        return {
            (frame, direction): range(frame, frame + direction * (steps + 1), direction)
            for (frame, direction), steps in sorted(steps_by_pass.items())
        }

    def _find_gaps(self, track: Track, num_frames: int) -> Iterator[range]:
        """Yield each run of frames without an annotation of a track: before, between and after its keyframes."""
        for before, after in pairwise([-1, *self._annotated_frames[track], num_frames]):
            gap = range(before + 1, after)
            if gap:
                yield gap


def _rank_classes(occlusions: Collection[Occlusion]) -> dict[int, int]:
    """Rank classes so that the upper one of each (upper, lower) pair ranks higher. Contradictory pairs are ignored."""
    pairs = sorted((upper, lower) for upper, lower in occlusions if (lower, upper) not in occlusions)
    ranks = {label: 0 for pair in pairs for label in pair}
    # Longest paths by repeated relaxation, as in the Bellman-Ford algorithm.
    for _ in range(len(ranks)):
        for upper, lower in pairs:
            ranks[upper] = max(ranks[upper], ranks[lower] + 1)
    return ranks
