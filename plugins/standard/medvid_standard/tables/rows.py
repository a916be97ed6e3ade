"""Turn the lines below a header into rows, whose cells are keyed by column name.

A column has a *heading*, as the file spells it (``File Name``), and a *name* in the rows (``video``). Tables that were
pasted together repeat their header, perhaps in another order; the lines below a repetition follow that order::

    File Name,EF
    a.avi,55      →  (2, {"video": "a.avi", "ef": "55"})
    EF,File Name
    NA,b.avi      →  (4, {"video": "b.avi", "ef": ""})
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from medvid_core.errors import DataError
from medvid_standard.tables.headers import WIDE_TABLE_COLUMNS, column_key
from medvid_standard.tables.text import Line

UNKNOWN = ("", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NaT", "NULL", "null")
"""What programs write into a cell without a value; ``none`` is not among them: it is the name of a class."""

Cells = dict[str, str]
"""The cells of a row by column name."""

_UNKNOWN = frozenset(UNKNOWN)


def iter_rows(
    path: Path,
    header: Sequence[str],
    body: Sequence[Line],
    *,
    found: Mapping[str, str],
    keep: Mapping[str, Collection[str]],
    may_repeat_header: bool,
) -> Iterator[tuple[int, Cells]]:
    """Yield the number and the cells of each row that is not empty. Unknown and missing cells become empty.

    Args:
        path: the file, for errors.
        header: the heading of each column. Columns with an empty one are left out.
        body: the lines below the header.
        found: name → heading of the columns that the caller has requested.
        keep: name → texts that are values in that column although they are among `UNKNOWN`.
        may_repeat_header: whether a line that resembles the header is a repetition of it, rather than data.

    Raises:
        DataError: a row has too many cells, or a repeated header lacks a column.
    """
    names = _name_columns(header, found)
    repetitions = _RepeatedHeaderDetector(path, header, names, found)
    is_wide = len(names) > WIDE_TABLE_COLUMNS
    names_in_every_row = found if is_wide else [name for name in names if name]
    empty_row = dict.fromkeys(names_in_every_row, "")
    for number, cells in body:
        reordered_names = repetitions.match(number, cells) if may_repeat_header else None
        if reordered_names is not None:
            names = reordered_names
            continue
        check_width(path, len(names), number, cells)
        if not any(cell for name, cell in zip(names, cells, strict=False) if name):
            continue
        row = {name: cell for name, cell in zip(names, cells, strict=False) if name}
        cleared_cells = {name: "" for name, cell in row.items() if cell in _UNKNOWN and cell not in keep.get(name, ())}
        yield number, empty_row | row | cleared_cells


def check_width(path: Path, num_columns: int, row_number: int, cells: Sequence[str]) -> None:
    """Raise a `DataError` for a row with more cells than there are columns."""
    if len(cells) > num_columns and any(cells[num_columns:]):
        raise DataError(
            f"{path}, row {row_number}: {len(cells)} cells for {num_columns} columns. "
            "Put cells that hold the separator in double quotes, also numbers with a decimal comma."
        )


def _name_columns(header: Sequence[str], found: Mapping[str, str]) -> list[str]:
    """Return the name of each column. A name that occurs again is numbered: ``comment``, ``comment (2)``."""
    requested_name_by_heading = {heading: name for name, heading in found.items()}
    names = []
    counts = Counter[str]()
    for heading in header:
        if heading in requested_name_by_heading:
            name = requested_name_by_heading[heading]
        elif heading.lower() in found:  # another column was found under this name
            name = f"table_{heading.lower()}"
        else:
            name = heading
        counts[name] += 1
        names.append(f"{name} ({counts[name]})" if name and counts[name] > 1 else name)
    return names


class _RepeatedHeaderDetector:
    """A recogniser of lines that repeat the header. It compares headings by `column_key`: without case and spaces."""

    def __init__(self, path: Path, header: Sequence[str], names: list[str], found: Mapping[str, str]) -> None:
        self._path = path
        self._names = names
        self._keys = [column_key(heading) for heading in header]
        self._name_by_key = {key: name for key, name in zip(self._keys, names, strict=True) if key}
        # A repetition must have the requested columns; if none was found, all columns.
        needed_headings = list(found.values()) or [heading for heading in header if heading]
        self._needed_keys = {column_key(heading) for heading in needed_headings}
        self._needed_spellings = {
            spelling
            for heading in needed_headings
            for spelling in (heading, heading.lower(), heading.upper(), heading.title())
        }

    def match(self, row_number: int, cells: Sequence[str]) -> list[str] | None:
        """Return the column names, in their new order, if a line repeats the header; None if it is data.

        Raises:
            DataError: the line has most headings of the header, but lacks a needed one.
        """
        if self._needed_spellings.isdisjoint(cells):  # a quick test, since it is made for every row
            return None
        keys = [column_key(cell) for cell in cells]
        if keys == self._keys:
            return self._names
        if self._needed_keys.issubset(keys):
            return [self._name_by_key.get(key, "") for key in keys]
        num_shared_headings = len(self._name_by_key.keys() & keys)
        if num_shared_headings > max(1, len(self._name_by_key) // 2):
            raise DataError(
                f"{self._path}, row {row_number}: a second header has other columns than the first. Give both sections "
                "the same columns."
            )
        return None
