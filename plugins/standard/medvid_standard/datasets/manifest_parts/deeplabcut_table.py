"""Read the keypoint table of DeepLabCut and Lightning Pose: a row per image or frame, and columns for each body part.

Its header has several rows, each with a title in the first cell::

    scorer,anna,anna,anna,anna
    bodyparts,nose,nose,tail,tail
    coords,x,y,x,y
    labeled-data/mouse/img007.png,10,20,80,25

`open_body_parts` turns this into a table for the nose and one for the tail, each with the columns frame, point, x and
y. `find_frames` then finds the frame that each image shows, here frame 7 of a video.

As in medvid, 0 is the centre of the first pixel. sleap-io reads this format too, but needs pandas, h5py, pynwb and
Skia.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.media import frames as frame_files
from medvid_core.caller import spell_option
from medvid_core.data.cases import Source
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.tables import UNKNOWN, ParsedTable, column_key
from medvid_standard.tables.lines import read_lines
from medvid_standard.tables.numbers import parse_number_cell
from medvid_standard.tables.rows import check_width
from medvid_standard.tables.text import Line

IMAGE_FOLDER = "labeled-data"
_NO_INDIVIDUAL = "single"  # DeepLabCut's name of the pseudo-individual for keypoints that belong to no animal
_NUMBERED_STEM = re.compile(r"\D*(?P<frame>[0-9]{1,9})")  # such as img007
_VISIBLE = 2  # COCO's flag for a visible point


def open_body_parts(path: Path, description: str) -> tuple[dict[str, ParsedTable], dict[int, Path]]:
    """Return a table of points for each body part, and the image of each row; both empty for any other kind of table.

    If the rows refer to images, the row number takes the place of the frame number.
    For ``description``, see `ParsedTable`.
    """
    notes: list[Note] = []
    expected_columns = {name: (name,) for name in ("coords", "x", "y")}
    lines = read_lines(path, expected_columns, notes, description)  # pairs of a row number and its cells
    titles = [column_key(next(cell for cell in cells if cell)) for _, cells in lines]
    if not {"bodyparts", "coords"} <= set(titles):
        return {}, {}
    num_header_rows = titles.index("coords") + 1
    header = {title: cells for title, (_, cells) in zip(titles[:num_header_rows], lines, strict=False)}
    body = lines[num_header_rows:]
    coords = [column_key(cell) for cell in header["coords"]]  # such as ["coords", "x", "y", "x", "y"]
    columns_by_body_part = _find_columns(path, header, coords, body)

    # The cells before the first x identify the row: by a frame number, or by an image's path, whole or in components.
    first_x = coords.index("x")
    row_names = {row: _join_path(cells[:first_x]) for row, cells in body}
    rows_are_images = not any(map(parse_number_cell, row_names.values()))
    images = {row: _locate_image(path, name) for row, name in row_names.items()} if rows_are_images else {}

    tables = {}
    for name in columns_by_body_part:
        found = {"x": f"{name} x", "y": f"{name} y"}  # what messages call the columns
        tables[name] = ParsedTable(path, header=[], found=found, rows=[], notes=notes, description=description)
    for row, cells in body:
        check_width(path, len(coords), row, cells)
        frame = str(row) if rows_are_images else row_names[row]
        filled_cells = {position: cell.replace(",", ".") for position, cell in enumerate(cells) if cell not in UNKNOWN}
        for name, columns in columns_by_body_part.items():
            point = {key: filled_cells.get(position, "") for key, position in columns.items()}
            if not _is_hidden(point):
                tables[name].rows.append((row, point | {"point": name, "frame": frame}))
    return tables, images


def _join_path(cells: Sequence[str]) -> str:
    return "/".join(cell for cell in cells if cell).replace("\\", "/")


def _locate_image(table_path: Path, name: str) -> Path:
    """Return the file of an image. For a table in labeled-data/<video>, only the image's file name counts."""
    is_next_to_images = table_path.parent.parent.name == IMAGE_FOLDER
    return table_path.parent / (Path(name).name if is_next_to_images else name)


def _is_hidden(point: Mapping[str, str]) -> bool:
    """Return whether a point is flagged as not visible. Unlike COCO, Lightning Pose ignores where such a point lies."""
    visibility = parse_number_cell(point.get("visible", ""))
    return visibility is not None and visibility.value != _VISIBLE


def _find_columns(
    path: Path, header: Mapping[str, list[str]], coords: list[str], body: Sequence[Line]
) -> dict[str, dict[str, int]]:
    """Return the positions of each body part's columns, such as ``{"nose": {"x": 1, "y": 2}}``.

    A table for several animals has a header row ``individuals``. Those without any keypoint are ignored.
    """
    individual_by_column = dict(enumerate(header.get("individuals", ())))
    annotated_individuals = {
        individual_by_column.get(position, _NO_INDIVIDUAL) for position in _find_filled_x_columns(coords, body)
    }
    if len(annotated_individuals - {_NO_INDIVIDUAL}) > 1:
        raise DataError(
            f"{path} has points of several individuals, and medvid follows only one. Crop the videos to one each. If "
            "they look different, remove the row 'individuals', and give their body parts different names."
        )

    # In a table without any points, no individual is ignored, so the names of body parts may repeat.
    has_points = bool(annotated_individuals)
    body_parts: dict[str, dict[str, int]] = {}
    for position, (name, key) in enumerate(zip(header.get("bodyparts", ()), coords, strict=False)):
        if key in ("", "coords"):  # a column that identifies the row
            continue
        if has_points and individual_by_column.get(position, _NO_INDIVIDUAL) not in annotated_individuals:
            continue
        columns = body_parts.setdefault(name, {})
        if key not in columns:
            columns[key] = position
        elif has_points:
            raise DataError(f"{path}, column {position + 1}: {name!r} has a second {key}. Rename or remove one.")
    if not body_parts or not all(name and {"x", "y"} <= columns.keys() for name, columns in body_parts.items()):
        raise DataError(f"{path}: each x and y in the row 'coords' needs a name above it, in a row 'bodyparts'.")
    return body_parts


def _find_filled_x_columns(coords: Sequence[str], body: Sequence[Line]) -> list[int]:
    """Return the positions of the x columns that have a value in any row."""
    filled_columns = {position for _, cells in body for position, cell in enumerate(cells) if cell not in UNKNOWN}
    return [position for position, key in enumerate(coords) if key == "x" and position in filled_columns]


def find_frames(images: Mapping[int, Path], video: Source, location: str) -> dict[int, int]:
    """Return the frame index of each row's image: by file name for a folder, by the number in the name for a video."""
    advice = f"Give the folder of the project to {spell_option('data')}, which uses the images themselves."
    if len({image.parent for image in images.values()}) > 1 or len(set(images.values())) < len(images):
        raise DataError(f"{location}: it lists the images of several videos, or one image twice. {advice}")
    if video.reader == "frames":
        frames = {Path(path).stem: frame for frame, path in enumerate(video.paths)}
    else:
        matches = (_NUMBERED_STEM.fullmatch(image.stem) for image in images.values())
        frames = {match.string: int(match["frame"]) for match in matches if match}
    size = image_size(video)
    for image in images.values():
        if image.stem not in frames:
            raise DataError(f"{location}: {image.name!r} names no frame of the clip. {advice}")
        if image.is_file() and frame_files.size(str(image)) != size:
            raise DataError(f"{location}: {image.name} has another size than the clip, as after cropping. {advice}")
    return {row: frames[image.stem] for row, image in images.items()}
