"""The manifest column ``points``: keypoints such as landmarks or joints, from tables for one clip or for several."""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.faults import SettingNeededError
from medvid.measuring.names import name_key
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Point
from medvid_core.data.readers import image_size
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, did_you_mean
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.coordinates import explain_outside_points, is_fraction, is_inside, may_be_percent
from medvid_standard.datasets.manifest_parts.deeplabcut_table import find_frames, open_body_parts
from medvid_standard.datasets.manifest_parts.events.files import COLUMNS, group_rows
from medvid_standard.datasets.manifest_parts.events.spans import (
    CLIP_COLUMN,
    FRAME_COLUMN,
    list_table_notes,
    read_frame_numbers,
)
from medvid_standard.datasets.manifest_parts.labels import NumberedRows
from medvid_standard.datasets.manifest_parts.video_rows import Video, match_videos
from medvid_standard.tables import Table, open_table
from medvid_standard.tables.numbers import parse_number_cell
from medvid_standard.tables.spellings import group_spellings, quote_spellings

PointsByFrame = dict[int, tuple[Point, ...]]
"""Frame → x and y of each point, NaN if unknown."""

_UNKNOWN = (math.nan, math.nan)
_REQUIRED = {
    "frame": FRAME_COLUMN,
    "point": ("keypoint", "landmark", "bodypart", "joint", "point_name", "label", "name"),
    "x": ("x_px",),
    "y": ("y_px",),
}
_OPTIONAL = {
    "visibility": ("visible", "is_visible", "vis", "v"),
    "likelihood": ("confidence", "conf", "score", "probability"),
    "outside": (),
    "image_width": ("frame_width", "video_width", "original_width", "img_width"),
    "image_height": ("frame_height", "video_height", "original_height", "img_height"),
    "video": (*CLIP_COLUMN["video"], *COLUMNS["video"]),
}
_FLAGS = dict.fromkeys(("true", "yes", "y", "visible", "occluded", "wahr"), 1.0)
_FLAGS |= dict.fromkeys(("false", "no", "n", "invisible", "not visible", "hidden", "absent", "falsch"), 0.0)
_MARGIN = 0.1  # as a fraction of the image's side: a joint may be placed just outside it


@dataclass(frozen=True)
class PointFile:
    """The keypoints of one clip, as read from a table.

    Attributes:
        path: the table's file.
        coordinates: (frame, name of the point) → (x, y).
        size: height and width of the annotated image, if the table gives them.
        notes: see `Case.notes`.
        names: the points in the order of their columns, if each has its own.
        images: the image of each row, if the table lists images. The coordinates then have rows in place of frames.
    """

    path: Path
    coordinates: dict[tuple[int, str], Point]
    size: tuple[float, float] | None
    notes: list[Note]
    names: tuple[str, ...] = field(default=(), kw_only=True)
    images: Mapping[int, Path] = field(default_factory=dict, kw_only=True)


@dataclass(frozen=True)
class PointColumn:
    """The keypoints of all rows of a manifest.

    Attributes:
        output: the output to predict, whose classes are the names of the points.
        marks: the points of each row of the manifest, by its line number.
        files: the table that each row names.
        largest: the largest x or y of all clips.
    """

    output: OutputSpec
    marks: dict[int, PointsByFrame]
    files: Mapping[int, PointFile]
    largest: float

    def add_to(self, case: Case, number: int, clip: object, table: Path) -> Case:
        """Return the case of a row with its points, checked against its frame count and image size.

        Raises:
            DataError: the points do not fit the clip's frames or their size.
        """
        if (file := self.files.get(number)) is None:
            return case
        notes = list(file.notes)
        location = f"{table}, row {number}, column points ({file.path.name})"
        by_frame = self.marks[number]
        if file.images:
            frames = find_frames({row: file.images[row] for row in by_frame}, case.streams["video"], location)
            by_frame = {frames[row]: points for row, points in by_frame.items()}
        if out_of_range := [frame for frame in by_frame if frame >= case.frames]:
            cause = (
                " Frames count from 0: if yours count from 1, subtract 1." if max(out_of_range) == case.frames else ""
            )
            raise DataError(
                f"{table}, row {number}, column points: frame {out_of_range[0]} has points, but {clip} has "
                f"{case.frames} frames (0 to {case.frames - 1}).{cause}"
            )
        if by_frame:
            size = image_size(case.streams["video"])
            is_only_video = self.largest > 100  # the points of a single video may well lie in a corner
            if may_be_percent(file.coordinates.values(), file.size or size, is_only_video=is_only_video):
                text = "no point has an x or y above 100: they must be pixels, not percent of the picture"
                notes.append(text if is_only_video else Remark("guess", text))
            by_frame = drop_points_outside(
                _rescale_points(by_frame, file.size or size, size, location, notes), size, location, notes
            )
        return replace(case, points={self.output.name: by_frame} if by_frame else {}, notes=(*case.notes, *notes))


def _rescale_points(
    by_frame: PointsByFrame,
    annotated_size: tuple[float, float],
    size: tuple[int, int],
    location: str,
    notes: list[Note],
) -> PointsByFrame:
    """Rescale points from the annotated image to the clip, which must be a resized copy of it."""
    if annotated_size == size:
        return by_frame
    height_scale = size[0] / annotated_size[0]
    width_scale = size[1] / annotated_size[1]
    if not math.isclose(height_scale, width_scale, rel_tol=0.02):
        raise DataError(
            f"{location}: the points were placed on a picture of {annotated_size[1]:g} x {annotated_size[0]:g} pixels, "
            f"but the clip has {size[1]} x {size[0]}: it is turned, cropped or stretched. Give the points in pixels of "
            "the clip."
        )
    text = "the points were placed on a picture of another size, as their table says, and are scaled to the clip"
    notes.append(Remark("note", text))
    return {
        frame: tuple(((x + 0.5) * width_scale - 0.5, (y + 0.5) * height_scale - 0.5) for x, y in points)
        for frame, points in by_frame.items()
    }


def drop_points_outside(
    by_frame: PointsByFrame, size: tuple[int, int], location: str, notes: list[Note]
) -> PointsByFrame:
    """Drop a few points that lie far outside the image. Raise if there are many, since all are then likely wrong."""
    known_points = [
        (frame, point) for frame, points in by_frame.items() for point in points if not math.isnan(point[0])
    ]
    if all(is_inside(point, size) for _, point in known_points):
        return by_frame
    outliers = [(frame, point) for frame, point in known_points if not is_inside(point, size, _MARGIN)]
    may_be_swapped = all(is_inside((y, x), size) for _, (x, y) in known_points)
    if len(outliers) > len(known_points) * (0.02 if may_be_swapped else 0.2):
        frame, (x, y) = outliers[0]
        raise DataError(
            f"{location}: {len(outliers)} of {len(known_points)} points lie outside the picture of {size[1]} x "
            f"{size[0]} pixels, first ({x:g}, {y:g}) in frame {frame}. "
            f"{explain_outside_points([point for _, point in known_points], size)}"
        )
    notes.append(
        "some points lie outside the picture, and those far outside are left out: were they placed on a video that was "
        "resized, cropped or turned since, or are x and y swapped?"
    )
    cleaned = {
        frame: tuple(point if is_inside(point, size, _MARGIN) else _UNKNOWN for point in points)
        for frame, points in by_frame.items()
    }
    return {frame: points for frame, points in cleaned.items() if any(point is not _UNKNOWN for point in points)}


def find_points(
    rows: NumberedRows, names: tuple[str, ...], table: Path, *, min_likelihood: float = 0.0
) -> PointColumn | None:
    """Read the keypoint tables that the column refers to; None if no row has one.

    Args:
        rows: the rows of the manifest.
        names: the points in order; default: those found, in the order of their columns or else in natural order.
        table: the path of the manifest, to which other paths are relative.
        min_likelihood: points with a lower likelihood are excluded.

    Raises:
        DataError: a file cannot be read, or has an invalid line.
    """
    videos: dict[Path, list[Video]] = {}
    for number, cells in rows:
        if cells.get("points"):
            path = table.parent / cells["points"]
            clip = cells.get("file", f"row {number}")
            if not path.is_file():
                raise DataError(f"{table}, row {number}, column points: there is no file {path}. Correct the path.")
            videos.setdefault(path, []).append(Video(cells.get("case_id") or clip, clip, number, CineInfo(0)))
    files = {
        number: file
        for path, table_videos in videos.items()
        for number, file in _read_point_table(path, table_videos, min_likelihood)
    }
    canonical = _unify_point_names(files.values(), names)
    if not canonical:
        if causes := [note for file in files.values() for note in file.notes]:
            raise DataError(f"{table}, column points: no point is left in any table, since {causes[0]}.")
        return None
    ordered = [canonical[name] for file in files.values() for name in file.names if name in canonical]
    names = names or tuple(dict.fromkeys([*ordered, *sorted(set(canonical.values()), key=natural_key)]))
    return PointColumn(
        OutputSpec(name="points", task="points", classes=names),
        {number: _group_by_frame(file, canonical, names) for number, file in files.items()},
        files=files,
        largest=max(max(point) for file in files.values() for point in file.coordinates.values()),
    )


def _unify_point_names(files: Collection[PointFile], configured: Sequence[str]) -> dict[str, str]:
    """Return the canonical spelling of each point name: the configured one, or else the most common one.

    Spellings that occur together in one frame, such as N and n, are different points.
    """
    used_names = [name for file in files for _, name in file.coordinates]
    keys = {name: name_key(name) for name in {*used_names, *configured}}
    distinct_keys = set[str]()
    for file in files:
        counts = Counter((frame, keys[name]) for frame, name in file.coordinates)
        distinct_keys |= {key for (_, key), count in counts.items() if count > 1}
    canonical = {name: name for name in used_names}
    for group in group_spellings([*used_names, *configured], keys.__getitem__):
        configured_names = [name for name in group if name in configured]
        if len(configured_names) == 1 or (not configured_names and keys[group[0]] not in distinct_keys):
            canonical |= dict.fromkeys(group, (configured_names or group)[0])
    return canonical


def _group_by_frame(file: PointFile, canonical: Mapping[str, str], names: Sequence[str]) -> PointsByFrame:
    """Return the points of each frame in the order of their names; another spelling is noted in the file's notes."""
    for name in dict.fromkeys(name for _, name in file.coordinates):
        if canonical[name] not in names:
            raise SettingNeededError(
                f"{file.path}: the point {name!r} is not in dataset.points={list(names)}.{did_you_mean(name, names)}",
                "dataset.points",
            )
        if canonical[name] != name:
            file.notes.append(
                f"the spellings {quote_spellings([canonical[name], name])} are taken for one point; "
                "if they are two, list both in dataset.points"
            )
    coordinates = {(frame, canonical[name]): point for (frame, name), point in file.coordinates.items()}
    if len(coordinates) < len(file.coordinates):
        raise DataError(
            f"{file.path}: a frame has one point in two spellings. Remove one, or list both in dataset.points."
        )
    frames = sorted({frame for frame, _ in coordinates})
    return {frame: tuple(coordinates.get((frame, name), _UNKNOWN) for name in names) for frame in frames}


def _read_point_table(path: Path, videos: Sequence[Video], min_likelihood: float) -> Iterator[tuple[int, PointFile]]:
    """Read a table as a whole, and yield each video's row in the manifest with its own points."""
    body_parts, images = open_body_parts(path)
    tables = list(body_parts.values()) or [open_table(path, _REQUIRED, _OPTIONAL)]
    notes: list[Note] = []
    points_by_row: dict[int, list[tuple[int, str, Point]]] = {}
    for table in tables:
        coordinates = _read_coordinates(table, min_likelihood, notes)
        column = table.column("frame")
        frames = read_frame_numbers(
            replace(column, texts={row: column.texts[row] for row in coordinates if row in column.texts})
        )
        names = table.column("point").texts
        for row, point in coordinates.items():
            if row not in frames or row not in names:
                raise DataError(
                    f"{path}, row {row}: a point needs a name, and the number of its frame, counted from 0."
                )
            points_by_row.setdefault(row, []).append((frames[row], names[row], point))
    if body_parts:
        table = replace(table, rows=[(row, {"video": str(images.get(row, ""))}) for row in points_by_row])
    owners = match_videos(table, videos)
    table_by_video = {video: replace(table, rows=[]) for video in videos}
    for name, group in group_rows(table, "video").items():
        for video in owners[name]:
            table_by_video[video].rows.extend(group.rows)
    for video, video_table in table_by_video.items():
        yield (
            video.row,
            replace(_collect_points(video_table, points_by_row, list(notes)), names=tuple(body_parts), images=images),
        )


def _collect_points(
    table: Table, points_by_row: Mapping[int, list[tuple[int, str, Point]]], notes: list[Note]
) -> PointFile:
    """Return the points in the rows of one video. ``points_by_row`` holds (frame, name, coordinates)."""
    path = table.path
    points: list[tuple[int, Point]] = []
    coordinates: dict[tuple[int, str], Point] = {}
    for row, _ in table.rows:
        for frame, name, point in points_by_row.get(row, ()):
            points.append((row, point))
            earlier = coordinates.setdefault((frame, name), point)
            if earlier != point:
                raise DataError(f"{path}, row {row}: the point {name!r} of frame {frame} is listed twice. Remove one.")
    if len(coordinates) < len(points):
        notes.append(Remark("note", "the table of points repeats rows, which count once"))
    fractions = [row for row, point in points if is_fraction(point)]
    are_mostly_fractions = 2 * len(fractions) >= len(points)
    if points and (are_mostly_fractions or max(map(max, coordinates.values())) <= 1):
        row = fractions[0] if fractions else points[0][0]
        raise DataError(
            f"{path}, row {row}: no x or y is above 1. They must be pixels of the clip, not "
            "fractions of its width and height."
        )
    if fractions:
        notes.append("some points lie inside the first pixel: they must be pixels, not fractions of width and height")
    notes += list_table_notes(table, "the table of points")
    return PointFile(path, coordinates, _read_image_size(table), notes)


def _read_coordinates(table: Table, min_likelihood: float, notes: list[Note]) -> dict[int, Point]:
    """Return x and y by row, without the points that a column or a placeholder marks as not placed."""
    xs, ys = (table.column(axis).numbers("px") for axis in "xy")
    if xs.keys() != ys.keys():
        notes.append("points with only one of x and y are left out")
    visible, likelihoods, outside = (
        _read_flags(table, name, notes) for name in ("visibility", "likelihood", "outside")
    )
    if table.found.get("visibility", "").lower() == "v" and not set(visible.values()) <= {0, 1, 2}:
        visible = {}  # not COCO's flag, but a speed or the like
    if not likelihoods and any(0 < value < 1 for value in visible.values()):
        likelihoods = visible  # MediaPipe's visibility is a probability
    if min_likelihood and xs and not likelihoods:
        notes.append("dataset.min_likelihood has no effect on a table of points without a column likelihood")
    coordinates = {}
    for row in filter(ys.__contains__, xs):
        x = xs[row]
        y = ys[row]
        if visible.get(row, 1) <= 0 or outside.get(row):
            continue
        # Tools write 0,0 or -1,-1 for a missing point. 0,0 is real if the point is flagged as visible.
        is_placeholder = x == y and (x == 0 or (x < 0 and x.is_integer()))
        if is_placeholder and not (x == 0 and row in visible):
            notes.append(f"points at {x:g},{y:g} are taken for not placed, and are left out")
        elif min_likelihood and likelihoods.get(row, math.inf) < min_likelihood:
            notes.append(f"points with a likelihood below {min_likelihood:g} are left out (dataset.min_likelihood)")
        else:
            coordinates[row] = x, y
    midpoint = 50 if max(likelihoods.values(), default=0) > 50 else 0.5  # of percentages, or of probabilities
    if not min_likelihood and any(likelihoods.get(row, midpoint) < midpoint for row in coordinates):
        column = table.found.get("likelihood") or table.found.get("visibility", "likelihood")
        notes.append(
            f"points with a low likelihood (column {column}) are used like all others: to leave them out, add "
            f"dataset.min_likelihood={midpoint:g}"
        )
    notes[:] = dict.fromkeys(notes)
    return coordinates


def _read_flags(table: Table, name: str, notes: list[Note]) -> dict[int, float]:
    """Read a column of numbers, or of words such as true and false; other words are noted."""
    column = table.column(name)
    values = {}
    for row, text in column.texts.items():
        if text.lower() in _FLAGS:
            values[row] = _FLAGS[text.lower()]
        elif (number := parse_number_cell(text)) is not None:
            values[row] = number.value
        else:
            notes.append(f"the column {column.name} has cells that are no number, true or false: their points are used")
    return values


def _read_image_size(table: Table) -> tuple[float, float] | None:
    """Return the height and width of the annotated image; None if the table does not give them."""
    heights, widths = (set(table.column(name).numbers("px").values()) for name in ("image_height", "image_width"))
    if not heights or not widths:
        return None
    if len(heights) > 1 or len(widths) > 1 or min(heights | widths) <= 0:
        raise DataError(f"{table.path}: width and height of the picture must be above 0, and the same in every row.")
    return heights.pop(), widths.pop()
