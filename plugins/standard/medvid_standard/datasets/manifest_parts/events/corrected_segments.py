"""The ``segments.csv`` of a prediction as frame labels, after a user has corrected it.

A row gives its borders both in frames and in seconds. Its cell ``as_predicted`` holds the original values, which shows
which of them the user has changed. A changed border counts, whether in frames or in seconds, and the user need not
adjust the neighbouring row: if a row that was predicted as frames 0 to 49 now ends at 59, it takes ten frames from the
next row. If changed borders contradict each other, the table is rejected.
"""

import bisect
import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from medvid.statistics.segments import find_segments
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.marks import OVERRUN_S, ROUNDING_S, Kind
from medvid_standard.tables import Table

BORDERS = ("start_frame", "end_frame", "start_s", "end_s")
_AS_PREDICTED = re.compile(r"frames (\d+) to (\d+)(?: at (\d+\.\d+) to (\d+\.\d+) s)?")

Cells = Mapping[str, float]
"""The numbers in one row, by the name of their column."""


class _Row(NamedTuple):
    """A row's number, the frames that it has now, and those that it was predicted with."""

    number: int
    frames: range
    predicted: range


def read_corrected_segments(
    table: Table, num_frames: int, get_times: Callable[[], Sequence[float]], notes: list[Note], kind: Kind
) -> list[tuple[int, int, int]]:
    """Return the row, the first frame and the last frame of each labelled range; the ranges do not overlap.

    Args:
        table: the rows of one output, whose column of classes is mapped to ``label``.
        num_frames: the number of the video's frames.
        get_times: returns when each frame begins and when the last one ends, in seconds.
        notes: receives warnings for the user.
        kind: what the rows are. An instant moves as a whole with its start.

    Raises:
        DataError: corrections contradict each other, or do not fit the video.
    """
    keys = {header: key for key, header in table.found.items()}
    columns = {name: table.column(keys.get(name, name)) for name in (*BORDERS, "duration_s")}
    values = {name: column.seconds() if name.endswith("_s") else column.numbers() for name, column in columns.items()}
    labels = table.column("label").texts
    originals = table.column("as_predicted").texts
    rows = []
    for number in labels:
        cells = {name: column[number] for name, column in values.items() if number in column}
        try:
            rows.append(_Row(number, *_read_row(cells, originals.get(number, ""), num_frames, get_times, kind)))
        except DataError as error:
            raise DataError(f"{table.path}, row {number}: {error}") from error
    owners = np.full(num_frames, -1)  # the row that labels each frame; shorter rows are painted over longer ones
    rows.sort(key=lambda row: -len(row.frames))
    for number, frames, _ in rows:
        owners[frames.start : frames.stop] = number
    for number, frames, predicted in rows:  # a row takes the frames that it has gained from its neighbours
        owners[frames.start : min(frames.stop, predicted.start)] = number
        owners[max(frames.start, predicted.stop) : frames.stop] = number
    # A first or last frame that the user has set must have kept its class; otherwise two corrections conflict.
    for number, frames, predicted in rows:
        for frame in (frames[end] for end in (0, -1) if not predicted or frames[end] != predicted[end]):
            if labels[owners[frame]] != labels[number]:
                raise DataError(
                    f"{table.path}: rows {number} and {owners[frame]} overlap, so frame {frame} has two classes. Let "
                    "one row end where the other starts."
                )
    notes.append("the frame labels were predicted by a model: scores on them mean little unless all rows were checked")
    if labels.keys() - set(np.unique(owners).tolist()):
        notes.append("a row of the segments is left out, because corrected rows cover all of its frames")
    if kind == "phase" and (owners < 0).any():
        notes.append("the corrected segments leave gaps, whose frames are unlabelled")
    return [
        (int(number), int(first), int(after) - 1) for number, first, after in zip(*find_segments(owners), strict=True)
    ]


def _read_row(
    cells: Cells, text: str, num_frames: int, get_times: Callable[[], Sequence[float]], kind: Kind
) -> tuple[range, range]:
    """Return the frames that a row has now, and those that it was predicted with.

    ``text`` is its cell ``as_predicted``, such as ``frames 0 to 49 at 0.000 to 2.000 s``; empty in an added row.
    """
    match = _AS_PREDICTED.fullmatch(text)
    if text and not match:
        raise DataError("as_predicted was changed. Restore or empty this cell, and correct the other columns.")
    original = {
        name: float(value) for name, value in zip(BORDERS, match.groups() if match else (), strict=False) if value
    }
    predicted = range(int(match[1]), int(match[2]) + 1) if match else range(0)
    if "end_s" in original:
        original["duration_s"] = original["end_s"] - original["start_s"]
    changed = {name: value for name, value in cells.items() if abs(value - original.get(name, np.inf)) > ROUNDING_S}
    if "start_s" in original and changed.keys() & {"start_s", "end_s"}:
        _check_frame_rate(original, get_times())
    cells = {**original, **cells}
    first = _find_border("start", cells, changed, get_times)
    after = first + 1 if kind == "instant" else _find_border("end", cells, changed, get_times)
    if kind == "instant" and changed and not changed.keys() & {"start_frame", "start_s"}:
        raise DataError("an instant has only one time. Correct start_s or start_frame.")
    if not 0 <= first < after <= num_frames:
        raise DataError(
            f"the segment runs from frame {first} to {after - 1}, and the video has frames 0 to {num_frames - 1}. Let "
            "it start before it ends, and within the video."
        )
    if "duration_s" in changed and kind != "instant":
        # A changed duration moves no border. It must agree with the row's seconds or with its frames, within 0.01 s.
        stated_duration = cells.get("end_s", np.inf) - cells.get("start_s", 0)
        if (
            min(
                abs(changed["duration_s"] - duration)
                for duration in (stated_duration, get_times()[after] - get_times()[first])
            )
            > 0.01
        ):
            raise DataError("duration_s does not fit the start and the end. Correct end_s, and empty duration_s.")
    return range(first, after), predicted


def _check_frame_rate(original: Cells, times: Sequence[float]) -> None:
    """Reject corrected seconds if the prediction was made at another frame rate than the video has now."""
    frame = min(int(original["end_frame"]) + 1, len(times) - 1)
    if abs(times[frame] - original["end_s"]) > max(OVERRUN_S, times[frame] - times[frame - 1]):
        raise DataError(
            "its seconds were predicted at another frame rate than the video has now. Give that rate in the manifest's "
            "column fps, or correct the frames instead of the seconds."
        )


def _find_border(side: str, cells: Cells, changed: Cells, get_times: Callable[[], Sequence[float]]) -> int:
    """Return the first frame of a row (``side`` is "start"), or the frame after its last (``side`` is "end")."""
    frame_column = f"{side}_frame"
    seconds_column = f"{side}_s"
    frame = cells.get(frame_column, np.nan)
    if side == "end":
        frame += 1
    if seconds_column in changed:
        times = get_times()
        time = changed[seconds_column]
        if not 0 <= time <= times[-1] + OVERRUN_S:
            raise DataError(
                f"{seconds_column} is {time:g} s, but the video lasts {times[-1]:.6g} s. Write seconds, or a time with "
                "its hours, such as 0:01:30."
            )
        timed_frame = bisect.bisect_left(times, time - ROUNDING_S, hi=len(times) - 1)
        if frame_column not in changed:
            return timed_frame
        if abs(timed_frame - frame) > 1:
            raise DataError(f"{seconds_column} and {frame_column} disagree. Empty the cell that is wrong.")
    if not float(frame).is_integer():
        raise DataError(f"the segment has no valid {side}. Give {seconds_column}, or a whole number as {frame_column}.")
    return int(frame)
