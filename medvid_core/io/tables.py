"""Read and write tables of results as CSV files, with protection against formula injection in spreadsheets.

A spreadsheet runs a cell that begins with ``=``, ``+``, ``-`` or ``@`` as a formula, and cells hold text from users'
files, such as case ids. Writing therefore puts an apostrophe in front of such text, and reading removes it:

    value       in the file
    =A1         '=A1
    a;=A1       a;'=A1       a spreadsheet may take the semicolon for the separator
    '=A1        ''=A1        so that reading restores the original apostrophe
    -0.5        -0.5         a number stays as it is
"""

import csv
import itertools
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from medvid_core.errors import DataError
from medvid_core.io.files import atomic_write


def write_rows(
    path: Path, rows: Iterable[Mapping[str, Any]], columns: Sequence[str] = (), private: bool = False
) -> None:
    """Write a table as CSV, atomically; an undefined value is an empty cell.

    Text that a spreadsheet would run as a formula gets an apostrophe in front, which `read_rows` removes. Lone
    surrogates, which an id may contain but a file cannot, become question marks. If all ``columns`` are given, the
    rows are written as they come, and not held in memory. For ``private``, see `atomic_write`.
    """
    rows = rows if columns else list(rows)
    names = columns or list(dict.fromkeys(name for row in rows for name in row))
    with (
        atomic_write(path, private) as temporary,
        open(temporary, "w", newline="", encoding="utf-8", errors="replace") as file,
    ):
        write_lines(file, itertools.chain([names], (map(row.get, names) for row in rows)))


def write_lines(file: IO[str], lines: Iterable[Iterable[Any]]) -> None:
    """Add lines of cells to an open table, as `write_rows` writes them. Every table of medvid is written by this."""
    csv.writer(file).writerows(map(_format_cell, line) for line in lines)


_NUMBER = re.compile(r" *[-+]?((\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?|inf|nan) *", re.IGNORECASE | re.ASCII)
_CELL_START = r"(?<![^;\t\r\n])"  # also where a spreadsheet with another separator splits a cell
_FORMULA = r'(?:"|[^\S\t\r\n])*[-=+@\uff0d\uff1d\uff0b\uff20]'  # quotes and spaces, then a sign, also in full width
_BEFORE_FORMULA = rf"(?:^(?='*[\t\r])|{_CELL_START}(?='*{_FORMULA}))"
"""Matches where an apostrophe is inserted: before a formula, or before a tab or carriage return that begins the text.

Apostrophes that are there already are skipped, so that such text gets one more.
"""


def _format_cell(value: Any) -> Any:
    if isinstance(value, float | None):
        return "" if value is None or math.isnan(value) else value
    return value if _NUMBER.fullmatch(str(value)) else re.sub(_BEFORE_FORMULA, "'", str(value))


def read_rows(path: Path) -> Iterator[dict[str, str]]:
    """Yield the rows of a table that `write_rows` wrote.

    Raises:
        DataError: it is damaged, so that it is no table.
    """
    try:
        with open(path, newline="", encoding="utf-8") as file:
            for row in csv.DictReader(file):
                yield {restore_text(name): restore_text(value) for name, value in row.items()}
    except (UnicodeDecodeError, csv.Error) as error:
        raise DataError(f"{path} is damaged: {error}. Restore it from a copy, or score the run again.") from error


def parse_numeric_columns(
    rows: Sequence[Mapping[str, str]], text_columns: Collection[str] = ()
) -> list[dict[str, Any]]:
    """Convert each column that holds only numbers, except for ``text_columns``. Its empty cells become NaN."""
    if not rows:
        return []
    columns: dict[str, list[Any]] = {}
    for name in filter(None, rows[0]):
        cells = [row[name] or "" for row in rows]
        is_numeric = name not in text_columns and all(_NUMBER.fullmatch(cell) for cell in cells if cell)
        if is_numeric:
            columns[name] = [int(cell) if cell.lstrip("-").isdecimal() else float(cell or "nan") for cell in cells]
        else:
            columns[name] = cells
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def restore_text(cell: Any) -> Any:
    """Remove the apostrophes that `write_lines` has added to a cell.

    A value that is not text is returned unchanged. ``csv.DictReader`` gives None or a list for a damaged line with too
    few or too many cells.
    """
    return re.sub(f"{_BEFORE_FORMULA}'", "", cell) if isinstance(cell, str) and "'" in cell else cell
