"""The keypoint table of DeepLabCut and Lightning Pose: a row per image or frame, and columns for each body part.

sleap-io reads it too, but would bring pandas, h5py, pynwb and Skia. As in medvid, 0 is the centre of the first pixel.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.media import frames as frame_files
from medvid_core.data.cases import Source
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.tables import UNKNOWN, Table, column_key
from medvid_standard.tables.lines import read_lines
from medvid_standard.tables.numbers import parse_number_cell
from medvid_standard.tables.table import check_width
from medvid_standard.tables.text import Line

IMAGE_FOLDER = "labeled-data"
_SCENE = "single"  # DeepLabCut's name of the pseudo-individual for keypoints that belong to no animal


def open_body_parts(path: Path) -> tuple[dict[str, Table], dict[int, Path]]:
    """Return a table of points for each body part, and the image of each row; both empty for any other kind of table.

    If the rows refer to images, the row number takes the place of the frame number.
    """
    notes: list[Note] = []
    lines = read_lines(path, {name: (name,) for name in ("coords", "x", "y")}, notes)
    titles = [column_key(next(filter(None, cells))) for _, cells in lines]
    if not {"bodyparts", "coords"} <= set(titles):
        return {}, {}
    start = titles.index("coords") + 1
    header = {title: cells for title, (_, cells) in zip(titles[:start], lines, strict=False)}
    body = lines[start:]
    coords = [column_key(cell) for cell in header["coords"]]
    body_parts = _find_columns(path, header, coords, body)
    frames = {row: "/".join(filter(None, cells[: coords.index("x")])).replace("\\", "/") for row, cells in body}
    images = {}
    if not any(map(parse_number_cell, frames.values())):
        is_next_to_images = path.parent.parent.name == IMAGE_FOLDER
        images = {row: path.parent / (Path(name).name if is_next_to_images else name) for row, name in frames.items()}
    tables = {name: Table(path, [], {key: f"{name} {key}" for key in "xy"}, [], notes) for name in body_parts}
    for row, cells in body:
        check_width(path, len(coords), row, cells)
        filled_cells = {position: cell.replace(",", ".") for position, cell in enumerate(cells) if cell not in UNKNOWN}
        for name, columns in body_parts.items():
            point = {key: filled_cells.get(position, "") for key, position in columns.items()}
            visible = parse_number_cell(point.get("visible", ""))
            if visible is None or visible.value == 2:  # unlike COCO, Lightning Pose ignores where a hidden point lies
                tables[name].rows.append((row, point | {"point": name, "frame": str(row) if images else frames[row]}))
    return tables, images


def _find_columns(
    path: Path, header: Mapping[str, list[str]], coords: list[str], body: Sequence[Line]
) -> dict[str, dict[str, int]]:
    """Return the positions of each body part's columns, ignoring individuals that have no keypoint."""
    individuals = dict(enumerate(header.get("individuals", ())))
    filled = {position for _, cells in body for position, cell in enumerate(cells) if cell not in UNKNOWN}
    present = {
        individuals.get(position, _SCENE) for position, key in enumerate(coords) if key == "x" and position in filled
    }
    if len(present - {_SCENE}) > 1:
        raise DataError(
            f"{path} has points of several individuals, and medvid follows only one. Crop the videos to one each. If "
            "they look different, remove the row 'individuals', and give their body parts different names."
        )
    body_parts: dict[str, dict[str, int]] = {}
    for position, (name, key) in enumerate(zip(header.get("bodyparts", ()), coords, strict=False)):
        if key in ("", "coords") or (present and individuals.get(position, _SCENE) not in present):
            continue
        if body_parts.setdefault(name, {}).setdefault(key, position) != position and present:
            raise DataError(f"{path}, column {position + 1}: {name!r} has a second {key}. Rename or remove one.")
    if not body_parts or not all(name and {"x", "y"} <= columns.keys() for name, columns in body_parts.items()):
        raise DataError(f"{path}: each x and y in the row 'coords' needs a name above it, in a row 'bodyparts'.")
    return body_parts


def find_frames(images: Mapping[int, Path], video: Source, location: str) -> dict[int, int]:
    """Return the frame index of each row's image: by file name for a folder, by the number in the name for a video."""
    advice = "Give the folder of the project to --data, which uses the pictures themselves."
    if len({image.parent for image in images.values()}) > 1 or len(set(images.values())) < len(images):
        raise DataError(f"{location}: it lists the pictures of several videos, or one picture twice. {advice}")
    if video.reader == "frames":
        frames = {Path(path).stem: frame for frame, path in enumerate(video.paths)}
    else:
        numbered = (re.fullmatch(r"\D*([0-9]{1,9})", image.stem) for image in images.values())
        frames = {match[0]: int(match[1]) for match in numbered if match}
    size = image_size(video)
    for image in images.values():
        if image.stem not in frames:
            raise DataError(f"{location}: {image.name!r} names no frame of the clip. {advice}")
        if image.is_file() and frame_files.size(str(image)) != size:
            raise DataError(f"{location}: {image.name} has another size than the clip, as after cropping. {advice}")
    return {row: frames[image.stem] for row, image in images.items()}
