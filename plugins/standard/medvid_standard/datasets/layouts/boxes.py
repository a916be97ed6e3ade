"""Detect bounding boxes in the YOLO and Pascal VOC formats. medvid cannot read them, but gives advice."""

import itertools
import re
from pathlib import Path

_MAX_FILES = 50
_FORMATS = {
    "YOLO": ("txt", re.compile(rb"\A\s*\d+([ \t]+[01](\.\d+)?){4,}\s*$", re.MULTILINE)),
    "Pascal VOC": ("xml", re.compile(rb"<bndbox>")),
}


def explain_boxes(root: Path) -> str:
    """Return advice if a folder holds such files, and otherwise an empty string. Only a few files are opened."""
    for (name, (suffix, pattern)), depth in itertools.product(_FORMATS.items(), range(4)):
        files = filter(Path.is_file, root.glob(f"{'*/' * depth}*.{suffix}"))
        for path in itertools.islice(files, _MAX_FILES):
            with path.open("rb") as file:
                if pattern.search(file.read(4096)):
                    return (
                        f"{path} is in the {name} format for boxes, which medvid does not read: training needs masks. "
                        "Export the annotations as COCO or CVAT, and make masks of the boxes with medvid-run annotate."
                    )
    return ""
