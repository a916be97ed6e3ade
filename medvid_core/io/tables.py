"""Tables of results as CSV files."""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from medvid_core.errors import DataError
from medvid_core.io.files import whole


def write_rows(
    path: Path, rows: Iterable[Mapping[str, Any]], columns: Sequence[str] = (), private: bool = False
) -> None:
    """Write a table as CSV, atomically; an undefined value is an empty cell.

    Text that a spreadsheet would take for a formula gets an apostrophe in front, which `read_rows` takes away. Lone
    surrogates, which an id may contain but a file cannot, become question marks. If all ``columns`` are given, the
    rows are written as they come, and not held in memory. For ``private``, see `whole`.
    """
    rows = rows if columns else list(rows)
    names = columns or list(dict.fromkeys(name for row in rows for name in row))
    with whole(path, private) as new, open(new, "w", newline="", encoding="utf-8", errors="replace") as file:
        writer = csv.writer(file)
        writer.writerow(map(_cell, names))
        writer.writerows([_cell(row.get(name)) for name in names] for row in rows)


_FORMULA = re.compile(r"'*[=+\-@\t\r]")


def _cell(value: Any) -> Any:
    if isinstance(value, float):
        return "" if math.isnan(value) else value
    if isinstance(value, str) and _FORMULA.match(value) and not _is_number(value):
        return f"'{value}"
    return value


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def read_rows(path: Path) -> Iterator[dict[str, str]]:
    """Yield the rows of a table that `write_rows` wrote.

    Raises:
        DataError: it is damaged, so that it is no table.
    """
    try:
        with open(path, newline="", encoding="utf-8") as file:
            for row in csv.DictReader(file):
                yield {_text(name): _text(value) for name, value in row.items()}
    except (UnicodeDecodeError, csv.Error) as error:
        raise DataError(f"{path} is damaged: {error}. Restore it from a copy, or score the run again.") from error


def with_numbers(rows: Sequence[Mapping[str, str]], text: Collection[str] = ()) -> list[dict[str, Any]]:
    """Return rows in which every column of numbers, other than ``text``, holds numbers; an empty cell is NaN there."""
    columns: dict[str, list[Any]] = {}
    for name in filter(None, rows[0] if rows else ()):
        cells = columns[name] = [row[name] or "" for row in rows]
        if name not in text and all(_is_number(cell) for cell in cells if cell):
            columns[name] = [int(cell) if cell.lstrip("-").isdecimal() else float(cell or "nan") for cell in cells]
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


def _text(cell: Any) -> Any:
    """Undo `_cell`; a damaged line may lack cells, or have too many."""
    return cell[1:] if isinstance(cell, str) and cell[:1] == "'" and _FORMULA.match(cell) else cell
