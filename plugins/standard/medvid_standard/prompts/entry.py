"""Parse and validate one entry of a JSON file of prompts; `medvid_standard.prompts.read` describes the file.

An entry names a frame and a class, and gives any of points, a box and a mask, in pixels of the video::

    {"frame": 0, "class": "lv", "points": [[120, 80], [40, 30]], "labels": [1, 0], "box": [90, 50, 170, 210]}

``labels`` says whether each point lies inside the object. Every method raises `DataError` for an invalid value.
"""

import os
import reprlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from medvid.measuring.names import respell
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Point, Source
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError, did_you_mean
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.coordinates import is_fraction
from medvid_standard.datasets.tables import respell_path
from medvid_standard.prompts.file import parse_number, parse_numbers

BoxCorners = tuple[float, float, float, float]
"""Left, top, right, bottom."""

_KEYS = ("case", "frame", "class", "points", "labels", "box", "mask")
_PIXELS_ADVICE = "Give pixels of the video, not fractions of its width and height."


class PromptEntry:
    """A validating parser of one entry of a file of prompts; ``where`` locates the entry in error messages."""

    def __init__(self, content: Any, where: str) -> None:
        if not isinstance(content, Mapping):
            raise DataError(f"{where} must be an object with {', '.join(_KEYS)}.")
        self.content = content
        self.where = where
        for key in content:
            if key not in _KEYS:
                raise DataError(f"{where}: unknown key {key!r}.{_suggest_key(key)} Known: {', '.join(_KEYS)}.")

    def _format_value(self, key: str) -> str:
        """Return the start of an error message, such as ``prompts.json, prompt 3: frame=-1``."""
        return f"{self.where}: {key}={reprlib.repr(self.content.get(key))}"

    def parse_frame(self, case: Case) -> int:
        """Return the entry's frame number, which must exist in the video."""
        frame = parse_number(self.content.get("frame"))
        if frame is None or not frame.is_integer() or not 0 <= frame < case.frames:
            raise DataError(
                f"{self._format_value('frame')} must be from 0 to {case.frames - 1}: the number of a frame, counted "
                "from 0."
            )
        return int(frame)

    def parse_label(self, output: OutputSpec) -> int:
        """Return the entry's class as its value in masks, from 1. The class may be omitted if there is only one."""
        # A binary output lists only its foreground; any other lists the background first.
        foreground_classes = output.classes if len(output.classes) == 1 else output.classes[1:]
        default_class = foreground_classes[0] if len(foreground_classes) == 1 else None
        name = self.content.get("class", default_class)
        class_name = None if name is None else respell(str(name), foreground_classes)
        if class_name is None or class_name not in foreground_classes:
            hint = did_you_mean(str(name)[:200], foreground_classes)
            raise DataError(f"{self._format_value('class')} must be one of {', '.join(foreground_classes)}.{hint}")
        return foreground_classes.index(class_name) + 1

    def parse_points(self) -> list[tuple[Point, bool]]:
        """Return each point, and whether it lies inside."""
        points = self._parse_coordinates()
        return list(zip(points, self._parse_point_labels(len(points)), strict=True))

    def _parse_coordinates(self) -> list[Point]:
        rows = self.content.get("points", [])
        pairs = [parse_numbers(row, count=2) for row in rows] if isinstance(rows, list) else None
        if pairs is None or not all(pairs):
            raise DataError(f"{self.where}: points must be a list of [x, y]: finite numbers, decimals with a point.")
        points = [(pair[0], pair[1]) for pair in pairs if pair]
        if any(map(is_fraction, points)):
            raise DataError(f"{self._format_value('points')} has a point inside the first pixel. {_PIXELS_ADVICE}")
        return points

    def _parse_point_labels(self, num_points: int) -> list[bool]:
        labels = self.content.get("labels", [1] * num_points)
        message = f"{self.where}: labels must be 1 (inside) or 0 (outside) for each of the points."
        if not isinstance(labels, list) or len(labels) != num_points:
            raise DataError(message)
        values = [label if isinstance(label, bool) else parse_number(label) for label in labels]
        if any(value not in (0, 1) for value in values):
            raise DataError(message)
        return [bool(value) for value in values]

    def parse_box(self) -> BoxCorners | None:
        """Return the entry's box, if it has one."""
        if self.content.get("box") is None:
            return None
        box = parse_numbers(self.content["box"], count=4)
        if box is None:
            raise DataError(f"{self._format_value('box')} must be left, top, right, bottom: four finite numbers.")
        left, top, right, bottom = box
        longer_side = max(right - left, bottom - top)
        looks_like_fractions = max(box) <= 1 or (max(box) < 2 and longer_side < 1)
        if looks_like_fractions:
            raise DataError(f"{self._format_value('box')} lies inside the first pixel. {_PIXELS_ADVICE}")
        if left < right and top < bottom:
            return left, top, right, bottom
        if min(right, bottom) <= 0:
            raise DataError(f"{self._format_value('box')} is empty. If the object is absent, leave this prompt out.")
        raise DataError(
            f"{self._format_value('box')} must be left, top, right, bottom. If its corners are swapped, put the "
            f"upper left first; if it is x, y, width, height, write [{left:g}, {top:g}, {left + right:g}, "
            f"{top + bottom:g}]."
        )

    def read_mask(self, folder: Path, masks_by_path: dict[str, Array]) -> Array | None:
        """Return the entry's mask, if it has one; ``masks_by_path`` caches those that have been read."""
        name = self.content.get("mask")
        if name is None:
            return None
        is_path = isinstance(name, str) and name != "" and not any(character < " " for character in name)
        if not is_path:  # characters before the space are control characters
            raise DataError(f"{self._format_value('mask')} must be the path of an image, with / between folders.")
        path = os.path.realpath(folder / respell_path(folder, name))
        if path not in masks_by_path:
            source = Source(reader="frames", paths=(path,), nonzero=True)
            try:
                masks_by_path[path] = read_masks(source, [0])[0] == 1
            except DataError as error:
                raise DataError(f"{self.where}: the mask {name} cannot be read: {error}") from error
            if not masks_by_path[path].any():
                raise DataError(f"{self.where}: the mask {name} is empty: no pixel of it is above 0.")
        return masks_by_path[path]


def _suggest_key(unknown_key: str) -> str:
    """Return a hint on what an unknown key may mean, as a sentence after a space; empty if there is none."""
    if unknown_key.lower() in ("bbox", "xywh", "width", "height"):
        return " A box is [left, top, right, bottom], not x, y, width, height."
    return did_you_mean(unknown_key.lower(), _KEYS)
