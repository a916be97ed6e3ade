"""Decide what is followed from where.

Each keyframe is followed by itself, forwards and backwards, until its objects are drawn again. So a frame between two
keyframes is reached from both, whose disagreement shows errors; objects need not be matched between keyframes; and a
correction leaves all that was computed from other keyframes valid.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from medvid.system.hashes import hash_of
from medvid_annotate.drawings import Drawing, Mark, Track, overlap
from medvid_core.data.cases import UNLABELLED


@dataclass(frozen=True)
class Keyframe:
    """What a drawing says, without its pixels.

    Attributes:
        frame: its number.
        digest: the hash of the drawing.
        is_complete: whether it says all about the frame.
        present: the tracks that it shows, in order.
        absent: those that it says are not there, each with whether it stays away.
        hinted: those whose outline it leaves to the model.
        settled: the classes of which it leaves nothing to the model.
        prompt_digest: the hash of what SAM 2 is given.
        covers: pairs of the labels of a class and of another that it covers.
    """

    frame: int
    digest: str
    is_complete: bool
    present: tuple[Track, ...]
    absent: dict[Track, bool]
    hinted: frozenset[Track]
    settled: frozenset[int]
    prompt_digest: str
    covers: frozenset[tuple[int, int]]

    @classmethod
    def of(cls, frame: int, drawing: Drawing, settled: Collection[int]) -> Keyframe:
        """Return the summary of a drawing that settles some classes."""
        marks = drawing.list_whole_marks()
        prompts = [mark for mark in marks if mark.is_present]
        present = tuple(dict.fromkeys(mark.track for mark in prompts))
        return cls(
            frame=frame,
            digest=digest_of(drawing),
            is_complete=drawing.is_complete,
            present=present,
            absent={mark.track: mark.stays_away for mark in marks if mark.track not in present},
            hinted=frozenset(mark.track for mark in marks if mark.is_hint),
            settled=frozenset(settled),
            prompt_digest=hash_of([[present.index(mark.track), hash_prompt(mark)] for mark in prompts]),
            covers=_find_covers(drawing, prompts),
        )

    @property
    def stated(self) -> set[int]:
        """The classes about which it says anything."""
        return {label for label, _ in (*self.present, *self.absent)} | self.settled

    def sources(self, track: Track) -> tuple[Track, ...] | None:
        """Return the tracks of this frame that stand for a track: none if it is absent, and None if that is unknown."""
        if track[1] and track in self.absent:
            return ()
        if track[1] and track in self.present:
            return (track,)
        if self.is_complete or any(overlap(track, own) for own in self.present) or (track[0], 0) in self.absent:
            return tuple(own for own in self.present if own[0] == track[0])
        return None


def _find_covers(drawing: Drawing, marks: Sequence[Mark]) -> frozenset[tuple[int, int]]:
    """Return the upper and the lower of each two classes that overlap. Most of their common pixels decide."""
    masks = [mark.mask for mark in marks if mark.mask is not None]
    if not drawing.covered and len(masks) < 2:
        return frozenset()
    counts = np.zeros((UNLABELLED + 1, UNLABELLED + 1), int)
    for upper, lower in combinations(drawing.list_stack((*masks, *drawing.covered)[0].shape), 2):
        np.add.at(counts, (upper[lower > 0], lower[lower > 0]), 1)
    pairs = np.argwhere((counts > 0) & (counts >= counts.T)).tolist()
    return frozenset((upper, lower) for upper, lower in pairs if UNLABELLED not in (upper, lower))


def hash_prompt(mark: Mark) -> str:
    """Return a hash of what SAM 2 is given for a mark, which does not depend on its class."""
    return hash_of([bool(mark.object), mark.mask, mark.box, mark.points, mark.positive, mark.corrects])


def digest_of(drawing: Drawing | None) -> str:
    """Return a hash of a drawing."""
    if drawing is None:
        return ""
    marks = [[m.track, m.mask, m.box, m.points, m.positive, m.stays_away] for m in drawing.marks]
    optional = (*(m.corrects for m in drawing.marks), drawing.ignored, *drawing.covered)
    return hash_of([marks, drawing.mask, *(each for each in optional if each is not None)])


@dataclass(frozen=True)
class Origin:
    """A keyframe from which a track reaches a frame.

    Attributes:
        keyframe: where it starts.
        direction: 1 for forwards, -1 for backwards.
        sources: the tracks of the keyframe that stand for it; none if it is absent there.
    """

    keyframe: Keyframe
    direction: int
    sources: tuple[Track, ...]


class Plan:
    """The keyframes of a video, and how far each is followed.

    Args:
        keyframes: in any order.
        frames: the length of the video.
        proposed: the classes that a trained model has proposed. Their drawings count for their own frames alone.

    Attributes:
        keyframes: by their rising frames.
        tracks: all that some keyframe shows.
        ranks: by label; where two followed classes overlap, the one with the higher rank shows.
        passes: keyframe and direction → the frames to visit, beginning with the keyframe.
    """

    def __init__(self, keyframes: Sequence[Keyframe], frames: int, proposed: Iterable[int] = ()) -> None:
        self.proposed = frozenset(proposed)
        self.keyframes = {keyframe.frame: keyframe for keyframe in sorted(keyframes, key=lambda each: each.frame)}
        self.tracks = sorted({track for keyframe in keyframes for track in keyframe.present})
        self.ranks = _rank_classes({pair for keyframe in keyframes for pair in keyframe.covers})
        self._anchors = {
            track: [frame for frame, keyframe in self.keyframes.items() if keyframe.sources(track) is not None]
            for track in self.tracks
        }
        reach = {(keyframe.frame, 1): 0 for keyframe in keyframes if keyframe.hinted}
        for track, anchors in self._anchors.items():
            for before, after in zip([-1, *anchors], [*anchors, frames], strict=True):
                for origin in self.origins(track, before + 1) if after - before > 1 else ():
                    if origin.sources:
                        start = origin.keyframe.frame, origin.direction
                        reach[start] = max(reach.get(start, 0), after - before - 1)
        self.passes = {
            (frame, direction): range(frame, frame + direction * (steps + 1), direction)
            for (frame, direction), steps in sorted(reach.items())
        }

    @property
    def is_empty(self) -> bool:
        """Whether nothing is drawn or proposed."""
        return not self.keyframes and not self.proposed

    @property
    def stated(self) -> set[int]:
        """The classes that somebody has looked for: a drawing or the proposal speaks of them."""
        return set(self.proposed).union(*(keyframe.stated for keyframe in self.keyframes.values()))

    def is_local(self, frame: int) -> bool:
        """Whether the drawing of a frame, if it has one, concerns neither SAM 2 nor any other frame."""
        keyframe = self.keyframes.get(frame)
        return keyframe is None or (not keyframe.hinted and keyframe.stated <= self.proposed)

    def origins(self, track: Track, frame: int) -> list[Origin]:
        """Return the nearest keyframes on either side that know of a track; the frame itself if it is one."""
        anchors = self._anchors[track]
        place = bisect_left(anchors, frame)
        sides = [(anchors[place - 1], 1)] if place else []
        if anchors[place : place + 1] == [frame]:
            sides = [(frame, 1)]
        elif track[0] in self.proposed:
            sides = []
        elif place < len(anchors) and not (place and self.keyframes[anchors[place - 1]].absent.get(track)):
            sides.append((anchors[place], -1))
        return [Origin(self.keyframes[at], way, self.keyframes[at].sources(track) or ()) for at, way in sides]


def _rank_classes(covers: Collection[tuple[int, int]]) -> dict[int, int]:
    """Return a rank for each class of some pairs, which is higher for the first of a pair unless they contradict."""
    pairs = sorted((upper, lower) for upper, lower in covers if (lower, upper) not in covers)
    ranks = {label: 0 for pair in pairs for label in pair}
    for _ in range(len(ranks)):
        for upper, lower in pairs:
            ranks[upper] = max(ranks[upper], ranks[lower] + 1)
    return ranks
