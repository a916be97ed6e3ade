"""What each tool of the page does to the drawing of a frame.

The page has (0, 0) at the corner of the first pixel, and a `Mark` at its centre.
"""

import math
from dataclasses import dataclass, replace
from typing import Annotated, Literal

import msgspec

from medvid_annotate.drawings import Drawing, Mark
from medvid_annotate.layers import Layers, Size
from medvid_annotate.page.pixels import from_runs, stroke
from medvid_core.errors import DataError

_Coordinate = Annotated[float, msgspec.Meta(ge=-1e7, le=1e7)]


class Edit(msgspec.Struct):
    """One gesture, or the press of a button.

    Attributes:
        label: the chosen class, from 1.
        path: the click, two corners of the box, or the stroke.
        radius: of the brush.
        seen: label → the runs of the mask that the person was looking at; none for a class that was unlabelled.
        revision: that of the project when this was loaded.
        tab: tells the browser's tabs apart.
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
    """A frame before an edit.

    Attributes:
        own: what was drawn on it in this project.
        whole: that, together with what the user's own files have there.
        settled: the classes of which that leaves nothing to the model.
        layers: all its classes, drawn or the model's, as the page shows them.
        aspect: width over height of a pixel.
        classes: their number.
    """

    own: Drawing | None
    whole: Drawing | None
    settled: frozenset[int]
    layers: Layers
    aspect: float
    classes: int

    @property
    def size(self) -> Size:
        """Its height and width."""
        height, width = self.layers.picture.shape
        return height, width

    @property
    def outlined(self) -> set[int]:
        """The classes that have an outline or are settled, and have neither a box nor a click."""
        marks = self.whole.all_marks() if self.whole else ()
        hinted = {mark.label for mark in marks if mark.is_hint}
        return {mark.label for mark in marks if mark.mask is not None} - hinted | self.settled

    def after(self, edit: Edit) -> Drawing | None:
        """Return what takes the place of ``own``.

        Raises:
            DataError: the tool cannot be used like this.
        """
        if not {edit.label, *edit.seen} <= set(range(1, self.classes + 1)):
            raise DataError("There is no such class. Reload the page.")
        if len(edit.path) < {"inside": 1, "outside": 1, "brush": 1, "eraser": 1, "box": 2}.get(edit.tool, 0):
            raise DataError(f"The tool {edit.tool} needs a place on the frame.")
        if edit.tool == "accept":
            return self._accept(edit)
        if edit.tool == "clear":
            return self.own and self.own.limit_to(range(1, self.classes + 1)).without(edit.label)
        if edit.tool in ("inside", "outside", "box"):
            return self._prompted(edit)
        return self._paint(edit)

    def adds_to(self, edit: Edit) -> bool:
        """Whether an edit keeps all that is drawn, even what its author has not seen."""
        return edit.label in self.outlined if edit.tool in ("brush", "eraser") else edit.tool in ("inside", "outside")

    def _find_seen(self, edit: Edit) -> Layers:
        """Return the layers with the model's masks as the person saw them, since following may have changed them."""
        layers = self.layers
        for label, runs in edit.seen.items():
            if label in self.outlined or (not runs and label != edit.label):
                continue
            seen = from_runs(runs, self.size)
            layers = layers.erase(label, ~seen & (self.layers.picture == label))
            layers = layers.over(Layers.of_masks({label: seen}, self.size))
        return layers

    def _accept(self, edit: Edit) -> Drawing | None:
        """Settle the classes that the person saw, be it as absent. An unlabelled class stays as it is."""
        labels = {label for label, runs in edit.seen.items() if runs}
        if not labels:
            raise DataError("This frame has no mask to accept yet. Mark the object, or follow it from another frame.")
        if labels <= self.settled:
            return self.own
        return self._settle(self._find_seen(edit), labels - self.settled)

    def _paint(self, edit: Edit) -> Drawing:
        """Change the outline of one class. The brush covers other classes, and the eraser uncovers them."""
        layers = self._find_seen(edit)
        if edit.tool == "nothing":
            return self._settle(layers.erase(edit.label), {edit.label})
        touched = stroke(edit.path, edit.radius, self.size, self.aspect)
        if not touched.any():
            raise DataError("This stroke lies beside the frame.")
        apply = layers.erase if edit.tool == "eraser" else layers.paint
        return self._settle(apply(edit.label, touched), {edit.label})

    def _settle(self, layers: Layers, labels: set[int]) -> Drawing:
        """Outline some classes as these layers have them. The drawing is complete once that leaves no class open."""
        if len(labels | self.settled) == self.classes:
            objects = (self.whole or Drawing()).list_objects()
            untouched = tuple(mark for mark in objects if mark.label not in labels)
            return Drawing(untouched, layers.picture, covered=layers.stack[1:])
        own = (self.own or Drawing()).limit_to(range(1, self.classes + 1))
        return own.with_layers(layers, labels | own.find_outlined(self.classes))

    def _prompted(self, edit: Edit) -> Drawing:
        """Add a click to the nearest object of the class, or else let it correct the model's mask.

        A box goes to the object that it touches, or is a new one.
        """
        shown = self._find_seen(edit).find_whole(edit.label)
        if edit.label in self.outlined and shown.any():
            raise DataError(
                "This outline is drawn, so clicks do not replace it. Correct it with brush and eraser, or choose "
                '"Nothing here" to start again.'
            )
        marks = [mark for mark in (self.whole.marks if self.whole else ()) if mark.label == edit.label]
        (x, y), (u, v) = ((x - 0.5, y - 0.5) for x, y in (edit.path[0], edit.path[-1]))
        nearest = min((mark for mark in marks if mark.is_hint), key=lambda mark: _gap(mark, x, y, u, v), default=None)
        if edit.tool == "box":
            nearest = nearest if nearest and not _gap(nearest, x, y, u, v) else None
            new = replace(nearest or Mark(edit.label), box=(x, y, u, v), corrects=None)
        else:
            if nearest is None and edit.tool == "outside" and not shown.any():
                raise DataError("There is no outline yet. Click inside the object first, or drag a box around it.")
            new = nearest or Mark(edit.label, corrects=shown if shown.any() else None)
            new = replace(new, points=(*new.points, (x, y)), positive=(*new.positive, edit.tool == "inside"))
        # the mark of "Nothing here" stays, or the outline that it took away would come back from the user's file
        kept = [mark for mark in marks if mark is not nearest and (mark.is_present or not mark.object)]
        own = self.own or Drawing()
        others = (mark for mark in own.marks if mark.label != edit.label)
        return replace(own, marks=(*others, *kept, new))


def withdraw_click(drawing: Drawing, mark: Mark) -> Drawing | None:
    """Return a drawing without the last click of one of its marks; None if that was all."""
    marks = list(drawing.marks)
    if len(mark.points) > 1:
        marks[marks.index(mark)] = replace(mark, points=mark.points[:-1], positive=mark.positive[:-1])
    else:
        marks.remove(mark)
    return replace(drawing, marks=tuple(marks)) if marks or drawing.mask is not None else None


def _gap(mark: Mark, left: float, top: float, right: float, bottom: float) -> float:
    """Return the distance from a rectangle to the one around the box and the inside clicks of a mark."""
    inside = [point for point, positive in zip(mark.points, mark.positive, strict=True) if positive]
    xs, ys = zip(*([*inside, *((mark.box[:2], mark.box[2:]) if mark.box else ())] or mark.points), strict=True)
    return math.hypot(max(min(xs) - right, left - max(xs), 0), max(min(ys) - bottom, top - max(ys), 0))
