"""Read the ``segments.csv`` of a prediction as frame labels, after a user has corrected it.

A row gives its borders both in frames and in seconds. Its cell ``as_predicted`` holds the original values, which shows
which of them the user has changed::

    label,start_frame,end_frame,start_s,end_s,as_predicted
    cut,0,59,0.000,2.000,frames 0 to 49 at 0.000 to 2.000 s         end_frame was changed from 49 to 59
    suture,50,99,2.000,4.000,frames 50 to 99 at 2.000 to 4.000 s    unchanged

A changed border counts, whether in frames or in seconds, and the user need not adjust the neighbouring row: here, cut
takes the frames 50 to 59 from suture. If changed borders contradict each other, the table is rejected.

``get_times`` returns T + 1 times in seconds: when each frame begins, and when the last one ends. It raises for a video
without a frame rate, so it is only called if seconds were changed.
"""

import bisect
import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from medvid.statistics.segments import find_segments
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.clip_times import MAX_OVERRUN_S, ROUNDING_S
from medvid_standard.datasets.manifest_parts.events.marks import Kind
from medvid_standard.tables import ParsedTable

BORDERS = ("start_frame", "end_frame", "start_s", "end_s")
_AS_PREDICTED = re.compile(r"frames (\d+) to (\d+)(?: at (\d+\.\d+) to (\d+\.\d+) s)?")
_DURATION_TOLERANCE_S = 0.01
_NO_ROW = -1

Cells = Mapping[str, float]
"""The numbers in one row, by the name of their column."""


class _CorrectedSegment(NamedTuple):
    """A row's number, the frames that it has now, and those that it was predicted with (none for an added row)."""

    row: int
    frames: range
    predicted: range

    def list_corrected_borders(self) -> list[int]:
        """Return the first and the last frame, as far as the user has set them."""
        first = self.frames[0]
        last = self.frames[-1]
        if not self.predicted:
            return [first, last]
        borders = []
        if first != self.predicted[0]:
            borders.append(first)
        if last != self.predicted[-1]:
            borders.append(last)
        return borders


def read_corrected_segments(
    table: ParsedTable, num_frames: int, get_times: Callable[[], Sequence[float]], notes: list[Note], kind: Kind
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
    labels = table.column("label").texts
    segments = _read_segments(table, num_frames, get_times, kind)
    segments.sort(key=lambda segment: len(segment.frames), reverse=True)
    row_by_frame = _assign_frames(segments, num_frames)
    _check_corrected_borders(table, segments, row_by_frame)

    notes.append("The frame labels were predicted by a model: scores on them mean little unless all rows were checked.")
    covered_rows = labels.keys() - set(np.unique(row_by_frame).tolist())
    if covered_rows:
        notes.append("A row of the segments is excluded, because corrected rows cover all of its frames.")
    if kind == "phase" and (row_by_frame == _NO_ROW).any():
        notes.append("The corrected segments leave gaps, whose frames are unlabelled.")
    rows, starts, stops = find_segments(row_by_frame, excluded_class=_NO_ROW)
    return [(int(row), int(start), int(stop) - 1) for row, start, stop in zip(rows, starts, stops, strict=True)]


def _read_segments(
    table: ParsedTable, num_frames: int, get_times: Callable[[], Sequence[float]], kind: Kind
) -> list[_CorrectedSegment]:
    """Return the segment of each row that has a label."""
    key_by_header = {header: key for key, header in table.found.items()}
    columns = {name: table.column(key_by_header.get(name, name)) for name in (*BORDERS, "duration_s")}
    values = {name: column.seconds() if name.endswith("_s") else column.numbers() for name, column in columns.items()}
    originals = table.column("as_predicted").texts
    segments = []
    for row in table.column("label").texts:
        cells = {name: column[row] for name, column in values.items() if row in column}
        try:
            frames, predicted = _read_row(cells, originals.get(row, ""), num_frames, get_times, kind)
        except DataError as error:
            raise DataError(f"{table.path}, row {row}: {error}") from error
        segments.append(_CorrectedSegment(row, frames, predicted))
    return segments


def _assign_frames(segments: Sequence[_CorrectedSegment], num_frames: int) -> Array:
    """Return the row that labels each frame [T]. The segments come longest first, so that shorter ones prevail."""
    row_by_frame = np.full(num_frames, _NO_ROW)
    for row, frames, _ in segments:
        row_by_frame[frames.start : frames.stop] = row
    for row, frames, predicted in segments:  # a row takes the frames that it has gained from its neighbours
        row_by_frame[frames.start : min(frames.stop, predicted.start)] = row
        row_by_frame[max(frames.start, predicted.stop) : frames.stop] = row
    return row_by_frame


def _check_corrected_borders(table: ParsedTable, segments: Sequence[_CorrectedSegment], row_by_frame: Array) -> None:
    """Raise `DataError` if a first or last frame that the user has set got another class: two corrections conflict."""
    labels = table.column("label").texts
    for segment in segments:
        row = segment.row
        for frame in segment.list_corrected_borders():
            if labels[row_by_frame[frame]] != labels[row]:
                raise DataError(
                    f"{table.path}: rows {row} and {row_by_frame[frame]} overlap, so frame {frame} has two classes. "
                    "Let one row end where the other starts."
                )


def _read_row(
    cells: Cells, as_predicted: str, num_frames: int, get_times: Callable[[], Sequence[float]], kind: Kind
) -> tuple[range, range]:
    """Return the frames that a row has now, and those that it was predicted with.

    ``as_predicted`` is a cell such as ``frames 0 to 49 at 0.000 to 2.000 s``; it is empty in an added row.
    """
    original = _parse_as_predicted(as_predicted)
    predicted = range(int(original["start_frame"]), int(original["end_frame"]) + 1) if original else range(0)
    changed = _find_changes(cells, original)
    has_changed_seconds = "start_s" in changed or "end_s" in changed
    if has_changed_seconds and "start_s" in original:
        _check_frame_rate(original, get_times())
    cells = {**original, **cells}  # an emptied cell keeps its predicted value

    first = _find_border("start", cells, changed, get_times)
    if kind == "instant":
        has_changed_start = "start_frame" in changed or "start_s" in changed
        if changed and not has_changed_start:
            raise DataError("an instant has only one time. Correct start_s or start_frame.")
        stop = first + 1
    else:
        stop = _find_border("end", cells, changed, get_times)
    if not 0 <= first < stop <= num_frames:
        raise DataError(
            f"the segment runs from frame {first} to {stop - 1}, and the video has frames 0 to {num_frames - 1}. Let "
            "it start before it ends, and within the video."
        )
    if "duration_s" in changed and kind != "instant":
        _check_duration(cells, range(first, stop), get_times())
    return range(first, stop), predicted


def _find_changes(cells: Cells, original: Cells) -> Cells:
    """Return the cells that differ from their original value by more than rounding, or that have none."""
    return {name: value for name, value in cells.items() if abs(value - original.get(name, np.inf)) > ROUNDING_S}


def _parse_as_predicted(text: str) -> dict[str, float]:
    """Return the original value of each column that a cell ``as_predicted`` records; none for an empty cell."""
    if not text:
        return {}
    match = _AS_PREDICTED.fullmatch(text)
    if not match:
        raise DataError("as_predicted was changed. Restore or empty this cell, and correct the other columns.")
    original = {name: float(value) for name, value in zip(BORDERS, match.groups(), strict=True) if value}
    if "end_s" in original:
        original["duration_s"] = original["end_s"] - original["start_s"]
    return original


def _check_duration(cells: Cells, frames: range, times: Sequence[float]) -> None:
    """Raise `DataError` unless a changed duration, which moves no border, agrees with the row's seconds or frames."""
    duration_by_seconds = cells.get("end_s", np.inf) - cells.get("start_s", 0)
    duration_by_frames = times[frames.stop] - times[frames.start]
    deviation = min(abs(cells["duration_s"] - duration) for duration in (duration_by_seconds, duration_by_frames))
    if deviation > _DURATION_TOLERANCE_S:
        raise DataError("duration_s does not fit the start and the end. Correct end_s, and empty duration_s.")


def _check_frame_rate(original: Cells, times: Sequence[float]) -> None:
    """Reject corrected seconds if the prediction was made at another frame rate than the video has now."""
    num_frames = len(times) - 1
    stop = min(int(original["end_frame"]) + 1, num_frames)
    frame_duration_s = times[stop] - times[stop - 1]
    if abs(times[stop] - original["end_s"]) > max(MAX_OVERRUN_S, frame_duration_s):
        raise DataError(
            "its seconds were predicted at another frame rate than the video has now. Give that rate in the manifest's "
            "column fps, or correct the frames instead of the seconds."
        )


def _find_border(side: str, cells: Cells, changed: Cells, get_times: Callable[[], Sequence[float]]) -> int:
    """Return the first frame of a row (``side`` is "start"), or the frame after its last (``side`` is "end").

    The column of frames decides, unless the user has changed only the seconds. If both were changed, they must agree.
    """
    frame_column = f"{side}_frame"
    seconds_column = f"{side}_s"
    border = cells.get(frame_column, np.nan)
    if side == "end":
        border += 1  # end_frame is inclusive
    if seconds_column in changed:
        border_by_seconds = _convert_to_border(changed[seconds_column], get_times(), seconds_column)
        if frame_column not in changed:
            return border_by_seconds
        if abs(border_by_seconds - border) > 1:
            raise DataError(f"{seconds_column} and {frame_column} disagree. Empty the cell that is wrong.")
    if not float(border).is_integer():  # also NaN, for a missing cell
        raise DataError(f"the segment has no valid {side}. Give {seconds_column}, or a whole number as {frame_column}.")
    return int(border)


def _convert_to_border(time_s: float, times: Sequence[float], column: str) -> int:
    """Return the first frame that begins at or after a time, or the number of frames if none does."""
    duration_s = times[-1]
    if not 0 <= time_s <= duration_s + MAX_OVERRUN_S:
        raise DataError(
            f"{column} is {time_s:g} s, but the video lasts {duration_s:.6g} s. Write seconds, or a time with "
            "its hours, such as 0:01:30."
        )
    num_frames = len(times) - 1
    return bisect.bisect_left(times, time_s - ROUNDING_S, hi=num_frames)
