"""Read the tables of data sets whose columns have fixed names, and the numbers and paths in their cells."""

import glob
import os
import re
import unicodedata
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from medvid.measuring.names import normalise_characters
from medvid.measuring.quantities import find_quantity
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.tables import UNKNOWN, ParsedTable, open_table
from medvid_standard.tables.columns import MAX_QUOTED_CHARACTERS
from medvid_standard.tables.numbers import advise_on_non_number, parse_number_cell
from medvid_standard.tables.ranges import drop_impossible_values

__all__ = ["read_number", "read_table", "respell_path"]

_PLAIN_NUMBER = re.compile(r"-?[0-9]{1,20}(\.[0-9]*)?")


def read_table(
    path: Path, columns: tuple[str, ...], *, optional: tuple[str, ...] = (), notes: list[Note] | None = None
) -> list[tuple[int, dict[str, str]]]:
    """Return the number of each row, and its cells by the name of their column in lower case.

    Decimal commas become points. In a named column of a well-known quantity, impossible values become empty.

    Args:
        path: the file.
        columns: names of required columns, in lower case.
        optional: names of other columns that are used.
        notes: a list to which the reader's warnings are appended.

    Raises:
        DataError: the file is missing, is no table, or lacks a column; or such a quantity is unreadable.
    """
    table = open_table(path, columns, optional)
    quantities = {name for name in table.found if find_quantity(name)}
    with_commas = {name for _, row in table.rows for name, cell in row.items() if "," in cell}
    # Read all columns before rewriting any: a column may need the others to determine the decimal separator.
    values = {name: _read_quantity(table, name) for name in sorted(quantities)}
    values |= {name: _read_if_numeric(table, name) for name in with_commas - quantities}
    for name, column in values.items():
        for number, row in table.rows:
            if number in column:
                row[name] = repr(column[number]).removesuffix(".0")
            elif name in quantities:
                row[name] = ""
    if notes is not None:
        notes.extend(table.notes)
    return [(number, {name.lower(): cell for name, cell in row.items()}) for number, row in table.rows]


def _read_quantity(table: ParsedTable, name: str) -> dict[int, float]:
    """Return the values of a well-known quantity by row number, without the impossible ones."""
    column = table.column(name)
    return drop_impossible_values(column, column.numbers(), find_quantity(name))


def _read_if_numeric(table: ParsedTable, name: str) -> dict[int, float]:
    """Return the numbers of a column by row; empty if it holds anything else, which `read_number` reports."""
    column = replace(table.column(name), notes=[])  # the column may be unused, so its notes are discarded
    try:
        return column.numbers()
    except DataError:
        return {}


def read_number(row: Mapping[str, str], column: str, location: str) -> float | None:
    """Return the number in a cell, None if it is unknown or missing. `TableColumn.numbers` reads a whole column.

    Raises:
        DataError: the cell holds anything else. The text begins with ``location``.
    """
    text = row.get(column, "")
    if text in UNKNOWN:
        return None
    if _PLAIN_NUMBER.fullmatch(text):  # most cells, and much faster than `parse_number_cell`
        return float(text)
    message = f"{location}, column {column}: {text[:MAX_QUOTED_CHARACTERS]!r} is not a number."
    number = parse_number_cell(text)
    if number is None:
        raise DataError(f"{message} {advise_on_non_number(text)}")
    may_be_thousands = number.is_ambiguous and number.decimal_mark == ","
    if may_be_thousands or number.unit not in ("", "%"):
        raise DataError(f"{message} Write it without a unit or thousands separator.")
    return number.value


def respell_path(folder: Path, text: str) -> str:
    """Return a path or glob from a table as the file system spells it; unchanged if no spelling finds a file.

    Args:
        folder: where a relative path starts.
        text: the cell.
    """
    if os.path.exists(os.path.join(folder, text)):
        return text
    with_slashes = text.replace("\\", "/")
    spellings = (
        text,  # a glob
        unicodedata.normalize("NFC", with_slashes),  # ü as one character
        unicodedata.normalize("NFD", with_slashes),  # as two, as on a Mac
        normalise_characters(with_slashes),  # without typographic dashes and invisible characters
        with_slashes.strip('"'),  # "Copy as path" of Windows adds quotes
        f"'{text}",  # the reader took the apostrophe for Excel's mark of text
    )
    for spelling in dict.fromkeys(spellings):
        if os.path.exists(folder / spelling) or any(glob.iglob(spelling, root_dir=folder)):
            return spelling
    return text
