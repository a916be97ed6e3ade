"""Keypoint labels, such as landmarks or joints, from the column ``points`` of a manifest.

A manifest is a table with a row for each clip. Its column ``points`` names a table of keypoints, whose format
`point_tables` describes. Several clips may share one::

    file,points
    a.mp4,landmarks.csv
    b.mp4,landmarks.csv

where landmarks.csv is::

    video,frame,point,x,y
    a.mp4,7,apex,120,44

A `PointFile` holds the part of such a table that belongs to one clip. Its ``coordinates`` map (frame, point name) to
(x, y), in pixels. Image sizes are (height, width). A *row* is a row of the manifest, unless it is called a table row.

The labels are attached in two steps:

1. `find_points` reads all keypoint tables and fixes one order of the point names for the data set. If that is (apex,
   base), a clip with only the apex in frame 7 has the labels ``{7: ((120, 44), (nan, nan))}``.
2. `PointColumn.add_to` checks the labels of one clip against its length and image size, and adds them to its `Case`.

Functions with a parameter ``notes`` append warnings for the user to that list.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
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
from medvid_standard.datasets.coordinates import explain_outside_points, is_inside, may_be_percent
from medvid_standard.datasets.manifest_parts.deeplabcut_table import find_frames
from medvid_standard.datasets.manifest_parts.labels import NumberedRows
from medvid_standard.datasets.manifest_parts.point_tables import PointFile, read_point_table
from medvid_standard.datasets.manifest_parts.video_rows import ManifestVideo
from medvid_standard.tables.spellings import group_spellings, quote_spellings

PointsByFrame = dict[int, tuple[Point, ...]]
"""Frame → x and y of each point, NaN if unknown."""

_MISSING_POINT = (math.nan, math.nan)
_MARGIN = 0.1  # a point further outside the image than this fraction of its side is an outlier
_MAX_OUTLIER_FRACTION = 0.2  # more outliers than this fraction of a clip's points are an error
_MAX_OUTLIER_FRACTION_IF_SWAPPED = 0.02  # the stricter limit if all points would fit with x and y swapped
_ASPECT_RATIO_TOLERANCE = 0.02  # how much the scales of height and width may differ in a resized copy


@dataclass(frozen=True)
class PointColumn:
    """The keypoints of all clips of a manifest. A clip is identified by the number of its row in the manifest.

    Attributes:
        output: the output to predict, whose classes are the names of the points.
        points_by_row: the points of each clip, in the order of the output's classes.
        file_by_row: what was read for each clip from its keypoint table.
        largest_coordinate: the largest x or y of all clips.
    """

    output: OutputSpec
    points_by_row: dict[int, PointsByFrame]
    file_by_row: Mapping[int, PointFile]
    largest_coordinate: float

    def add_to(self, case: Case, row: int, clip_name: object, manifest_path: Path) -> Case:
        """Return a case with its points, in pixels of its frames.

        Args:
            case: the clip without points.
            row: the number of its row in the manifest.
            clip_name: what error messages call the clip.
            manifest_path: the manifest, for error messages.

        Raises:
            DataError: the points do not fit the clip's frames or their size.
        """
        point_file = self.file_by_row.get(row)
        if point_file is None:
            return case
        notes = list(point_file.notes)
        manifest_cell = f"{manifest_path}, row {row}, column points"
        location = f"{manifest_cell} ({point_file.path.name})"
        by_frame = self.points_by_row[row]
        if point_file.image_by_row:
            by_frame = _map_table_rows_to_frames(by_frame, point_file, case, location)
        _check_frame_range(by_frame, case.frames, clip_name, manifest_cell)
        if by_frame:
            clip_size = image_size(case.streams["video"])
            annotated_size = point_file.size or clip_size
            notes += self._check_for_percentages(point_file, annotated_size)
            by_frame = _rescale_points(by_frame, annotated_size, clip_size, location, notes)
            by_frame = drop_points_outside(by_frame, clip_size, location, notes)
        return replace(case, points={self.output.name: by_frame} if by_frame else {}, notes=(*case.notes, *notes))

    def _check_for_percentages(self, point_file: PointFile, annotated_size: tuple[float, float]) -> list[Note]:
        """Return a warning if a clip's coordinates may be percentages of the image size instead of pixels."""
        # If other clips have larger coordinates, the points of this one may simply lie near the top left corner.
        others_use_pixels = self.largest_coordinate > 100
        if not may_be_percent(point_file.coordinates.values(), annotated_size, is_only_video=others_use_pixels):
            return []
        text = "No point has an x or y above 100: they must be pixels, not percent of the image."
        if others_use_pixels:
            return [text]
        return [Remark("guess", text)]  # all clips look like percentages, so reading them as pixels is a guess


def _map_table_rows_to_frames(
    points_by_table_row: PointsByFrame, point_file: PointFile, case: Case, location: str
) -> PointsByFrame:
    """Find the frames for a DeepLabCut table, whose rows name image files instead of frame numbers."""
    image_by_table_row = {table_row: point_file.image_by_row[table_row] for table_row in points_by_table_row}
    frame_by_table_row = find_frames(image_by_table_row, case.streams["video"], location)
    return {frame_by_table_row[table_row]: points for table_row, points in points_by_table_row.items()}


def _check_frame_range(by_frame: PointsByFrame, num_frames: int, clip_name: object, location: str) -> None:
    """Raise `DataError` if a frame after the end of the clip has points."""
    out_of_range = [frame for frame in by_frame if frame >= num_frames]
    if not out_of_range:
        return
    is_off_by_one = max(out_of_range) == num_frames
    advice = " Frames count from 0: if yours count from 1, subtract 1." if is_off_by_one else ""
    raise DataError(
        f"{location}: frame {out_of_range[0]} has points, but {clip_name} has "
        f"{num_frames} frames (0 to {num_frames - 1}).{advice}"
    )


def _rescale_points(
    by_frame: PointsByFrame,
    annotated_size: tuple[float, float],
    clip_size: tuple[int, int],
    location: str,
    notes: list[Note],
) -> PointsByFrame:
    """Rescale points from the annotated image to the clip, which must be a resized copy of it."""
    if annotated_size == clip_size:
        return by_frame
    annotated_height, annotated_width = annotated_size
    height, width = clip_size
    height_scale = height / annotated_height
    width_scale = width / annotated_width
    if not math.isclose(height_scale, width_scale, rel_tol=_ASPECT_RATIO_TOLERANCE):
        raise DataError(
            f"{location}: the points were placed on an image of {annotated_width:g} x {annotated_height:g} pixels, "
            f"but the clip has {width} x {height}: it is rotated, cropped or stretched. Give the points in pixels of "
            "the clip."
        )
    text = "The points were placed on an image of another size, as their table says, and are scaled to the clip."
    notes.append(Remark("note", text))
    # Coordinate 0 is the centre of the first pixel, so the image's edge, which scaling keeps in place, is at -0.5.
    return {
        frame: tuple(((x + 0.5) * width_scale - 0.5, (y + 0.5) * height_scale - 0.5) for x, y in points)
        for frame, points in by_frame.items()
    }


def drop_points_outside(
    by_frame: PointsByFrame, size: tuple[int, int], location: str, notes: list[Note]
) -> PointsByFrame:
    """Mark outliers, the points far outside an image of this height and width, as missing.

    Points just outside are kept, since a joint may be placed there. Frames without any point left are dropped.

    Raises:
        DataError: there are many outliers, so that all points are likely wrong. The message starts with ``location``.
    """
    known_points = [(frame, (x, y)) for frame, points in by_frame.items() for x, y in points if not math.isnan(x)]
    if all(is_inside(point, size) for _, point in known_points):
        return by_frame
    outliers = [(frame, point) for frame, point in known_points if not is_inside(point, size, _MARGIN)]
    may_be_swapped = all(is_inside((y, x), size) for _, (x, y) in known_points)
    max_fraction = _MAX_OUTLIER_FRACTION_IF_SWAPPED if may_be_swapped else _MAX_OUTLIER_FRACTION
    if len(outliers) > len(known_points) * max_fraction:
        frame, (x, y) = outliers[0]
        height, width = size
        raise DataError(
            f"{location}: {len(outliers)} of {len(known_points)} points lie outside the image of {width} x "
            f"{height} pixels, first ({x:g}, {y:g}) in frame {frame}. "
            f"{explain_outside_points([point for _, point in known_points], size)}"
        )
    notes.append(
        "Some points lie outside the image, and those far outside are excluded: were they placed on a video that was "
        "resized, cropped or rotated since, or are x and y swapped?"
    )
    return _remove_outliers(by_frame, size)


def _remove_outliers(by_frame: PointsByFrame, size: tuple[int, int]) -> PointsByFrame:
    """Mark the points far outside the image as missing, and drop the frames in which no point is left."""
    inliers_by_frame = {}
    for frame, points in by_frame.items():
        inliers = tuple(point if is_inside(point, size, _MARGIN) else _MISSING_POINT for point in points)
        if any(point is not _MISSING_POINT for point in inliers):
            inliers_by_frame[frame] = inliers
    return inliers_by_frame


def find_points(
    rows: NumberedRows, names: tuple[str, ...], manifest_path: Path, *, min_likelihood: float = 0.0
) -> PointColumn | None:
    """Read the keypoint tables that a manifest refers to; None if no row has one.

    Args:
        rows: the rows of the manifest.
        names: the names of the points in order (``dataset.points``). If empty, all names in the tables are used.
        manifest_path: the manifest's file, to which the paths in it are relative.
        min_likelihood: points with a lower likelihood are excluded.

    Raises:
        DataError: a file cannot be read, or has an invalid line.
    """
    file_by_row: dict[int, PointFile] = {}
    for table_path, videos in _group_videos_by_table(rows, manifest_path).items():
        file_by_row.update(read_point_table(table_path, videos, min_likelihood))
    point_files = file_by_row.values()

    canonical_names = _unify_point_names(point_files, names)
    if not canonical_names:
        causes = [note for file in point_files for note in file.notes]  # the warnings say why points were excluded
        if causes:
            raise DataError(f"{manifest_path}, column points: no point is left in any table. {causes[0]}")
        return None
    names = names or _order_point_names(point_files, canonical_names)
    points_by_row = {}
    for row, file in file_by_row.items():
        _require_listed_names(file, canonical_names, names)
        file.notes.extend(_list_spelling_warnings(file, canonical_names))
        points_by_row[row] = _group_by_frame(file, canonical_names, names)
    return PointColumn(
        output=OutputSpec(name="points", task="points", classes=names),
        points_by_row=points_by_row,
        file_by_row=file_by_row,
        largest_coordinate=max(max(point) for file in point_files for point in file.coordinates.values()),
    )


def _group_videos_by_table(rows: NumberedRows, manifest_path: Path) -> dict[Path, list[ManifestVideo]]:
    """Return the path of each keypoint table with the videos whose rows name it."""
    videos_by_table: dict[Path, list[ManifestVideo]] = {}
    for row, cells in rows:
        if not cells.get("points"):
            continue
        table_path = manifest_path.parent / cells["points"]
        if not table_path.is_file():
            raise DataError(
                f"{manifest_path}, row {row}, column points: there is no file {table_path}. Correct the path."
            )
        video_file = cells.get("file", f"row {row}")
        unread_header = CineInfo(0)  # matching rows to videos needs only their names
        video = ManifestVideo(cells.get("case_id") or video_file, video_file, row, unread_header)
        videos_by_table.setdefault(table_path, []).append(video)
    return videos_by_table


def _unify_point_names(files: Collection[PointFile], configured_names: Sequence[str]) -> dict[str, str]:
    """Map each spelling of a point name, such as Apex and apex, to its *canonical* name.

    For each group of similar spellings:

    1. If exactly one is in ``configured_names`` (``dataset.points``), that one is canonical.
    2. If none is, the most common one is canonical, unless some frame has two of the spellings.
    3. Otherwise the spellings are different points, and each is its own canonical name.
    """
    used_names = [name for file in files for _, name in file.coordinates]
    key_by_name = {name: name_key(name) for name in {*used_names, *configured_names}}  # equal for similar spellings
    keys_repeated_in_a_frame = _find_repeated_keys(files, key_by_name)

    canonical_names = {name: name for name in used_names}  # rule 3
    for spellings in group_spellings([*used_names, *configured_names], key_by_name.__getitem__):
        most_common = spellings[0]
        configured_spellings = [name for name in spellings if name in configured_names]
        share_a_frame = key_by_name[most_common] in keys_repeated_in_a_frame
        if len(configured_spellings) == 1:  # rule 1
            canonical_names |= dict.fromkeys(spellings, configured_spellings[0])
        elif not configured_spellings and not share_a_frame:  # rule 2
            canonical_names |= dict.fromkeys(spellings, most_common)
    return canonical_names


def _find_repeated_keys(files: Collection[PointFile], key_by_name: Mapping[str, str]) -> set[str]:
    """Return the keys of the names that some frame has in several spellings."""
    repeated_keys: set[str] = set()
    for file in files:
        counts = Counter((frame, key_by_name[name]) for frame, name in file.coordinates)
        repeated_keys |= {key for (_, key), count in counts.items() if count > 1}
    return repeated_keys


def _order_point_names(files: Collection[PointFile], canonical_names: Mapping[str, str]) -> tuple[str, ...]:
    """Return all point names: those of DeepLabCut tables in column order, then the others in natural order."""
    column_order = [canonical_names[name] for file in files for name in file.point_names if name in canonical_names]
    natural_order = sorted(set(canonical_names.values()), key=natural_key)
    return tuple(dict.fromkeys([*column_order, *natural_order]))


def _list_used_names(file: PointFile) -> list[str]:
    """Return the point names of a clip as they are spelled in its table, each once."""
    return list(dict.fromkeys(name for _, name in file.coordinates))


def _require_listed_names(file: PointFile, canonical_names: Mapping[str, str], names: Sequence[str]) -> None:
    """Raise an error if a clip has a point that is not among ``names``."""
    for name in _list_used_names(file):
        if canonical_names[name] not in names:
            raise SettingNeededError(
                f"{file.path}: the point {name!r} is not in dataset.points={list(names)}.{did_you_mean(name, names)}",
                "dataset.points",
            )


def _list_spelling_warnings(file: PointFile, canonical_names: Mapping[str, str]) -> list[str]:
    """Return a warning for each point name of a clip that is replaced by another spelling."""
    return [
        f"The spellings {quote_spellings([canonical_names[name], name])} are treated as one point; if they are "
        "two, list both in dataset.points."
        for name in _list_used_names(file)
        if canonical_names[name] != name
    ]


def _group_by_frame(file: PointFile, canonical_names: Mapping[str, str], names: Sequence[str]) -> PointsByFrame:
    """Return each frame's points in the order of ``names``."""
    coordinates = {(frame, canonical_names[name]): point for (frame, name), point in file.coordinates.items()}
    if len(coordinates) < len(file.coordinates):
        raise DataError(
            f"{file.path}: a frame has one point in two spellings. Remove one, or list both in dataset.points."
        )
    frames = sorted({frame for frame, _ in coordinates})
    return {frame: tuple(coordinates.get((frame, name), _MISSING_POINT) for name in names) for frame in frames}
