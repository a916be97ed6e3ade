"""Open an event table, with or without a header, and map its columns to the standard names in `COLUMNS`.

An event table (or time table) has one row per labelled frame, moment or interval. `open_time_table` accepts:

- a table with a header, whose columns may have any of the names in `COLUMNS` (``onset`` for ``start``, for example);
- exports of the annotation programs BORIS, which may have lines above the header, and ELAN, which may have no header;
- a text file with one label on each line, that is, for each frame.

This module only finds the columns. `medvid_standard.datasets.manifest_parts.events.table_formats` interprets the rows.
"""

import itertools
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path

from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.spans import CLIP_COLUMN, FRAME_COLUMN
from medvid_standard.tables import ParsedTable, column_key, is_table, open_table
from medvid_standard.tables.columns import HeaderIndex
from medvid_standard.tables.lines import read_lines, split_lines
from medvid_standard.tables.table import UNKNOWN
from medvid_standard.tables.text import Line, decode

MEDIA_COLUMN = ("media file name", "media file path", "media file")
"""What the versions of BORIS call the column of the video."""
ELAN_TIME = re.compile(r"(begin.time|end.time|duration)\W.*(ms|msec|pal|ntsc)|file.?path$", re.IGNORECASE)
"""The columns of ELAN's export that are no tiers."""

_TIME = re.compile(r"\d+([:;]\d\d)*([.,]\d+)?")
_TIME_SUFFIXES = ("frame", "", "time", "s", "sec", "seconds", "ms", "time ss.msec", "time hh:mm:ss.ms", "time msec")
COLUMNS: dict[str, Sequence[str]] = {
    "label": (
        *("frame_label", "phase", "class", "step", "action", "activity", "behavior", "annotation"),
        *("behaviour", "event", "trial_type"),
    ),
    "frame": FRAME_COLUMN,
    "start": [
        f"{word} {end}".strip() for end in _TIME_SUFFIXES for word in ("start", "first", "from", "begin", "onset")
    ]
    + ["frame_start", "time_start", "start_timestamp"],
    "end": [f"{word} {end}".strip() for end in _TIME_SUFFIXES for word in ("end", "last", "to", "stop", "offset")]
    + ["frame_end", "time_end", "end_timestamp", "stop_timestamp"],
    "time": ("timestamp", "timecode", "time_s", "seconds", "second", "time_ms"),
    "start_time": ("start_s", "start_sec", "start_seconds", "start_ms", "start_timestamp", "time_start"),
    "duration": ("duration_s", "duration_ms", "duration_frames", "duration ss.msec"),
    "video": (*MEDIA_COLUMN, "file", "filename", "filepath", "path", "videofile", "videopath", *CLIP_COLUMN["video"]),
    "status": ("behavior type", "event type", "type"),
    "tier": (),
    "subject": ("participant", "individual", "animal", "subject_id", "animal_id"),
    "observer": ("rater", "annotator", "coder", "scorer", "observer_id", "rater_id", "annotator_id"),
    "observation id": (),
    "media duration": ("total length",),
    "time offset": (),
    "fps": ("fps (frame/s)",),
}
_NO_HEADER_ERROR = (
    "has no header, so its columns and their unit are unknown. Add a first line with names such as frame and "
    "label, or start_frame, end_frame and label. For times, write start_s and end_s, or start_ms and end_ms."
)
_TIME_NAMES = [name for key in ("frame", "start", "time") for name in (key, *COLUMNS[key])]
_MAX_HEADER_SEARCH_LINES = 50  # lines among which the header is sought


def is_table_path(text: str) -> bool:
    """Return whether a cell of ``frame_labels`` holds the path of a table."""
    return is_table(Path(text)) and not re.match(r"\d[^/\\]*:", text)  # ``10-20:a.csv`` is a range with a label


def find_time_columns(columns: Collection[str]) -> tuple[str, ...]:
    """Return the columns that specify when an event happens: the first complete combination, or none."""
    combinations = ("frame",), ("start", "end"), ("time",), ("start", "duration"), ("start",)
    return next((keys for keys in combinations if all(key in columns for key in keys)), ())


def group_rows[AnyTable: ParsedTable](table: AnyTable, column: str) -> dict[str, AnyTable]:
    """Group the rows of a table by the cells of a column. If it lacks the column, all rows have the key ""."""
    groups: dict[str, list[tuple[int, dict[str, str]]]] = {}
    for number, cells in table.rows:
        groups.setdefault(cells.get(column, ""), []).append((number, cells))
    return {text: replace(table, rows=rows) for text, rows in groups.items()}


def open_time_table(path: Path) -> ParsedTable:
    """Read an event table. Raises `DataError` if it is unreadable, or its columns cannot be identified."""
    lines = read_lines(path, {"time": _TIME_NAMES}, [])[:_MAX_HEADER_SEARCH_LINES]
    header = _find_header(lines)
    if not header and (table := _open_without_header(path)):
        return table
    table = open_table(path, optional=_choose_columns(header), literal=True)
    if "label" in table.found and not find_time_columns(table.found):
        raise DataError(
            f"{path} has no column 'frame'. Beside label, it must have frame, or start and end, or time. Columns "
            f"found: {table.format_columns()}."
        )
    offsets = [cells[1] for _, cells in lines if column_key(cells[0]) == "timeoffsets" and any(cells[1:2])]
    for _, row in table.rows:
        if offsets:  # earlier versions of BORIS write it above the header
            row.setdefault("time offset", offsets[0])
    return table


def _find_header(lines: Sequence[Line]) -> list[str]:
    """Return the widest line without numbers that names a column of time, if other lines hold numbers."""
    text_lines = [cells for _, cells in lines if not any(map(_TIME.fullmatch, cells))]
    headers = [
        cells for cells in text_lines if HeaderIndex(cells).matches(_TIME_NAMES) and len(text_lines) < len(lines)
    ]
    return max(headers, key=lambda cells: sum(map(bool, cells)), default=[])


def _choose_columns(header: Sequence[str]) -> dict[str, Sequence[str]]:
    """Return the accepted names of each column, the best first. ELAN's tiers and BORIS's variables have any name."""
    columns: dict[str, Sequence[str]] = {key: (key, *names) for key, names in COLUMNS.items()}
    find = HeaderIndex(header).matches
    # ELAN's export with one column for each tier: a tier called "phase" must not be taken for the column of labels.
    if any(map(ELAN_TIME.match, find(columns["start"]))) and not find(["tier", "label"]):
        return {key: columns[key] for key in ("start", "end", "duration", "video")}
    # BORIS's export: the label is the behaviour, even if a variable of the user's has one of the other names.
    if find(MEDIA_COLUMN) and find(["behavior"]):
        return columns | {"label": ("label", "behavior"), "video": MEDIA_COLUMN}
    return columns


def _open_without_header(path: Path) -> ParsedTable | None:
    """Read ELAN's export without a header, or one label per line; None for any other file."""
    notes: list[Note] = []
    lines = read_lines(path, {}, notes)
    if lines and path.suffix.lower() in (".csv", ".tsv", ".txt"):
        for separator in "\t;":
            if "".join(lines[-1][1]).count(separator) > 1:  # decimal commas were mistaken for separators
                lines = split_lines(path, decode(path, path.read_bytes(), []), separator)
    # Rows of ELAN have at least three cells (begin, end and annotation), among them a time.
    wide_lines = [(number, cells) for number, cells in lines if sum(map(bool, cells)) > 2]
    if wide_lines and all(any(map(_TIME.fullmatch, cells)) for _, cells in wide_lines):
        return _read_headerless_elan(path, wide_lines, notes)
    has_one_column = lines and not any(any(cells[1:]) for _, cells in lines)
    return _read_label_lines(path, lines, notes) if has_one_column else None


def _read_label_lines(path: Path, lines: Sequence[Line], notes: list[Note]) -> ParsedTable:
    """Read one label on each line, as MS-TCN does. An empty line is a frame too."""
    numbered_lines = {cells[0] for _, cells in lines if re.match(r"[\d.:-]+ ", cells[0])}  # such as "12 walk"
    if len(numbered_lines) == len(lines):
        raise DataError(f"{path} {_NO_HEADER_ERROR}")
    labels = {number: cells[0] for number, cells in lines if cells[0] not in UNKNOWN}
    first_number, (first_text, *_) = lines[0]
    last_number, _ = lines[-1]
    is_column_name = HeaderIndex([first_text]).matches(["label", *COLUMNS["label"]])
    has_header = is_column_name and list(labels.values()).count(first_text) == 1
    first_row = first_number + 1 if has_header else 1
    rows = [(row, {"label": labels.get(row, "")}) for row in range(first_row, last_number + 1)]
    return ParsedTable(path, ["label"], {"label": "label"}, rows, notes)


def _read_headerless_elan(path: Path, lines: Sequence[Line], notes: list[Note]) -> ParsedTable:
    """Read ELAN's rows without a header: tier, participant, begin, end, duration, annotation, and file.

    All but begin, end and annotation are optional, and each time may stand in several formats.
    """
    columns = list(itertools.zip_longest(*(cells for _, cells in lines), fillvalue=""))
    # Positions of columns: the last before the file name (.eaf), those of times, and those of times such as 00:01:30.
    # ``borders`` are begin, end and perhaps duration, in one of the formats.
    last_position = max(position for position, column in enumerate(columns) if not column[0].endswith(".eaf"))
    time_positions = [
        position for position, column in enumerate(columns[:last_position]) if all(map(_TIME.fullmatch, column))
    ]
    clock_positions = [position for position in time_positions if columns[position][0].count(":") in (1, 2)]
    borders = clock_positions or time_positions
    if len(borders) not in (2, 3) or borders[0] > 2 or all(map(str.isdecimal, columns[borders[0]])):
        raise DataError(f"{path} {_NO_HEADER_ERROR}")
    positions = dict(zip(("tier", "subject"), range(borders[0]), strict=False))
    # Each time takes as many columns as it has formats, so the label lies that far after the last of ``borders``.
    positions |= {"start": borders[0], "end": borders[1], "label": min(2 * borders[-1] - borders[-2], last_position)}
    if columns[-1][0].endswith(".eaf"):
        positions["video"] = len(columns) - 1
    rows = [
        (number, {name: columns[position][index] for name, position in positions.items()})
        for index, (number, _) in enumerate(lines)
    ]
    header_by_key = {name: name for name in positions} | {"start": "start_s", "end": "end_s"}
    return ParsedTable(path, list(header_by_key.values()), header_by_key, rows, notes)
