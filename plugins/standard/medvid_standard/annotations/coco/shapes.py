"""Convert an *entry*, one item of the list ``annotations`` of a COCO file, to shapes.

The first of these that an entry has gives its geometry:

| key | example | becomes |
| --- | --- | --- |
| ``segmentation``, run-length encoded (RLE) | ``{"size": [2, 3], "counts": [1, 4, 1]}`` | `RunLengthMask` |
| ``segmentation``, as polygons | ``[[10, 10, 30, 10, 20, 25]]``: x, y, x, y, ... | a `Polygon` each |
| ``keypoints`` | ``[10, 20, 2, 0, 0, 0]``: x, y, visibility, ... | `Clicks` |
| ``bbox`` | ``[10, 10, 20, 15]``: left, top, width, height | `RotatedBox` |

Damaged entries raise built-in errors, which the caller turns into a `DataError`.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from medvid_standard.annotations.json_files import (
    make_polygon,
    parse_number,
)
from medvid_standard.annotations.shapes import Clicks, Geometry, Origin, RotatedBox, RunLengthMask, Shape, Size
from medvid_standard.annotations.video_annotation import IGNORE

JsonObject = Mapping[str, Any]

MODEL_LABELLED = "model_labelled"
"""A key of images and of the ``attributes`` of annotations: true if a model made them."""

_TRIANGLE_COORDINATES = 6

# In a compressed RLE, each character minus `_RLE_ZERO` is a group of six bits.
_RLE_ZERO = ord("0")
_RLE_VALUE_BITS = 5
_RLE_VALUE_MASK = 0b011111
_RLE_SIGN_BIT = 0b010000
_RLE_CONTINUATION_BIT = 0b100000
_RLE_MAX_SHIFT = 60


def get_attributes(entry: JsonObject) -> JsonObject:
    """Return the ``attributes`` that CVAT and others add to an entry; empty if it has none."""
    attributes = entry.get("attributes")
    return attributes if isinstance(attributes, dict) else {}


def read_shapes(entry: JsonObject, labels: Mapping[Any, str], size: Size | None) -> Iterator[Shape]:
    """Yield the shapes of one entry, a shape for each of its polygons. ``labels`` are the category names by id."""
    if "caption" in entry:
        return
    if entry["category_id"] not in labels:
        raise ValueError(f"an annotation is of the category {entry['category_id']!r}, which is not listed")
    fields = {**entry, **get_attributes(entry)}
    track = fields.get("track_id", fields.get("instance_id"))
    origin = _read_origin(fields)
    order = round(parse_number(fields.get("z_order") or 0))
    label = IGNORE if entry.get("ignore") in (1, "1") else labels[entry["category_id"]]
    for geometry in _read_geometries(entry, size):
        yield Shape(label, geometry, track="" if track is None else str(track), origin=origin, order=order)


def _read_origin(fields: JsonObject) -> Origin:
    if fields.get(MODEL_LABELLED) in (True, "true"):
        return "model"
    if fields.get("keyframe") is False:
        return "interpolated"
    return "drawn"


def _read_geometries(entry: JsonObject, size: Size | None) -> Iterator[Geometry]:
    """Yield the outlines of an object; without any, its keypoints, or else its box."""
    segmentation = entry.get("segmentation") or []
    keypoints = entry.get("keypoints") or []
    if isinstance(segmentation, dict):
        yield _decode_rle(segmentation, size)
    elif any(segmentation):
        yield from _read_polygons(segmentation)
    elif any(visibilities := keypoints[2::3]):
        points = zip(keypoints[0::3], keypoints[1::3], visibilities, strict=True)
        yield Clicks(tuple((parse_number(x), parse_number(y)) for x, y, is_visible in points if is_visible))
    else:
        left, top, width, height = map(parse_number, entry["bbox"])
        rotation = get_attributes(entry).get("rotation")
        yield RotatedBox(left, top, left + width, top + height, parse_number(rotation or 0))


def _read_polygons(segmentation: list[Any]) -> Iterator[Geometry]:
    """Yield the polygons of ``[[x, y, x, y, ...], ...]``, or the single one of ``[x, y, x, y, ...]``."""
    polygons = segmentation if isinstance(segmentation[0], list) else [segmentation]
    polygons = [coordinates for coordinates in polygons if coordinates]
    if any(len(coordinates) % 2 for coordinates in polygons):
        raise ValueError("a polygon has an odd number of coordinates")
    # Converters of masks leave specks of one or two points beside the outline. Specks alone fail in `make_polygon`.
    without_specks = [coordinates for coordinates in polygons if len(coordinates) >= _TRIANGLE_COORDINATES]
    for coordinates in without_specks or polygons:
        points = zip(coordinates[0::2], coordinates[1::2], strict=True)
        yield make_polygon([(parse_number(x), parse_number(y)) for x, y in points])


def _decode_rle(rle: JsonObject, size: Size | None) -> RunLengthMask:
    """Decode a mask in COCO's run-length encoding (RLE), which is in column-major order."""
    height, width = rle["size"]
    if size is None:
        raise KeyError("height")  # the user is told that this key of the image is missing
    if (height, width) != size:
        raise ValueError(f"a mask has {width} x {height} pixels, its image {size[1]} x {size[0]}")
    counts = unpack_runs(rle["counts"]) if isinstance(rle["counts"], str) else rle["counts"]
    if sum(counts) != size[0] * size[1] or min(counts) < 0:
        raise ValueError(f"the runs of a mask do not add up to its {width} x {height} pixels")
    is_foreground_run = np.arange(len(counts)) % 2 == 1
    columns = np.repeat(is_foreground_run, counts).reshape(size[::-1])  # [W,H]
    return RunLengthMask.from_pixels(columns.T)


def unpack_runs(text: str) -> list[int]:
    """Decode the counts of a compressed RLE.

    A character holds five bits, the lowest first, and a continuation bit. From the fourth run on, the number is the
    difference to the run before the last. pycocotools is not used, since it returns uninitialised memory if the runs
    are too short.
    """
    counts: list[int] = []
    value = 0
    shift = 0
    for code in text.encode("ascii"):
        bits = code - _RLE_ZERO
        if not 0 <= bits < 64 or shift > _RLE_MAX_SHIFT:
            raise ValueError("the runs of a mask are not in COCO's encoding")
        value |= (bits & _RLE_VALUE_MASK) << shift
        shift += _RLE_VALUE_BITS
        if not bits & _RLE_CONTINUATION_BIT:
            if bits & _RLE_SIGN_BIT:
                value -= 1 << shift
            counts.append(value + (counts[-2] if len(counts) > 2 else 0))
            value = 0
            shift = 0
    if shift:
        raise ValueError("the runs of a mask are cut short")
    return counts
