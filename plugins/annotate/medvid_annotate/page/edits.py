"""The editing tools of the page: how a click, a box, a stroke or a button changes the drawing of a frame.

`Editor` builds a `Canvas` with the present state of the frame, and `Canvas.apply_edit` returns the new `Drawing`.

================  ==============================================================================
tool              effect on the chosen class
================  ==============================================================================
inside, outside   adds a positive or a negative click, from which SAM 2 finds the outline
box               adds a box around an object, or replaces its box
brush, eraser     changes the displayed mask, which thereby becomes a manual outline
nothing           marks the class as absent from the frame
clear             removes what was drawn for it in this project
accept            turns the displayed predictions, of all classes, into manual outlines
================  ==============================================================================

The page has (0, 0) at the corner of the first pixel, whereas an `ObjectMark` has it at that pixel's centre.
"""

import math
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import msgspec

from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.page.pixels import from_runs, rasterise_stroke
from medvid_core.arrays import Array
from medvid_core.errors import DataError

_Coordinate = Annotated[float, msgspec.Meta(ge=-1e7, le=1e7)]
_MIN_PATH_POINTS = {"inside": 1, "outside": 1, "brush": 1, "eraser": 1, "box": 2}


class Edit(msgspec.Struct):
    """One gesture, or the press of a button.

    Attributes:
        tool: what was done; see the table at the top of this module.
        label: the chosen class, from 1.
        path: the click, two corners of the box, or the stroke.
        radius: of the brush.
        seen: label → the run lengths of the mask that the page displayed; empty for a class that was unlabelled.
        revision: the project's revision when the page loaded this frame.
        tab: identifies the browser tab.
    """

    tool: Literal["inside", "outside", "box", "brush", "eraser", "nothing", "accept", "clear"]
    label: int
    path: list[tuple[_Coordinate, _Coordinate]] = []
    radius: Annotated[float, msgspec.Meta(gt=0, le=1000)] = 1.0
    seen: dict[int, list[int]] = {}
    revision: int = 0
    tab: str = ""


@dataclass(frozen=True)
class Canvas:
    """The state of a frame before an edit.

    Attributes:
        project_drawing: what was drawn on it in this project.
        merged_drawing: that, merged with the annotation in the user's source files.
        settled: the classes that are outlined or marked absent, so that they need no prediction.
        layers: all its classes, manual or predicted, as the page shows them.
        aspect: width over height of a pixel.
        num_classes: the number of classes in the project.
    """

    project_drawing: Drawing | None
    merged_drawing: Drawing | None
    settled: frozenset[int]
    layers: ClassLayers
    aspect: float
    num_classes: int

    @property
    def size(self) -> Size:
        """Its height and width."""
        height, width = self.layers.label_map.shape
        return height, width

    @property
    def outlined(self) -> set[int]:
        """The classes that have an outline or are settled, and have neither a box nor a click."""
        marks = self.merged_drawing.all_marks() if self.merged_drawing else ()
        prompted_labels = {mark.label for mark in marks if mark.is_prompt}
        return ({mark.label for mark in marks if mark.mask is not None} - prompted_labels) | self.settled

    def apply_edit(self, edit: Edit) -> Drawing | None:
        """Return the project's drawing of the frame after an edit; None if nothing is left.

        Raises:
            DataError: the tool cannot be used like this.
        """
        if not {edit.label, *edit.seen} <= set(range(1, self.num_classes + 1)):
            raise DataError("There is no such class. Reload the page.")
        if len(edit.path) < _MIN_PATH_POINTS.get(edit.tool, 0):
            raise DataError(f"The tool {edit.tool} needs a position on the frame.")
        if edit.tool == "accept":
            return self._accept(edit)
        if edit.tool == "clear":
            if self.project_drawing is None:
                return None
            return self.project_drawing.convert_to_marks(range(1, self.num_classes + 1)).without(edit.label)
        if edit.tool in ("inside", "outside", "box"):
            return self._add_prompt(edit)
        return self._paint(edit)

    def is_additive(self, edit: Edit) -> bool:
        """Return whether an edit preserves all that is drawn, so that it cannot conflict with another tab's edit."""
        if edit.tool in ("brush", "eraser"):
            return edit.label in self.outlined
        return edit.tool in ("inside", "outside")

    def _restore_displayed_masks(self, edit: Edit) -> ClassLayers:
        """Return the layers with the predicted masks as the page displayed them; propagation may have changed them."""
        layers = self.layers
        for label, runs in edit.seen.items():
            is_other_unlabelled_class = not runs and label != edit.label
            if label in self.outlined or is_other_unlabelled_class:
                continue
            seen = from_runs(runs, self.size)
            layers = layers.erase(label, ~seen & (self.layers.label_map == label))
            layers = layers.merge_over(ClassLayers.from_masks({label: seen}, self.size))
        return layers

    def _accept(self, edit: Edit) -> Drawing | None:
        """Accept the displayed masks, even empty ones, as manual annotations. An unlabelled class stays as it is."""
        labels = {label for label, runs in edit.seen.items() if runs}
        if not labels:
            raise DataError("This frame has no mask to accept yet. Mark the object, or follow it from another frame.")
        if labels <= self.settled:
            return self.project_drawing
        return self._outline_classes(self._restore_displayed_masks(edit), labels - self.settled)

    def _paint(self, edit: Edit) -> Drawing:
        """Change the outline of one class. The brush covers other classes, and the eraser uncovers them."""
        layers = self._restore_displayed_masks(edit)
        if edit.tool == "nothing":
            return self._outline_classes(layers.erase(edit.label), {edit.label})
        stroke_mask = rasterise_stroke(edit.path, edit.radius, self.size, self.aspect)
        if not stroke_mask.any():
            raise DataError("This stroke lies beside the frame.")
        apply = layers.erase if edit.tool == "eraser" else layers.paint
        return self._outline_classes(apply(edit.label, stroke_mask), {edit.label})

    def _outline_classes(self, layers: ClassLayers, labels: set[int]) -> Drawing:
        """Return a drawing with these layers' outlines of ``labels``. It is complete once every class is settled."""
        if len(labels | self.settled) == self.num_classes:
            objects = (self.merged_drawing or Drawing()).list_instance_marks()
            untouched = tuple(mark for mark in objects if mark.label not in labels)
            return Drawing(untouched, layers.label_map, covered=layers.stack[1:])
        drawing = (self.project_drawing or Drawing()).convert_to_marks(range(1, self.num_classes + 1))
        return drawing.with_layers(layers, labels | drawing.find_outlined_or_absent(self.num_classes))

    def _add_prompt(self, edit: Edit) -> Drawing:
        """Add a click to the nearest object of the class, or else let it correct the model's mask.

        A box goes to the object that it touches, or is a new one.
        """
        current_mask = self._restore_displayed_masks(edit).find_full_mask(edit.label)
        if edit.label in self.outlined and current_mask.any():
            raise DataError(
                "This outline is drawn, so clicks do not replace it. Correct it with brush and eraser, or choose "
                '"Nothing here" to start again.'
            )
        all_marks = self.merged_drawing.marks if self.merged_drawing else ()
        marks = [mark for mark in all_marks if mark.label == edit.label]
        # The gesture's rectangle in the coordinates of a mark. For a click, both corners are the same.
        x, y = (coordinate - 0.5 for coordinate in edit.path[0])
        end_x, end_y = (coordinate - 0.5 for coordinate in edit.path[-1])
        box = (x, y, end_x, end_y)
        prompts = [mark for mark in marks if mark.is_prompt]
        nearest = min(prompts, key=lambda mark: _measure_distance(mark, *box), default=None)
        if edit.tool == "box":
            if nearest and _measure_distance(nearest, *box) > 0:
                nearest = None  # a box that does not touch the nearest object marks a new one
            new_mark = replace(nearest or ObjectMark(edit.label), box=box, corrects=None)
        else:
            new_mark = _add_click(nearest or _start_clicked_mark(edit, current_mask), (x, y), edit.tool == "inside")
        # The empty mark of "Nothing here" is kept. Without it, the outline that it hides would come back from the
        # user's source files.
        other_marks = [mark for mark in marks if mark is not nearest and (mark.is_present or not mark.object)]
        drawing = self.project_drawing or Drawing()
        other_classes = (mark for mark in drawing.marks if mark.label != edit.label)
        return replace(drawing, marks=(*other_classes, *other_marks, new_mark))


def _start_clicked_mark(edit: Edit, current_mask: Array) -> ObjectMark:
    """Return an empty mark for the first click on a class. It corrects the displayed mask, if there is one."""
    if current_mask.any():
        return ObjectMark(edit.label, corrects=current_mask)
    if edit.tool == "outside":
        raise DataError("There is no outline yet. Click inside the object first, or drag a box around it.")
    return ObjectMark(edit.label)


def _add_click(mark: ObjectMark, point: tuple[float, float], is_positive: bool) -> ObjectMark:
    return replace(mark, points=(*mark.points, point), positive=(*mark.positive, is_positive))


def withdraw_click(drawing: Drawing, mark: ObjectMark) -> Drawing | None:
    """Return a drawing without the last click of one of its marks; None if that was all."""
    marks = list(drawing.marks)
    if len(mark.points) > 1:
        marks[marks.index(mark)] = replace(mark, points=mark.points[:-1], positive=mark.positive[:-1])
    else:
        marks.remove(mark)
    return replace(drawing, marks=tuple(marks)) if marks or drawing.mask is not None else None


def _measure_distance(mark: ObjectMark, left: float, top: float, right: float, bottom: float) -> float:
    """Return the distance from a rectangle to the bounding box of a mark's box and positive clicks."""
    points = [point for point, positive in zip(mark.points, mark.positive, strict=True) if positive]
    if mark.box:
        points += [mark.box[:2], mark.box[2:]]
    xs, ys = zip(*(points or mark.points), strict=True)
    return math.hypot(max(min(xs) - right, left - max(xs), 0), max(min(ys) - bottom, top - max(ys), 0))
