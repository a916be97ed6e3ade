"""Ranges of frames or times with a label, as people write them in a cell or in a table for each clip."""

import re
from dataclasses import dataclass
from typing import NamedTuple

from medvid.cohort.notes import reword
from medvid.measuring.names import plain
from medvid.media.frames import SUFFIXES
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.tables import Table, TableColumn
from medvid_standard.tables.columns import SHOWN
from medvid_standard.tables.dates import clock_seconds
from medvid_standard.tables.numbers import factor, parse

FRAME_COLUMN = ("frame_number", "frame_index", "frame_idx", "frame_id", "frame_no", "frame_nr")
"""Other names of a column ``frame``."""

CLIP_COLUMN = {"video": ("clip", "video_id", "video_name", "case_id")}
"""Names of a column that says which clip a row is about."""

_TIMECODE = re.compile(r"(\d\d?):([0-5]\d):([0-5]\d)([:;])(\d\d)")
_PLACE = (
    r"\d\d?:\d\d:\d\d[:;]\d\d(?![\d.,]\d)|(?:\d{1,4}:)?\d{1,6}:\d\d(?:[.,]\d{1,9})?(?!\d)"
    r"|\d{1,9}(?:[.,]\d{1,9})?(?: ?(?:ms|sec|s|min)\b)?"
)
_TO = r" ?(?:--?>?|\u2014|~|\.\.|to) ?"
_RANGE = re.compile(rf"({_PLACE})(?:{_TO}({_PLACE}))?(?= ?(?:[;\n]|, |$))")
_LABELLED_RANGE = re.compile(rf"({_PLACE}){_TO}({_PLACE}) ?: ?(?=[^;\n])")
_LABELLED_PLACE = re.compile(rf"({_PLACE})() ?: ?(?=[^;\n])")
_LABEL_END = re.compile(rf"[;\n]|$|[,|] ?(?=(?:{_PLACE}) ?:)|[,| ] ?(?=(?:{_PLACE}){_TO}(?:{_PLACE}) ?:)")
_NO_SEPARATOR = re.compile(r"[^;,|\n ]")


@dataclass(frozen=True)
class Timecode:
    """An SMPTE timecode: whole seconds, a frame within the last of them, and whether numbers are dropped."""

    seconds: int
    frame: int
    drop: bool

    @classmethod
    def parse(cls, text: str) -> Timecode | None:
        """Read ``01:02:03:04``; None for anything else."""
        code = _TIMECODE.fullmatch(text)
        return code and cls(3600 * int(code[1]) + 60 * int(code[2]) + int(code[3]), int(code[5]), code[4] == ";")


Place = int | float | Timecode
"""A frame (int), a time in seconds (float), or a timecode."""


class Span(NamedTuple):
    """A label from one place to another.

    Attributes:
        start: where it begins.
        end: where it ends, in the same form; equal to ``start`` for a single frame or moment.
        name: the label; empty for abnormal frames.
        shown: how messages refer to it: its text in a cell, or its row in a table.
        time: when it begins, if its table gives that beside the frame; in seconds if the table names a unit.
    """

    start: Place
    end: Place
    name: str
    shown: str
    time: float | None = None


def spans_in_cell(text: str, where: str, named: bool) -> list[Span]:
    """Read ``10-20:systole;21:diastole``, ``0:00-1:30:rest`` or ``1.5s-3s:walk``; without ``named``, no labels.

    Raises:
        DataError: a part is none of these, or mixes frames and times.
    """
    text = re.sub(r"[^\S\n]+", " ", text)
    signs = "".join(sign if len(sign := plain(char)) == 1 else char for char in text)  # labels keep their own
    found = []
    stop = 0
    while first := _NO_SEPARATOR.search(signs, stop):
        at = first.start()
        patterns = (_LABELLED_RANGE, _LABELLED_PLACE) if named else (_RANGE,)
        match = next(filter(None, (pattern.match(signs, at) for pattern in patterns)), None)
        if match is None:
            part = re.split("[;\n]", text[at : at + SHOWN])[0]
            form = "frames and a label such as 10-20:systole" if named else "0, 1, or frames such as 10-20"
            raise DataError(
                f"{where}: {part!r} is not {form}. Frames count from 0, times are written as 0:04-1:30 or 4s-90s, and "
                "several are separated by ';'."
            )
        following = _LABEL_END.search(signs, match.end()) if named else None
        stop = following.start() if following else match.end()
        shown = repr(text[at:stop].strip()[:SHOWN])
        start, end = _ends(match[1], match[2] or match[1], f"{where}: {shown}")
        name = text[match.end() : stop].strip()
        if re.match(rf"(?:\d\d(?:[:.,]\d+)*{_TO})?\d+:\d\d(?:[-:]|$)", signs[match.end() : stop]) and not match[2]:
            raise DataError(f"{where}: {shown} looks like times without a label. Write 0:04-1:30:rest.")
        found.append(Span(start, end, name, shown))
    return found


def _ends(first: str, last: str, what: str) -> tuple[Place, Place]:
    """Read both ends of a range; a unit behind the second holds for both."""
    unit = number.unit if (number := parse(last)) else ""
    start, end = _place(first, unit, what), _place(last, "", what)
    if type(start) is not type(end) or first.count(":") > last.count(":"):
        raise DataError(
            f"{what} mixes frames and times, or lacks its label. Write both ends in one form: 10-20, 0:04-1:30 or "
            "4s-90s."
        )
    return start, end


def _place(text: str, unit: str, what: str) -> Place:
    if (timecode := Timecode.parse(text)) is not None:
        return timecode
    if (seconds := clock_seconds(text)) is not None:
        return seconds
    number = parse(text)
    if number is not None and (scale := factor(number.unit or unit, "s")):
        return number.value * scale
    if not text.isdecimal():
        raise DataError(
            f"{what}: {text!r} is neither the number of a frame nor a time. Write seconds with their unit, as in "
            "1.5s-3s, and separate ranges by ';'."
        )
    return int(text)


def frames_in(column: TableColumn) -> dict[int, int]:
    """Return the numbers of frames in a column, by row.

    Raises:
        DataError: a cell is not a whole number from 0.
    """
    if all(len(text) < 10 and text.isdecimal() for text in column.texts.values()):
        return {row: int(text) for row, text in column.texts.items()}
    found = column.numbers()
    for row, value in found.items():
        if value < 0 or not value.is_integer():
            raise DataError(
                f"{column.where(row)}: {column.texts[row][:SHOWN]!r} is not the number of a frame, counted from 0."
                + " It may be a time in seconds." * (value > 0)
            )
    return {row: int(value) for row, value in found.items()}


def names_picture(text: str) -> bool:
    """Whether a cell names a picture, which may be one frame of a clip."""
    return text.lower().endswith(tuple(SUFFIXES))


def remarks(table: Table, called: str) -> list[Note]:
    """Return the notes on a clip's table for `Case.notes`, which name no file."""
    return [reword(note, str(note).replace(table.path.name, called, 1)) for note in table.notes]
