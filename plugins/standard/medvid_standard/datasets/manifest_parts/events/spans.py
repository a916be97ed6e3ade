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
# Three alternatives: a timecode; a clock time, [h:]m:ss with optional decimals; or a number with an optional unit.
_TIME_POINT = (
    r"\d\d?:\d\d:\d\d[:;]\d\d(?![\d.,]\d)|(?:\d{1,4}:)?\d{1,6}:\d\d(?:[.,]\d{1,9})?(?!\d)"
    r"|\d{1,9}(?:[.,]\d{1,9})?(?: ?(?:ms|sec|s|min)\b)?"
)
_TO = r" ?(?:--?>?|\u2014|~|\.\.|to) ?"  # between the ends of a range: -, --, ->, -->, an em dash, ~, .. or "to"
# In the next three patterns, groups 1 and 2 are the start and the end; the end is empty for a single time point.
_RANGE = re.compile(rf"({_TIME_POINT})(?:{_TO}({_TIME_POINT}))?(?= ?(?:[;\n]|, |$))")
_LABELLED_RANGE = re.compile(rf"({_TIME_POINT}){_TO}({_TIME_POINT}) ?: ?(?=[^;\n])")
_LABELLED_TIME_POINT = re.compile(rf"({_TIME_POINT})() ?: ?(?=[^;\n])")
# A label ends at ";", at the end of a line, or at a weaker separator (",", "|", a space) before another entry.
_LABEL_END = re.compile(
    rf"[;\n]|$|[,|] ?(?=(?:{_TIME_POINT}) ?:)|[,| ] ?(?=(?:{_TIME_POINT}){_TO}(?:{_TIME_POINT}) ?:)"
)
_NO_SEPARATOR = re.compile(r"[^;,|\n ]")
_REST_OF_TIME = re.compile(rf"(?:\d\d(?:[:.,]\d+)*{_TO})?\d+:\d\d(?:[-:]|$)")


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
        name: the label; empty for abnormal frames.
        description: how messages refer to it: its text in a cell, or its row in a table.
        stated_time: when it begins, if its table gives that beside the frame; in seconds if the table names a unit.
    """

    start: TimePoint
    end: TimePoint
    name: str
    description: str
    stated_time: float | None = None


def parse_spans(text: str, location: str, has_labels: bool) -> list[Span]:
    """Parse ``10-20:systole;21:diastole``, ``0:00-1:30:rest`` or ``1.5s-3s:walk``, or such ranges without labels.

    Raises:
        DataError: an entry is none of these, or mixes frames and times.
    """
    text = re.sub(r"[^\S\n]+", " ", text)
    # Typographic dashes and the like are replaced one for one, so that labels can be cut from the original text.
    normalised = "".join(sign if len(sign := normalise_characters(char)) == 1 else char for char in text)
    spans = []
    stop = 0
    while entry_start := _NO_SEPARATOR.search(normalised, stop):
        position = entry_start.start()
        patterns = (_LABELLED_RANGE, _LABELLED_TIME_POINT) if has_labels else (_RANGE,)
        match = next(filter(None, (pattern.match(normalised, position) for pattern in patterns)), None)
        if match is None:
            excerpt = re.split("[;\n]", text[position : position + MAX_QUOTED_CHARACTERS])[0]
            expected = "frames and a label such as 10-20:systole" if has_labels else "0, 1, or frames such as 10-20"
            raise DataError(
                f"{location}: {excerpt!r} is not {expected}. Frames count from 0, times are written as 0:04-1:30 or "
                "4s-90s, and several are separated by ';'."
            )
        label_end = _LABEL_END.search(normalised, match.end()) if has_labels else None
        stop = label_end.start() if label_end else match.end()
        quoted_entry = repr(text[position:stop].strip()[:MAX_QUOTED_CHARACTERS])
        start, end = _parse_ends(match[1], match[2] or match[1], f"{location}: {quoted_entry}")
        name = text[match.end() : stop].strip()
        # "0:04-1:30" also matches as frame 0 with the label "04-1:30". Reject a label that is the rest of a time.
        is_rest_of_time = _REST_OF_TIME.match(normalised[match.end() : stop])
        if is_rest_of_time and not match[2]:
            raise DataError(f"{location}: {quoted_entry} looks like times without a label. Write 0:04-1:30:rest.")
        spans.append(Span(start, end, name, quoted_entry))
    return spans


def _parse_ends(first: str, last: str, subject: str) -> tuple[TimePoint, TimePoint]:
    """Read both ends of a range; a unit behind the second holds for both."""
    unit = number.unit if (number := parse_number_cell(last)) else ""
    start = _parse_time_point(first, unit, subject)
    end = _parse_time_point(last, "", subject)
    if type(start) is not type(end) or first.count(":") > last.count(":"):
        raise DataError(
            f"{subject} mixes frames and times, or lacks its label. Write both ends in one form: 10-20, 0:04-1:30 or "
            "4s-90s."
        )
    return start, end


def _parse_time_point(text: str, unit: str, subject: str) -> TimePoint:
    if (timecode := Timecode.parse(text)) is not None:
        return timecode
    if (seconds := clock_seconds(text)) is not None:
        return seconds
    number = parse_number_cell(text)
    if number is not None and (scale := conversion_factor(number.unit or unit, "s")):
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
