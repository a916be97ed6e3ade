"""Parse the XML of a CVAT file safely and incrementally, and convert its elements to shapes."""

import math
from collections.abc import Iterator
from typing import NoReturn
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

import numpy as np

from medvid_core import limits
from medvid_core.errors import DataError
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.shapes import (
    Clicks,
    Ellipse,
    Geometry,
    Origin,
    Point,
    Polygon,
    RotatedBox,
    RunLengthMask,
)

MODEL_GROUP = "1000001"
"""The ``group_id`` of what medvid predicts. On import CVAT sets every ``source`` to ``file``, but keeps the group."""
NO_OBJECT = "no-object"
"""The label of the tag for a frame without any object."""

_MAX_COORDINATE = 1e7
_BLOCK_BYTES = 1 << 20


def iter_top_elements(file: AnnotationFile) -> Iterator[Element]:
    """Yield the children of the root one by one, without keeping them.

    Raises:
        DataError: if the XML is damaged, or has a DTD, whose entities could expand without bound or name other files.
    """
    builder = TreeBuilder()
    parser = expat.ParserCreate()
    open_elements: list[Element] = []
    closed_elements: list[Element] = []

    def close_element(tag: str) -> None:
        builder.end(tag)
        element = open_elements.pop()
        if len(open_elements) == 1:
            open_elements[0].remove(element)
            closed_elements.append(element)

    def reject_doctype(*_: object) -> NoReturn:
        raise DataError(f"{file} has a DOCTYPE, which CVAT never writes. Export it again, or remove the declaration.")

    parser.StartElementHandler = lambda tag, attributes: open_elements.append(builder.start(tag, attributes))
    parser.EndElementHandler = close_element
    parser.CharacterDataHandler = builder.data
    parser.StartDoctypeDeclHandler = reject_doctype
    last_frame = ""  # the last one that was parsed, to locate damage
    with file.open() as stream:
        while True:
            block = stream.read(_BLOCK_BYTES)
            try:
                parser.Parse(block, not block)
            except (expat.ExpatError, LookupError, ValueError) as error:  # the latter two for encodings
                frame = _find_last_frame([*closed_elements, *open_elements]) or last_frame
                location = f" near frame {frame}" if frame else ""
                raise DataError(f"{file} is damaged{location}: {error}. Export it again.") from error
            last_frame = _find_last_frame(closed_elements) or last_frame
            yield from closed_elements
            closed_elements.clear()
            if not block:
                return


def _find_last_frame(elements: list[Element]) -> str:
    """Return the last frame that any of the elements names; empty if there is none."""
    return next(filter(None, map(_get_last_frame, reversed(elements))), "")


def _get_last_frame(element: Element) -> str:
    """Return the last frame that an element names; empty if there is none."""
    if element.tag == "track" and len(element):
        element = element[-1]
    return element.get("id" if element.tag == "image" else "frame", "")


def read_origin(element: Element) -> Origin:
    """Return who made a shape or track. Editing turns ``auto`` into ``semi-auto``, and ``file`` into ``manual``."""
    source = element.get("source")
    return "model" if source == "auto" or (source == "file" and element.get("group_id") == MODEL_GROUP) else "drawn"


def read_geometry(element: Element) -> Geometry | None:
    """Return the shape of an element; None for lines, cuboids and skeletons, which enclose no pixels.

    Raises:
        KeyError: if it lacks an attribute. ValueError: if an attribute makes no sense.
    """
    degrees = _parse_coordinate(element.get("rotation", "0"))
    if element.tag == "box":
        left, top, right, bottom = (_parse_coordinate(element.attrib[name]) for name in ("xtl", "ytl", "xbr", "ybr"))
        return RotatedBox(min(left, right), min(top, bottom), max(left, right), max(top, bottom), degrees)
    if element.tag == "ellipse":
        x, y, radius_x, radius_y = (_parse_coordinate(element.attrib[name]) for name in ("cx", "cy", "rx", "ry"))
        return Ellipse(x, y, abs(radius_x), abs(radius_y), degrees)
    if element.tag == "polygon":
        if len(points := _parse_points(element)) < 3:
            raise ValueError(f"it has {len(points)} points, and needs three")
        return Polygon(points)
    if element.tag == "points":
        is_negative = element.findtext("attribute[@name='negative']", "").strip().lower() == "true"
        return Clicks(outside=_parse_points(element)) if is_negative else Clicks(_parse_points(element))
    return _parse_mask(element) if element.tag == "mask" else None


def _parse_coordinate(text: str) -> float:
    if not math.isfinite(number := float(text)) or abs(number) > _MAX_COORDINATE:
        raise ValueError(f"{text[:20]} is not a position in an image")
    return number


def _parse_points(element: Element) -> tuple[Point, ...]:
    pairs = [pair.partition(",") for pair in element.attrib["points"].split(";")]
    return tuple((_parse_coordinate(x), _parse_coordinate(y)) for x, _, y in pairs)


def _parse_mask(element: Element) -> RunLengthMask:
    top, left, height, width = (
        int(_parse_coordinate(element.attrib[name])) for name in ("top", "left", "height", "width")
    )
    runs = [int(run) for run in element.attrib["rle"].split(",")]
    if sum(runs) == (height + 1) * (width + 1):  # until March 2023, CVAT wrote both one too small
        height += 1
        width += 1
    if min(height, width, *runs) < 0 or sum(runs) != height * width or height * width > limits.FRAME_PIXELS:
        raise ValueError(f"its runs cover {sum(runs)} pixels, and its rectangle has {width} x {height}")
    return RunLengthMask(top, left, height, width, np.array(runs, "<u4").tobytes())


def mask_attributes(mask: RunLengthMask) -> dict[str, str]:
    """Return the attributes that describe a mask."""
    runs = ", ".join(map(str, np.frombuffer(mask.runs, "<u4").tolist()))
    return {"rle": runs, **{name: str(getattr(mask, name)) for name in ("left", "top", "width", "height")}}
