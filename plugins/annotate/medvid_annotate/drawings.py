"""What a person drew on one frame. Coordinates are (x, y) in pixels, with 0 at the centre of the first pixel."""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

import numpy as np
from scipy import ndimage

from medvid_annotate.layers import Layers, Size, list_labels, pack_stack
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Point
from medvid_core.errors import DataError

Track = tuple[int, int]
"""The ``label`` and ``object`` of a mark."""
_NEAR = 2
"""A click within so many pixels of an outline is on its object."""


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
        corrects: bool [H,W]: a model's mask that the clicks correct. Away from them, it stays as it is.
    """

    label: int
    object: int = 0
    mask: Array | None = None
    box: tuple[float, float, float, float] | None = None
    points: tuple[Point, ...] = ()
    positive: tuple[bool, ...] = ()
    stays_away: bool = False
    corrects: Array | None = None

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

    def repeats(self, marks: Iterable[Mark]) -> bool:
        """Whether it is a box or clicks for an object that one of these marks outlines, and so adds nothing.

        Clicks on the object decide. Without any, the box must hold half of an outlined piece, or be half filled by it.
        """
        masks = [mark.mask for mark in marks if mark.label == self.label and mark.mask is not None]
        if not self.is_hint or not masks:
            return False
        if self.corrects is not None:
            return any((mask & self.corrects).any() for mask in masks)
        if inside := [point for point, positive in zip(self.points, self.positive, strict=True) if positive]:
            return any(_window(m, x - _NEAR, y - _NEAR, x + _NEAR, y + _NEAR).any() for m in masks for x, y in inside)
        if self.box is None:
            return True
        for mask in masks:
            pieces, count = ndimage.label(mask, np.ones((3, 3)))
            boxed = _window(pieces, *self.box)
            areas, shared = (np.bincount(each.ravel(), minlength=count + 1)[1:] for each in (pieces, boxed))
            if (2 * shared >= np.minimum(areas, max(boxed.size, 1))).any():
                return True
        return False


@dataclass(frozen=True, eq=False)
class Drawing:
    """All that a person drew on one frame.

    Attributes:
        marks: single objects, from the back to the front.
        mask: the class of every pixel of the frame, uint8 [H,W]; all zero for "nothing here". Unless there are boxes or
            clicks as well, the frame counts as drawn, and this is its mask.
        ignored: without a ``mask``, the pixels that are to stay unlabelled, bool [H,W].
        covered: the rest of the stack of its `Layers`, without the outlines that show. So each class is kept whole.
    """

    marks: tuple[Mark, ...] = ()
    mask: Array | None = None
    ignored: Array | None = None
    covered: tuple[Array, ...] = ()

    @property
    def is_complete(self) -> bool:
        """Whether it leaves nothing to the model."""
        return self.mask is not None and not any(mark.is_hint for mark in self.marks)

    def all_marks(self) -> tuple[Mark, ...]:
        """Return the marks, and one for each class of ``mask`` that none of them outlines."""
        if self.mask is None:
            return self.marks
        outlined = {0, UNLABELLED, *(mark.label for mark in self.marks if mark.mask is not None)}
        labels = [label for label in list_labels(self.mask) if label not in outlined]
        return (*(Mark(label, mask=self.mask == label) for label in labels), *self.marks)

    def list_whole_marks(self) -> list[Mark]:
        """Return `all_marks`, with the pixels of each outline that another class covers."""
        marks = list(self.all_marks())
        if not self.covered:
            return marks
        layers = Layers.of((), self.covered)
        covered_labels = {label for layer in self.covered for label in list_labels(layer)}
        for label in sorted(covered_labels & self.find_outlined(UNLABELLED - 1)):
            masks = [mark.mask for mark in marks if mark.label == label and mark.mask is not None]
            covered = layers.find_whole(label) & ~np.any(masks, axis=0)
            if not covered.any():
                continue
            index = next((index for index, mark in enumerate(marks) if mark.track == (label, 0)), None)
            if index is None:
                marks.append(Mark(label, mask=covered))
            else:
                visible = marks[index].mask
                marks[index] = Mark(label, mask=covered if visible is None else visible | covered)
        return marks

    def limit_to(self, labels: Iterable[int]) -> Drawing:
        """Return what a drawing with a ``mask`` says about some classes, leaving any other class unknown."""
        if self.mask is None:
            return self
        has_class = _find_class_pixels(self.mask)  # a file may have drawn the background over an outline
        marks = [mark if mark.mask is None else replace(mark, mask=mark.mask & has_class) for mark in self.all_marks()]
        stated = {mark.label for mark in marks if mark.is_hint or not mark.object}
        absent = (Mark(label) for label in labels if label not in stated)  # beside numbered objects: there is no other
        return Drawing((*marks, *absent), ignored=self.find_ignored(), covered=self.covered)

    def find_unknown(self, labels: Iterable[int]) -> list[int]:
        """Return those of some classes about which it says nothing."""
        stated = {mark.label for mark in self.marks}
        return [label for label in labels if self.mask is None and label not in stated]

    def complete(self, classes: int, size: Size) -> Drawing:
        """Return it as a drawn frame if it settles all classes, and otherwise as it is."""
        if self.mask is not None or self.find_unknown(range(1, classes + 1)) or any(m.is_hint for m in self.marks):
            return self
        top, *covered = self.list_stack(size)
        return Drawing(self.list_objects(), top, covered=tuple(covered))

    def list_objects(self) -> tuple[Mark, ...]:
        """Return the marks that a ``mask`` cannot stand for: those of the classes with numbered objects."""
        numbered = {mark.label for mark in self.marks if mark.object}
        return tuple(mark for mark in self.marks if mark.label in numbered and (mark.object or mark.is_present))

    def list_stack(self, size: Size) -> list[Array]:
        """Return masks of classes [H,W]: first what shows in each pixel, then what lies under that, and so on."""
        outlines = [mark.mask * np.uint8(mark.label) for mark in reversed(self.marks) if mark.mask is not None]
        if self.mask is not None:
            has_class = _find_class_pixels(self.mask)
            return pack_stack([self.mask, *self.covered, *(outline * has_class for outline in outlines)])
        top, *lower = pack_stack([np.zeros(size, np.uint8), *outlines])
        ignored = [] if self.ignored is None else [self.ignored * np.uint8(UNLABELLED)]
        return pack_stack([top, *self.covered, *lower, *ignored])

    def to_layers(self, size: Size, settled: Collection[int]) -> Layers:
        """Return its outlines. They speak of the ``settled`` classes, and of those that have an outline."""
        with_outline = {mark.label for mark in self.all_marks() if mark.mask is not None}
        return Layers(frozenset(with_outline.union(settled)), tuple(self.list_stack(size)))

    def with_layers(self, layers: Layers, labels: Collection[int]) -> Drawing:
        """Return its other marks, and the outlines that some layers have of these classes. Nothing else is settled."""
        others = [mark for mark in self.marks if mark.label not in labels]
        top, *lower = layers.select_in_order(labels).stack
        outlines = [Mark(label, mask=top == label if label in top else None) for label in sorted(labels)]
        covered: list[Array] = []
        if lower:
            covers_outline = ~np.isin(top, list(labels)) & (lower[0] > 0)
            covered = pack_stack([top * covers_outline, *lower])
        ignored = top == UNLABELLED if UNLABELLED in top else None
        return Drawing((*others, *outlines), ignored=ignored, covered=tuple(covered))

    def without(self, label: int) -> Drawing | None:
        """Return a drawing that has no ``mask`` without a class, which is then unknown; None if nothing is left."""
        table = np.arange(256, dtype=np.uint8)
        table[label] = 0
        return self.renumber(table)

    def find_outlined(self, classes: int) -> set[int]:
        """Return the classes of which it leaves nothing to the model."""
        labels = set(range(1, classes + 1))
        return labels.difference(self.find_unknown(labels), (mark.label for mark in self.marks if mark.is_hint))

    def find_ignored(self) -> Array | None:
        """Return the pixels that are to stay unlabelled, bool [H,W]; None if there are none."""
        ignored = self.ignored if self.mask is None else self.mask == UNLABELLED
        return ignored if ignored is not None and ignored.any() else None

    def renumber(self, table: Array) -> Drawing | None:
        """Return it with the label ``table[n]`` for each label n, and without those that become 0; None if empty."""
        marks = tuple(replace(mark, label=int(table[mark.label])) for mark in self.marks if table[mark.label])
        if self.mask is None and not marks:
            return None
        drawing = Drawing(marks, None if self.mask is None else table[self.mask], self.ignored)
        if not self.covered:
            return drawing
        layers = Layers.of((), self.list_stack(self.covered[0].shape)).renumber(table)
        if self.mask is None:
            return drawing.with_layers(layers, drawing.find_outlined(UNLABELLED - 1))
        return replace(drawing, mask=layers.picture, covered=layers.stack[1:])

    def over(self, other: Drawing) -> Drawing:
        """Return this drawing with the marks of another for the objects that it says nothing about.

        A box or click replaces no outline: it is another object, or is left out.
        """
        if self.mask is not None:
            return self
        theirs, settled = other.all_marks(), [mark for mark in self.marks if not mark.is_hint]
        outlines = [old for old in theirs if old.mask is not None and not _speaks_of(settled, old)]
        if not (own := [mark for mark in self.marks if not mark.repeats(outlines)]):
            return other
        kept = [old for old in theirs if old in outlines or not _speaks_of(own, old)]
        ignored = other.ignored if self.ignored is None else self.ignored
        covered = [_fit_placeholders(layer, own, kept) for layer in self.covered]
        return Drawing((*kept, *own), ignored=ignored, covered=tuple(covered))

    def with_outlines(self, other: Drawing) -> Drawing:
        """Return this drawing with the outlines of another for the classes that it leaves to the model."""
        hinted = {mark.label for mark in self.marks if mark.is_hint}
        outlines = [mark for mark in other.all_marks() if mark.mask is not None and mark.label in hinted]
        if self.mask is None or not outlines:
            return self
        mask = self.mask.copy()
        for mark in outlines:
            mask[np.logical_and(np.asarray(mark.mask), np.isin(self.mask, (0, UNLABELLED)))] = mark.label
        return replace(self, marks=(*outlines, *(m for m in self.all_marks() if not m.repeats(outlines))), mask=mask)

    def check(self, size: Size, classes: int, where: str) -> None:
        """Refuse a drawing that does not fit the frame or the number of classes.

        Raises:
            DataError: beginning with ``where``.
        """
        height, width = size
        if self.mask is None and not self.marks:
            raise DataError(f"{where}: the drawing is empty. Give a mask, a box or clicks.")
        for mask in (self.mask, *self.covered, *(each for mark in self.marks for each in (mark.mask, mark.corrects))):
            if mask is not None and mask.shape != size:
                shape = " x ".join(map(str, mask.shape[::-1]))
                raise DataError(f"{where}: the mask has {shape} pixels, the frame {width} x {height}.")
        values = set() if self.mask is None else set(np.unique(self.mask[self.mask != 0]).tolist()) - {0, UNLABELLED}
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


def _find_class_pixels(mask: Array) -> Array:
    has_class: Array = (mask > 0) & (mask != UNLABELLED)
    return has_class


def _fit_placeholders(layer: Array, own: Iterable[Mark], others: Collection[Mark]) -> Array:
    """Return a layer that holds the classes of other marks only where these outline them."""
    layer = layer.copy()
    for label in {mark.label for mark in others if not mark.is_hint} - {mark.label for mark in own}:
        masks = [mark.mask for mark in others if mark.label == label and mark.mask is not None]
        layer[(layer == label) & ~np.any(masks, axis=0)] = 0
    return layer


def _window(pixels: Array, left: float, top: float, right: float, bottom: float) -> Array:
    return pixels[max(round(top), 0) : round(bottom) + 1, max(round(left), 0) : round(right) + 1]


def _speaks_of(marks: Iterable[Mark], other: Mark) -> bool:
    return any(overlap(mark.track, other.track) for mark in marks)


def overlap(one: Track, other: Track) -> bool:
    """Whether two tracks may be about the same object."""
    return one == other or (one[0] == other[0] and 0 in (one[1], other[1]))
