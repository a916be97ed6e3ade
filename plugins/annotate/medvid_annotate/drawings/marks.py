"""The manual annotation of one object on one frame, called a *mark*. There are three kinds::

    ObjectMark(1, mask=pixels)             # an *outline*: the binary mask of an object of class 1
    ObjectMark(1, box=(10, 20, 50, 60))    # a *prompt*: a box, clicks or both, from which SAM 2 finds the outline
    ObjectMark(1)                          # an *absence*: the annotator says that the object is not visible

Coordinates are (x, y) in pixels, with 0 at the centre of the first pixel.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from scipy import ndimage

from medvid_annotate.layers import Size
from medvid_core.arrays import Array
from medvid_core.data.cases import Point
from medvid_core.errors import DataError

Box = tuple[float, float, float, float]
"""Left, top, right, bottom."""
Track = tuple[int, int]
"""The identity of an object across frames: (class label, instance id)."""
WHOLE_CLASS = 0
"""The instance id of a mark that stands for all objects of its class in the frame."""
_CLICK_TOLERANCE_PX = 2
"""A click within so many pixels of an outline is on its object."""


@dataclass(frozen=True, eq=False)
class ObjectMark:
    """An outline, a prompt or an absence of one object.

    Attributes:
        label: the value of its class in label maps, from 1.
        instance_id: tells the objects of a class apart, and is the same on all frames; or `WHOLE_CLASS`.
        mask: the outline, bool [H,W].
        box: a box around the object.
        points: the clicks.
        positive: whether each click lies on the object.
        stays_absent: whether an absent object remains absent until it is drawn again.
        mask_to_correct: a predicted mask, bool [H,W], that the clicks change only in their neighbourhood.
    """

    label: int
    instance_id: int = WHOLE_CLASS
    mask: Array | None = None
    box: Box | None = None
    points: tuple[Point, ...] = ()
    positive: tuple[bool, ...] = ()
    stays_absent: bool = False
    mask_to_correct: Array | None = None

    @property
    def track(self) -> Track:
        """Its class label and instance id."""
        return self.label, self.instance_id

    @property
    def has_instance_id(self) -> bool:
        """Whether it is for one particular object, and not for its whole class."""
        return self.instance_id != WHOLE_CLASS

    @property
    def is_prompt(self) -> bool:
        """Whether it is a box or clicks, which locate the object and leave its outline to the model."""
        return self.mask is None and (self.box is not None or bool(self.points))

    @property
    def is_present(self) -> bool:
        """Whether it shows an object: it is a prompt, or an outline with at least one pixel."""
        return self.is_prompt or (self.mask is not None and bool(self.mask.any()))

    @property
    def positive_points(self) -> list[Point]:
        """The clicks that lie on the object."""
        return [point for point, is_positive in zip(self.points, self.positive, strict=True) if is_positive]

    def is_redundant_with(self, marks: Iterable[ObjectMark]) -> bool:
        """Return whether it is a prompt for an object that one of these marks already outlines."""
        outlines = list_outlines(marks, self.label)
        if not self.is_prompt or not outlines:
            return False
        if self.mask_to_correct is not None:
            return any((outline & self.mask_to_correct).any() for outline in outlines)
        positive_points = self.positive_points
        if positive_points:
            return any(_is_near_mask(point, outline) for outline in outlines for point in positive_points)
        if self.box is not None:
            return any(_box_matches_component(self.box, outline) for outline in outlines)
        return True  # it has only negative clicks, which cannot point to another object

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


def list_outlines(marks: Iterable[ObjectMark], label: int) -> list[Array]:
    """Return the masks that these marks have of one class."""
    return [mark.mask for mark in marks if mark.label == label and mark.mask is not None]


def tracks_may_match(first: Track, second: Track) -> bool:
    """Return whether two tracks may be the same object. `WHOLE_CLASS` matches any object of its class."""
    first_label, first_id = first
    second_label, second_id = second
    return first_label == second_label and (first_id == second_id or WHOLE_CLASS in (first_id, second_id))


def _is_near_mask(point: Point, mask: Array) -> bool:
    x, y = point
    margin = _CLICK_TOLERANCE_PX
    return bool(_crop_box(mask, x - margin, y - margin, x + margin, y + margin).any())


def _box_matches_component(box: Box, mask: Array) -> bool:
    """Return whether a box and a connected component of a mask overlap in at least half of the smaller of the two."""
    components, num_components = ndimage.label(mask, np.ones((3, 3)))
    components_in_box = _crop_box(components, *box)
    box_area = max(components_in_box.size, 1)
    # The first bin is the background.
    component_areas = np.bincount(components.ravel(), minlength=num_components + 1)[1:]
    overlap_areas = np.bincount(components_in_box.ravel(), minlength=num_components + 1)[1:]
    return bool((2 * overlap_areas >= np.minimum(component_areas, box_area)).any())


def _crop_box(pixels: Array, left: float, top: float, right: float, bottom: float) -> Array:
    return pixels[max(round(top), 0) : round(bottom) + 1, max(round(left), 0) : round(right) + 1]
