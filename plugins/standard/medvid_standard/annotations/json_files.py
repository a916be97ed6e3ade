"""What the formats that are JSON share: opening, checks of values, and the names that tools give to uploaded files."""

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
from medvid_standard.annotations.files import AnnotationFile, checked
from medvid_standard.annotations.shapes import Point, Polygon, Size

_FARTHEST = 1e7


def has_keys(head: bytes, *keys: str) -> bool:
    """Whether a part of a JSON text has all these keys, at any depth."""
    return all(re.search(b'"' + key.encode() + rb'"\s*:', head) for key in keys)


def load(file: AnnotationFile) -> Any:
    """Return what a file holds. DataError: it is not JSON."""
    with checked(file), file.open() as stream:
        content = io.BytesIO()
        shutil.copyfileobj(stream, content)  # in pieces, which end at the declared size even if that is false
        return parse_json(content.getvalue())


def number(value: Any) -> float:
    """Return a coordinate or another number. ValueError: it is none, or absurdly large."""
    if isinstance(value, bool) or not isinstance(value, int | float | str) or not abs(float(value)) < _FARTHEST:
        raise ValueError(f"{value!r:.40} is no valid number")
    return float(value)


def polygon(points: list[Point]) -> Polygon:
    """Return an outline. ValueError: it has too few points."""
    if len(points) < 3:
        raise ValueError(f"a polygon has only {len(points)} point(s)")
    return Polygon(tuple(points))


def size_in(file: AnnotationFile, entry: Mapping[str, Any], height: str, width: str) -> Size | None:
    """Return the size under two keys; None if it is not given. DataError: it exceeds the limits."""
    if not entry.get(height) or not entry.get(width):
        return None
    size = math.floor(number(entry[height])), math.floor(number(entry[width]))
    if min(size) < 1:
        raise ValueError(f"the image is said to have {size[1]} x {size[0]} pixels")
    check_limits(f"An image in {file}", *size)
    return size


def picture(file: AnnotationFile, text: str) -> Image.Image:
    """Open a PNG file in base 64. DataError: it exceeds the limits."""
    try:
        image = Image.open(io.BytesIO(base64.b64decode(text)), formats=["PNG"])
        check_limits(f"A mask in {file}", image.height, image.width)
        image.load()
    except (OSError, SyntaxError, Image.DecompressionBombError) as error:
        raise ValueError("a mask is no valid PNG image") from error
    return image


class Uploads:
    """Finds the files that Label Studio and Roboflow have renamed, among those in the folder of an export."""

    def __init__(self, file: AnnotationFile) -> None:
        self._folder = file.path.parent

    @cached_property
    def _names(self) -> set[str]:
        return {name for _, folders, files in os.walk(self._folder) for name in (*folders, *files)}

    @cached_property
    def _by_upload(self) -> dict[str, str]:
        """Label Studio turns spaces into underscores, and drops other signs."""
        return {re.sub(r"[^-\w.]", "", name.replace(" ", "_")): name for name in sorted(self._names)}

    def of_label_studio(self, path: str) -> str:
        """Return a path as it is if its file is there, else the name that the file had before it was uploaded."""
        name = PurePosixPath(path).name
        found = re.fullmatch(r"((?:[0-9a-f]{8}(?:-|__)){1,2})(.+)", name)
        if not found or name in self._names:
            return path
        once = re.sub(r"^[0-9a-f]{8}(-|__)", "", name)
        for original in (once, found[2]):
            if original in self._names or original in self._by_upload:
                return original if original in self._names else self._by_upload[original]
        return once

    def of_roboflow(self, path: str) -> str:
        """The same for names such as ``a_png.rf.HASH.jpg``."""
        name = PurePosixPath(path).name
        found = re.fullmatch(r"(.+)_([A-Za-z]{3,4})\.rf\.\w+\.\w+", name)
        return f"{found[1]}.{found[2]}" if found and name not in self._names else path
