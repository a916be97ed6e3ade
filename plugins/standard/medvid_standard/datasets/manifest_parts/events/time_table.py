"""Open an event table, and infer from all its rows what the rows of a single video might not show.

That is the unit of the time columns (frames or seconds), and the role of columns whose names are not known::

    time,behavior,state          state is the *status column*, as in exports of the annotation tool BORIS
    1.5,walk,START
    4.0,walk,STOP

    frame,walk,tremor            walk and tremor are *action columns*
    0,1,0
    1,1,1

``table.found`` maps each recognised column to its header in the file, such as ``label`` to ``behavior``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.measuring.names import id_key
from medvid_standard.datasets.manifest_parts.events.files import (
    ELAN_FIXED_COLUMN,
    find_time_columns,
    group_rows,
    open_time_table,
)
from medvid_standard.datasets.manifest_parts.events.spans import TimePoint
from medvid_standard.datasets.manifest_parts.events.time_columns import read_time_points
from medvid_standard.tables import ParsedTable, TableColumn

FLAG_BY_TEXT = dict.fromkeys(("0", "false", "no", "falsch"), False) | dict.fromkeys(
    ("1", "true", "yes", "wahr", "x"), True
)
START_STATUSES = ("start", "begin", "onset", "state start")
STOP_STATUSES = ("stop", "end", "offset", "state stop")
POINT_STATUSES = ("point", "point event", "state point")
_STATUSES = {*START_STATUSES, *STOP_STATUSES, *POINT_STATUSES, "state"}


@dataclass(frozen=True)
class TimeTable(ParsedTable):
    """An event table, with its format as inferred from all rows. Subsets for one video or observer inherit it.

    Attributes:
        time_points: for each time column, such as start and end, the frame or the time of each row.
        status_column: the column that holds START, STOP or the like, if any.
        has_zeros_by_action: the binary columns, one per action, each with whether it contains explicit zeros.
    """

    time_points: Sequence[Mapping[int, TimePoint]] = ()
    status_column: str = ""
    has_zeros_by_action: Mapping[str, bool] = field(default_factory=dict)


def read_time_table(path: Path, description: str) -> TimeTable:
    """Read an event table, and infer its format and its unit. Raises `DataError` if it is unreadable.

    Its notes call it ``description`` and not by its file name, so that they are the same for all cases.
    """
    opened = open_time_table(path, description)
    table = TimeTable(path, opened.header, opened.found, opened.rows, opened.notes, description)
    if is_prediction(table):
        return table
    _use_tier_names_as_labels(table)
    time_keys = find_time_columns(table.found)  # such as ("start", "end") or ("frame",)
    # Rows with an empty label are ignored, except in a table of starts, where such a row ends the previous label.
    has_only_starts = time_keys == ("start",)
    used_rows = [(row, cells) for row, cells in table.rows if cells.get("label") != "" or has_only_starts]
    if time_keys:
        time_points = list(read_time_points(replace(table, rows=used_rows), time_keys))
        table = replace(table, time_points=time_points)
    if "label" not in table.found:
        return replace(table, has_zeros_by_action=_find_action_columns(table))
    return replace(table, status_column=_find_status_column(table, len(used_rows)))


def is_prediction(table: ParsedTable) -> bool:
    """Return whether a table is the ``segments.csv`` of a prediction, which alone has these columns."""
    return "as_predicted" in table.header or "unusual_order" in table.header


def _use_tier_names_as_labels(table: ParsedTable) -> None:
    """Label the rows of a tier (a layer of annotation in ELAN) with its name, if none has a label. In place.

    Some annotators make a tier "walk", and leave its intervals without text.
    """
    if "tier" in table.found:
        has_only_elan_columns = all(ELAN_FIXED_COLUMN.match(column.name) for column in list_other_columns(table))
        if has_only_elan_columns:
            table.found.setdefault("label", table.found["tier"])
    for tier, tier_rows in group_rows(table, "tier").items():
        if tier and "label" in table.found and not tier_rows.column("label").texts:
            for _, cells in tier_rows.rows:
                cells.update(label=tier, tier="")


def _find_action_columns(table: ParsedTable) -> dict[str, bool]:
    """Return the columns whose filled cells all spell true or false, each with whether any of them is false."""
    texts_by_column = {column.name: set(column.texts.values()) for column in list_other_columns(table)}
    actions = {}
    for name, texts in texts_by_column.items():
        flags = {FLAG_BY_TEXT.get(id_key(text)) for text in texts}  # None for any other text
        if None not in flags:
            actions[name] = False in flags
    return actions


def _find_status_column(table: ParsedTable, num_rows: int) -> str:
    """Return the column that holds START, STOP or the like; "" if there is none.

    A column with a known name needs only one such cell, and any other needs them in most of the rows.
    """
    for name in ("status", *(column.name for column in list_other_columns(table))):
        num_statuses = sum(text.lower() in _STATUSES for text in table.column(name).texts.values())
        threshold = 0 if name == "status" else num_rows / 2
        if num_statuses > threshold:
            return name
    return ""


def list_other_columns(table: ParsedTable) -> list[TableColumn]:
    """Return the columns that have no known name."""
    return [table.column(name) for name in table.header if name not in table.found.values()]
