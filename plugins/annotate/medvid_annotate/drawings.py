"""What a person drew on one frame. Coordinates are (x, y) in pixels, with 0 at the centre of the first pixel."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from medvid_core.arrays import Array
from medvid_core.data import UNLABELLED, Point
from medvid_core.errors import DataError

Size = tuple[int, int]
"""Height and width."""
Track = tuple[int, int]
"""The ``label`` and ``object`` of a mark."""


@dataclass(frozen=True, eq=False)
class Mark:
    """One object on one frame: a mask, or a box, clicks or both. With none of them, the object is not on this frame.

    Attributes:
        label: the value of its class in masks, from 1.
        object: tells the objects of a class apart, and is the same on all frames of one. The marks with 0 are all that
            the frame shows of their class.
        mask: bool [H,W].
        box: left, top, right, bottom.
        points: the clicks.
        positive: whether each click lies on the object.
        stays_away: an object that is not on this frame stays away until it is drawn again.
    """

    label: int
    object: int = 0
    mask: Array | None = None
    box: tuple[float, float, float, float] | None = None
    points: tuple[Point, ...] = ()
    positive: tuple[bool, ...] = ()
    stays_away: bool = False

    @property
    def track(self) -> Track:
        """Its class and object."""
        return self.label, self.object

    @property
    def is_hint(self) -> bool:
        """Whether it says where the object is, and leaves the outline to the model."""
        return self.mask is None and (self.box is not None or bool(self.points))

    @property
    def is_present(self) -> bool:
        """Whether it shows an object."""
        return self.is_hint or (self.mask is not None and bool(self.mask.any()))


@dataclass(frozen=True, eq=False)
class Drawing:
    """All that a person drew on one frame.

    Attributes:
        marks: single objects, from the back to the front.
        mask: the class of every pixel of the frame, uint8 [H,W]; all zero for "nothing here". Unless there are boxes or
            clicks as well, the frame counts as drawn, and this is its mask.
    """

    marks: tuple[Mark, ...] = ()
    mask: Array | None = None

    @classmethod
    def nothing(cls, size: Size) -> Drawing:
        """Return the drawing of a frame that shows no object."""
        return cls(mask=np.zeros(size, np.uint8))

    @property
    def is_complete(self) -> bool:
        """Whether it leaves nothing to the model."""
        return self.mask is not None and not any(mark.is_hint for mark in self.marks)

    def all_marks(self) -> tuple[Mark, ...]:
        """Return the marks, and one for each class of ``mask`` that none of them outlines."""
        if self.mask is None:
            return self.marks
        outlined = {0, UNLABELLED, *(mark.label for mark in self.marks if mark.mask is not None)}
        labels = [label for label in np.unique(self.mask).tolist() if label not in outlined]
        return (*(Mark(label, mask=self.mask == label) for label in labels), *self.marks)

    def over(self, other: Drawing) -> Drawing:
        """Return this drawing with the marks of another for the objects that it says nothing about."""
        if self.mask is not None:
            return self
        kept = [old for old in other.all_marks() if not any(overlap(old.track, new.track) for new in self.marks)]
        return Drawing((*kept, *self.marks))

    def check(self, size: Size, classes: int, where: str) -> None:
        """Refuse a drawing that does not fit the frame or the number of classes.

        Raises:
            DataError: beginning with ``where``.
        """
        height, width = size
        if self.mask is None and not self.marks:
            raise DataError(f"{where}: the drawing is empty. Give a mask, a box or clicks.")
        for mask in (self.mask, *(mark.mask for mark in self.marks)):
            if mask is not None and mask.shape != size:
                shape = " x ".join(map(str, mask.shape[::-1]))
                raise DataError(f"{where}: the mask has {shape} pixels, the frame {width} x {height}.")
        values = set() if self.mask is None else set(np.unique(self.mask).tolist()) - {0, UNLABELLED}
        if strange := sorted({*values, *(mark.label for mark in self.marks)} - set(range(1, classes + 1))):
            raise DataError(f"{where}: there is no class {strange[0]}, as there are {classes}. Add it first.")
        for mark in self.marks:
            if mark.mask is not None and (mark.box is not None or mark.points):
                raise DataError(f"{where}: an object has a mask as well as a box or clicks. Leave out either.")
            if len(mark.points) != len(mark.positive):
                raise DataError(f"{where}: every click must say whether it lies on the object.")
            if mark.box is not None and not (mark.box[0] <= mark.box[2] and mark.box[1] <= mark.box[3]):
                raise DataError(f"{where}: a box is left, top, right, bottom.")
            for x, y in (*mark.points, *((mark.box[:2], mark.box[2:]) if mark.box else ())):
                if not (math.isfinite(x + y) and -1 <= x <= width and -1 <= y <= height):
                    raise DataError(f"{where}: ({x:g}, {y:g}) lies outside the frame of {width} x {height} pixels.")


def overlap(one: Track, other: Track) -> bool:
    """Whether two tracks may be about the same object."""
    return one == other or (one[0] == other[0] and 0 in (one[1], other[1]))
