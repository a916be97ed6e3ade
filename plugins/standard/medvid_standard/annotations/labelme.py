"""Reader of labelme's format, a JSON file for each image, which tools derived from labelme also write.

For example, this gives a `VideoAnnotation` of ``0012.png`` with a triangle "cyst" and the tag "benign"::

    {"imagePath": "0012.png", "imageHeight": 100, "imageWidth": 200, "flags": {"benign": true},
     "shapes": [{"label": "cyst", "shape_type": "polygon", "points": [[10, 10], [30, 10], [20, 25]]}]}
"""

import math
import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Any

import numpy as np

from medvid.media.frames import SUFFIXES
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.json_files import (
    decode_png,
    has_keys,
    load_json,
    make_polygon,
    parse_number,
    read_size,
)
from medvid_standard.annotations.shapes import Clicks, Ellipse, Geometry, Point, RotatedBox, RunLengthMask, Shape
from medvid_standard.annotations.video_annotation import Tag, VideoAnnotation

_LINE_TYPES = ("line", "linestrip")
_EMPTY_FILE_NOTE = (
    "A labelme file without shapes means that its frame shows no object: delete it if the frame is unlabelled."
)


def recognises(file: AnnotationFile, head: bytes) -> bool:
    """Whether the start of a JSON file, ``head``, has the keys of labelme."""
    key_sets = (("shapes", "imagePath"), ("shapes", "label", "points"), ("imageData", "flags"))
    return any(has_keys(head, *keys) for keys in key_sets)


def read(file: AnnotationFile) -> Iterator[VideoAnnotation]:
    """Yield the one annotation of a file. Without any shape or flag, its image is taken to show no object."""
    data = load_json(file)
    with report_damage_in(file):
        image_name = _find_image_name(file, data.get("imagePath") or f"{file.name[:-5]}.png")
        entries = list(data["shapes"])
        size = read_size(file, data, "imageHeight", "imageWidth")
        tags = tuple(Tag(str(name), range(1)) for name, is_set in (data.get("flags") or {}).items() if is_set)
        is_empty = not entries and not tags  # flags alone classify the image
    shapes = []
    notes = [_EMPTY_FILE_NOTE] if is_empty else []
    for shape_number, entry in enumerate(entries, 1):
        with report_damage_in(file, f"shape {shape_number} of the frame {PurePosixPath(image_name).name}"):
            label = str(entry["label"])
            group = entry.get("group_id")
            if entry.get("shape_type") in _LINE_TYPES:
                notes.append(f"The lines of {label!r} enclose no pixels, and are ignored.")
                continue
            shapes.append(Shape(label, _read_geometry(file, entry), track="" if group is None else str(group)))
    frames = {0: tuple(shapes)} if shapes or is_empty else {}
    annotation = VideoAnnotation(file=str(file), image=image_name, embeds_image=bool(data.get("imageData")), size=size)
    yield replace(annotation, frames=frames, tags=tags, notes=tuple(dict.fromkeys(notes)))


def _find_image_name(file: AnnotationFile, image_path: str) -> str:
    """Return the image of a file. labelme pairs them by name, so ``imagePath`` is stale after copying or renaming."""
    if not file.member:
        for suffix in (*SUFFIXES, *map(str.upper, SUFFIXES)):
            if (sibling := file.path.with_suffix(suffix)).is_file():
                return sibling.name
    return posixpath.normpath(image_path.replace("\\", "/"))


def _read_geometry(file: AnnotationFile, entry: Mapping[str, Any]) -> Geometry:
    kind = entry.get("shape_type") or "polygon"
    points = [(parse_number(x), parse_number(y)) for x, y in entry["points"]]
    match kind, points:
        case "polygon", _:
            return make_polygon(points)
        case "rectangle", [_, _] | [_, _, _, _]:
            xs, ys = zip(*points, strict=True)
            return RotatedBox(min(xs), min(ys), max(xs), max(ys))
        case "oriented_rectangle" | "rotation", [first, second, third, _]:
            return _box_from_corners(first, second, third)
        case "circle", [centre, rim]:
            return Ellipse(*centre, math.dist(centre, rim), math.dist(centre, rim))
        case "point" | "points", [_, *_]:
            return Clicks(tuple(points))
        case "mask", [(left, top), _]:
            mask = RunLengthMask.from_pixels(np.asarray(decode_png(file, entry["mask"]).convert("L")) > 0)
            return replace(mask, top=mask.top + int(top), left=mask.left + int(left))
    raise ValueError(f"labelme has no shape {kind!r} of {len(points)} point(s)")


def _box_from_corners(first: Point, second: Point, third: Point) -> RotatedBox:
    """Return the rotated box with these three consecutive corners."""
    x = (first[0] + third[0]) / 2
    y = (first[1] + third[1]) / 2
    half_width = math.dist(first, second) / 2
    half_height = math.dist(second, third) / 2
    degrees = math.degrees(math.atan2(second[1] - first[1], second[0] - first[0]))
    return RotatedBox(x - half_width, y - half_height, x + half_width, y + half_height, degrees)
