"""Hashes of manual annotations. They are stored and name cache files, so their inputs must not change."""

from medvid.system.hashes import hash_value
from medvid_annotate.drawings.drawing import Drawing
from medvid_annotate.drawings.marks import ObjectMark


def hash_prompt(mark: ObjectMark) -> str:
    """Return a hash of what SAM 2 is given for a mark, which does not depend on its class."""
    return hash_value([mark.has_instance_id, mark.mask, mark.box, mark.points, mark.positive, mark.mask_to_correct])


def hash_drawing(drawing: Drawing | None) -> str:
    """Return a hash of a drawing; an empty string for None."""
    if drawing is None:
        return ""
    marks = [[mark.track, mark.mask, mark.box, mark.points, mark.positive, mark.stays_absent] for mark in drawing.marks]
    masks_to_correct = [mark.mask_to_correct for mark in drawing.marks]
    other_arrays = [
        array for array in (*masks_to_correct, drawing.ignored, *drawing.hidden_layers) if array is not None
    ]
    return hash_value([marks, drawing.label_map, *other_arrays])
