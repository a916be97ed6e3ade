"""Read a table of keypoints, and divide its rows among the clips that refer to it.

The usual table has a row for each point. Coordinates are in pixels, and frames count from 0::

    video,frame,point,x,y,visibility
    a.mp4,0,apex,112.5,40,1
    a.mp4,0,base,98,171,0
    b.mp4,7,apex,120,44,1

Clip a.mp4 gets ``{(0, "apex"): (112.5, 40)}``, since its base is not visible, and b.mp4 ``{(7, "apex"): (120, 44)}``.
The columns ``video`` and ``visibility`` are optional. DeepLabCut's format, which has columns for each point, is first
converted to this one by `deeplabcut_table`.

Two tables are involved. The *manifest* lists the videos (`ManifestVideo`) and names the table of points of each. A
``row`` is the number of a row in the table of points, except for ``video.row``, which is one in the manifest.

Functions with a parameter ``notes`` append warnings for the user to that list. They end up in `PointFile.notes`.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from medvid_core.data.cases import Point
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.coordinates import is_fraction
from medvid_standard.datasets.manifest_parts.deeplabcut_table import open_body_parts
from medvid_standard.datasets.manifest_parts.events.files import COLUMNS, group_rows
from medvid_standard.datasets.manifest_parts.events.spans import (
    CLIP_COLUMN,
    FRAME_COLUMN,
    read_frame_numbers,
)
from medvid_standard.datasets.manifest_parts.point_positions import read_positions
from medvid_standard.datasets.manifest_parts.video_rows import ManifestVideo, match_videos
from medvid_standard.tables import ParsedTable, open_table

# Each column, with the other headers that are accepted for it.
_REQUIRED_COLUMNS = {
    "frame": FRAME_COLUMN,
    "point": ("keypoint", "landmark", "bodypart", "joint", "point_name", "label", "name"),
    "x": ("x_px",),
    "y": ("y_px",),
}
_OPTIONAL_COLUMNS = {
    "visibility": ("visible", "is_visible", "vis", "v"),
    "likelihood": ("confidence", "conf", "score", "probability"),
    "outside": (),
    "image_width": ("frame_width", "video_width", "original_width", "img_width"),
    "image_height": ("frame_height", "video_height", "original_height", "img_height"),
    "video": (*CLIP_COLUMN["video"], *COLUMNS["video"]),
}


@dataclass(frozen=True)
class PointFile:
    """The keypoints of one clip, as read from a table.

    Attributes:
        path: the table's file.
        coordinates: (frame, name of the point) → (x, y).
        size: height and width of the annotated image, if the table gives them.
        notes: warnings for the user, which become `Case.notes`.
        point_names: for a DeepLabCut table, the names of the points in the order of its columns.
        image_by_row: for a DeepLabCut table that lists image files, the image of each row. The keys of ``coordinates``
            then hold row numbers in place of frames.
    """

    path: Path
    coordinates: dict[tuple[int, str], Point]
    size: tuple[float, float] | None
    notes: list[Note]
    point_names: tuple[str, ...] = field(default=(), kw_only=True)
    image_by_row: Mapping[int, Path] = field(default_factory=dict, kw_only=True)


class _Keypoint(NamedTuple):
    """One named point in one frame."""

    frame: int
    name: str
    position: Point


def read_point_table(
    path: Path, videos: Sequence[ManifestVideo], min_likelihood: float
) -> Iterator[tuple[int, PointFile]]:
    """Read a table, and yield (row number in the manifest, keypoints) for each of the videos that refer to it."""
    description = "the table of points"  # not its file name, so that the notes are the same for all cases
    table_by_body_part, image_by_row = open_body_parts(path, description)
    is_deeplabcut = bool(table_by_body_part)
    if is_deeplabcut:
        body_part_tables = list(table_by_body_part.values())
        keypoints_by_row, notes = _merge_keypoints(body_part_tables, min_likelihood)
        # DeepLabCut has no column for the video, so the path of each row's image identifies it.
        video_cells = [(row, {"video": str(image_by_row.get(row, ""))}) for row in keypoints_by_row]
        table = replace(body_part_tables[-1], rows=video_cells)
    else:
        table = open_table(path, _REQUIRED_COLUMNS, _OPTIONAL_COLUMNS, description=description)
        keypoints_by_row, notes = _merge_keypoints([table], min_likelihood)

    for video, video_table in _divide_by_video(table, videos).items():
        point_file = _collect_points(video_table, keypoints_by_row, list(notes))
        yield video.row, replace(point_file, point_names=tuple(table_by_body_part), image_by_row=image_by_row)


def _merge_keypoints(
    tables: Sequence[ParsedTable], min_likelihood: float
) -> tuple[dict[int, list[_Keypoint]], list[Note]]:
    """Return the keypoints of each row, at most one from each table, and the distinct warnings about them."""
    notes: list[Note] = []
    keypoints_by_row: dict[int, list[_Keypoint]] = {}
    for table in tables:
        for row, keypoint in _read_keypoints(table, min_likelihood, notes).items():
            keypoints_by_row.setdefault(row, []).append(keypoint)
    return keypoints_by_row, list(dict.fromkeys(notes))


def _read_keypoints(table: ParsedTable, min_likelihood: float, notes: list[Note]) -> dict[int, _Keypoint]:
    """Return the keypoint of each row that has usable coordinates."""
    position_by_row = read_positions(table, min_likelihood, notes)
    frame_column = table.column("frame")
    frame_texts = {row: frame_column.texts[row] for row in position_by_row if row in frame_column.texts}
    frame_by_row = read_frame_numbers(replace(frame_column, texts=frame_texts))
    name_by_row = table.column("point").texts
    keypoints = {}
    for row, position in position_by_row.items():
        if row not in frame_by_row or row not in name_by_row:
            raise DataError(
                f"{table.path}, row {row}: a point needs a name, and the number of its frame, counted from 0."
            )
        keypoints[row] = _Keypoint(frame_by_row[row], name_by_row[row], position)
    return keypoints


def _divide_by_video(table: ParsedTable, videos: Sequence[ManifestVideo]) -> dict[ManifestVideo, ParsedTable]:
    """Return for each video a table with only its rows."""
    videos_by_name = match_videos(table, videos)
    table_by_video = {video: replace(table, rows=[]) for video in videos}
    for name, group in group_rows(table, "video").items():
        for video in videos_by_name[name]:
            table_by_video[video].rows.extend(group.rows)
    return table_by_video


def _collect_points(
    table: ParsedTable, keypoints_by_row: Mapping[int, list[_Keypoint]], notes: list[Note]
) -> PointFile:
    """Return the points in a table of one video. A row may be repeated, but must not contradict another."""
    listed_points: list[tuple[int, Point]] = []
    coordinates: dict[tuple[int, str], Point] = {}
    for row, _ in table.rows:
        for frame, name, position in keypoints_by_row.get(row, ()):
            listed_points.append((row, position))
            first_position = coordinates.setdefault((frame, name), position)
            if first_position != position:
                raise DataError(
                    f"{table.path}, row {row}: the point {name!r} of frame {frame} is listed twice. Remove one."
                )
    if len(coordinates) < len(listed_points):
        notes.append(Remark("note", "The table of points repeats rows, which count once."))
    _check_pixel_units(table.path, listed_points, notes)
    notes += table.notes
    return PointFile(table.path, coordinates, _read_image_size(table), notes)


def _check_pixel_units(path: Path, points: Sequence[tuple[int, Point]], notes: list[Note]) -> None:
    """Check that the (row, position) pairs are in pixels, and not normalised to the range 0 to 1.

    It is an error if at least half of them look normalised, or if no coordinate exceeds 1. Fewer cause a warning.
    """
    if not points:
        return
    normalised_rows = [row for row, position in points if is_fraction(position)]
    are_mostly_normalised = 2 * len(normalised_rows) >= len(points)
    largest_coordinate = max(max(position) for _, position in points)
    if are_mostly_normalised or largest_coordinate <= 1:
        first_row, _ = points[0]
        example_row = normalised_rows[0] if normalised_rows else first_row
        raise DataError(
            f"{path}, row {example_row}: no x or y is above 1. They must be pixels of the clip, not "
            "fractions of its width and height."
        )
    if normalised_rows:
        notes.append("Some points lie inside the first pixel: they must be pixels, not fractions of width and height.")


def _read_image_size(table: ParsedTable) -> tuple[float, float] | None:
    """Return the height and width of the annotated image; None if the table does not give them."""
    heights = set(table.column("image_height").numbers("px").values())
    widths = set(table.column("image_width").numbers("px").values())
    if not heights or not widths:
        return None
    if len(heights) > 1 or len(widths) > 1 or min(heights | widths) <= 0:
        raise DataError(f"{table.path}: width and height of the image must be above 0, and the same in every row.")
    return heights.pop(), widths.pop()
