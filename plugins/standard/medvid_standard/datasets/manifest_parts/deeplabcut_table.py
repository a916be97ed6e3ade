"""The table of DeepLabCut and Lightning Pose: a row for each picture or frame, and columns for each body part.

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
from medvid_standard.tables.numbers import parse
from medvid_standard.tables.table import check_width
from medvid_standard.tables.text import Line

PICTURES = "labeled-data"
_SCENE = "single"  # the individual to which DeepLabCut gives the points that belong to no animal


def open_body_parts(path: Path) -> tuple[dict[str, Table], dict[int, Path]]:
    """Return a table of points for each body part, and the picture of each row; nothing for another kind of table.

    If the rows name pictures, the number of a row stands for its frame.
    """
    notes: list[Note] = []
    lines = read_lines(path, {name: (name,) for name in ("coords", "x", "y")}, notes)
    titles = [column_key(next(filter(None, cells))) for _, cells in lines]
    if not {"bodyparts", "coords"} <= set(titles):
        return {}, {}
    start = titles.index("coords") + 1
    header = {title: cells for title, (_, cells) in zip(titles[:start], lines, strict=False)}
    body, coords = lines[start:], [column_key(cell) for cell in header["coords"]]
    parts = _find_columns(path, header, coords, body)
    frames = {row: "/".join(filter(None, cells[: coords.index("x")])).replace("\\", "/") for row, cells in body}
    pictures = {}
    if not any(map(parse, frames.values())):
        is_beside = path.parent.parent.name == PICTURES
        pictures = {row: path.parent / (Path(name).name if is_beside else name) for row, name in frames.items()}
    tables = {name: Table(path, [], {key: f"{name} {key}" for key in "xy"}, [], notes) for name in parts}
    for row, cells in body:
        check_width(path, len(coords), row, cells)
        known = {place: cell.replace(",", ".") for place, cell in enumerate(cells) if cell not in UNKNOWN}
        for name, columns in parts.items():
            point = {key: known.get(place, "") for key, place in columns.items()}
            visible = parse(point.get("visible", ""))
            if visible is None or visible.value == 2:  # unlike COCO, Lightning Pose ignores where a hidden point lies
                tables[name].rows.append((row, point | {"point": name, "frame": str(row) if pictures else frames[row]}))
    return tables, pictures


def _find_columns(
    path: Path, header: Mapping[str, list[str]], coords: list[str], body: Sequence[Line]
) -> dict[str, dict[str, int]]:
    """Return the places of each body part's columns, without those of individuals that have no point."""
    individuals = dict(enumerate(header.get("individuals", ())))
    filled = {place for _, cells in body for place, cell in enumerate(cells) if cell not in UNKNOWN}
    present = {individuals.get(place, _SCENE) for place, key in enumerate(coords) if key == "x" and place in filled}
    if len(present - {_SCENE}) > 1:
        raise DataError(
            f"{path} has points of several individuals, and medvid follows only one. Crop the videos to one each. If "
            "they look different, remove the row 'individuals', and give their body parts different names."
        )
    parts: dict[str, dict[str, int]] = {}
    for place, (name, key) in enumerate(zip(header.get("bodyparts", ()), coords, strict=False)):
        if key in ("", "coords") or (present and individuals.get(place, _SCENE) not in present):
            continue
        if parts.setdefault(name, {}).setdefault(key, place) != place and present:
            raise DataError(f"{path}, column {place + 1}: {name!r} has a second {key}. Rename or remove one.")
    if not parts or not all(name and {"x", "y"} <= columns.keys() for name, columns in parts.items()):
        raise DataError(f"{path}: each x and y in the row 'coords' needs a name above it, in a row 'bodyparts'.")
    return parts


def find_frames(pictures: Mapping[int, Path], video: Source, where: str) -> dict[int, int]:
    """Return the frame of each row's picture: in a folder by its name, and in a video by the number in its name."""
    advice = "Give the folder of the project to --data, which uses the pictures themselves."
    if len({picture.parent for picture in pictures.values()}) > 1 or len(set(pictures.values())) < len(pictures):
        raise DataError(f"{where}: it lists the pictures of several videos, or one picture twice. {advice}")
    if video.reader == "frames":
        frames = {Path(path).stem: frame for frame, path in enumerate(video.paths)}
    else:
        numbered = (re.fullmatch(r"\D*([0-9]{1,9})", picture.stem) for picture in pictures.values())
        frames = {found[0]: int(found[1]) for found in numbered if found}
    size = image_size(video)
    for picture in pictures.values():
        if picture.stem not in frames:
            raise DataError(f"{where}: {picture.name!r} names no frame of the clip. {advice}")
        if picture.is_file() and frame_files.size(str(picture)) != size:
            raise DataError(f"{where}: {picture.name} has another size than the clip, as after cropping. {advice}")
    return {row: frames[picture.stem] for row, picture in pictures.items()}
