"""Summarise the manual annotation (the *drawing*) of a frame, for planning the propagation without its pixels.

A frame with a drawing is a *keyframe*. A drawing has a *mark* for each object: an outline, a box, clicks, or "absent".
A *track* is one object across frames, as (class label, instance id). The instance id `WHOLE_CLASS` stands for all
objects of a class.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

import numpy as np

from medvid.system.hashes import hash_value
from medvid_annotate.drawings import Drawing, ObjectMark, Track
from medvid_annotate.drawings.hashes import hash_drawing, hash_prompt
from medvid_annotate.drawings.layering import build_layer_stack, list_marks_with_hidden_pixels
from medvid_annotate.drawings.marks import WHOLE_CLASS, tracks_may_match
from medvid_core.data.cases import UNLABELLED


class Occlusion(NamedTuple):
    """The labels of two overlapping classes, of which the upper covers the lower."""

    upper: int
    lower: int


@dataclass(frozen=True)
class Keyframe:
    """A summary of a frame's drawing, without its pixels.

    Attributes:
        frame: its index.
        digest: the hash of the drawing.
        prompt_digest: the hash of what SAM 2 is given, which does not depend on the class labels.
        is_complete: whether the frame is fully annotated by hand.
        present: the tracks that it shows, in the order of SAM 2's results.
        prompted_tracks: those of ``present`` that have a box or clicks, so that SAM 2 must find their outline.
        absent: the tracks that are marked absent.
        staying_absent: those of ``absent`` that remain absent until they are drawn again.
        settled: the classes that are outlined or marked absent, so that they need no prediction.
        occlusions: which classes cover which.
    """

    frame: int
    digest: str
    prompt_digest: str
    is_complete: bool
    present: tuple[Track, ...]
    prompted_tracks: frozenset[Track]
    absent: frozenset[Track]
    staying_absent: frozenset[Track]
    settled: frozenset[int]
    occlusions: frozenset[Occlusion]

    @classmethod
    def from_drawing(cls, frame: int, drawing: Drawing, settled: Collection[int]) -> Keyframe:
        """Summarise a drawing. ``settled`` are the classes that need no prediction on its frame."""
        marks = list_marks_with_hidden_pixels(drawing)
        present_marks = [mark for mark in marks if mark.is_present]
        present = tuple(dict.fromkeys(mark.track for mark in present_marks))
        absence_by_track = {mark.track: mark for mark in marks if mark.track not in present}
        return cls(
            frame=frame,
            digest=hash_drawing(drawing),
            prompt_digest=hash_value([[present.index(mark.track), hash_prompt(mark)] for mark in present_marks]),
            is_complete=drawing.is_complete,
            present=present,
            prompted_tracks=frozenset(mark.track for mark in marks if mark.is_prompt),
            absent=frozenset(absence_by_track),
            staying_absent=frozenset(track for track, mark in absence_by_track.items() if mark.stays_absent),
            settled=frozenset(settled),
            occlusions=_find_occlusions(drawing, present_marks),
        )

    @property
    def annotated_labels(self) -> set[int]:
        """The classes that it annotates, as present or as absent."""
        return {label for label, _ in (*self.present, *self.absent)} | self.settled

    def annotates(self, track: Track) -> bool:
        """Return whether this keyframe says anything about an object: it shows the object, or marks it absent."""
        label, _ = track
        if self.is_complete:
            return True
        if track in self.absent or (label, WHOLE_CLASS) in self.absent:
            return True
        return any(tracks_may_match(track, present_track) for present_track in self.present)

    def find_matching_tracks(self, track: Track) -> tuple[Track, ...]:
        """Return the tracks of this keyframe that stand for an object which it `annotates`; none if that is absent."""
        label, instance_id = track
        if instance_id != WHOLE_CLASS:
            if track in self.absent:
                return ()
            if track in self.present:
                return (track,)
        # Without a match by instance id, all objects of the class are used.
        return tuple((other_label, other_id) for other_label, other_id in self.present if other_label == label)


def _find_occlusions(drawing: Drawing, marks: Sequence[ObjectMark]) -> frozenset[Occlusion]:
    """Return which of two overlapping classes is on top in most of their common pixels. A tie gives both orders."""
    outlines = [mark.mask for mark in marks if mark.mask is not None]
    if not drawing.hidden_layers and len(outlines) < 2:
        return frozenset()
    size = outlines[0].shape if outlines else drawing.hidden_layers[0].shape
    label_maps = build_layer_stack(drawing, size)  # from top to bottom

    # pixels_above[a, b] is the number of pixels in which class a lies above class b.
    pixels_above = np.zeros((UNLABELLED + 1, UNLABELLED + 1), int)
    for upper_map, lower_map in combinations(label_maps, 2):
        overlaps = lower_map > 0
        np.add.at(pixels_above, (upper_map[overlaps], lower_map[overlaps]), 1)
    is_mostly_above = (pixels_above > 0) & (pixels_above >= pixels_above.T)
    pairs = np.argwhere(is_mostly_above).tolist()
    return frozenset(Occlusion(upper, lower) for upper, lower in pairs if UNLABELLED not in (upper, lower))
