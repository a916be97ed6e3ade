"""EchoNet-LVH: walls and diameters of the left ventricle in the parasternal long axis, each a line in one frame.

``MeasurementsList.csv`` has a row per line: HashedFileName, Calc, CalcValue in cm, Frame, the ends X1, Y1, X2, Y2 in
pixels of Width × Height, FPS and split. The videos are in ``Batch1/`` to ``Batch4/``. One video is one patient.

Each line runs from the upper point ``…_start`` to ``…_end``. The first of repeated measurements is used, and frames are
assumed to count from 0.
"""

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.faults import together
from medvid.formatting import counted
from medvid_clinic.datasets.reading import open_cases, videos_in
from medvid_core.data.cases import Case, Index, Point
from medvid_core.data.readers.formats import format_named
from medvid_core.errors import DataError, few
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
from medvid_standard.metrics.point_distances import ENDS

TABLE = "MeasurementsList.csv"
LAYOUT = f"{TABLE} and Batch1/ to Batch4/ with the videos, as EchoNet-LVH is published"
LINES = ("IVSd", "LVIDd", "LVIDs", "LVPWd")
POINTS = OutputSpec(name="points", task="points", classes=tuple(line + end for line in LINES for end in ENDS))
MEASUREMENTS = OutputSpec(name="measurements", task="regression", classes=LINES)

_PLACE = ("frame", "x1", "y1", "x2", "y2", "width", "height")


@dataclass(frozen=True)
class _Line:
    """A row of the table; unknown numbers are NaN."""

    split: str
    fps: float
    calcvalue: float
    frame: float
    x1: float
    y1: float
    x2: float
    y2: float
    width: float
    height: float

    @property
    def pixels(self) -> float:
        """Its length in the table's pixels."""
        return math.hypot(self.x2 - self.x1, self.y2 - self.y1)

    def is_in(self, frames: int) -> bool:
        """Whether it can be placed in a video of this length."""
        return 0 <= self.frame < frames and self.pixels > 0 and self.width > 0 and self.height > 0

    def ends(self, height: int, width: int) -> list[Point]:
        """Return the ends in a video of this size, the upper one first: a line may have been drawn either way."""
        both = sorted([(self.y1, self.x1), (self.y2, self.x2)])
        return [((x + 0.5) * width / self.width - 0.5, (y + 0.5) * height / self.height - 0.5) for y, x in both]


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
    measured = _read_lines(root / TABLE, listing.notes)
    batches = [folder for folder in list_folders(root) if folder.name.lower().startswith("batch")]
    paths = {name: path for folder in batches for name, path in videos_in(folder).items()}
    cases = open_cases(list(measured), lambda name: _case(name, paths.get(name), measured[name]), listing)
    lost = [
        f"{calc} of {case.case_id}"
        for case in cases
        for calc, line in measured[case.case_id].items()
        if not line.is_in(case.frames)
    ]
    note = f"no points for {counted(len(lost), 'measurement')} without ends, or past the last frame: {few(lost)}"
    if lost:
        listing.notes.append(note)
    return listing.make_index(cases, (POINTS, MEASUREMENTS))


def _read_lines(table: Path, notes: list[Note]) -> dict[str, dict[str, _Line]]:
    """Return the first line of each kind in `LINES`, by video."""
    found: dict[str, dict[str, _Line]] = {}
    with together() as checked:
        columns = ("hashedfilename", "calc", "calcvalue", *_PLACE, "split")
        for number, row in read_table(table, columns, optional=("fps",), notes=notes):
            where, split = f"{table}, row {number}", row["split"].lower()
            with checked():
                if split not in SPLITS:
                    raise DataError(f"{where}: the split {split!r} is not train, val or test.")
                cells = {column: read_number(row, column, where) for column in ("fps", "calcvalue", *_PLACE)}
                line = _Line(split, **{column: math.nan if cell is None else cell for column, cell in cells.items()})
                lines = found.setdefault(row["hashedfilename"].removesuffix(".avi"), {})
                if row["calc"] in LINES and line.calcvalue > 0:
                    lines.setdefault(row["calc"], line)
    return found


def _case(name: str, path: Path | None, lines: Mapping[str, _Line]) -> Case:
    if path is None:
        raise DataError(f"{TABLE} names it, but no folder Batch… holds it")
    if not lines:
        raise DataError(f"it has no value for any of {', '.join(LINES)}")
    if len({line.split for line in lines.values()}) > 1:
        raise DataError(f"its rows in {TABLE} name different splits")
    case, first = Media("video", (path,)).case(name), next(iter(lines.values()))
    height, width = format_named("video").size(str(path))
    placed = {calc: line for calc, line in lines.items() if line.is_in(case.frames)}
    points: dict[int, list[Point]] = {}
    for calc, line in placed.items():
        start = 2 * LINES.index(calc)
        of_frame = points.setdefault(int(line.frame), [(math.nan, math.nan)] * len(POINTS.classes))
        of_frame[start : start + 2] = line.ends(height, width)
    if placed:
        mm = [(10 * line.calcvalue / line.pixels, line) for line in placed.values()]
        of_row = statistics.median(size * line.height / height for size, line in mm)
        of_column = statistics.median(size * line.width / width for size, line in mm)
        marks = {frame: tuple(each) for frame, each in sorted(points.items())}
        case = replace(case, points={POINTS.name: marks}, spacing=(of_row, of_column))
    return replace(
        case,
        split=first.split,
        fps=first.fps if first.fps > 0 else case.fps,
        times_s=() if first.fps > 0 else case.times_s,
        view="PLAX",
        targets={MEASUREMENTS.name: tuple(lines[calc].calcvalue if calc in lines else math.nan for calc in LINES)},
    )
