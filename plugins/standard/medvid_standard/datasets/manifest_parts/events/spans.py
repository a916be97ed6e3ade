"""Labelled intervals (spans) in frames, seconds or timecodes, and their syntax in the cell of a table.

Entries are separated by ``;``. The Python type of a span's ends is their unit:

| entry                          | start and end                        |
| ------------------------------ | ------------------------------------ |
| ``10-20:systole``              | the frames 10 and 20 (int)           |
| ``21:diastole``                | frame 21 for both                    |
| ``1.5s-3s:walk``               | 1.5 and 3.0 seconds (float)          |
| ``0:04-1:30:rest``             | 4.0 and 90.0 seconds (float)         |
| ``00:00:01:05-00:00:02:00:a``  | two SMPTE timecodes (`Timecode`)     |
"""

import re
from dataclasses import dataclass
from typing import NamedTuple

from medvid.measuring.names import normalise_characters
from medvid.media.frames import SUFFIXES
from medvid_core.errors import DataError
from medvid_standard.tables import TableColumn
from medvid_standard.tables.columns import MAX_QUOTED_CHARACTERS
from medvid_standard.tables.dates import clock_seconds
from medvid_standard.tables.numbers import conversion_factor, parse_number_cell

FRAME_COLUMN = ("frame_number", "frame_index", "frame_idx", "frame_id", "frame_no", "frame_nr")
"""Other names of a column ``frame``."""

CLIP_COLUMN = {"video": ("clip", "video_id", "video_name", "case_id")}
"""Names of a column that says which clip a row is about."""

_TIMECODE = re.compile(r"(\d\d?):([0-5]\d):([0-5]\d)([:;])(\d\d)")

# Fragments of the patterns below.
_TIMECODE_TEXT = r"\d\d?:\d\d:\d\d[:;]\d\d(?![\d.,]\d)"  # 00:00:01:05
_CLOCK_TEXT = r"(?:\d{1,4}:)?\d{1,6}:\d\d(?:[.,]\d{1,9})?(?!\d)"  # 1:30 or 0:01:30.5
_NUMBER_TEXT = r"\d{1,9}(?:[.,]\d{1,9})?(?: ?(?:ms|sec|s|min)\b)?"  # 10, 1.5s or 200 ms
_TIME_POINT = f"(?:{_TIMECODE_TEXT}|{_CLOCK_TEXT}|{_NUMBER_TEXT})"
_TO = r" ?(?:--?>?|\u2014|~|\.\.|to) ?"  # between the ends of a range: -, --, ->, -->, an em dash, ~, .. or "to"
_COLON_BEFORE_LABEL = r" ?: ?(?=[^;\n])"
_BEFORE_SEPARATOR = r"(?= ?(?:[;\n]|, |$))"

# The times at the beginning of an entry. A single time point has no ``end``.
_RANGE = re.compile(f"(?P<start>{_TIME_POINT})(?:{_TO}(?P<end>{_TIME_POINT}))?{_BEFORE_SEPARATOR}")  # "10-20" or "10"
_LABELLED_RANGE = re.compile(f"(?P<start>{_TIME_POINT}){_TO}(?P<end>{_TIME_POINT}){_COLON_BEFORE_LABEL}")  # "10-20:"
_LABELLED_TIME_POINT = re.compile(f"(?P<start>{_TIME_POINT}){_COLON_BEFORE_LABEL}")  # "21:"

_ENTRY_START = re.compile(r"[^;,|\n ]")  # any character but a separator
_LABEL_END = re.compile(
    r"[;\n]|$"  # a semicolon, or the end of a line
    rf"|[,|] ?(?={_TIME_POINT} ?:)"  # a comma or bar before another time point: "1:a, 2:b"
    rf"|[,| ] ?(?={_TIME_POINT}{_TO}{_TIME_POINT} ?:)"  # the same, or a space, before another range: "1-2:a 3-4:b"
)
_REST_OF_TIME = re.compile(rf"(?:\d\d(?:[:.,]\d+)*{_TO})?\d+:\d\d(?:[-:]|$)")  # "04-1:30", the rest of "0:04-1:30"


@dataclass(frozen=True)
class Timecode:
    """An SMPTE timecode: whole seconds, the frame within that second, and whether it is drop-frame."""

    seconds: int
    frame: int
    is_drop_frame: bool

    @classmethod
    def parse(cls, text: str) -> Timecode | None:
        """Read ``01:02:03:04``; None for anything else."""
        match = _TIMECODE.fullmatch(text)
        if match is None:
            return None
        hours, minutes, seconds, separator, frame = match.groups()
        return cls(3600 * int(hours) + 60 * int(minutes) + int(seconds), int(frame), is_drop_frame=separator == ";")


TimePoint = int | float | Timecode
"""A frame (int), a time in seconds (float), or a timecode."""


class Span(NamedTuple):
    """A labelled interval, in the unit in which it was written.

    Attributes:
        start: where it begins.
        end: where it ends, in the same form; equal to ``start`` for a single frame or moment.
        name: the label; empty in the column ``anomaly``, whose ranges have none.
        description: how messages refer to it: its text in a cell, or its row in a table.
        stated_time: the time that a table gives beside the first frame, if any. It only serves to check the frame rate.
    """

    start: TimePoint
    end: TimePoint
    name: str
    description: str
    stated_time: float | None = None

    @property
    def is_in_seconds(self) -> bool:
        """Whether the span was written in seconds, and not in frames or timecodes."""
        return isinstance(self.start, float)


def parse_spans(text: str, location: str, has_labels: bool) -> list[Span]:
    """Parse ``10-20:systole;21:diastole``, ``0:00-1:30:rest`` or ``1.5s-3s:walk``, or such ranges without labels.

    Raises:
        DataError: an entry is none of these, or mixes frames and times.
    """
    text = re.sub(r"[^\S\n]+", " ", text)  # any white space but line breaks becomes one space
    # Patterns are matched in the plain text, and labels are cut from the original at the same positions.
    plain_text = "".join(map(_simplify_character, text))
    spans = []
    position = 0
    while entry_start := _ENTRY_START.search(plain_text, position):
        span, position = _parse_entry(text, plain_text, entry_start.start(), location, has_labels)
        spans.append(span)
    return spans


def _simplify_character(character: str) -> str:
    """Replace a typographic dash or the like by its plain form, unless that would change the length of the text."""
    plain = normalise_characters(character)
    return plain if len(plain) == 1 else character


def _parse_entry(text: str, plain_text: str, position: int, location: str, has_labels: bool) -> tuple[Span, int]:
    """Parse the entry that begins at ``position``. Return its span, and the position at which it ends."""
    if has_labels:
        times = _LABELLED_RANGE.match(plain_text, position) or _LABELLED_TIME_POINT.match(plain_text, position)
    else:
        times = _RANGE.match(plain_text, position)
    if times is None:
        excerpt = re.split("[;\n]", text[position : position + MAX_QUOTED_CHARACTERS])[0]
        expected = "frames and a label such as 10-20:systole" if has_labels else "0, 1, or frames such as 10-20"
        raise DataError(
            f"{location}: {excerpt!r} is not {expected}. Frames count from 0, times are written as 0:04-1:30 or "
            "4s-90s, and several are separated by ';'."
        )
    label_start = times.end()
    separator = _LABEL_END.search(plain_text, label_start) if has_labels else None
    entry_end = separator.start() if separator else label_start
    quoted_entry = repr(text[position:entry_end].strip()[:MAX_QUOTED_CHARACTERS])

    end_text = times.groupdict().get("end")
    start, end = _parse_ends(times["start"], end_text or times["start"], f"{location}: {quoted_entry}")
    # "0:04-1:30" also matches as frame 0 with the label "04-1:30".
    if not end_text and _REST_OF_TIME.match(plain_text[label_start:entry_end]):
        raise DataError(f"{location}: {quoted_entry} looks like times without a label. Write 0:04-1:30:rest.")
    label = text[label_start:entry_end].strip()
    return Span(start, end, label, quoted_entry), entry_end


def _parse_ends(first: str, last: str, subject: str) -> tuple[TimePoint, TimePoint]:
    """Read both ends of a range. The unit of the end also holds for the start, as in ``4-9s``."""
    last_number = parse_number_cell(last)
    start = _parse_time_point(first, subject, default_unit=last_number.unit if last_number else "")
    end = _parse_time_point(last, subject, default_unit="")
    if type(start) is not type(end) or first.count(":") > last.count(":"):
        raise DataError(
            f"{subject} mixes frames and times, or lacks its label. Write both ends in one form: 10-20, 0:04-1:30 or "
            "4s-90s."
        )
    return start, end


def _parse_time_point(text: str, subject: str, default_unit: str) -> TimePoint:
    """Read a timecode, a clock time, a number with a unit of time, or else a frame number."""
    if (timecode := Timecode.parse(text)) is not None:
        return timecode
    if (seconds := clock_seconds(text)) is not None:
        return seconds
    number = parse_number_cell(text)
    if number is not None and (scale := conversion_factor(number.unit or default_unit, "s")):
        return number.value * scale
    if not text.isdecimal():
        raise DataError(
            f"{subject}: {text!r} is neither the number of a frame nor a time. Write seconds with their unit, as in "
            "1.5s-3s, and separate ranges by ';'."
        )
    return int(text)


def read_frame_numbers(column: TableColumn) -> dict[int, int]:
    """Return the numbers of frames in a column, by row.

    Raises:
        DataError: a cell is not a whole number from 0.
    """
    if all(len(text) < 10 and text.isdecimal() for text in column.texts.values()):
        return {row: int(text) for row, text in column.texts.items()}
    values = column.numbers()
    for row, value in values.items():
        if value < 0 or not value.is_integer():
            advice = " It may be a time in seconds." if value > 0 else ""
            raise DataError(
                f"{column.format_location(row)}: "
                f"{column.texts[row][:MAX_QUOTED_CHARACTERS]!r} is not the number of a frame, counted from 0.{advice}"
            )
    return {row: int(value) for row, value in values.items()}


def is_image_name(text: str) -> bool:
    """Return whether a cell is the name of an image file, which may be one frame of a clip."""
    return text.lower().endswith(tuple(SUFFIXES))
