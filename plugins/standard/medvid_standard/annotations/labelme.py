"""labelme: a JSON file for each image, as labelme and the tools derived from it save them."""

import math
import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Any

import numpy as np

from medvid.media.frames import SUFFIXES
from medvid_standard.annotations.drawings import Drawing, Tag
from medvid_standard.annotations.files import AnnotationFile, checked
from medvid_standard.annotations.json_files import has_keys, load, number, picture, polygon, size_in
from medvid_standard.annotations.shapes import Box, Clicks, Ellipse, Geometry, Mask, Point, Shape

_LINES = ("line", "linestrip")
_EMPTY = "a labelme file without shapes means that its frame shows no object: delete it if the frame is unlabelled"


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """See `medvid_standard.annotations.files.Format`."""
    keys = (("shapes", "imagePath"), ("shapes", "label", "points"), ("imageData", "flags"))
    return any(has_keys(head, *each) for each in keys)


def read(file: AnnotationFile) -> Iterator[Drawing]:
    """See `medvid_standard.annotations.files.Format`."""
    data = load(file)
    with checked(file):
        image, entries = _image(file, data.get("imagePath") or f"{file.name[:-5]}.png"), list(data["shapes"])
        size = size_in(file, data, "imageHeight", "imageWidth")
        tags = tuple(Tag(str(name), range(1)) for name, is_set in (data.get("flags") or {}).items() if is_set)
        empty = not entries and not tags  # flags alone classify the image
    shapes, notes = [], [_EMPTY] if empty else []
    for place, entry in enumerate(entries, 1):
        with checked(file, f"shape {place} of the frame {PurePosixPath(image).name}"):
            label, group = str(entry["label"]), entry.get("group_id")
            if entry.get("shape_type") in _LINES:
                notes.append(f"the lines of {label!r} enclose no pixels, and are left out")
                continue
            shapes.append(Shape(label, _geometry(file, entry), track="" if group is None else str(group)))
    frames = {0: tuple(shapes)} if shapes or empty else {}
    drawing = Drawing(file=str(file), image=image, holds_image=bool(data.get("imageData")), size=size)
    yield replace(drawing, frames=frames, tags=tags, notes=tuple(dict.fromkeys(notes)))


def _image(file: AnnotationFile, stated: str) -> str:
    """Return the image of a file. labelme pairs them by name, so ``imagePath`` is stale after copying or renaming."""
    if not file.member:
        for suffix in (*SUFFIXES, *map(str.upper, SUFFIXES)):
            if (beside := file.path.with_suffix(suffix)).is_file():
                return beside.name
    return posixpath.normpath(stated.replace("\\", "/"))


def _geometry(file: AnnotationFile, entry: Mapping[str, Any]) -> Geometry:
    kind, points = entry.get("shape_type") or "polygon", [(number(x), number(y)) for x, y in entry["points"]]
    match kind, points:
        case "polygon", _:
            return polygon(points)
        case "rectangle", [_, _] | [_, _, _, _]:
            xs, ys = zip(*points, strict=True)
            return Box(min(xs), min(ys), max(xs), max(ys))
        case "oriented_rectangle" | "rotation", [first, second, third, _]:
            return _turned(first, second, third)
        case "circle", [centre, rim]:
            return Ellipse(*centre, math.dist(centre, rim), math.dist(centre, rim))
        case "point" | "points", [_, *_]:
            return Clicks(tuple(points))
        case "mask", [(left, top), _]:
            found = Mask.of(np.asarray(picture(file, entry["mask"]).convert("L")) > 0)
            return Mask(found.top + int(top), found.left + int(left), found.height, found.width, found.runs)
    raise ValueError(f"labelme has no shape {kind!r} of {len(points)} point(s)")


def _turned(first: Point, second: Point, third: Point) -> Box:
    """Return the rectangle with these three corners in a row."""
    x, y = (first[0] + third[0]) / 2, (first[1] + third[1]) / 2
    across, down = math.dist(first, second) / 2, math.dist(second, third) / 2
    degrees = math.degrees(math.atan2(second[1] - first[1], second[0] - first[0]))
    return Box(x - across, y - down, x + across, y + down, degrees)
