"""Convert and change a drawing without losing the pixels that an overlapping class hides.

A *drawing* is the manual annotation of a frame. It has a label map of all classes, or a *mark* for each object: an
outline (a binary mask), a box, clicks, or "absent".

A label map shows only the top class of each pixel. A *stack* is a list of label maps, uint8 [H,W], from top to bottom,
and `ClassLayers` is a stack together with the set of classes that it annotates. For a row of five pixels in which
class 2 is painted over class 1::

    visible label map    0 1 2 2 0
    hidden layer         0 0 1 0 0

`pack_stack` moves the classes of each pixel up over the background, and removes duplicates. So of its arguments, the
first that has a class in a pixel is visible there.
"""

from collections.abc import Collection
from dataclasses import replace

import numpy as np

from medvid_annotate.drawings.drawing import Drawing, find_foreground
from medvid_annotate.drawings.marks import WHOLE_CLASS, ObjectMark, list_outlines
from medvid_annotate.layers import ClassLayers, Size, list_labels, pack_stack
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED

_MAX_CLASSES = UNLABELLED - 1


# -- From a drawing to layers ------------------------------------------------------------------------------------------


def build_layer_stack(drawing: Drawing, size: Size) -> list[Array]:
    """Return the stack of a drawing's label map, outlines and hidden layers."""
    front_to_back = reversed(drawing.marks)
    outline_layers = [mark.mask * np.uint8(mark.label) for mark in front_to_back if mark.mask is not None]
    if drawing.label_map is not None:
        foreground = find_foreground(drawing.label_map)  # the label map's background erases the outlines
        trimmed_outlines = [layer * foreground for layer in outline_layers]
        return pack_stack([drawing.label_map, *drawing.hidden_layers, *trimmed_outlines])

    visible, *lower_outlines = pack_stack([np.zeros(size, np.uint8), *outline_layers])
    stack = [visible, *drawing.hidden_layers, *lower_outlines]
    if drawing.ignored is not None:
        stack.append(drawing.ignored * np.uint8(UNLABELLED))
    return pack_stack(stack)


def convert_to_layers(drawing: Drawing, size: Size, also_annotated: Collection[int]) -> ClassLayers:
    """Return a drawing's layers. They annotate the classes that have an outline, and those in ``also_annotated``."""
    outlined_labels = {mark.label for mark in drawing.all_marks() if mark.mask is not None}
    return ClassLayers(frozenset(outlined_labels.union(also_annotated)), tuple(build_layer_stack(drawing, size)))


def complete_drawing(drawing: Drawing, num_classes: int, size: Size) -> Drawing:
    """Give a drawing a label map if its marks outline every class or mark it absent; else return it unchanged."""
    if drawing.label_map is not None:
        return drawing
    unknown_labels = drawing.find_unknown(range(1, num_classes + 1))
    if unknown_labels or drawing.prompted_labels:
        return drawing
    visible, *hidden = build_layer_stack(drawing, size)
    return Drawing(drawing.list_instance_marks(), label_map=visible, hidden_layers=tuple(hidden))


# -- From layers to marks ----------------------------------------------------------------------------------------------


def replace_outlines(drawing: Drawing, layers: ClassLayers, labels: Collection[int]) -> Drawing:
    """Return a drawing whose outlines of ``labels`` come from ``layers``. The marks of other classes are kept."""
    other_marks = [mark for mark in drawing.marks if mark.label not in labels]
    visible, *hidden = layers.select_in_order(labels).stack
    new_marks = [ObjectMark(label, mask=_find_pixels(visible, label)) for label in sorted(labels)]
    if hidden:
        # Where another class lies on top of a new outline, keep its label too, so that their order is not lost.
        has_hidden_class = hidden[0] > 0
        is_other_class_on_top = ~np.isin(visible, list(labels)) & has_hidden_class
        hidden = pack_stack([visible * is_other_class_on_top, *hidden])
    return Drawing((*other_marks, *new_marks), ignored=_find_pixels(visible, UNLABELLED), hidden_layers=tuple(hidden))


def _find_pixels(label_map: Array, label: int) -> Array | None:
    """Return the pixels that have a label, bool [H,W]; None if there are none."""
    return (label_map == label) if label in label_map else None


def list_marks_with_hidden_pixels(drawing: Drawing) -> list[ObjectMark]:
    """Return all marks of a drawing, with each outline extended by its pixels that another class covers."""
    marks = list(drawing.all_marks())
    if not drawing.hidden_layers:
        return marks
    hidden = ClassLayers.from_stack(labels=(), stack=drawing.hidden_layers)
    hidden_labels = {label for layer in drawing.hidden_layers for label in list_labels(layer)}
    for label in sorted(hidden_labels & drawing.find_outlined_or_absent(_MAX_CLASSES)):
        outlined_pixels = np.any(list_outlines(marks, label), axis=0)
        missing_pixels = hidden.find_full_mask(label) & ~outlined_pixels
        if missing_pixels.any():
            marks = _extend_class_mark(marks, label, missing_pixels)
    return marks


def _extend_class_mark(marks: list[ObjectMark], label: int, pixels: Array) -> list[ObjectMark]:
    """Return the marks with pixels added to a class's mark without an instance id, which is created if necessary."""
    for index, mark in enumerate(marks):
        if mark.track == (label, WHOLE_CLASS):
            extended = ObjectMark(label, mask=pixels if mark.mask is None else mark.mask | pixels)
            return [*marks[:index], extended, *marks[index + 1 :]]
    return [*marks, ObjectMark(label, mask=pixels)]


# -- Changing labels ---------------------------------------------------------------------------------------------------


def renumber_drawing(drawing: Drawing, label_mapping: Array) -> Drawing | None:
    """Map each label n to ``label_mapping[n]``, and drop the classes that are mapped to 0. None if nothing is left."""
    kept_marks = [mark for mark in drawing.marks if label_mapping[mark.label] != 0]
    if drawing.label_map is None and not kept_marks:
        return None
    marks = tuple(replace(mark, label=int(label_mapping[mark.label])) for mark in kept_marks)
    label_map = None if drawing.label_map is None else label_mapping[drawing.label_map]
    renumbered = Drawing(marks, label_map, drawing.ignored)
    if not drawing.hidden_layers:
        return renumbered

    # A dropped class uncovers what lay below it, so the visible pixels are taken from the renumbered stack.
    old_stack = build_layer_stack(drawing, size=drawing.hidden_layers[0].shape)
    layers = ClassLayers.from_stack(labels=(), stack=old_stack).renumber(label_mapping)
    if drawing.label_map is None:
        return replace_outlines(renumbered, layers, renumbered.find_outlined_or_absent(_MAX_CLASSES))
    return replace(renumbered, label_map=layers.label_map, hidden_layers=layers.stack[1:])


def remove_class(drawing: Drawing, label: int) -> Drawing | None:
    """Remove a class from a drawing without a label map, as if nobody had annotated it. None if nothing is left."""
    label_mapping = np.arange(256, dtype=np.uint8)
    label_mapping[label] = 0
    return renumber_drawing(drawing, label_mapping)
