"""Shared code of the surgical data sets: videos are subsampled to one frame a second, and split by video number.

A recording of an operation is long, so these data sets are used at one frame a second: frame k of a case is the video's
frame nearest to second k. The reader of a data set opens each video with `open_video`, adds its per-frame labels with
`attach_labels`, and builds its index with `index_operations`.
"""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from pathlib import Path

import numpy as np

from medvid.formatting import counted
from medvid.media import video
from medvid_clinic.datasets.reading import find_videos, open_cases
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source
from medvid_core.errors import ConfigError, DataError, join_truncated, raise_if_unavailable
from medvid_core.specs import OutputSpec
from medvid_standard.datasets import Listing, natural_key, require_folder
from medvid_standard.tables import read_label_file

_DELIMITERS_TO_SPACES = str.maketrans(',;"', "   ")  # in a table that a spreadsheet has saved again

LABEL_TOLERANCE_S = 2
"""Labels may end this many seconds before or after their video: the published ones are off by one."""

FrameLabels = Mapping[str, Mapping[int, int]]
"""Name of an output → second, from 0 → class."""


@dataclass(frozen=True, kw_only=True)
class VideoSplitConfig:
    """Which videos are held out; all others are trained on.

    Attributes:
        val: numbers of the videos to validate on, and ranges of them, such as ``[8, 12, 33-40]``.
        test: numbers of the videos to test on.
    """

    val: tuple[str, ...] = ("33-40",)
    test: tuple[str, ...] = ("41-80",)

    def __post_init__(self) -> None:
        if overlap := self._parse_numbers("val") & self._parse_numbers("test"):
            raise ConfigError(f"Video {min(overlap)} is in dataset.val and in dataset.test. Set both, without overlap.")

    def _parse_numbers(self, split: str) -> set[int]:
        video_numbers: set[int] = set()
        for entry in getattr(self, split):
            match = re.fullmatch(r"([0-9]{1,4})(?:-([0-9]{1,4}))?", str(entry))
            numbers = range(0)
            if match:  # "8" or "33-40"
                first = int(match[1])
                last = int(match[2] or first)
                numbers = range(first, last + 1)
            if not numbers:
                raise ConfigError(f"dataset.{split}: {entry!r} is neither a number nor a range such as 41-80.")
            video_numbers.update(numbers)
        return video_numbers

    def get_split(self, name: str) -> str:
        """Return the split of a video: ``train``, ``val`` or ``test``."""
        for split in ("val", "test"):
            if parse_video_number(name) in self._parse_numbers(split):
                return split
        return "train"


def parse_video_number(name: str) -> int | None:
    """Return the number that the name of a video ends with."""
    digits = re.search(r"[0-9]+$", name)
    return int(digits[0]) if digits else None


def subsample_to_one_fps(path: Path) -> Case:
    """Return a video as a case whose frame k is the one nearest to second k.

    Raises:
        DataError: it cannot be read, or has less than one frame a second.
    """
    info = video.probe(str(path))
    if info.fps is None or info.fps < 1:
        raise DataError(f"{path} states no frame rate of at least 1 a second. Use the published video.")
    reader = f"{__name__}:read_seconds"
    if info.times_s:  # the frame rate varies
        frames = _find_nearest_frames(info.times_s)
        source = Source(reader=reader, paths=(str(path),), options=frames)
    else:
        nearest = (round(second * info.fps) for second in range(math.ceil(info.frames / info.fps)))
        frames = tuple(frame for frame in nearest if frame < info.frames)
        source = Source(reader=reader, paths=(str(path),), options=info.fps)
    name = path.stem
    return Case(
        case_id=name, group_id=name, frames=len(frames), streams={"video": source}, fps=1.0, source_frames=frames
    )


def _find_nearest_frames(times_s: Sequence[float]) -> tuple[int, ...]:
    """Return the frame nearest to each whole second, counted from the first frame."""
    times = np.asarray(times_s) - times_s[0]
    midpoints = (times[1:] + times[:-1]) / 2  # where the nearest frame changes
    seconds = np.arange(int(times[-1]) + 1)
    return tuple(np.searchsorted(midpoints, seconds).tolist())


def read_seconds(source: Source, frames: Sequence[int]) -> Array:
    """Read some frames of a subsampled case, uint8 [T,H,W,3]; those in between are neither converted nor kept.

    ``source.options`` is the video's frame rate or, if that varies, a tuple with the video's frame for each second.
    """
    if isinstance(source.options, tuple):
        video_frames = [source.options[second] for second in frames]
    else:
        video_frames = [round(int(second) * source.options) for second in frames]
    return video.read(source.paths[0], video_frames)


read_seconds.by_frame = True  # type: ignore[attr-defined]


def read_labels(
    table: Path, columns: Sequence[str], class_tokens: Sequence[str], first_frame: int, fps: int
) -> FrameLabels:
    """Read the class of every whole second from a table whose first column is ``Frame``, such as this::

        Frame   Phase
        0       Preparation
        1       Preparation

    Args:
        table: the path of the table.
        columns: the columns to read, in lower case.
        class_tokens: the text of each class in the table, in the order of the classes.
        first_frame: the number of the first frame.
        fps: frames per second.

    Raises:
        DataError: the table or a column is missing, or a cell is wrong.
    """
    try:  # split by hand: Cholec80 has millions of rows, of which one in 25 is needed
        lines = read_label_file(table).translate(_DELIMITERS_TO_SPACES).splitlines()
    except OSError as error:
        if not isinstance(error, FileNotFoundError):
            raise_if_unavailable(error, str(table))
        raise DataError(f"{table} cannot be read ({error.strerror}). Download it again.") from error
    header = lines[0].lower().split() if lines else []
    if header[:1] != ["frame"] or not set(columns) <= set(header):
        raise DataError(f"{table} must have the columns frame, {', '.join(columns)}. Download it again.")
    labels: dict[str, dict[int, int]] = {column: {} for column in columns}
    for row_number, cells in enumerate(map(str.split, lines[1:]), 2):
        if not cells:
            continue
        if not cells[0].isdecimal() or int(cells[0]) < first_frame:
            raise DataError(
                f"{table}, row {row_number}: {cells[0]!r} is not the number of a frame, counted from {first_frame}."
            )
        second, frames_past_second = divmod(int(cells[0]) - first_frame, fps)
        if frames_past_second:
            continue
        if len(cells) > len(header):
            raise DataError(
                f"{table}, row {row_number}: {len(cells)} cells for {len(header)} columns. Download it again."
            )
        row = dict(zip_longest(header, cells, fillvalue=""))
        for column in columns:
            if row[column] not in class_tokens:
                raise DataError(
                    f"{table}, row {row_number}: the {column} {row[column]!r} is none of {', '.join(class_tokens)}."
                )
            class_index = class_tokens.index(row[column])
            if labels[column].setdefault(second, class_index) != class_index:
                raise DataError(f"{table}, row {row_number}: frame {cells[0]} is listed twice, with another {column}.")
    return labels


def attach_labels(case: Case, labels: FrameLabels) -> Case:
    """Return a case with a label for each second as its frame targets. Unlabelled seconds are NaN.

    Raises:
        DataError: there are no labels, or they go on after the video has ended.
    """
    num_labelled_seconds = max((max(by_time) + 1 for by_time in labels.values() if by_time), default=0)
    if not num_labelled_seconds or num_labelled_seconds > case.frames + LABEL_TOLERANCE_S:
        raise DataError(
            f"the labels cover {num_labelled_seconds} s, but the video lasts {case.frames} s. Download both again."
        )
    targets = {
        name: tuple(by_time.get(second, math.nan) for second in range(case.frames)) for name, by_time in labels.items()
    }
    return replace(case, frame_targets=targets)


def index_operations(
    root: Path, layout: str, names: set[str], make_case: Callable[[str], Case], outputs: tuple[OutputSpec, ...]
) -> Index:
    """Build the index from a case for each name, with a note on the videos that have gaps in their labels.

    Raises:
        DataError: none is usable.
    """
    listing = Listing(root, layout)
    cases = open_cases(sorted(names, key=natural_key), make_case, listing)
    videos_with_gaps = []
    for case in cases:
        unlabelled_seconds = [sum(map(math.isnan, targets)) for targets in case.frame_targets.values()]
        if any(count > LABEL_TOLERANCE_S for count in unlabelled_seconds):
            videos_with_gaps.append(case.case_id)
    note = (
        f"Seconds without a label are neither trained on nor scored, in {counted(len(videos_with_gaps), 'video')}: "
        f"{join_truncated(videos_with_gaps)}."
    )
    if videos_with_gaps:
        listing.inform(note)
    return listing.make_index(cases, outputs)


def open_video(paths: Mapping[str, Path], name: str, config: VideoSplitConfig) -> Case:
    """Return a video as a case at one frame a second, with its split. DataError: it is missing or damaged."""
    if name not in paths:
        raise DataError("it has labels, but is not in the folder videos")
    return replace(subsample_to_one_fps(paths[name]), split=config.get_split(name))


def unlabelled(root: Path | None, config: VideoSplitConfig) -> Index:
    """List a video, or those in a folder or its ``videos``, at one frame a second. DataError: there are none."""
    layout = "videos, or a folder videos/"
    if root and root.is_file():
        paths = {root.stem: root}
    else:
        root = require_folder(root, layout)
        paths = find_videos(root / "videos") or find_videos(root)
    return index_operations(root, layout, set(paths), lambda name: open_video(paths, name, config), ())
