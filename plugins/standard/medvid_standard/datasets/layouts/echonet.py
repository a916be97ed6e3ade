"""EchoNet-Dynamic: ejection fraction of apical four-chamber echocardiograms, the left ventricle traced in two frames.

``FileList.csv`` (one row per video: FileName, EF in percent, ESV and EDV in ml, FPS, Split, …), ``VolumeTracings.csv``
(FileName, X1, Y1, X2, Y2, Frame: the long axis, then chords across it) and ``Videos/``. Names appear with or without
``.avi``, and splits in upper or lower case, depending on the release. One video is one patient. About 100 frames were
traced several times: the first whole tracing counts, where the authors draw one polygon through all of them.

The protocol of the paper (Ouyang et al., Nature 2020; github.com/echonet/dynamic): the settings of this data set
reproduce its clips: 32 frames, every second one, zeros after the end of a short video, and a window shifted by up to 12
pixels in training. The paper averages the predictions of all clips of a video, one starting at every frame:
``clip.overlap=31`` does that, at thirty times the cost of evaluation. The authors leave out the few videos with fewer
than two traced frames even when only the ejection fraction is predicted; here they are used for that.
"""

import functools
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from medvid.faults import together
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source, Target
from medvid_core.data.readers.formats import format_named, format_spec
from medvid_core.errors import DataError, did_you_mean, few
from medvid_core.remarks import Note
from medvid_core.specs import NoSettings, OutputSpec
from medvid_standard.datasets.folders import list_files, require_folder
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.tables import read_number, read_table

LAYOUT = "FileList.csv, VolumeTracings.csv and Videos/*.avi, as EchoNet-Dynamic is published"
MASK = OutputSpec(name="mask", task="segmentation", classes=("lv",))
EJECTION_FRACTION = OutputSpec(name="ejection_fraction", task="regression", classes=("ejection_fraction",))

SPLITS = ("train", "val", "test")
_ENDS = ("x1", "y1", "x2", "y2")
_NUMBERS = ("ef", "fps", "numberofframes", "frameheight", "framewidth")
_LEAST_ROWS = 3  # the long axis and two chords: four corners
_PUBLISHED = (112, 112)
_RESIZED = "the video has another size than the picture that was traced, so the tracings were scaled to it"
_RECOUNTED = "NumberOfFrames in FileList.csv is not the video's: if frames were dropped, others are traced than meant"

Chord = tuple[float, float, float, float]
"""One row of a tracing: x1, y1, x2, y2 in pixels."""
Traces = tuple[tuple[int, tuple[Chord, ...]], ...]
"""Traced frames of a video, in the order of the table, with their rows."""


@dataclass(frozen=True)
class _Row:
    """What ``FileList.csv`` states about a video. Its size is height and width."""

    split: str | None
    ef: float | None
    fps: float | None
    frames: float | None
    size: tuple[float, float] | None
    volumes: dict[str, str]


def can_read(root: Path) -> bool:
    """Whether the list of files and the folder of videos exist."""
    return (root / "FileList.csv").is_file() and (root / "Videos").is_dir()


def index(root: Path | None, config: NoSettings) -> Index:
    """List the cases; the first frame of every traced video is decoded, as copies are often resized.

    The group of a case is the case.
    Outputs: the mask of the left ventricle in the two traced frames, and the ejection fraction in percent. Metadata of
    a case: ``edv_ml``, ``esv_ml``, ``ed_frame`` and ``es_frame``.

    Raises:
        DataError: if the folder or a table is missing or wrong, or no video is usable; the text says why.
    """
    root = require_folder(root, LAYOUT)
    table = root / "FileList.csv"
    if not can_read(root):
        raise DataError(f"{root} has no FileList.csv or no folder Videos. Expected: {LAYOUT}.")
    videos = {path.stem: path for path in list_files(root / "Videos", format_spec("video").suffixes)}
    listing = Listing(table, LAYOUT)
    traces = _traces(root / "VolumeTracings.csv", listing.notes)
    rows = read_table(table, ("filename",), optional=("ef", "edv", "esv", "fps", "split"), notes=listing.notes)
    cases: list[Case] = []
    with together() as checked:
        for number, row in rows:
            name = _stem(row["filename"])
            where = f"{table}, row {number}"
            with checked():
                if not name:
                    raise DataError(f"{where}: the column FileName is empty.")
                stated = _read_row(row, where)
                with listing.skipping(name):
                    cases.append(_case(name, videos.get(name), stated, traces.get(name, ())))
    if orphans := sorted(traces.keys() - videos.keys() - listing.skipped.keys()):
        listing.inform(f"VolumeTracings.csv traces videos that are not in the folder Videos: {few(orphans)}")
    outputs = [MASK] if any("mask" in case.streams for case in cases) else []
    outputs += [EJECTION_FRACTION] if any(case.targets for case in cases) else []
    if cases and not outputs:
        raise DataError(f"{table} has no EF in any row, and no video is traced: there is nothing to learn.")
    return listing.make_index(cases, outputs)


def _stem(name: str) -> str:
    """The name of a video without its ending, if that is a known one."""
    path = Path(name)
    return path.stem if path.suffix.lower() in format_spec("video").suffixes else name


def _traces(table: Path, notes: list[Note]) -> dict[str, Traces]:
    """Read which frames of which video are traced, in the order of the rows; empty without the table.

    Raises:
        DataError: if a column is missing, or a cell is not a number.
    """
    if not table.is_file():
        return {}
    found: dict[str, dict[int, list[Chord]]] = {}
    for number, row in read_table(table, ("filename", *_ENDS, "frame"), notes=notes):
        where = f"{table}, row {number}"
        ends = [_required(row, column, where) for column in _ENDS]
        frame = int(_required(row, "frame", where))
        found.setdefault(_stem(row["filename"]), {}).setdefault(frame, []).append((ends[0], ends[1], ends[2], ends[3]))
    return {
        name: tuple((frame, _choose_tracing(rows)) for frame, rows in frames.items() if len(rows) >= _LEAST_ROWS)
        for name, frames in found.items()
    }


def _choose_tracing(rows: Sequence[Chord]) -> tuple[Chord, ...]:
    """Return the first of a frame's tracings with the most chords. Each begins with a row that runs along the axis."""
    ends = np.array(rows)
    directions = ends[:, 2:] - ends[:, :2]
    long_axis = directions[0]
    runs_along_axis = np.abs(directions @ long_axis) > 0.5 * (long_axis @ long_axis)
    later_starts = [row for row in range(_LEAST_ROWS, len(rows)) if runs_along_axis[row]]
    tracings = [tuple(rows[start:end]) for start, end in itertools.pairwise([0, *later_starts, len(rows)])]
    return max(tracings, key=len)


def _required(row: dict[str, str], column: str, where: str) -> float:
    """The number in a cell."""
    value = read_number(row, column, where)
    if value is None:
        raise DataError(f"{where}: the column {column} is empty.")
    return value


def _read_row(row: dict[str, str], where: str) -> _Row:
    split = row.get("split", "").lower()
    if split and split not in SPLITS:
        raise DataError(f"{where}: the split {split!r} is not train, val or test.{did_you_mean(split, SPLITS)}")
    ef, fps, frames, height, width = (read_number(row, column, where) for column in _NUMBERS)
    volumes = {f"{column}_ml": row[column] for column in ("edv", "esv") if row.get(column)}
    return _Row(split or None, ef, fps, frames, (height, width) if height and width else None, volumes)


def _case(name: str, path: Path | None, row: _Row, traces: Traces) -> Case:
    """Return a video as a case. DataError: it is missing or damaged, or does not fit its tracings."""
    if path is None:
        raise DataError("FileList.csv names it, but there is no such video in the folder Videos")
    info = format_named("video").probe(str(path))
    beyond = [frame for frame, _ in traces if not 0 <= frame < info.frames]
    if beyond:
        raise DataError(f"frame {beyond[0]} is traced, but {path} has {info.frames} frames: it is truncated")
    streams = {"video": Source(reader="video", paths=(str(path),))}
    notes = []
    if traces:
        size = format_named("video").size(str(path))
        traced = _traced_size(traces, row.size, size)
        if traced != size:
            traces = _scaled(traces, size[0] / traced[0], size[1] / traced[1])
            notes.append(_RESIZED)
        if row.frames and abs(row.frames - info.frames) > 1:
            notes.append(_RECOUNTED)
        reader = f"{__name__}:read_tracings"
        streams["mask"] = Source(reader=reader, paths=(str(path),), values=(0, 1), options=traces)
    targets: dict[str, Target] = {} if row.ef is None else {EJECTION_FRACTION.name: row.ef}
    return info.case(
        case_id=name,
        group_id=name,
        streams=streams,
        labelled=tuple(sorted(frame for frame, _ in traces)) if traces else None,
        split=row.split,
        fps=row.fps,
        view="A4C",
        targets=targets,
        metadata=row.volumes | _name_phases(traces),
        notes=notes,
    )


def _traced_size(traces: Traces, stated: tuple[float, float] | None, size: tuple[int, int]) -> tuple[float, float]:
    """Return height and width of the picture that was traced, given those in the table and those of the video.

    Whoever resizes the videos may or may not update either table. The tracings tell: a ventricle lies within its
    picture, and not only in the upper left quarter.

    Raises:
        DataError: if they fit neither size.
    """
    first = stated or _PUBLISHED
    if first == size == _PUBLISHED:
        return size
    corners = np.concatenate([np.reshape(rows, (-1, 2)) for _, rows in traces])
    reach = corners.max(0)[::-1]
    for candidate in (first, size):
        if 0.5 < (reach / candidate).max() < 1.1:
            return candidate
    if stated in (None, size) and not 0.5 < (reach / _PUBLISHED).max() < 1.1:
        return size  # no other size comes into question
    raise DataError(
        f"its tracings reach to row {reach[0]:.0f} and column {reach[1]:.0f}, which fits neither the video's size, "
        f"{size[0]}x{size[1]}, nor FrameHeight and FrameWidth: set these to the size that was traced (112 as published)"
    )


def _scaled(traces: Traces, down: float, across: float) -> Traces:
    """Return tracings in a picture that is so many times as high and as wide."""
    factors = np.array([across, down, across, down])
    moved = ((frame, ((np.array(rows) + 0.5) * factors - 0.5).tolist()) for frame, rows in traces)
    return tuple((frame, tuple((x1, y1, x2, y2) for x1, y1, x2, y2 in rows)) for frame, rows in moved)


def _area(rows: Sequence[Chord]) -> float:
    """Return the area within a tracing in pixels: that of the strips between its chords."""
    axis, chords = np.array(rows[0]), np.array(rows[1:])
    widths = np.hypot(*(chords[:, 2:] - chords[:, :2]).T)
    along = (chords[:, :2] + chords[:, 2:]) / 2 @ (axis[2:] - axis[:2]) / (np.hypot(*(axis[2:] - axis[:2])) or 1)
    order = along.argsort()
    return float(np.diff(along[order]) @ (widths[order][1:] + widths[order][:-1]) / 2)


def _name_phases(traces: Traces) -> dict[str, str]:
    """Return the frames of end diastole and end systole: those with the largest and the smallest tracing."""
    by_area = sorted(traces, key=lambda trace: _area(trace[1]))
    return {"ed_frame": str(by_area[-1][0]), "es_frame": str(by_area[0][0])} if len(traces) > 1 else {}


def read_tracings(source: Source, frames: Sequence[int]) -> Array:
    """Draw the masks of traced frames, uint8 [T,H,W]: 1 inside the left ventricle.

    Raises:
        DataError: if the video, which determines the size of the masks, cannot be read.
    """
    size = _read_size(FileVersion.of(source.paths[0]))
    rows = dict(source.options)
    return np.stack([draw_tracing(rows[frame], size) for frame in frames])


@functools.lru_cache(maxsize=4096)
def _read_size(video: FileVersion) -> tuple[int, int]:
    """Height and width of a video; its first frame is decoded once."""
    return format_named("video").size(video.path)


def draw_tracing(rows: Sequence[Chord], size: tuple[int, int]) -> Array:
    """Draw one tracing exactly as EchoNet-Dynamic does: uint8 [H,W].

    The corners are the left ends of the chords, going down, then their right ends, going up, without the long axis (the
    first row); they are rounded to pixels (half to even). A pixel is inside by the even-odd rule, or if the outline
    passes exactly through its centre, as in scikit-image's ``draw.polygon``.

    Args:
        rows: the long axis and the chords, x1, y1, x2, y2 in pixels.
        size: height and width.
    """
    chords = np.rint(np.asarray(rows, np.float64)[1:]).astype(np.int64)
    x = np.concatenate([chords[:, 0], chords[::-1, 2]])
    y = np.concatenate([chords[:, 1], chords[::-1, 3]])
    out = np.zeros(size, np.uint8)
    top, left = max(0, int(y.min())), max(0, int(x.min()))
    bottom, right = min(size[0], int(y.max()) + 1), min(size[1], int(x.max()) + 1)
    if top < bottom and left < right:
        py, px = np.mgrid[top:bottom, left:right]
        out[top:bottom, left:right] = _inside(px[..., None], py[..., None], x, y)
    return out


def _inside(px: Array, py: Array, x: Array, y: Array) -> Array:
    """Whether points [...,1] are in or on a polygon [N], in integers: no rounding, no point is missed."""
    x2, y2 = np.roll(x, -1), np.roll(y, -1)
    side = (x2 - x) * (py - y) - (y2 - y) * (px - x)  # 0: on the line through the edge
    on_edge = (
        (side == 0)
        & (np.minimum(x, x2) <= px)
        & (px <= np.maximum(x, x2))
        & (np.minimum(y, y2) <= py)
        & (py <= np.maximum(y, y2))
    )
    crosses = ((y > py) != (y2 > py)) & ((side > 0) == (y2 > y)) & (side != 0)  # the ray to the right meets the edge
    return np.asarray(on_edge.any(-1) | (crosses.sum(-1) % 2 == 1))
