"""The manual annotation of one frame, called a *drawing*.

A `Drawing` has a label map of all classes, or one *mark* (`ObjectMark`) for each object. A mark is an *outline* (a
binary mask), a *prompt* (a box or clicks, from which SAM 2 finds the outline), or says that the object is absent::

    Drawing(label_map=label_map)                                   # complete: all else is background
    Drawing((ObjectMark(1, mask=outline),))                        # class 1 is outlined, all others are unknown
    Drawing((ObjectMark(1, box=(10, 20, 50, 60)), ObjectMark(2)))  # SAM 2 must outline class 1; class 2 is absent

A class is *absent* if the annotator marked it as not visible, and *unknown* if they did not annotate it at all.

A drawing with a label map may have marks too, for what the map cannot express: prompts, and objects with instance ids.
In a label map, 0 is the background, and `UNLABELLED` is the value of the pixels that training ignores.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np

from medvid_annotate.drawings.marks import ObjectMark
from medvid_annotate.layers import Size, list_labels
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError


@dataclass(frozen=True, eq=False)
class Drawing:
    """The manual annotation of one frame.

    Attributes:
        marks: single objects, from the back to the front.
        label_map: the visible class of each pixel, uint8 [H,W]. It annotates every class: all zero means that all are
            absent.
        ignored: the pixels that are to stay unlabelled, bool [H,W]. It is used only if there is no ``label_map``.
        hidden_layers: label maps of the classes that lie below the visible one, where outlines overlap.
    """

    marks: tuple[ObjectMark, ...] = ()
    label_map: Array | None = None
    ignored: Array | None = None
    hidden_layers: tuple[Array, ...] = ()

    # -- What it annotates ---------------------------------------------------------------------------------------------

    @property
    def prompted_labels(self) -> set[int]:
        """The classes that have a box or clicks."""
        return {mark.label for mark in self.marks if mark.is_prompt}

    @property
    def is_complete(self) -> bool:
        """Whether it leaves nothing to the model."""
        return self.label_map is not None and not self.prompted_labels

    def find_unknown(self, labels: Iterable[int]) -> list[int]:
        """Return those of the given classes that it does not annotate, not even as absent."""
        if self.label_map is not None:  # a label map annotates every class
            return []
        annotated_labels = {mark.label for mark in self.marks}
        return [label for label in labels if label not in annotated_labels]

    def find_outlined_or_absent(self, num_classes: int) -> set[int]:
        """Return the classes that it outlines or marks absent, without boxes or clicks that need the model."""
        labels = set(range(1, num_classes + 1))
        return labels.difference(self.find_unknown(labels), self.prompted_labels)

    def find_ignored(self) -> Array | None:
        """Return the pixels that are to stay unlabelled, bool [H,W]; None if there are none."""
        ignored = self.ignored if self.label_map is None else (self.label_map == UNLABELLED)
        if ignored is None or not ignored.any():
            return None
        return ignored

    # -- The drawing as marks ------------------------------------------------------------------------------------------

    def all_marks(self) -> tuple[ObjectMark, ...]:
        """Return the marks, preceded by an outline of each class that only the label map shows."""
        if self.label_map is None:
            return self.marks
        outlined_labels = {mark.label for mark in self.marks if mark.mask is not None}
        labels = [label for label in list_labels(self.label_map) if label not in (0, UNLABELLED, *outlined_labels)]
        outlines_from_map = [ObjectMark(label, mask=self.label_map == label) for label in labels]
        return (*outlines_from_map, *self.marks)

    def list_instance_marks(self) -> tuple[ObjectMark, ...]:
        """Return the marks of the classes that use instance ids, which a label map cannot represent.

        Of such a class, only an empty mark without an id is left out.
        """
        labels_with_ids = {mark.label for mark in self.marks if mark.has_instance_id}
        marks = [mark for mark in self.marks if mark.label in labels_with_ids]
        return tuple(mark for mark in marks if mark.has_instance_id or mark.is_present)

    def convert_to_marks(self, labels: Iterable[int]) -> Drawing:
        """Replace the label map by marks. Of the classes that it does not show, only ``labels`` are marked absent.

        With the labels 1 and 2, a label map that shows only class 1 becomes ``ObjectMark(1, mask=…), ObjectMark(2)``.
        Class 3 is then unknown.
        """
        if self.label_map is None:
            return self
        foreground = find_foreground(self.label_map)  # an imported file may have drawn background over an outline
        marks = [mark if mark.mask is None else replace(mark, mask=mark.mask & foreground) for mark in self.all_marks()]
        # A class whose outlines all have instance ids gets an empty mark too, which means "no other objects".
        needs_no_empty_mark = {mark.label for mark in marks if mark.is_prompt or not mark.has_instance_id}
        empty_marks = [ObjectMark(label) for label in labels if label not in needs_no_empty_mark]
        return Drawing((*marks, *empty_marks), ignored=self.find_ignored(), hidden_layers=self.hidden_layers)

    # -- Validation ----------------------------------------------------------------------------------------------------

    def check(self, size: Size, num_classes: int, location: str) -> None:
        """Check that the drawing fits the frame size and the number of classes.

        Raises:
            DataError: it does not; the message begins with ``location``.
        """
        if self.label_map is None and not self.marks:
            raise DataError(f"{location}: the drawing is empty. Give a mask, a box or clicks.")
        self._check_mask_sizes(size, location)
        self._check_labels(num_classes, location)
        for mark in self.marks:
            mark.check(size, location)

    def _check_mask_sizes(self, size: Size, location: str) -> None:
        height, width = size
        mark_masks = [mask for mark in self.marks for mask in (mark.mask, mark.mask_to_correct)]
        for mask in (self.label_map, *self.hidden_layers, *mark_masks):
            if mask is not None and mask.shape != size:
                shape = " x ".join(map(str, reversed(mask.shape)))
                raise DataError(f"{location}: the mask has {shape} pixels, the frame {width} x {height}.")

    def _check_labels(self, num_classes: int, location: str) -> None:
        used_labels = {mark.label for mark in self.marks}
        if self.label_map is not None:
            used_labels |= set(np.unique(self.label_map[self.label_map != 0]).tolist()) - {UNLABELLED}
        invalid_labels = used_labels - set(range(1, num_classes + 1))
        if invalid_labels:
            raise DataError(
                f"{location}: there is no class {min(invalid_labels)}, as there are {num_classes}. Add it first."
            )


def find_foreground(label_map: Array) -> Array:
    """Return the pixels of a label map that are neither background nor unlabelled, bool [H,W]."""
    foreground: Array = (label_map > 0) & (label_map != UNLABELLED)
    return foreground
