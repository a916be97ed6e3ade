"""The editing tools of the page: how a click, a box, a stroke or a button changes the drawing of a frame.

`Editor` builds a `Canvas` with the present state of the frame, and `Canvas.apply_edit` returns the new `Drawing`.
A *drawing* is the manual annotation of a frame. It has a *mark* for each object: an *outline* (a binary mask), a
*prompt* (a box or clicks, from which SAM 2 finds the outline), or an empty mark, which says that the object is absent.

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
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import msgspec

from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.drawings.layering import remove_class, replace_outlines
from medvid_annotate.drawings.marks import Box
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
        seen: by label, the run-length encoding of the mask that the page displayed. The list is empty if the class had
            no mask at all, not even a blank one.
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
        merged_drawing: the ``project_drawing``, merged with the annotation in the user's source files.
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
    def all_labels(self) -> range:
        """The labels of the project's classes."""
        return range(1, self.num_classes + 1)

    @property
    def outlined(self) -> set[int]:
        """The classes whose displayed masks are manual: the settled ones, and those with outlines but no prompt."""
        drawing = self.merged_drawing or Drawing()
        labels_with_outline = {mark.label for mark in drawing.all_marks() if mark.mask is not None}
        return (labels_with_outline - drawing.prompted_labels) | self.settled

    def apply_edit(self, edit: Edit) -> Drawing | None:
        """Return the project's drawing of the frame after an edit; None if nothing is left.

        Raises:
            DataError: the tool cannot be used like this.
        """
        if not {edit.label, *edit.seen}.issubset(self.all_labels):
            raise DataError("There is no such class. Reload the page.")
        if len(edit.path) < _MIN_PATH_POINTS.get(edit.tool, 0):
            raise DataError(f"The tool {edit.tool} needs a position on the frame.")
        match edit.tool:
            case "inside" | "outside" | "box":
                return self._add_prompt(edit)
            case "nothing":
                return self._mark_absent(edit)
            case "clear":
                return self._clear(edit)
            case "accept":
                return self._accept(edit)
            case _:
                return self._paint(edit)

    def is_additive(self, edit: Edit) -> bool:
        """Return whether an edit preserves all that is drawn, so that it cannot conflict with another tab's edit."""
        if edit.tool in ("brush", "eraser"):
            return edit.label in self.outlined
        return edit.tool in ("inside", "outside")

    # -- The tools -----------------------------------------------------------------------------------------------------

    def _add_prompt(self, edit: Edit) -> Drawing:
        """Add a box or a click to one of the class's prompts, or start a new prompt with it."""
        displayed_mask = self._restore_displayed_masks(edit).find_full_mask(edit.label)
        if edit.label in self.outlined and displayed_mask.any():
            raise DataError(
                "This outline is drawn, so clicks do not replace it. Correct it with brush and eraser, or choose "
                '"Nothing here" to start again.'
            )
        class_marks = [mark for mark in (self.merged_drawing or Drawing()).marks if mark.label == edit.label]
        rectangle = _find_rectangle(edit)
        old_prompt = _find_prompt_to_change(class_marks, rectangle, must_touch=edit.tool == "box")
        if edit.tool == "box":
            new_prompt = replace(old_prompt or ObjectMark(edit.label), box=rectangle, mask_to_correct=None)
        else:
            x, y, _, _ = rectangle
            clicked_mark = old_prompt or _start_clicked_mark(edit, displayed_mask)
            new_prompt = _add_click(clicked_mark, (x, y), is_positive=edit.tool == "inside")

        # The empty mark of "Nothing here", which has no instance id, is kept. Without it, the outline that it hides
        # would come back from the user's source files.
        other_marks = [mark for mark in class_marks if mark is not old_prompt]
        kept_marks = [mark for mark in other_marks if mark.is_present or not mark.has_instance_id]
        drawing = self.project_drawing or Drawing()
        marks_of_other_classes = [mark for mark in drawing.marks if mark.label != edit.label]
        return replace(drawing, marks=(*marks_of_other_classes, *kept_marks, new_prompt))

    def _paint(self, edit: Edit) -> Drawing:
        """Change the outline of one class. The brush covers other classes, and the eraser uncovers them."""
        layers = self._restore_displayed_masks(edit)
        stroke = rasterise_stroke(edit.path, edit.radius, self.size, self.aspect)
        if not stroke.any():
            raise DataError("This stroke lies beside the frame.")
        layers = layers.erase(edit.label, stroke) if edit.tool == "eraser" else layers.paint(edit.label, stroke)
        return self._outline_classes(layers, {edit.label})

    def _mark_absent(self, edit: Edit) -> Drawing:
        layers = self._restore_displayed_masks(edit).erase(edit.label)
        return self._outline_classes(layers, {edit.label})

    def _clear(self, edit: Edit) -> Drawing | None:
        if self.project_drawing is None:
            return None
        return remove_class(self.project_drawing.convert_to_marks(self.all_labels), edit.label)

    def _accept(self, edit: Edit) -> Drawing | None:
        """Accept the displayed masks, even blank ones, as manual annotations. A class without a mask stays as it is."""
        displayed_labels = {label for label, runs in edit.seen.items() if runs}
        if not displayed_labels:
            raise DataError("This frame has no mask to accept yet. Mark the object, or follow it from another frame.")
        predicted_labels = displayed_labels - self.settled
        if not predicted_labels:
            return self.project_drawing
        return self._outline_classes(self._restore_displayed_masks(edit), predicted_labels)

    # -- Steps that the tools share ------------------------------------------------------------------------------------

    def _restore_displayed_masks(self, edit: Edit) -> ClassLayers:
        """Return the layers with the predicted masks as the page displayed them; propagation may have changed them."""
        layers = self.layers
        for label, runs in edit.seen.items():
            is_other_class_without_mask = not runs and label != edit.label
            if label in self.outlined or is_other_class_without_mask:
                continue
            displayed_mask = from_runs(runs, self.size)
            gained_since = (self.layers.label_map == label) & ~displayed_mask
            layers = layers.erase(label, gained_since)
            # The pixels that the class has lost since come back below the other classes.
            layers = layers.merge_over(ClassLayers.from_masks({label: displayed_mask}, self.size))
        return layers

    def _outline_classes(self, layers: ClassLayers, labels: set[int]) -> Drawing:
        """Return the project's drawing in which the masks that ``layers`` has of ``labels`` are manual outlines."""
        settles_all_classes = len(labels | self.settled) == self.num_classes
        if settles_all_classes:  # one label map then annotates the frame, and marks are needed only for instance ids
            instance_marks = (self.merged_drawing or Drawing()).list_instance_marks()
            unchanged_marks = tuple(mark for mark in instance_marks if mark.label not in labels)
            return Drawing(unchanged_marks, layers.label_map, hidden_layers=layers.stack[1:])
        drawing = (self.project_drawing or Drawing()).convert_to_marks(self.all_labels)
        # The earlier outlines are taken from the layers too, since the edit may have covered or uncovered them.
        return replace_outlines(drawing, layers, labels | drawing.find_outlined_or_absent(self.num_classes))


def _find_rectangle(edit: Edit) -> Box:
    """Return the two ends of a gesture in the coordinates of a mark. For a click, both corners are the same."""
    left, top = edit.path[0]
    right, bottom = edit.path[-1]
    return left - 0.5, top - 0.5, right - 0.5, bottom - 0.5


def _find_prompt_to_change(marks: Sequence[ObjectMark], rectangle: Box, must_touch: bool) -> ObjectMark | None:
    """Return the prompt that is nearest to a gesture; None if the gesture marks a new object."""
    prompts = [mark for mark in marks if mark.is_prompt]
    if not prompts:
        return None
    nearest = min(prompts, key=lambda prompt: _measure_distance(prompt, rectangle))
    if must_touch and _measure_distance(nearest, rectangle) > 0:
        return None
    return nearest


def _measure_distance(prompt: ObjectMark, rectangle: Box) -> float:
    """Return the distance from a rectangle to the bounding box of a prompt's box and positive clicks."""
    points = prompt.positive_points
    if prompt.box:
        points += [prompt.box[:2], prompt.box[2:]]
    if not points:  # it has only negative clicks
        points = list(prompt.points)
    xs, ys = zip(*points, strict=True)
    left, top, right, bottom = rectangle
    horizontal_gap = max(min(xs) - right, left - max(xs), 0)
    vertical_gap = max(min(ys) - bottom, top - max(ys), 0)
    return math.hypot(horizontal_gap, vertical_gap)


def _start_clicked_mark(edit: Edit, displayed_mask: Array) -> ObjectMark:
    """Return an empty mark for the first click on a class. It corrects the displayed mask, if there is one."""
    if displayed_mask.any():
        return ObjectMark(edit.label, mask_to_correct=displayed_mask)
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
    if not marks and drawing.label_map is None:
        return None
    return replace(drawing, marks=tuple(marks))
