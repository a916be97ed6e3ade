"""Helpers of the JSON formats: loading, validation of values, and the names that tools give to uploaded files."""

import base64
import io
import math
import os
import re
import shutil
from collections.abc import Mapping
from functools import cached_property
from pathlib import PurePosixPath
from typing import Any

from PIL import Image

from medvid.media.files import check_limits
from medvid_core.io.json import parse_json
from medvid_standard.annotations.files import AnnotationFile, report_damage_in
from medvid_standard.annotations.shapes import Point, Polygon, Size

_MAX_MAGNITUDE = 1e7


def has_keys(head: bytes, *keys: str) -> bool:
    """Whether a part of a JSON text has all these keys, at any depth."""
    return all(re.search(b'"' + key.encode() + rb'"\s*:', head) for key in keys)


def load_json(file: AnnotationFile) -> Any:
    """Return what a file holds. DataError: it is not JSON."""
    with report_damage_in(file), file.open() as stream:
        content = io.BytesIO()
        shutil.copyfileobj(stream, content)  # in chunks, which end at the declared size even if that is false
        return parse_json(content.getvalue())


def parse_number(value: Any) -> float:
    """Return a coordinate or another number. ValueError: it is none, or absurdly large."""
    if isinstance(value, bool) or not isinstance(value, int | float | str) or not abs(float(value)) < _MAX_MAGNITUDE:
        raise ValueError(f"{value!r:.40} is no valid number")
    return float(value)


def make_polygon(points: list[Point]) -> Polygon:
    """Return an outline. ValueError: it has too few points."""
    if len(points) < 3:
        raise ValueError(f"a polygon has only {len(points)} point(s)")
    return Polygon(tuple(points))


def read_size(file: AnnotationFile, entry: Mapping[str, Any], height: str, width: str) -> Size | None:
    """Return the size under two keys; None if it is not given. DataError: it exceeds the limits."""
    if not entry.get(height) or not entry.get(width):
        return None
    size = math.floor(parse_number(entry[height])), math.floor(parse_number(entry[width]))
    if min(size) < 1:
        raise ValueError(f"the image is said to have {size[1]} x {size[0]} pixels")
    check_limits(f"An image in {file}", *size)
    return size


def decode_png(file: AnnotationFile, text: str) -> Image.Image:
    """Decode a PNG image from base64. DataError: it exceeds the limits."""
    try:
        image = Image.open(io.BytesIO(base64.b64decode(text)), formats=["PNG"])
        check_limits(f"A mask in {file}", image.height, image.width)
        image.load()
    except (OSError, SyntaxError, Image.DecompressionBombError) as error:
        raise ValueError("a mask is no valid PNG image") from error
    return image


class UploadNames:
    """Restores the original names of files that Label Studio or Roboflow renamed, given the folder of an export."""

    def __init__(self, file: AnnotationFile) -> None:
        self._folder = file.path.parent

    @cached_property
    def _names(self) -> set[str]:
        return {name for _, folders, files in os.walk(self._folder) for name in (*folders, *files)}

    @cached_property
    def _by_upload(self) -> dict[str, str]:
        """The local names by their uploaded form: Label Studio turns spaces into underscores, and drops symbols."""
        return {re.sub(r"[^-\w.]", "", name.replace(" ", "_")): name for name in sorted(self._names)}

    def restore_label_studio_name(self, path: str) -> str:
        """Return the path unchanged if its file exists, else the name that the file had before it was uploaded."""
        name = PurePosixPath(path).name
        match = re.fullmatch(r"((?:[0-9a-f]{8}(?:-|__)){1,2})(.+)", name)
        if not match or name in self._names:
            return path
        without_first_prefix = re.sub(r"^[0-9a-f]{8}(-|__)", "", name)
        for original in (without_first_prefix, match[2]):
            if original in self._names or original in self._by_upload:
                return original if original in self._names else self._by_upload[original]
        return without_first_prefix

    def restore_roboflow_name(self, path: str) -> str:
        """Return the original name for one such as ``a_png.rf.HASH.jpg``, unless that file exists."""
        name = PurePosixPath(path).name
        match = re.fullmatch(r"(.+)_([A-Za-z]{3,4})\.rf\.\w+\.\w+", name)
        return f"{match[1]}.{match[2]}" if match and name not in self._names else path
