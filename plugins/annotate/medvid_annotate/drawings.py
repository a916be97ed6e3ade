"""Manual annotations of one frame: outlines, boxes and clicks.

A `Drawing` annotates a frame either with a label map of all classes, or with one `ObjectMark` for each object::

    Drawing(mask=label_map)                                        # complete: all else is background
    Drawing((ObjectMark(1, mask=outline),))                        # class 1 is outlined, all others are unknown
    Drawing((ObjectMark(1, box=(10, 20, 50, 60)), ObjectMark(2)))  # SAM 2 must outline class 1; class 2 is absent

A class is *absent* if the annotator marked it as not visible, and *unknown* if they did not annotate it at all. An
*outline* is the binary mask of an object, and a *prompt* is a box or clicks.

A label map shows only the top class of each pixel. Where outlines overlap, the classes below are kept in *hidden
layers*. For a row of five pixels in which class 2 is painted over class 1::

    visible label map    0 1 2 2 0
    hidden layer         0 0 1 0 0

Drawings are immutable, and their coordinates are (x, y) in pixels, with 0 at the centre of the first pixel.
"""

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

import numpy as np
from scipy import ndimage

from medvid_annotate.layers import ClassLayers, Size, list_labels, pack_stack
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Point
from medvid_core.errors import DataError

Track = tuple[int, int]
"""The identity of an object across frames: the ``label`` and ``object`` of its marks."""
_CLICK_TOLERANCE_PX = 2
"""A click within so many pixels of an outline is on its object."""
_MAX_LABEL = UNLABELLED - 1
"""The highest label that a class can have."""


@dataclass(frozen=True, eq=False)
class ObjectMark:
    """The annotation of one object on one frame: a mask, or a box, clicks or both. With none, the object is absent.

    Attributes:
        label: the value of its class in masks, from 1.
        object: the instance id within its class, the same on all frames. Marks with 0 stand for the whole class in
            this frame.
        mask: bool [H,W].
        box: left, top, right, bottom.
        points: the clicks.
        positive: whether each click lies on the object.
        stays_away: whether an absent object remains absent until it is drawn again.
        corrects: bool [H,W]: a predicted mask that the clicks correct. Away from them, it stays as it is.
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
    def is_prompt(self) -> bool:
        """Whether it is a box or clicks, which locate the object and leave its outline to the model."""
        return self.mask is None and (self.box is not None or bool(self.points))

    @property
    def is_present(self) -> bool:
        """Whether it shows an object."""
        return self.is_prompt or (self.mask is not None and bool(self.mask.any()))

    def is_redundant_with(self, marks: Iterable[ObjectMark]) -> bool:
        """Return whether it is a box or clicks for an object that one of these marks already outlines.

        =========================  ===================================================================
        if it has                  it is redundant if
        =========================  ===================================================================
        a mask that it corrects    that mask touches an outline
        else, positive clicks      one of them is on an outline
        else, a box                the box matches an outline; see `_box_matches_component`
        only negative clicks       its class has any outline
        =========================  ===================================================================
        """
        masks = [mark.mask for mark in marks if mark.label == self.label and mark.mask is not None]
        if not self.is_prompt or not masks:
            return False
        if self.corrects is not None:
            return any((mask & self.corrects).any() for mask in masks)
        if positive_points := [point for point, positive in zip(self.points, self.positive, strict=True) if positive]:
            return any(_is_near_mask(point, mask) for mask in masks for point in positive_points)
        if self.box is None:
            return True
        return any(_box_matches_component(self.box, mask) for mask in masks)

    def check(self, size: Size, location: str) -> None:
        """Raise a DataError, whose message begins with ``location``, if the box or the clicks are invalid."""
        height, width = size
        if self.mask is not None and (self.box is not None or self.points):
            raise DataError(f"{location}: an object has a mask as well as a box or clicks. Give only one of the two.")
        if len(self.points) != len(self.positive):
            raise DataError(f"{location}: every click must say whether it lies on the object.")
        points = list(self.points)
        if self.box is not None:
            left, top, right, bottom = self.box
            if not (left <= right and top <= bottom):
                raise DataError(f"{location}: a box must be given as left, top, right, bottom.")
            points += [(left, top), (right, bottom)]
        for x, y in points:
            if not (math.isfinite(x + y) and -1 <= x <= width and -1 <= y <= height):
                raise DataError(f"{location}: ({x:g}, {y:g}) lies outside the frame of {width} x {height} pixels.")


@dataclass(frozen=True, eq=False)
class Drawing:
    """The manual annotation of one frame.

    Attributes:
        marks: single objects, from the back to the front.
        mask: a label map of the whole frame, uint8 [H,W]; all zero for "nothing here". Unless there are boxes or
            clicks as well, the frame counts as fully annotated, and this is its mask.
        ignored: without a ``mask``, the pixels that are to stay unlabelled, bool [H,W].
        covered: the hidden label maps below the visible one (see `ClassLayers`), so that overlapping classes stay
            whole.
    """

    marks: tuple[ObjectMark, ...] = ()
    mask: Array | None = None
    ignored: Array | None = None
    covered: tuple[Array, ...] = ()

    # -- What it annotates ---------------------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        """Whether it leaves nothing to the model."""
        return self.mask is not None and not any(mark.is_prompt for mark in self.marks)

    def find_unknown(self, labels: Iterable[int]) -> list[int]:
        """Return those of the given classes that it does not annotate, not even as absent."""
        if self.mask is not None:  # a label map annotates every class
            return []
        annotated_labels = {mark.label for mark in self.marks}
        return [label for label in labels if label not in annotated_labels]

    def find_outlined_or_absent(self, num_classes: int) -> set[int]:
        """Return the classes that it outlines or marks absent, without boxes or clicks that need the model."""
        labels = set(range(1, num_classes + 1))
        prompted_labels = {mark.label for mark in self.marks if mark.is_prompt}
        return labels.difference(self.find_unknown(labels), prompted_labels)

    def find_ignored(self) -> Array | None:
        """Return the pixels that are to stay unlabelled, bool [H,W]; None if there are none."""
        ignored = self.ignored if self.mask is None else self.mask == UNLABELLED
        return ignored if ignored is not None and ignored.any() else None

    def check(self, size: Size, num_classes: int, location: str) -> None:
        """Check that the drawing fits the frame size and the number of classes.

        Raises:
            DataError: it does not; the message begins with ``location``.
        """
        height, width = size
        if self.mask is None and not self.marks:
            raise DataError(f"{location}: the drawing is empty. Give a mask, a box or clicks.")
        mark_masks = [mask for mark in self.marks for mask in (mark.mask, mark.corrects)]
        for mask in (self.mask, *self.covered, *mark_masks):
            if mask is not None and mask.shape != size:
                shape = " x ".join(map(str, mask.shape[::-1]))
                raise DataError(f"{location}: the mask has {shape} pixels, the frame {width} x {height}.")
        used_labels = {mark.label for mark in self.marks}
        if self.mask is not None:
            used_labels |= set(np.unique(self.mask[self.mask != 0]).tolist()) - {0, UNLABELLED}
        if invalid_labels := sorted(used_labels - set(range(1, num_classes + 1))):
            raise DataError(
                f"{location}: there is no class {invalid_labels[0]}, as there are {num_classes}. Add it first."
            )
        for mark in self.marks:
            mark.check(size, location)

    # -- Conversion between a label map and marks ----------------------------------------------------------------------

    def all_marks(self) -> tuple[ObjectMark, ...]:
        """Return the marks, and one for each class of ``mask`` that none of them outlines."""
        if self.mask is None:
            return self.marks
        labels_with_outline = {mark.label for mark in self.marks if mark.mask is not None}
        labels = [label for label in list_labels(self.mask) if label not in (0, UNLABELLED, *labels_with_outline)]
        return (*(ObjectMark(label, mask=self.mask == label) for label in labels), *self.marks)

    def convert_to_marks(self, labels: Iterable[int]) -> Drawing:
        """Convert a drawing with a ``mask`` to marks for the given classes, so that any other class is unknown.

        With the labels 1 and 2, a label map that shows only class 1 becomes ``ObjectMark(1, mask=…), ObjectMark(2)``.
        """
        if self.mask is None:
            return self
        has_class = _find_class_pixels(self.mask)  # a file may have drawn the background over an outline
        marks = [mark if mark.mask is None else replace(mark, mask=mark.mask & has_class) for mark in self.all_marks()]
        annotated_labels = {mark.label for mark in marks if mark.is_prompt or not mark.object}
        # An empty mark means that the class is absent. If the class has numbered objects, it means "no others".
        absent = (ObjectMark(label) for label in labels if label not in annotated_labels)
        return Drawing((*marks, *absent), ignored=self.find_ignored(), covered=self.covered)

    def complete(self, num_classes: int, size: Size) -> Drawing:
        """Return it with a full ``mask`` if it outlines every class or marks it absent, and otherwise unchanged."""
        if self.mask is not None or self.find_unknown(range(1, num_classes + 1)):
            return self
        if any(mark.is_prompt for mark in self.marks):
            return self
        top, *covered = self.build_layer_stack(size)
        return Drawing(self.list_instance_marks(), top, covered=tuple(covered))

    def list_instance_marks(self) -> tuple[ObjectMark, ...]:
        """Return the marks that a label map cannot represent: those of the classes with instance ids."""
        labels_with_ids = {mark.label for mark in self.marks if mark.object}
        return tuple(mark for mark in self.marks if mark.label in labels_with_ids and (mark.object or mark.is_present))

    # -- Conversion to and from layers, which include the hidden pixels ------------------------------------------------

    def build_layer_stack(self, size: Size) -> list[Array]:
        """Return label maps [H,W] from top to bottom: first the visible class of each pixel, then the hidden ones."""
        outlines = [mark.mask * np.uint8(mark.label) for mark in reversed(self.marks) if mark.mask is not None]
        if self.mask is not None:
            has_class = _find_class_pixels(self.mask)
            return pack_stack([self.mask, *self.covered, *(outline * has_class for outline in outlines)])
        top, *lower = pack_stack([np.zeros(size, np.uint8), *outlines])
        ignored = [] if self.ignored is None else [self.ignored * np.uint8(UNLABELLED)]
        return pack_stack([top, *self.covered, *lower, *ignored])

    def to_layers(self, size: Size, settled: Collection[int]) -> ClassLayers:
        """Return its outlines as layers. The ``settled`` classes count as annotated there even without an outline."""
        with_outline = {mark.label for mark in self.all_marks() if mark.mask is not None}
        return ClassLayers(frozenset(with_outline.union(settled)), tuple(self.build_layer_stack(size)))

    def with_layers(self, layers: ClassLayers, labels: Collection[int]) -> Drawing:
        """Return a drawing whose outlines of ``labels`` come from ``layers``. The marks of other classes are kept."""
        other_marks = [mark for mark in self.marks if mark.label not in labels]
        top, *lower = layers.select_in_order(labels).stack
        new_marks = [ObjectMark(label, mask=(top == label) if label in top else None) for label in sorted(labels)]
        hidden_layers: list[Array] = []
        if lower:
            # Where another class lies on top of a new outline, keep its label too, so that their order is not lost.
            is_other_class_on_top = ~np.isin(top, list(labels)) & (lower[0] > 0)
            hidden_layers = pack_stack([top * is_other_class_on_top, *lower])
        ignored = (top == UNLABELLED) if UNLABELLED in top else None
        return Drawing((*other_marks, *new_marks), ignored=ignored, covered=tuple(hidden_layers))

    def list_marks_with_hidden_pixels(self) -> list[ObjectMark]:
        """Return `all_marks`, with each outline extended by its pixels that another class covers."""
        marks = list(self.all_marks())
        if not self.covered:
            return marks
        layers = ClassLayers.from_stack((), self.covered)
        hidden_labels = {label for layer in self.covered for label in list_labels(layer)}
        for label in sorted(hidden_labels & self.find_outlined_or_absent(_MAX_LABEL)):
            masks = [mark.mask for mark in marks if mark.label == label and mark.mask is not None]
            hidden_pixels = layers.find_full_mask(label) & ~np.any(masks, axis=0)
            if hidden_pixels.any():
                marks = _extend_class_mark(marks, label, hidden_pixels)
        return marks

    # -- Changing labels -----------------------------------------------------------------------------------------------

    def renumber(self, label_mapping: Array) -> Drawing | None:
        """Return it with each label n mapped to ``label_mapping[n]``. Those mapped to 0 are dropped; None if empty."""
        marks = tuple(
            replace(mark, label=int(label_mapping[mark.label])) for mark in self.marks if label_mapping[mark.label]
        )
        if self.mask is None and not marks:
            return None
        drawing = Drawing(marks, None if self.mask is None else label_mapping[self.mask], self.ignored)
        if not self.covered:
            return drawing
        layers = ClassLayers.from_stack((), self.build_layer_stack(self.covered[0].shape)).renumber(label_mapping)
        if self.mask is None:
            return drawing.with_layers(layers, drawing.find_outlined_or_absent(_MAX_LABEL))
        return replace(drawing, mask=layers.label_map, covered=layers.stack[1:])

    def without(self, label: int) -> Drawing | None:
        """Remove a class from a drawing that has no ``mask``, so that it is unknown. None if nothing is left."""
        label_mapping = np.arange(256, dtype=np.uint8)
        label_mapping[label] = 0
        return self.renumber(label_mapping)

    # -- Merging two drawings of a frame -------------------------------------------------------------------------------

    def merge_over(self, other: Drawing) -> Drawing:
        """Merge this drawing (the upper) over another (the lower), object by object.

        =================  =================  ===========================================================
        upper              lower              result
        =================  =================  ===========================================================
        nothing            anything           the lower mark
        outline or absent  anything           the upper mark
        box or clicks      box, clicks, none  the upper mark
        box or clicks      outline            the outline, and the upper mark if it is on another object
        =================  =================  ===========================================================

        A drawing with a ``mask`` hides the lower one entirely. If this drawing adds nothing, ``other`` is returned.
        """
        if self.mask is not None:
            return self
        lower_marks = other.all_marks()
        # An upper outline or absence replaces the lower outline of its object.
        upper_outlines_and_absences = [mark for mark in self.marks if not mark.is_prompt]
        kept_lower_outlines = [
            mark
            for mark in lower_marks
            if mark.mask is not None and not _has_matching_track(upper_outlines_and_absences, mark)
        ]
        # An upper prompt is dropped if a remaining lower outline already shows its object.
        kept_upper_marks = [mark for mark in self.marks if not mark.is_redundant_with(kept_lower_outlines)]
        if not kept_upper_marks:
            return other
        # Any other lower mark stays unless an upper mark is for the same object.
        kept_lower_marks = [
            mark
            for mark in lower_marks
            if mark in kept_lower_outlines or not _has_matching_track(kept_upper_marks, mark)
        ]
        ignored = other.ignored if self.ignored is None else self.ignored
        covered = [_fit_placeholders(layer, kept_upper_marks, kept_lower_marks) for layer in self.covered]
        return Drawing((*kept_lower_marks, *kept_upper_marks), ignored=ignored, covered=tuple(covered))

    def replace_prompts_with_outlines(self, other: Drawing) -> Drawing:
        """Return this drawing with the outlines of another for the classes that have only a box or clicks here.

        The outlines fill only background and unlabelled pixels. A drawing without a ``mask`` is returned unchanged.
        """
        prompted_labels = {mark.label for mark in self.marks if mark.is_prompt}
        outlines = [mark for mark in other.all_marks() if mark.mask is not None and mark.label in prompted_labels]
        if self.mask is None or not outlines:
            return self
        mask = self.mask.copy()
        has_no_class = ~_find_class_pixels(self.mask)
        for mark in outlines:
            mask[np.logical_and(np.asarray(mark.mask), has_no_class)] = mark.label
        remaining_marks = [mark for mark in self.all_marks() if not mark.is_redundant_with(outlines)]
        return replace(self, marks=(*outlines, *remaining_marks), mask=mask)


def _extend_class_mark(marks: list[ObjectMark], label: int, pixels: Array) -> list[ObjectMark]:
    """Return the marks with pixels added to a class's mark without an instance id, which is created if necessary."""
    for index, mark in enumerate(marks):
        if mark.track == (label, 0):
            extended = ObjectMark(label, mask=pixels if mark.mask is None else mark.mask | pixels)
            return [*marks[:index], extended, *marks[index + 1 :]]
    return [*marks, ObjectMark(label, mask=pixels)]


def _is_near_mask(point: Point, mask: Array) -> bool:
    x, y = point
    margin = _CLICK_TOLERANCE_PX
    return bool(_crop_box(mask, x - margin, y - margin, x + margin, y + margin).any())


def _box_matches_component(box: tuple[float, float, float, float], mask: Array) -> bool:
    """Return whether a box and a connected component of a mask overlap in at least half of the smaller of the two."""
    components, num_components = ndimage.label(mask, np.ones((3, 3)))
    boxed = _crop_box(components, *box)
    areas = np.bincount(components.ravel(), minlength=num_components + 1)[1:]
    areas_in_box = np.bincount(boxed.ravel(), minlength=num_components + 1)[1:]
    return bool((2 * areas_in_box >= np.minimum(areas, max(boxed.size, 1))).any())


def _find_class_pixels(mask: Array) -> Array:
    """Return the pixels of a label map that are neither background nor unlabelled, bool [H,W]."""
    has_class: Array = (mask > 0) & (mask != UNLABELLED)
    return has_class


def _fit_placeholders(layer: Array, upper_marks: Iterable[ObjectMark], lower_marks: Collection[ObjectMark]) -> Array:
    """Return a hidden layer in which the classes that only the lower marks annotate are trimmed to their outlines.

    The upper drawing holds such a class only as a placeholder, which records whether it lies above or below the others.
    """
    layer = layer.copy()
    lower_labels = {mark.label for mark in lower_marks if not mark.is_prompt}
    upper_labels = {mark.label for mark in upper_marks}
    for label in lower_labels - upper_labels:
        masks = [mark.mask for mark in lower_marks if mark.label == label and mark.mask is not None]
        layer[(layer == label) & ~np.any(masks, axis=0)] = 0
    return layer


def _crop_box(pixels: Array, left: float, top: float, right: float, bottom: float) -> Array:
    return pixels[max(round(top), 0) : round(bottom) + 1, max(round(left), 0) : round(right) + 1]


def _has_matching_track(marks: Iterable[ObjectMark], other: ObjectMark) -> bool:
    return any(tracks_may_match(mark.track, other.track) for mark in marks)


def tracks_may_match(first: Track, second: Track) -> bool:
    """Return whether two tracks may be the same object. The instance id 0 matches any object of its class."""
    first_label, first_id = first
    second_label, second_id = second
    return first_label == second_label and (first_id == second_id or 0 in (first_id, second_id))
