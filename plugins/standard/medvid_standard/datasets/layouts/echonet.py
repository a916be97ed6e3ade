"""EchoNet-Dynamic: ejection fraction of apical four-chamber echocardiograms, the left ventricle traced in two frames.

``FileList.csv`` (one row per video: FileName, EF in percent, ESV and EDV in ml, FPS, Split, …), ``VolumeTracings.csv``
(FileName, X1, Y1, X2, Y2, Frame: the long axis, then chords across it) and ``Videos/``. Names appear with or without
``.avi``, and splits in upper or lower case, depending on the release. One video is one patient. About 100 frames were
traced several times: the first whole tracing counts, where the authors draw one polygon through all of them.

The protocol of the paper (Ouyang et al., Nature 2020; github.com/echonet/dynamic): the settings of this data set
reproduce its clips: 32 frames, every second one, zeros after the end of a short video, and a window shifted by up to 12
pixels in training. The paper averages the predictions of all clips of a video, one starting at every frame:
``clip.overlap=31`` does that, at thirty times the cost of evaluation. The authors exclude the few videos with fewer
than two traced frames even when only the ejection fraction is predicted; here they are used for that.
"""

import functools
import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from medvid.faults import collect_data_errors
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source, Target
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note
from medvid_core.specs import NoSettings, OutputSpec
from medvid_standard.datasets.folders import list_files, require_folder
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.tables import read_number, read_table

LAYOUT = "FileList.csv, VolumeTracings.csv and Videos/*.avi, as EchoNet-Dynamic is published"
MASK = OutputSpec(name="mask", task="segmentation", classes=("lv",))
EJECTION_FRACTION = OutputSpec(name="ejection_fraction", task="regression", classes=("ejection_fraction",))

SPLITS = ("train", "val", "test")
_ENDPOINT_COLUMNS = ("x1", "y1", "x2", "y2")
_NUMERIC_COLUMNS = ("ef", "fps", "numberofframes", "frameheight", "framewidth")
_MIN_TRACING_ROWS = 3  # the long axis and two chords: four corners
_PUBLISHED_SIZE = (112, 112)
_RESIZED_NOTE = "The video has a different size from the image that was traced, so the tracings were scaled to it."
_FRAME_COUNT_WARNING = (
    "NumberOfFrames in FileList.csv differs from the video: if frames were dropped, the tracings are on the wrong ones."
)

Chord = tuple[float, float, float, float]
"""One row of a tracing: x1, y1, x2, y2 in pixels."""
Traces = tuple[tuple[int, tuple[Chord, ...]], ...]
"""Traced frames of a video, in the order of the table, with their rows."""


@dataclass(frozen=True)
class _FileListRow:
    """One video's entry in ``FileList.csv``. ``size`` is (height, width)."""

    split: str | None
    ef: float | None
    fps: float | None
    num_frames: float | None
    size: tuple[float, float] | None
    volumes: dict[str, str]


def can_read(root: Path) -> bool:
    """Return whether the list of files and the folder of videos exist."""
    return (root / "FileList.csv").is_file() and (root / "Videos").is_dir()


def index(root: Path | None, config: NoSettings) -> Index:
    """List the cases; the first frame of every traced video is decoded, as copies are often resized.

    Each case is its own group.

    Outputs: the mask of the left ventricle in the two traced frames, and the ejection fraction in percent. Metadata of
    a case: ``edv_ml``, ``esv_ml``, ``ed_frame`` and ``es_frame``.

    Raises:
        DataError: if the folder or a table is missing or wrong, or no video is usable; the text says why.
    """
    root = require_folder(root, LAYOUT)
    table_path = root / "FileList.csv"
    if not can_read(root):
        raise DataError(f"{root} has no FileList.csv or no folder Videos. Expected: {LAYOUT}.")
    videos = {path.stem: path for path in list_files(root / "Videos", get_format_spec("video").suffixes)}
    listing = Listing(table_path, LAYOUT)
    traces = _read_traces(root / "VolumeTracings.csv", listing.notes)
    rows = read_table(table_path, ("filename",), optional=("ef", "edv", "esv", "fps", "split"), notes=listing.notes)
    cases: list[Case] = []
    with collect_data_errors() as checked:
        for number, row in rows:
            name = _strip_video_suffix(row["filename"])
            location = f"{table_path}, row {number}"
            with checked():
                if not name:
                    raise DataError(f"{location}: the column FileName is empty.")
                video_row = _read_row(row, location)
                with listing.skip_on_error(name):
                    cases.append(_make_case(name, videos.get(name), video_row, traces.get(name, ())))
    if orphans := sorted(traces.keys() - videos.keys() - listing.skipped.keys()):
        listing.inform(
            f"VolumeTracings.csv traces videos that are not in the folder Videos: {join_truncated(orphans)}."
        )
    outputs = []
    if any("mask" in case.streams for case in cases):
        outputs.append(MASK)
    if any(case.targets for case in cases):
        outputs.append(EJECTION_FRACTION)
    if cases and not outputs:
        raise DataError(f"{table_path} has no EF in any row, and no video is traced: there is nothing to learn.")
    return listing.make_index(cases, outputs)


def _strip_video_suffix(name: str) -> str:
    """Return the name of a video without its suffix, if that is a known video suffix."""
    path = Path(name)
    return path.stem if path.suffix.lower() in get_format_spec("video").suffixes else name


def _read_traces(table_path: Path, notes: list[Note]) -> dict[str, Traces]:
    """Read which frames of which video are traced, in the order of the rows; empty without the table.

    Raises:
        DataError: if a column is missing, or a cell is not a number.
    """
    if not table_path.is_file():
        return {}
    chords_by_video: dict[str, dict[int, list[Chord]]] = {}
    for number, row in read_table(table_path, ("filename", *_ENDPOINT_COLUMNS, "frame"), notes=notes):
        location = f"{table_path}, row {number}"
        x1, y1, x2, y2 = (_require_number(row, column, location) for column in _ENDPOINT_COLUMNS)
        frame = int(_require_number(row, "frame", location))
        chords_by_frame = chords_by_video.setdefault(_strip_video_suffix(row["filename"]), {})
        chords_by_frame.setdefault(frame, []).append((x1, y1, x2, y2))
    return {
        name: tuple((frame, _choose_tracing(rows)) for frame, rows in frames.items() if len(rows) >= _MIN_TRACING_ROWS)
        for name, frames in chords_by_video.items()
    }


def _choose_tracing(rows: Sequence[Chord]) -> tuple[Chord, ...]:
    """Return the longest tracing among the rows of a frame; of equally long ones, the first.

    A frame that was traced twice has the rows: axis, chord, chord, …, axis, chord, chord, …. Chords run across the
    long axis, so a row that runs along it begins the next tracing.
    """
    ends = np.array(rows)
    directions = ends[:, 2:] - ends[:, :2]
    long_axis = directions[0]
    runs_along_axis = np.abs(directions @ long_axis) > 0.5 * (long_axis @ long_axis)
    later_starts = [row for row in range(_MIN_TRACING_ROWS, len(rows)) if runs_along_axis[row]]
    tracings = [tuple(rows[start:end]) for start, end in itertools.pairwise([0, *later_starts, len(rows)])]
    return max(tracings, key=len)


def _require_number(row: dict[str, str], column: str, location: str) -> float:
    """Return the number in a cell. Raises `DataError` if it is empty."""
    value = read_number(row, column, location)
    if value is None:
        raise DataError(f"{location}: the column {column} is empty.")
    return value


def _read_row(row: dict[str, str], location: str) -> _FileListRow:
    split = row.get("split", "").lower()
    if split and split not in SPLITS:
        raise DataError(f"{location}: the split {split!r} is not train, val or test.{did_you_mean(split, SPLITS)}")
    ef, fps, frames, height, width = (read_number(row, column, location) for column in _NUMERIC_COLUMNS)
    volumes = {f"{column}_ml": row[column] for column in ("edv", "esv") if row.get(column)}
    size = (height, width) if height and width else None
    return _FileListRow(split=split or None, ef=ef, fps=fps, num_frames=frames, size=size, volumes=volumes)


def _make_case(name: str, path: Path | None, row: _FileListRow, traces: Traces) -> Case:
    """Return a video as a case. Raises `DataError` if it is missing or damaged, or does not match its tracings."""
    if path is None:
        raise DataError("FileList.csv names it, but there is no such video in the folder Videos")
    info = load_format("video").probe(str(path))
    out_of_range = [frame for frame, _ in traces if not 0 <= frame < info.frames]
    if out_of_range:
        raise DataError(f"frame {out_of_range[0]} is traced, but {path} has {info.frames} frames: it is truncated")
    streams = {"video": Source(reader="video", paths=(str(path),))}
    notes = []
    if traces:
        size = load_format("video").size(str(path))
        traced_size = _infer_traced_size(traces, row.size, size)
        if traced_size != size:
            traces = _scale_traces(traces, size[0] / traced_size[0], size[1] / traced_size[1])
            notes.append(_RESIZED_NOTE)
        if row.num_frames and abs(row.num_frames - info.frames) > 1:
            notes.append(_FRAME_COUNT_WARNING)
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


def _infer_traced_size(
    traces: Traces, table_size: tuple[float, float] | None, size: tuple[int, int]
) -> tuple[float, float]:
    """Return the (height, width) at which a video was traced: the size in the table, or that of the video.

    Resized copies of the data set may or may not have updated tables. The coordinates decide: a ventricle lies within
    its image, and extends beyond the upper left quarter.

    Raises:
        DataError: if they fit neither size.
    """
    expected_size = table_size or _PUBLISHED_SIZE
    if expected_size == size == _PUBLISHED_SIZE:
        return size
    corners = np.concatenate([np.reshape(rows, (-1, 2)) for _, rows in traces])
    extent = corners.max(axis=0)[::-1]  # the largest y and x
    for candidate in (expected_size, size):
        if _fits_size(extent, candidate):
            return candidate
    if table_size in (None, size) and not _fits_size(extent, _PUBLISHED_SIZE):
        return size  # the table suggests no other size, and the published one does not fit
    raise DataError(
        f"its tracings reach to row {extent[0]:.0f} and column {extent[1]:.0f}, which fits neither the video's size, "
        f"{size[0]}x{size[1]}, nor FrameHeight and FrameWidth: set these to the size that was traced (112 as published)"
    )


def _fits_size(extent: Array, size: tuple[float, float]) -> bool:
    """Return whether the largest (y, x) of a tracing lies beyond the middle of an image, and at most 10% outside."""
    return bool(0.5 < (extent / size).max() < 1.1)


def _scale_traces(traces: Traces, height_scale: float, width_scale: float) -> Traces:
    """Return the tracings for a resized image. Coordinates refer to pixel centres."""
    factors = np.array([width_scale, height_scale, width_scale, height_scale])
    scaled = ((frame, ((np.array(rows) + 0.5) * factors - 0.5).tolist()) for frame, rows in traces)
    return tuple((frame, tuple((x1, y1, x2, y2) for x1, y1, x2, y2 in rows)) for frame, rows in scaled)


def _measure_area(rows: Sequence[Chord]) -> float:
    """Return the area of a tracing in pixels, by the trapezoidal rule over its chords."""
    axis = np.array(rows[0])
    chords = np.array(rows[1:])
    direction = axis[2:] - axis[:2]
    widths = np.hypot(*(chords[:, 2:] - chords[:, :2]).T)
    midpoints = (chords[:, :2] + chords[:, 2:]) / 2
    positions = midpoints @ direction / (np.hypot(*direction) or 1)  # along the long axis
    order = positions.argsort()
    return float(np.diff(positions[order]) @ (widths[order][1:] + widths[order][:-1]) / 2)


def _name_phases(traces: Traces) -> dict[str, str]:
    """Return the frames of end diastole and end systole: those with the largest and the smallest tracing."""
    if len(traces) < 2:
        return {}
    area_by_frame = {frame: _measure_area(chords) for frame, chords in traces}
    frames_by_area = sorted(area_by_frame, key=area_by_frame.__getitem__)
    return {"ed_frame": str(frames_by_area[-1]), "es_frame": str(frames_by_area[0])}


def read_tracings(source: Source, frames: Sequence[int]) -> Array:
    """Rasterise the masks of traced frames, uint8 [T,H,W]: 1 inside the left ventricle.

    Raises:
        DataError: if the video, which determines the size of the masks, cannot be read.
    """
    size = _read_size(FileVersion.of(source.paths[0]))
    rows = dict(source.options)
    return np.stack([rasterise_tracing(rows[frame], size) for frame in frames])


@functools.lru_cache(maxsize=4096)
def _read_size(video: FileVersion) -> tuple[int, int]:
    """Return the height and width of a video. The cache avoids decoding its first frame again."""
    return load_format("video").size(video.path)


def rasterise_tracing(rows: Sequence[Chord], size: tuple[int, int]) -> Array:
    """Rasterise one tracing exactly as EchoNet-Dynamic does: uint8 [H,W].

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
    mask = np.zeros(size, np.uint8)
    top = max(0, int(y.min()))
    left = max(0, int(x.min()))
    bottom = min(size[0], int(y.max()) + 1)
    right = min(size[1], int(x.max()) + 1)
    if top < bottom and left < right:
        py, px = np.mgrid[top:bottom, left:right]
        mask[top:bottom, left:right] = _is_inside_polygon(px[..., None], py[..., None], x, y)
    return mask


def _is_inside_polygon(px: Array, py: Array, x: Array, y: Array) -> Array:
    """Return whether points [...,1] are in or on a polygon with vertices [N]. Integer arithmetic makes this exact."""
    x2 = np.roll(x, -1)
    y2 = np.roll(y, -1)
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
