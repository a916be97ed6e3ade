"""Parse a manifest cell, or an event table in any of its formats, into tracks of labelled intervals (spans).

`read_tracks` reads the rows of one video from a table that `time_table` has opened. The columns decide the format:

| columns                                   | meaning                                      | read by             |
| ----------------------------------------- | -------------------------------------------- | ------------------- |
| label, with start and end (or duration)   | each row is a range                          | `_read_spans`       |
| label, with frame or time                 | each row labels one frame                    | `_read_spans`       |
| label alone                               | row n labels frame n                         | `_read_spans`       |
| label and start                           | a label lasts until the next one starts      | `_read_starts`      |
| label and a status such as START or STOP  | bouts and instants, as BORIS exports them    | `_read_status_rows` |
| ELAN's times and a column for each tier   | each filled cell is a range of that tier     | `_read_spans`       |
| times alone                               | each row is an occurrence of "event"         | `_read_spans`       |
| a column of 0 and 1 for each action       | the actions of each frame or range           | `_read_flags`       |
| as_predicted                              | medvid's ``segments.csv``, after corrections | `read_segments`     |

BORIS and ELAN are annotation tools. A *tier* is an independent layer of annotation, and a *bout* is one continuous
occurrence of a behaviour. ``table.found`` maps each recognised column to its header in the file. ``time_keys`` are the
recognised time columns, such as ``("start", "end")`` or ``("frame",)``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from medvid.measuring.names import id_key, name_key
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.events.files import (
    ELAN_FIXED_COLUMN,
    find_time_columns,
    group_rows,
)
from medvid_standard.datasets.manifest_parts.events.marks import BACKGROUND, UNKNOWN, EventTrack
from medvid_standard.datasets.manifest_parts.events.segment_tracks import read_segments
from medvid_standard.datasets.manifest_parts.events.spans import (
    Span,
    Timecode,
    TimePoint,
    parse_spans,
)
from medvid_standard.datasets.manifest_parts.events.time_table import (
    FLAG_BY_TEXT,
    POINT_STATUSES,
    START_STATUSES,
    STOP_STATUSES,
    TimeTable,
    is_prediction,
    list_other_columns,
)
from medvid_standard.tables import ParsedTable, TableColumn
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.spellings import is_spreadsheet_error


def read_cell(text: str, location: str, notes: list[Note]) -> EventTrack:
    """Return the ranges in a cell of ``frame_labels``. Raises `DataError` if it cannot be parsed."""
    spans = parse_spans(text, location, has_labels=True)
    if any(is_spreadsheet_error(span.name) for span in spans):
        notes.append("Frames labelled with a spreadsheet error such as #REF! are treated as unlabelled.")
    return EventTrack([span for span in spans if not is_spreadsheet_error(span.name)])


def read_tracks(table: TimeTable, clip: CineInfo, notes: list[Note]) -> list[EventTrack]:
    """Return the tracks in some rows of a table. Raises `DataError` if a row lacks its label or its time."""
    if not table.rows:
        return []
    if is_prediction(table):
        return list(read_segments(table, clip, notes))
    if "label" in table.found:
        return _read_with_label_column(table, notes)
    return _read_without_label_column(table, clip, notes)


def _read_with_label_column(table: TimeTable, notes: list[Note]) -> list[EventTrack]:
    """Read a table with a column ``label``: statuses, one label per line, starts, or ranges and single frames."""
    time_keys = find_time_columns(table.found)
    has_ranges = len(time_keys) == 2
    if has_ranges:
        notes += _describe_unlabelled(table, [table.column("label")])
    if table.status_column:
        return _read_status_rows(table)
    if not time_keys:
        labels = {row: cells.get("label", "") for row, cells in table.rows}
        return [EventTrack(_read_spans(table, labels), kind="line")]
    has_unused_end = not has_ranges and table.found.keys() & {"end", "duration"}
    if has_unused_end:
        table.column(time_keys[0]).add_note(
            "each row labels one frame. To use its end or duration, call this column start"
        )
    table_by_tier = group_rows(table, "tier")
    if time_keys == ("start",):
        return [_read_starts(rows, tier) for tier, rows in table_by_tier.items()]
    return [
        EventTrack(_read_spans(rows, rows.column("label").texts), tier=tier) for tier, rows in table_by_tier.items()
    ]


def _read_without_label_column(table: TimeTable, clip: CineInfo, notes: list[Note]) -> list[EventTrack]:
    """Read a table without a column ``label``: a column for each ELAN tier, times alone, or binary action columns."""
    time_keys = find_time_columns(table.found)
    other_columns = list_other_columns(table)
    is_elan_export = ELAN_FIXED_COLUMN.match(table.found.get("start", ""))
    if is_elan_export:
        tiers = [column for column in other_columns if not ELAN_FIXED_COLUMN.match(column.name)]
        notes += _describe_unlabelled(table, tiers)
        return [EventTrack(_read_spans(table, tier.texts), tier=tier.name) for tier in tiers]
    has_only_times = time_keys and not other_columns and "status" not in table.found
    if has_only_times:
        labels = {row: "event" for row, cells in table.rows if cells[time_keys[0]]}
        return [EventTrack(_read_spans(table, labels))]
    return [_read_flags(table, other_columns, clip)]


def _describe_unlabelled(table: ParsedTable, label_columns: Sequence[TableColumn]) -> list[str]:
    """Return a note on the ranges that have no text in any column of labels."""
    labelled_rows = {row for column in label_columns for row in column.texts}
    unlabelled_rows = set(table.column("start").texts) - labelled_rows
    if not unlabelled_rows:
        return []
    tiers = {tier for row, tier in table.column("tier").texts.items() if row in unlabelled_rows}
    names = join_truncated(sorted(tiers or [column.name for column in label_columns]))
    return [f"Ranges without a text ({names}) are excluded: fill {format_rows(unlabelled_rows)} of their table."]


def _read_spans(table: TimeTable, label_by_row: Mapping[int, str], are_instants: bool = False) -> list[Span]:
    """Return a span for each row in ``label_by_row``. Without a column of time, the n-th row is frame n."""
    time_keys = find_time_columns(table.found)
    if not time_keys:
        return [Span(frame, frame, name, f"row {row}") for frame, (row, name) in enumerate(label_by_row.items())]
    if are_instants:
        time_keys = time_keys[:1]  # an instant needs no end
    time_columns = table.time_points[: len(time_keys)]
    stated_times = _read_stated_times(table, time_keys)
    for key, time_by_row in zip(time_keys, time_columns, strict=True):
        if missing := [row for row in label_by_row if row not in time_by_row]:
            raise DataError(
                f"{table.column(key).format_location(missing[0])}: the row has a label, so this cell must be filled."
            )
    start_by_row = time_columns[0]
    end_by_row = time_columns[-1]  # the starts if there is only one time column; durations in a column duration
    spans = []
    for row, name in label_by_row.items():
        start = start_by_row[row]
        end = end_by_row[row]
        if type(start) is not type(end):
            raise DataError(f"{table.path}, row {row}: start and end mix frames and times. Write both in one form.")
        if "duration" in time_keys:
            end = _add_duration(start, duration=end, location=f"{table.path}, row {row}")
        spans.append(Span(start, end, name, f"row {row}", stated_times.get(row)))
    return spans


def _read_stated_times(table: ParsedTable, time_keys: tuple[str, ...]) -> dict[int, float]:
    """Return the times that stand beside frame numbers, by row.

    They serve only to check the frame rate, so they are ignored if they are dates or timecodes.
    """
    time_key = "time" if time_keys == ("frame",) else "start_time"
    try:
        silent_column = replace(table.column(time_key), notes=[])  # its warnings are discarded
        return silent_column.seconds()
    except DataError:
        return {}


def _add_duration(start: TimePoint, duration: TimePoint, location: str) -> TimePoint:
    """Return the end of a range. Raises `DataError` for timecodes."""
    if isinstance(start, Timecode) or isinstance(duration, Timecode):
        raise DataError(f"{location}: with timecodes, give the end in place of the duration.")
    if isinstance(duration, int) and duration > 0:  # a range of frames includes its end
        return start + duration - 1
    return start + duration


def _read_starts(table: TimeTable, tier: str) -> EventTrack:
    """Read starts without ends. A row without a label only ends the one before it."""
    labels = {row: cells.get("label", "") for row, cells in table.rows if cells["start"] or cells.get("label")}
    advice = "add a column end or, if these are instants, call the column time or frame"
    if len(labels) > 1 and len(set(labels.values())) == 1:
        raise DataError(f"{table.path}: the same label starts again and again, and never ends: {advice}.")
    table.column("start").add_note(Remark("note", f"each label lasts until the next one starts; otherwise {advice}"))
    return EventTrack(_read_spans(table, labels), "start", tier)


def _read_status_rows(table: TimeTable) -> list[EventTrack]:
    """Read rows with a status. Return one track of bouts, and one track of instants for each label of POINTs::

    time,label,status
    1.5,walk,START      these two rows are one bout; a row with both a start and an end is one by itself
    4.0,walk,STOP
    4.2,fall,POINT      an instant
    """
    labels = table.column("label").texts
    statuses = {row: text.lower() for row, text in table.column(table.status_column).texts.items()}
    instant_labels = {row: name for row, name in labels.items() if statuses.get(row) in POINT_STATUSES}
    bout_labels = {row: name for row, name in labels.items() if row not in instant_labels}

    bouts = _read_spans(table, bout_labels)
    rows_have_start_and_end = len(table.time_points) == 2
    if not rows_have_start_and_end:
        bouts = _pair_starts_with_stops(table, dict(zip(bout_labels, bouts, strict=True)), statuses)
    tracks = [EventTrack(bouts, "bout")]

    instants = _read_spans(table, instant_labels, are_instants=True)
    for name in dict.fromkeys(instant_labels.values()):
        tracks.append(EventTrack([span for span in instants if span.name == name], "instant"))
    return tracks


def _pair_starts_with_stops(
    table: ParsedTable, span_by_row: Mapping[int, Span], statuses: Mapping[int, str]
) -> list[Span]:
    """Return a bout for each STOP. It begins at the earliest unpaired START of the same subject and behaviour."""
    subjects = table.column("subject").texts
    bouts = []
    unpaired_starts: dict[tuple[str, str], list[Span]] = {}  # by subject and behaviour
    for row, span in span_by_row.items():
        starts = unpaired_starts.setdefault((subjects.get(row, ""), name_key(span.name)), [])
        if statuses.get(row) in START_STATUSES:
            starts.append(span)
        elif statuses.get(row) in STOP_STATUSES and starts:
            bouts.append(starts.pop(0)._replace(end=span.end))
        else:
            raise DataError(
                f"{table.path}, row {row}: {span.name!r} must be a POINT, a START, or a STOP after a START."
            )
    for starts in unpaired_starts.values():
        if starts:
            unended = starts[-1]
            raise DataError(
                f"{table.path}, {unended.description}: {unended.name!r} has a START but no STOP. Add that row."
            )
    return bouts


def _read_flags(table: TimeTable, columns: Sequence[TableColumn], clip: CineInfo) -> EventTrack:
    """Read a column of 0 and 1 for each action. An empty cell is unknown if its column has zeros, and else 0."""
    actions = [column for column in columns if column.name in table.has_zeros_by_action]
    can_locate_rows = table.time_points or len(table.rows) == clip.frames
    if not actions or not can_locate_rows:
        raise DataError(
            f"{table.path} has no column 'label'. It must have that, or a column of 0 and 1 for each action; and "
            f"frame, or start and end, or time, or a row for every frame. Columns found: {table.format_columns()}."
        )
    for column in columns:
        if column not in actions and len(set(column.texts.values())) > 1:
            column.add_note("some values are neither 0 nor 1, so the column is not treated as an action")
    # Every row first gets a background span, which records that its frames were annotated even if no action is set.
    background_by_row = {row: BACKGROUND for row, _ in table.rows}
    span_by_row = dict(zip(background_by_row, _read_spans(table, background_by_row), strict=True))
    spans = list(span_by_row.values())
    for column in actions:
        flags = {row: FLAG_BY_TEXT[id_key(text)] for row, text in column.texts.items()}
        spans += [span_by_row[row]._replace(name=column.name) for row, is_set in flags.items() if is_set]
        if table.has_zeros_by_action[column.name]:
            spans += [span._replace(name=UNKNOWN) for row, span in span_by_row.items() if row not in flags]
    return EventTrack(spans, "flag")
