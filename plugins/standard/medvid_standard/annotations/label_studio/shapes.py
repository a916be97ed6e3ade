"""Convert the regions that were drawn on an image in Label Studio to shapes, in pixels.

Coordinates are in per cent of the image. The keys of a region's ``value`` show what it is:

| key | region | becomes |
| --- | --- | --- |
| ``rle``, ``imageDataURL`` | painted with the brush | `RunLengthMask` |
| ``points`` | a polygon | `Polygon` |
| ``radiusX`` | an ellipse | `Ellipse` |
| ``x`` with ``height`` | a box | `RotatedBox` |
| ``x`` without ``height`` | a keypoint | `Clicks` |
| ``vertices`` | a vector region | a note that it is ignored |

label-studio-sdk is not used: it is a server client with dozens of dependencies, and only `_decode_brush` would need it.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import decode_png, make_polygon, parse_number, read_size
from medvid_standard.annotations.label_studio.regions import JsonObject, Region
from medvid_standard.annotations.shapes import (
    BinaryMask,
    Clicks,
    Ellipse,
    Geometry,
    RotatedBox,
    RunLengthMask,
    Shape,
    Size,
)
from medvid_standard.annotations.video_annotation import VideoAnnotation

VECTOR_REGIONS_NOTE = "Vector regions of Label Studio are ignored: draw polygons or use the brush."


def read_image_regions(
    file: AnnotationFile, base: VideoAnnotation, regions: Sequence[Region], case: Case | None = None
) -> VideoAnnotation:
    """Return the shapes of an image. Regions that do not store the image's size get that of its video, ``case``."""
    shapes = []
    size = None
    notes = base.notes
    for result, value, label, origin in regions:
        is_vector_region = "vertices" in value
        if is_vector_region:
            notes = (*base.notes, VECTOR_REGIONS_NOTE)
            continue
        with report_damage_in(file, f"the frame {base.image}"):
            size = read_size(file, result, "original_height", "original_width")
            if size is None and case:
                size = image_size(case.streams["video"])
            if size is None:
                raise KeyError("original_height")  # the user is told that this key is missing
            shapes.append(Shape(label, read_geometry(file, value, size), origin=origin))
    return replace(base, size=size, frames={0: tuple(shapes)} if shapes else {}, notes=notes)


def read_geometry(file: AnnotationFile, value: JsonObject, size: Size) -> Geometry:
    """Convert a region's value, whose coordinates are in per cent of the image, to a geometry in pixels."""
    height, width = size
    y_scale = height / 100
    x_scale = width / 100
    if "rle" in value:  # painted with the brush
        return RunLengthMask.from_pixels(_decode_brush(value["rle"], size))
    if "imageDataURL" in value:  # a PNG image, which is opaque inside the mask
        image = decode_png(file, value["imageDataURL"].partition(",")[2])
        if image.size != (width, height):
            raise ValueError(f"a mask has {image.width} x {image.height} pixels, its image {width} x {height}")
        alpha = np.asarray(image.convert("RGBA").getchannel("A"))
        return RunLengthMask.from_pixels(alpha > 127)
    if "points" in value:
        return make_polygon([(parse_number(x) * x_scale, parse_number(y) * y_scale) for x, y in value["points"]])
    x = parse_number(value["x"]) * x_scale
    y = parse_number(value["y"]) * y_scale
    degrees = parse_number(value.get("rotation") or 0)
    if "radiusX" in value:  # x and y are the centre, contrary to the documentation
        radius_x = parse_number(value["radiusX"]) * x_scale
        radius_y = parse_number(value["radiusY"]) * y_scale
        return Ellipse(x, y, radius_x, radius_y, degrees)
    if "height" not in value:  # a keypoint
        return Clicks(inside=((x, y),))
    box_width = parse_number(value["width"]) * x_scale
    box_height = parse_number(value["height"]) * y_scale
    return _make_box(x, y, box_width, box_height, degrees)


def _make_box(x: float, y: float, width: float, height: float, degrees: float) -> RotatedBox:
    """Convert a box that is rotated about its first corner (x, y), as in Label Studio, to one about its centre."""
    half_width = width / 2
    half_height = height / 2
    cos = math.cos(math.radians(degrees))
    sin = math.sin(math.radians(degrees))
    centre_x = x + half_width * cos - half_height * sin
    centre_y = y + half_width * sin + half_height * cos
    half_width = abs(half_width)
    half_height = abs(half_height)
    return RotatedBox(
        centre_x - half_width, centre_y - half_height, centre_x + half_width, centre_y + half_height, degrees
    )


def _decode_brush(rle: Sequence[int], size: Size) -> BinaryMask:
    """Decode a brush mask: RGBA bytes, run-length encoded by ``@thi.ng/rle-pack``. Alpha is thresholded at half.

    The bit stream starts with the number of values (32 bits), the width of a value (5 bits) and four possible widths of
    a run length (4 bits each). Each run then has a flag for repetition (1 bit), the choice among those widths (2 bits),
    its length, and either one repeated value or all its values. Widths and lengths are stored minus one.
    """
    read_bits = _BitReader(bytes(list(rle))).read
    num_values = read_bits(32)
    value_bits = read_bits(5) + 1
    run_length_bits = [read_bits(4) + 1 for _ in range(4)]
    height, width = size
    if num_values != 4 * height * width or value_bits > 8:
        raise ValueError(f"a brush mask has {num_values // 4} pixels, its image {width} x {height}")
    values = np.zeros(num_values, np.uint8)
    start = 0
    while start < num_values:
        is_repeat = read_bits(1)
        width_choice = read_bits(2)
        count = read_bits(run_length_bits[width_choice]) + 1
        if is_repeat:
            values[start : start + count] = read_bits(value_bits)
        else:
            values[start : start + count] = [read_bits(value_bits) for _ in range(count)]
        start += count
    alpha = values[3::4].reshape(size)
    inside: BinaryMask = alpha > alpha.max() / 2
    return inside


class _BitReader:
    """Reads unsigned integers from the bytes of a brush mask, most significant bit first."""

    def __init__(self, data: bytes) -> None:
        self._bits = f"{int.from_bytes(data):0{8 * len(data)}b}"
        self._position = 0

    def read(self, num_bits: int) -> int:
        """Return the next ``num_bits`` bits as a number."""
        start = self._position
        self._position += num_bits
        if self._position > len(self._bits):
            raise ValueError("a brush mask ends too early")
        return int(self._bits[start : self._position], 2)
