"""EchoNet-Dynamic: ejection fraction of apical four-chamber echocardiograms, the left ventricle traced in two frames.

```text
Videos/a.avi
FileList.csv          FileName,EF,ESV,EDV,FPS,Split,…     one row per video; EF in percent, volumes in ml
                      a,55.2,31.4,70.1,50,TRAIN,…
VolumeTracings.csv    FileName,X1,Y1,X2,Y2,Frame          one row per line of a tracing, see `echonet_tracings`
                      a.avi,51.3,15.3,64.9,69.1,46
```

Names appear with or without ``.avi``, and splits in upper or lower case, depending on the release. One video is one
patient. About 100 frames were traced several times. We use the first whole tracing of such a frame, whereas the authors
draw one polygon through all of its tracings.

The protocol of the paper (Ouyang et al., Nature 2020; github.com/echonet/dynamic): the settings of this data set
reproduce its clips: 32 frames, every second one, zeros after the end of a short video, and a window shifted by up to 12
pixels in training. The paper averages the predictions of all clips of a video, one starting at every frame:
``clip.overlap=31`` does that, at thirty times the cost of evaluation. The authors exclude the few videos with fewer
than two traced frames even when only the ejection fraction is predicted; here they are used for that.
"""

import functools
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
from medvid_standard.datasets.layouts.echonet_tracings import (
    MIN_TRACING_LINES,
    Line,
    TracedFrames,
    choose_tracing,
    find_phase_frames,
    infer_traced_size,
    rasterise_tracing,
    scale_tracings,
)
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.tables import read_number, read_table

LAYOUT = "FileList.csv, VolumeTracings.csv and Videos/*.avi, as EchoNet-Dynamic is published"
MASK = OutputSpec(name="mask", task="segmentation", classes=("lv",))
EJECTION_FRACTION = OutputSpec(name="ejection_fraction", task="regression", classes=("ejection_fraction",))

SPLITS = ("train", "val", "test")
_ENDPOINT_COLUMNS = ("x1", "y1", "x2", "y2")
_RESIZED_NOTE = "The video has a different size from the image that was traced, so the tracings were scaled to it."
_FRAME_COUNT_WARNING = (
    "NumberOfFrames in FileList.csv differs from the video: if frames were dropped, the tracings are on the wrong ones."
)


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


def _read_traces(table_path: Path, notes: list[Note]) -> dict[str, TracedFrames]:
    """Read which frames of which video are traced, in the order of the rows; empty without the table.

    Raises:
        DataError: if a column is missing, or a cell is not a number.
    """
    if not table_path.is_file():
        return {}
    lines_by_video: dict[str, dict[int, list[Line]]] = {}  # video → frame → its lines
    for number, row in read_table(table_path, ("filename", *_ENDPOINT_COLUMNS, "frame"), notes=notes):
        location = f"{table_path}, row {number}"
        x1, y1, x2, y2 = (_require_number(row, column, location) for column in _ENDPOINT_COLUMNS)
        frame = int(_require_number(row, "frame", location))
        lines_by_frame = lines_by_video.setdefault(_strip_video_suffix(row["filename"]), {})
        lines_by_frame.setdefault(frame, []).append((x1, y1, x2, y2))
    traces_by_video = {}
    for name, lines_by_frame in lines_by_video.items():
        traces_by_video[name] = tuple(
            (frame, choose_tracing(lines)) for frame, lines in lines_by_frame.items() if len(lines) >= MIN_TRACING_LINES
        )
    return traces_by_video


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
    ef = read_number(row, "ef", location)
    fps = read_number(row, "fps", location)
    num_frames = read_number(row, "numberofframes", location)
    height = read_number(row, "frameheight", location)
    width = read_number(row, "framewidth", location)
    volumes = {f"{column}_ml": row[column] for column in ("edv", "esv") if row.get(column)}
    size = (height, width) if height and width else None
    return _FileListRow(split=split or None, ef=ef, fps=fps, num_frames=num_frames, size=size, volumes=volumes)


def _make_case(name: str, path: Path | None, row: _FileListRow, traces: TracedFrames) -> Case:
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
        traced_size = infer_traced_size(traces, row.size, size)
        if traced_size != size:
            traces = scale_tracings(traces, from_size=traced_size, to_size=size)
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
        metadata=row.volumes | find_phase_frames(traces),
        notes=notes,
    )


def read_tracings(source: Source, frames: Sequence[int]) -> Array:
    """Rasterise the masks of traced frames, uint8 [T,H,W]: 1 inside the left ventricle.

    Raises:
        DataError: if the video, which determines the size of the masks, cannot be read.
    """
    size = _read_size(FileVersion.of(source.paths[0]))
    tracing_by_frame = dict(source.options)
    return np.stack([rasterise_tracing(tracing_by_frame[frame], size) for frame in frames])


@functools.lru_cache(maxsize=4096)
def _read_size(video: FileVersion) -> tuple[int, int]:
    """Return the height and width of a video. The cache avoids decoding its first frame again."""
    return load_format("video").size(video.path)
