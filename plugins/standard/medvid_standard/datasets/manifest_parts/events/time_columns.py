"""Read the time columns of an event table, such as start and end, as frame numbers or as seconds.

All time columns of a table have the same unit:

| header         | cell        | value                                            |
| -------------- | ----------- | ------------------------------------------------ |
| ``start``      | ``30``      | frame 30                                         |
| ``start_s``    | ``30``      | 30 s: the header names a unit                    |
| ``start (ms)`` | ``1500``    | 1.5 s                                            |
| ``start``      | ``0:01:30`` | 90 s: the cell is a time                         |
| ``start``      | ``1.5``     | 1.5 s, with a warning: only the decimals show it |
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace

from medvid_core.errors import DataError
from medvid_standard.datasets.manifest_parts.events.spans import (
    Timecode,
    TimePoint,
    read_frame_numbers,
)
from medvid_standard.tables import ParsedTable, TableColumn, column_key
from medvid_standard.tables.headers import split_header
from medvid_standard.tables.numbers import parse_number_cell


def read_time_points(table: ParsedTable, keys: Sequence[str]) -> Iterator[dict[int, TimePoint]]:
    """Yield the values of each time column by row: seconds if a header or a cell indicates so, else frames."""
    columns = [table.column(key) for key in keys]
    are_times = _are_times(columns, keys)
    for column in columns:
        timecodes = {row: code for row, text in column.texts.items() if ":" in text and (code := Timecode.parse(text))}
        plain_column = replace(column, texts={row: text for row, text in column.texts.items() if row not in timecodes})
        if are_times:
            yield {**_read_seconds(plain_column), **timecodes}
        else:
            yield dict(read_frame_numbers(plain_column))


def _are_times(columns: Sequence[TableColumn], keys: Sequence[str]) -> bool:
    """Return whether the time columns hold times, and not frame numbers. Warns if only their decimals indicate it."""
    texts = {text for column in columns for text in column.texts.values()}
    numbers = [number for text in texts if not text.isdecimal() and (number := parse_number_cell(text))]
    names = [column_key(column.name) for column in columns]
    cells_have_unit = any(":" in text for text in texts) or any(number.unit for number in numbers)
    headers_have_unit = any(_get_header_unit(column) for column in columns)
    # Such as "start_time", "start_s" or "start_sec", but not "frames".
    names_suggest_time = "time" in keys or any(re.search("time|(?<!frame)s$|sec$", name) for name in names)
    if cells_have_unit or headers_have_unit or names_suggest_time:
        return True
    if "frame" not in names[0] and any(not number.value.is_integer() for number in numbers):
        columns[0].add_note(
            "the numbers have decimals, so start and end are taken for seconds: name them start_s and end_s"
        )
        return True
    return False


def _read_seconds(column: TableColumn) -> dict[int, float]:
    """Return the times in a column without timecodes, in seconds by row."""
    name = column_key(column.name)
    if "frame" in name and (unitless_rows := [row for row, text in column.texts.items() if text.isdecimal()]):
        raise DataError(
            f"{column.format_location(unitless_rows[0])}: the table mixes frames and times. Write all in one form."
        )
    # A name that ends in "ms" gives the unit, unless that is part of a format such as ELAN's "ss.msec".
    name_ends_in_ms = re.search("(?<!ss)(ms|msec)$", name)
    if name_ends_in_ms and not _get_header_unit(column):
        column = replace(column, name=f"{column.name} (ms)")
    all_have_comma = all("," in text for text in column.texts.values())
    if _get_header_unit(column) != "ms" and all_have_comma:
        column = replace(column, get_decimal_mark=lambda: ",")  # seconds with three decimals, not thousands
    return column.seconds()


def _get_header_unit(column: TableColumn) -> str:
    """Return the unit in brackets in a header: ``start (ms)`` → "ms"."""
    return split_header(column.name)[1]
