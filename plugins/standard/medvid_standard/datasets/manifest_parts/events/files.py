"""Open an event table, with or without a header, and map its columns to the standard names in `COLUMNS`.

An event table (or time table) has one row per labelled frame, moment or interval. `open_time_table` accepts:

- a table with a header, whose columns may have any of the names in `COLUMNS` (``onset`` for ``start``, for example);
- exports of the annotation programs BORIS, which may have lines above the header, and ELAN, which may have no header;
- a text file with one label on each line, that is, for each frame.

A *tier* is ELAN's word for a track of annotations. A `Line` is a pair of a line number (from 1) and that line's cells;
empty lines are omitted. `ParsedTable.found` maps each standard name that was found to the column's name in the file.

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
from medvid_standard.tables.delimited import split_lines
from medvid_standard.tables.headers import HeaderIndex
from medvid_standard.tables.lines import read_lines
from medvid_standard.tables.rows import UNKNOWN
from medvid_standard.tables.text import Line, decode

MEDIA_COLUMN = ("media file name", "media file path", "media file")
"""What the versions of BORIS call the column of the video."""
ELAN_FIXED_COLUMN = re.compile(r"(begin.time|end.time|duration)\W.*(ms|msec|pal|ntsc)|file.?path$", re.IGNORECASE)
"""The columns of ELAN's export that are not tiers, such as ``Begin Time - ss.msec`` and ``File Path``."""

_NUMBER_OR_TIME = re.compile(r"\d+([:;]\d\d)*([.,]\d+)?")  # 12, 1.5, 1,5, 00:01:30.250 or 00:01:30;12
_UNIT_SUFFIXES = ("frame", "", "time", "s", "sec", "seconds", "ms", "time ss.msec", "time hh:mm:ss.ms", "time msec")


def _combine_with_units(*words: str) -> list[str]:
    """Return each word with each unit: ``start frame``, ``first frame``, …, ``start``, ``first``, …"""
    return [f"{word} {unit}".strip() for unit in _UNIT_SUFFIXES for word in words]


COLUMNS: dict[str, Sequence[str]] = {
    "label": (
        *("frame_label", "phase", "class", "step", "action", "activity", "behavior", "annotation"),
        *("behaviour", "event", "trial_type"),
    ),
    "frame": FRAME_COLUMN,
    "start": (
        *_combine_with_units("start", "first", "from", "begin", "onset"),
        *("frame_start", "time_start", "start_timestamp"),
    ),
    "end": (
        *_combine_with_units("end", "last", "to", "stop", "offset"),
        *("frame_end", "time_end", "end_timestamp", "stop_timestamp"),
    ),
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
"""Standard name of a column → the other names that it may have in a file, the best first."""

_NO_HEADER_ERROR = (
    "has no header, so its columns and their unit are unknown. Add a first line with names such as frame and "
    "label, or start_frame, end_frame and label. For times, write start_s and end_s, or start_ms and end_ms."
)
_TIME_COLUMN_NAMES = [name for key in ("frame", "start", "time") for name in (key, *COLUMNS[key])]
_MAX_HEADER_SEARCH_LINES = 50  # lines among which the header is sought
_ELAN_SUFFIX = ".eaf"
_ELAN_LEADING_COLUMNS = ("tier", "subject")  # those that may precede the times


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


def open_time_table(path: Path, description: str = "") -> ParsedTable:
    """Read an event table. Raises `DataError` if it is unreadable, or its columns cannot be identified."""
    top_lines = read_lines(path, expected_columns={"time": _TIME_COLUMN_NAMES}, notes=[])[:_MAX_HEADER_SEARCH_LINES]
    header = _find_header(top_lines)
    if not header:
        headerless_table = _open_without_header(path, description)
        if headerless_table:
            return headerless_table
    table = open_table(path, optional=_choose_columns(header), literal=True, description=description)
    if "label" in table.found and not find_time_columns(table.found):
        raise DataError(
            f"{path} has no column 'frame'. Beside label, it must have frame, or start and end, or time. Columns "
            f"found: {table.format_columns()}."
        )
    time_offset = _find_boris_time_offset(top_lines)
    if time_offset:
        for _, row in table.rows:
            row.setdefault("time offset", time_offset)
    return table


def _find_boris_time_offset(lines: Sequence[Line]) -> str | None:
    """Return the value in a line such as ``Time offset (s),2.5``, which older BORIS writes above the header."""
    for _, (name, *values) in lines:
        if column_key(name) == "timeoffsets" and values and values[0]:
            return values[0]
    return None


def _find_header(lines: Sequence[Line]) -> list[str]:
    """Return the cells of the header: the widest line that has no numbers and names a time column. Empty if none."""
    text_lines = [cells for _, cells in lines if not _has_number_or_time(cells)]
    if len(text_lines) == len(lines):
        return []  # a file without any numbers has no time column
    candidates = [cells for cells in text_lines if HeaderIndex(cells).matches(_TIME_COLUMN_NAMES)]
    return max(candidates, key=_count_filled, default=[])


def _has_number_or_time(cells: Sequence[str]) -> bool:
    return any(map(_NUMBER_OR_TIME.fullmatch, cells))


def _count_filled(cells: Sequence[str]) -> int:
    return sum(map(bool, cells))


def _choose_columns(header: Sequence[str]) -> dict[str, Sequence[str]]:
    """Return standard name → accepted names, the best first.

    Users name ELAN's tiers and BORIS's variables freely, and each may be a column. Fewer names are accepted in these
    exports, so that a tier or variable called ``phase`` is not taken for the column of labels.
    """
    columns: dict[str, Sequence[str]] = {key: (key, *names) for key, names in COLUMNS.items()}
    find_in_header = HeaderIndex(header).matches
    is_elan_export = any(map(ELAN_FIXED_COLUMN.match, find_in_header(columns["start"])))
    has_column_per_tier = is_elan_export and not find_in_header(["tier", "label"])
    if has_column_per_tier:
        return {key: columns[key] for key in ("start", "end", "duration", "video")}
    is_boris_export = find_in_header(MEDIA_COLUMN) and find_in_header(["behavior"])
    if is_boris_export:
        return columns | {"label": ("label", "behavior"), "video": MEDIA_COLUMN}
    return columns


def _open_without_header(path: Path, description: str) -> ParsedTable | None:
    """Read ELAN's export without a header, or one label per line; None for any other file."""
    notes: list[Note] = []  # `read_lines` appends its remarks for the user
    lines = read_lines(path, expected_columns={}, notes=notes, title=description)
    if not lines:
        return None
    if path.suffix.lower() in (".csv", ".tsv", ".txt"):
        lines = _correct_separator(path, lines)

    # Rows of ELAN have at least three cells (begin, end and annotation), among them a time.
    wide_lines = [(number, cells) for number, cells in lines if _count_filled(cells) >= 3]
    if wide_lines and all(_has_number_or_time(cells) for _, cells in wide_lines):
        return _read_headerless_elan(path, wide_lines, notes, description)
    has_second_column = any(any(cells[1:]) for _, cells in lines)
    if lines and not has_second_column:
        return _read_label_lines(path, lines, notes, description)
    return None


def _correct_separator(path: Path, lines: list[Line]) -> list[Line]:
    """Split a text file again if its cells still hold tabs or semicolons: ``0,5;2,5;walk`` was split at the commas."""
    for separator in ("\t", ";"):
        _, last_cells = lines[-1]
        if "".join(last_cells).count(separator) > 1:
            text = decode(path, path.read_bytes(), notes=[])
            lines = split_lines(path, text, separator)
    return lines


def _read_label_lines(path: Path, lines: Sequence[Line], notes: list[Note], description: str) -> ParsedTable:
    """Read one label on each line, as in the ground truth files of MS-TCN. An empty line is a frame too."""
    texts = {number: cells[0] for number, cells in lines}
    # Distinct lines such as "12 walk" and "13 walk" are two columns that a space separates, and not labels.
    numbered_texts = {text for text in texts.values() if re.match(r"[\d.:-]+ ", text)}
    if len(numbered_texts) == len(lines):
        raise DataError(f"{path} {_NO_HEADER_ERROR}")
    labels = {number: text for number, text in texts.items() if text not in UNKNOWN}

    # A first line such as "phase" is a header, unless that word occurs again as a label.
    first_number, _ = lines[0]
    last_number, _ = lines[-1]
    first_text = texts[first_number]
    is_column_name = HeaderIndex([first_text]).matches(["label", *COLUMNS["label"]])
    has_header = is_column_name and list(labels.values()).count(first_text) == 1
    first_row = first_number + 1 if has_header else 1
    rows = [(row, {"label": labels.get(row, "")}) for row in range(first_row, last_number + 1)]
    found = {"label": "label"}
    return ParsedTable(path, ["label"], found, rows, notes, description)


def _read_headerless_elan(path: Path, lines: Sequence[Line], notes: list[Note], description: str) -> ParsedTable:
    """Read ELAN's export without a header; see `_locate_elan_columns`."""
    columns = list(itertools.zip_longest(*(cells for _, cells in lines), fillvalue=""))
    positions = _locate_elan_columns(path, columns)
    rows = [
        (number, {name: columns[position][index] for name, position in positions.items()})
        for index, (number, _) in enumerate(lines)
    ]
    # The table gets made-up column names, of which "start_s" and "end_s" state the unit.
    found = {name: name for name in positions} | {"start": "start_s", "end": "end_s"}
    return ParsedTable(path, list(found.values()), found, rows, notes, description)


def _locate_elan_columns(path: Path, columns: Sequence[Sequence[str]]) -> dict[str, int]:
    """Return standard name → position of the column, for ELAN's export without a header.

    The order is tier, participant, begin, end, duration, annotation and file. Only begin, end and annotation are
    required. Each time may be given in several formats, in adjacent columns. Two possible rows::

        task   0.0   2.0   2.0   walk
        task   P01   00:00:00.000   0.0   00:00:02.000   2.0   walk   a.eaf

    Raises:
        DataError: the columns do not fit this order.
    """
    first_row = [column[0] for column in columns]
    last_before_file = max(position for position, cell in enumerate(first_row) if not cell.endswith(_ELAN_SUFFIX))
    numeric_positions = [
        position for position in range(last_before_file) if all(map(_NUMBER_OR_TIME.fullmatch, columns[position]))
    ]
    clock_positions = [position for position in numeric_positions if first_row[position].count(":") in (1, 2)]
    time_positions = clock_positions or numeric_positions  # begin, end and perhaps duration, in one format
    if len(time_positions) not in (2, 3):
        raise DataError(f"{path} {_NO_HEADER_ERROR}")
    start_position, end_position = time_positions[:2]
    is_unit_unknown = all(map(str.isdecimal, columns[start_position]))  # integers may be frames or milliseconds
    if start_position > len(_ELAN_LEADING_COLUMNS) or is_unit_unknown:
        raise DataError(f"{path} {_NO_HEADER_ERROR}")

    positions = {name: position for position, name in enumerate(_ELAN_LEADING_COLUMNS[:start_position])}
    columns_per_time = time_positions[-1] - time_positions[-2]
    label_position = min(time_positions[-1] + columns_per_time, last_before_file)
    positions |= {"start": start_position, "end": end_position, "label": label_position}
    if first_row[-1].endswith(_ELAN_SUFFIX):
        positions["video"] = len(columns) - 1
    return positions
