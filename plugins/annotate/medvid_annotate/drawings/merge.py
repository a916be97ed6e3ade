"""Merge two drawings of the same frame, such as a user's correction and an imported annotation.

A *drawing* is the manual annotation of a frame. It has a label map of all classes, or a *mark* for each object: an
*outline* (a binary mask), a *prompt* (a box or clicks), or an *absence* (the object is not visible).
"""

from collections.abc import Collection, Iterable
from dataclasses import replace

import numpy as np

from medvid_annotate.drawings.drawing import Drawing, find_foreground
from medvid_annotate.drawings.marks import ObjectMark, list_outlines, tracks_may_match
from medvid_core.arrays import Array


def merge_drawings(upper: Drawing, lower: Drawing) -> Drawing:
    """Merge one drawing over another, object by object.

    =================  =================  ===========================================================
    upper              lower              result
    =================  =================  ===========================================================
    nothing            anything           the lower mark
    outline or absent  anything           the upper mark
    box or clicks      box, clicks, none  the upper mark
    box or clicks      outline            the outline, and the upper mark if it is on another object
    =================  =================  ===========================================================

    An upper drawing with a label map hides the lower one entirely. If it adds nothing, ``lower`` itself is returned.
    """
    if upper.label_map is not None:
        return upper
    lower_marks = lower.all_marks()

    # An upper outline or absence replaces the lower outline of its object.
    upper_outlines_and_absences = [mark for mark in upper.marks if not mark.is_prompt]
    lower_outlines = [mark for mark in lower_marks if mark.mask is not None]
    kept_lower_outlines = [mark for mark in lower_outlines if not _has_same_object(upper_outlines_and_absences, mark)]

    # An upper prompt is dropped if a remaining lower outline already shows its object.
    kept_upper_marks = [mark for mark in upper.marks if not mark.is_redundant_with(kept_lower_outlines)]
    if not kept_upper_marks:
        return lower

    # Any other lower mark stays unless an upper mark is for the same object.
    kept_lower_marks = [
        mark for mark in lower_marks if mark in kept_lower_outlines or not _has_same_object(kept_upper_marks, mark)
    ]
    return Drawing(
        marks=(*kept_lower_marks, *kept_upper_marks),
        ignored=lower.ignored if upper.ignored is None else upper.ignored,
        hidden_layers=tuple(_trim_layer(layer, kept_upper_marks, kept_lower_marks) for layer in upper.hidden_layers),
    )


def _has_same_object(marks: Iterable[ObjectMark], other: ObjectMark) -> bool:
    return any(tracks_may_match(mark.track, other.track) for mark in marks)


def _trim_layer(layer: Array, upper_marks: Iterable[ObjectMark], lower_marks: Collection[ObjectMark]) -> Array:
    """Return a hidden layer of the upper drawing, with the classes of the lower drawing trimmed to their outlines.

    A hidden layer is a label map of overlapped classes. It may contain a class that the upper drawing does not
    annotate, only to record whether that class lies above or below the others.
    """
    layer = layer.copy()
    lower_labels = {mark.label for mark in lower_marks if not mark.is_prompt}
    upper_labels = {mark.label for mark in upper_marks}
    for label in lower_labels - upper_labels:
        outlined_pixels = np.any(list_outlines(lower_marks, label), axis=0)
        layer[(layer == label) & ~outlined_pixels] = 0
    return layer


def replace_prompts_with_outlines(drawing: Drawing, outlines_from: Drawing) -> Drawing:
    """Return a drawing in which the classes that have a prompt get the outlines of another drawing.

    The outlines fill only background and unlabelled pixels. A drawing without a label map is returned unchanged.
    """
    prompted_labels = drawing.prompted_labels
    outlines = [mark for mark in outlines_from.all_marks() if mark.mask is not None and mark.label in prompted_labels]
    if drawing.label_map is None or not outlines:
        return drawing
    label_map = drawing.label_map.copy()
    is_free = ~find_foreground(drawing.label_map)
    for mark in outlines:
        label_map[np.logical_and(np.asarray(mark.mask), is_free)] = mark.label
    remaining_marks = [mark for mark in drawing.all_marks() if not mark.is_redundant_with(outlines)]
    return replace(drawing, marks=(*outlines, *remaining_marks), label_map=label_map)
