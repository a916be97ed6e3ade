"""The JSON format of a drawing, which is the manual annotation of one frame. Masks are base64 PNG::

{"marks": [{"label": 1, "object": 0, "mask": null, "box": [10, 20, 50, 60], "points": [[30, 40]],
            "positive": [true], "stays_away": false, "corrects": null}],
 "mask": null, "ignored": null, "covered": [], "over": ""}
"""

from typing import Any, NamedTuple

import numpy as np

from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.store.base64_png import decode_boolean_mask, decode_mask, encode_mask


class StoredDrawing(NamedTuple):
    """A frame's drawing, and the hash of the annotation that the user's source files had when it was drawn."""

    drawing: Drawing
    source_digest: str


def serialise_drawing(drawing: Drawing, source_digest: str) -> dict[str, Any]:
    """Return the content of a drawing's file."""
    return {
        "marks": [_serialise_mark(mark) for mark in drawing.marks],
        "mask": encode_mask(drawing.label_map),
        "ignored": encode_mask(drawing.ignored),
        "covered": [encode_mask(layer) for layer in drawing.hidden_layers],
        "over": source_digest,
    }


def _serialise_mark(mark: ObjectMark) -> dict[str, Any]:
    return {
        "label": mark.label,
        "object": mark.instance_id,
        "mask": encode_mask(mark.mask),
        "box": mark.box,
        "points": mark.points,
        "positive": mark.positive,
        "stays_away": mark.stays_absent,
        "corrects": encode_mask(mark.mask_to_correct),
    }


def parse_drawing(content: dict[str, Any]) -> Drawing:
    """Return the drawing in the content of a file."""
    return Drawing(
        marks=tuple(_parse_mark(mark) for mark in content["marks"]),
        ignored=decode_boolean_mask(content.get("ignored")),
        hidden_layers=tuple(np.asarray(decode_mask(layer), np.uint8) for layer in content.get("covered", ())),
        label_map=decode_mask(content["mask"]),
    )


def parse_source_digest(content: dict[str, Any]) -> str:
    """Return the `StoredDrawing.source_digest` in the content of a file."""
    return str(content["over"])


def _parse_mark(content: dict[str, Any]) -> ObjectMark:
    box = content["box"]
    return ObjectMark(
        label=int(content["label"]),
        instance_id=int(content["object"]),
        mask=decode_boolean_mask(content["mask"]),
        box=None if box is None else (float(box[0]), float(box[1]), float(box[2]), float(box[3])),
        points=tuple((float(x), float(y)) for x, y in content["points"]),
        positive=tuple(map(bool, content["positive"])),
        stays_absent=bool(content["stays_away"]),
        mask_to_correct=decode_boolean_mask(content.get("corrects")),
    )
