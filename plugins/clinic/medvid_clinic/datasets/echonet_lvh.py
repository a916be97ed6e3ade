"""EchoNet-LVH: walls and diameters of the left ventricle in the parasternal long axis, each a line in one frame.

``MeasurementsList.csv`` has a row per line: HashedFileName, Calc (the kind of line, such as IVSd), CalcValue (its
length in cm), Frame, the ends X1, Y1, X2, Y2 in pixels of Width × Height, FPS and split. The videos are in ``Batch1/``
to ``Batch4/``. One video is one patient.

Each line runs from the upper point ``…_start`` to ``…_end``. The first of repeated measurements is used, and frames are
assumed to count from 0.
"""

import math
import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.faults import collect_data_errors
from medvid.formatting import counted
from medvid_clinic.datasets.reading import find_videos, open_cases
from medvid_core.data.cases import Case, Index, Point
from medvid_core.data.readers.formats import load_format
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_core.specs import NoSettings, OutputSpec
from medvid_standard.datasets import (
    SPLITS,
    Listing,
    Media,
    list_folders,
    read_number,
    read_table,
    require_folder,
)
from medvid_standard.metrics.point_distances import LINE_END_SUFFIXES

TABLE = "MeasurementsList.csv"
LAYOUT = f"{TABLE} and Batch1/ to Batch4/ with the videos, as EchoNet-LVH is published"
LINES = ("IVSd", "LVIDd", "LVIDs", "LVPWd")
POINTS = OutputSpec(
    name="points", task="points", classes=tuple(line + end for line in LINES for end in LINE_END_SUFFIXES)
)
MEASUREMENTS = OutputSpec(name="measurements", task="regression", classes=LINES)

_POSITION_COLUMNS = ("frame", "x1", "y1", "x2", "y2", "width", "height")


@dataclass(frozen=True)
class _CaliperLine:
    """One measurement line, as a row of the table. Unknown numbers are NaN."""

    split: str
    fps: float
    length_cm: float
    frame: float
    x1: float
    y1: float
    x2: float
    y2: float
    width: float
    height: float

    @property
    def length_pixels(self) -> float:
        """Its length in the table's pixels."""
        return math.hypot(self.x2 - self.x1, self.y2 - self.y1)

    @property
    def mm_per_pixel(self) -> float:
        """The size of the table's pixels."""
        return 10 * self.length_cm / self.length_pixels

    def fits_video(self, num_frames: int) -> bool:
        """Whether the line has valid coordinates, and its frame exists in a video of this length."""
        return 0 <= self.frame < num_frames and self.length_pixels > 0 and self.width > 0 and self.height > 0

    def get_endpoints(self, height: int, width: int) -> list[Point]:
        """Return the ends in a video of this size, the upper one first: a line may have been drawn either way."""
        endpoints = sorted([(self.y1, self.x1), (self.y2, self.x2)])
        return [((x + 0.5) * width / self.width - 0.5, (y + 0.5) * height / self.height - 0.5) for y, x in endpoints]


def can_read(root: Path) -> bool:
    """Whether the table exists."""
    return (root / TABLE).is_file()


def index(root: Path | None, config: NoSettings) -> Index:
    """List the cases; the first frame of every video is decoded, as copies are often resized.

    Outputs: ``points``, the ends of each line in the frame where it was measured, and ``measurements`` in cm. Of
    repeated measurements the first counts, as in CardioBench. The size of a pixel follows from the lines' lengths.

    Raises:
        DataError: the folder or table is missing or wrong, or no video is usable.
    """
    root = require_folder(root, LAYOUT)
    listing = Listing(root, LAYOUT)
    lines_by_video = _read_lines(root / TABLE, listing.notes)
    batches = [folder for folder in list_folders(root) if folder.name.lower().startswith("batch")]
    paths = {name: path for folder in batches for name, path in find_videos(folder).items()}
    cases = open_cases(
        list(lines_by_video), lambda name: _make_case(name, paths.get(name), lines_by_video[name]), listing
    )
    without_points = [
        f"{kind} of {case.case_id}"
        for case in cases
        for kind, line in lines_by_video[case.case_id].items()
        if not line.fits_video(case.frames)
    ]
    note = (
        f"There are no points for {counted(len(without_points), 'measurement')} without ends, or past the last frame: "
        f"{join_truncated(without_points)}."
    )
    if without_points:
        listing.notes.append(note)
    return listing.make_index(cases, (POINTS, MEASUREMENTS))


def _read_lines(table: Path, notes: list[Note]) -> dict[str, dict[str, _CaliperLine]]:
    """Return the first line of each kind in `LINES`, by video."""
    lines_by_video: dict[str, dict[str, _CaliperLine]] = {}
    with collect_data_errors() as checked:
        columns = ("hashedfilename", "calc", "calcvalue", *_POSITION_COLUMNS, "split")
        for number, row in read_table(table, columns, optional=("fps",), notes=notes):
            with checked():  # a wrong row is recorded, and all are reported together
                line = _parse_line(row, location=f"{table}, row {number}")
                lines = lines_by_video.setdefault(row["hashedfilename"].removesuffix(".avi"), {})
                if row["calc"] in LINES and line.length_cm > 0:
                    lines.setdefault(row["calc"], line)
    return lines_by_video


def _parse_line(row: dict[str, str], location: str) -> _CaliperLine:
    split = row["split"].lower()
    if split not in SPLITS:
        raise DataError(f"{location}: the split {split!r} is not train, val or test.")

    def read_or_nan(column: str) -> float:
        number = read_number(row, column, location)
        return math.nan if number is None else number

    return _CaliperLine(
        split=split,
        fps=read_or_nan("fps"),
        length_cm=read_or_nan("calcvalue"),
        **{column: read_or_nan(column) for column in _POSITION_COLUMNS},
    )


def _make_case(name: str, path: Path | None, lines: Mapping[str, _CaliperLine]) -> Case:
    if path is None:
        raise DataError(f"{TABLE} names it, but no folder Batch… holds it")
    if not lines:
        raise DataError(f"it has no value for any of {', '.join(LINES)}")
    if len({line.split for line in lines.values()}) > 1:
        raise DataError(f"its rows in {TABLE} name different splits")
    case = Media("video", (path,)).case(name)
    height, width = load_format("video").size(str(path))
    valid_lines = {kind: line for kind, line in lines.items() if line.fits_video(case.frames)}
    if valid_lines:
        points = _build_points(valid_lines, height, width)
        spacing = _estimate_spacing(valid_lines.values(), height, width)
        case = replace(case, points={POINTS.name: points}, spacing=spacing)
    first_line = next(iter(lines.values()))
    if first_line.fps > 0:  # the table's frame rate overrides the video's timing
        case = replace(case, fps=first_line.fps, times_s=())
    lengths_cm = tuple(lines[kind].length_cm if kind in lines else math.nan for kind in LINES)
    return replace(case, split=first_line.split, view="PLAX", targets={MEASUREMENTS.name: lengths_cm})


def _build_points(lines: Mapping[str, _CaliperLine], height: int, width: int) -> dict[int, tuple[Point, ...]]:
    """Return the points of each annotated frame, in the order of ``POINTS.classes``; NaN if not drawn in that frame."""
    undrawn_endpoints = [(math.nan, math.nan)] * 2
    points_by_frame = {}
    for frame in sorted({int(line.frame) for line in lines.values()}):
        endpoints = {
            kind: line.get_endpoints(height, width) for kind, line in lines.items() if int(line.frame) == frame
        }
        points_by_frame[frame] = tuple(point for kind in LINES for point in endpoints.get(kind, undrawn_endpoints))
    return points_by_frame


def _estimate_spacing(lines: Collection[_CaliperLine], height: int, width: int) -> tuple[float, float]:
    """Return height and width of a pixel in mm, in a video of this size: the median of what the lines imply."""
    row_spacing = statistics.median(line.mm_per_pixel * line.height / height for line in lines)
    column_spacing = statistics.median(line.mm_per_pixel * line.width / width for line in lines)
    return row_spacing, column_spacing
