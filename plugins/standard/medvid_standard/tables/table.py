"""Find the table in a file: its header, and the rows that hold data.

Hand-made tables have titles, totals and headers in any spelling. Given this file::

    Echo study 2021
    File Name;EF
    a.avi;55,5
    b.avi;NA
    Total;

``open_table(path, {"video": ("file name",), "ef": ()})`` returns these rows, under their numbers in the file::

    [(3, {"video": "a.avi", "ef": "55,5"}), (4, {"video": "b.avi", "ef": ""})]

Cells stay text until a `TableColumn` parses them. A *line* is a list of cells as the file has it, and a *row* is a line
of data with its cells by column name. A *requested name*, such as ``video``, is what the caller calls a column. Helpers
append what they skip or guess to `ParsedTable.notes`.
"""

import functools
import itertools
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.tables.columns import HeaderIndex, TableColumn, column_key, format_rows
from medvid_standard.tables.lines import WIDE_TABLE_COLUMNS, Synonyms, find_header, read_lines
from medvid_standard.tables.numbers import parse_number_cell
from medvid_standard.tables.spellings import is_spreadsheet_error, quote_spellings
from medvid_standard.tables.split_numbers import find_split_numbers
from medvid_standard.tables.text import Line
from medvid_standard.tables.totals import find_non_data_lines

SUFFIXES = (".csv", ".tsv", ".xlsx", ".xlsm", ".txt", ".tab")
"""Endings of the tables that are read."""

OTHER_SUFFIXES = (".xls", ".xlsb", ".ods", ".numbers")
"""Endings of spreadsheets that must be saved in another format first."""

UNKNOWN = ("", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NaT", "NULL", "null")
"""What programs write into a cell without a value; ``none`` is not among them: it is the name of a class."""

Names = Sequence[str] | Synonyms
"""Names of columns, or each name with its synonyms, the best first."""

Cells = dict[str, str]

_UNKNOWN = frozenset(UNKNOWN)
_MAX_LISTED_COLUMNS = 40
_MAX_CELLS_FOR_DECIMAL_MARK = 20_000
_INDEX_COLUMN_NAME = re.compile(r"Unnamed: \d+|\.\.\.\d+")
_HORIZONTAL_RULE_CELL = re.compile(r"[-=:+ ]{2,}")
_FORMULA = re.compile(r"=(\(formula\)|[A-Z.]+\(|\$?[A-Z]+\$?\d)")  # `workbooks.UNCALCULATED`, =SUM(… or =A1


@dataclass(frozen=True)
class ParsedTable:
    """The content of a table.

    Attributes:
        path: its file.
        header: the names of its columns as they are written, without unnamed ones.
        found: requested column name → the name of the matching column in the file.
        rows: number and cells of each row. Requested columns have the requested name, others their name in the file.
            Unknown cells are empty.
        notes: what was skipped or guessed, for `Index.notes`. The table's columns add to it.
        description: what notes call the table; empty for the name of its file.
    """

    path: Path
    header: list[str]
    found: dict[str, str]
    rows: list[tuple[int, Cells]]
    notes: list[Note] = field(default_factory=list)
    description: str = ""

    @property
    def title(self) -> str:
        """The table's name in notes."""
        return self.description or self.path.name

    def column(self, name: str) -> TableColumn:
        """Return a column by its name in `rows`; it has no cells if the table lacks it."""
        cells = {number: row[name] for number, row in self.rows if row.get(name)}
        header = self.found.get(name, name)
        return TableColumn(self.path, header, cells, self.notes, lambda: self._decimal_mark, self.description)

    def format_columns(self) -> str:
        """Return the names of the columns, for an error."""
        return join_truncated(self.header, _MAX_LISTED_COLUMNS)

    @functools.cached_property
    def _decimal_mark(self) -> str:
        """The decimal mark of the table's first cells, if they use only one; else empty."""
        all_cells = (cell for _, row in self.rows for cell in row.values())
        cells = itertools.islice(all_cells, _MAX_CELLS_FOR_DECIMAL_MARK)
        numbers = (parse_number_cell(cell) for cell in cells if "," in cell or "." in cell)
        marks = {
            number.decimal_mark for number in numbers if number and number.decimal_mark and not number.is_ambiguous
        }
        return marks.pop() if len(marks) == 1 else ""


def is_table(path: Path) -> bool:
    """Whether a file is named like a table or spreadsheet; the lock and resource files beside one are not."""
    return path.suffix.lower() in (*SUFFIXES, *OTHER_SUFFIXES) and not path.name.startswith(("~$", "."))


def open_table(
    path: Path,
    columns: Names = (),
    optional: Names = (),
    *,
    keep: Mapping[str, Collection[str]] | None = None,
    literal: bool = False,
    decimals: Collection[str] = (),
    description: str = "",
) -> ParsedTable:
    """Read a table. Its header is the line near the top that has most of the given columns, in any case or spacing.

    Titles above the header, repeated headers, totals, footnotes and unnamed columns are skipped.

    Args:
        path: a CSV, TSV or text file, or an Excel workbook.
        columns: the required columns.
        optional: columns that are used if present; see `ParsedTable.found`.
        keep: column → texts that are values there although they are among `UNKNOWN`.
        literal: match only a column's synonyms, and not its own name unless that is among them.
        decimals: columns of measurements, in which a number that was split at its decimal comma gets a note.
        description: see `ParsedTable`.

    Raises:
        DataError: the file is missing, too large or no table, or a column is missing or there twice.
    """
    required_columns = _add_synonyms(columns, literal)
    optional_columns = _add_synonyms(optional, literal)
    only_optional = {name: synonyms for name, synonyms in optional_columns.items() if name not in required_columns}
    expected_columns = required_columns | only_optional
    notes: list[Note] = []
    lines = read_lines(path, expected_columns, notes, description)

    header_index = find_header(lines, expected_columns).line_index
    header, body = _split_off_header(lines[header_index:])
    found = _find_columns(path, header, expected_columns)
    table = ParsedTable(
        path, header=[name for name in header if name], found=found, rows=[], notes=notes, description=description
    )
    _require_columns(table, required_columns)
    _note_rows_above_header(table, lines[:header_index])

    body = _drop_non_data_rows(table, body)
    has_header = bool(table.found or not expected_columns)
    table.rows.extend(_iter_rows(table, header, body, keep or {}, has_header))
    _note_unnamed_columns(table, header, body)
    _note_split_numbers(table, header, body, decimals)
    _clear_error_cells(table)
    return table


def _require_columns(table: ParsedTable, names: Collection[str]) -> None:
    for name in names:
        if name not in table.found:
            raise DataError(
                f"{table.path} has no column {name!r}.{did_you_mean(name, table.header)} It must have: "
                f"{', '.join(names)}. Columns found: {table.format_columns() or 'none, it is empty'}."
            )


def _note_rows_above_header(table: ParsedTable, lines: Sequence[Line]) -> None:
    """Note the skipped lines above the header that have as many cells as data, unlike a title."""
    min_cells = max(3, len(table.header))
    if row_numbers := [number for number, cells in lines if sum(map(bool, cells)) >= min_cells]:
        table.notes.append(
            Remark("note", f"In {table.title}, lines above the header are skipped: {format_rows(row_numbers)}.")
        )


def _add_synonyms(names: Names, synonyms_only: bool) -> dict[str, Sequence[str]]:
    if not isinstance(names, Mapping):
        return {name: (name,) for name in names}
    return {name: synonyms if synonyms_only else (name, *synonyms) for name, synonyms in names.items()}


def _split_off_header(lines: Sequence[Line]) -> tuple[list[str], list[Line]]:
    """Return the names in the first line, and the lines below it. Columns of row numbers have no name."""
    if not lines:
        return [], []
    (_, header), *body = lines
    if body and all(_HORIZONTAL_RULE_CELL.fullmatch(cell) for cell in body[0][1] if cell):
        body = body[1:]  # the line that Markdown and database clients draw below a header
    starts_with_row_number = (
        len(cells) == len(header) + 1 and cells[0] == str(row) for row, (_, cells) in enumerate(body, 1)
    )
    if len(body) > 1 and all(starts_with_row_number):
        header = ["", *header]  # R leaves this column out of the header
    return ["" if _INDEX_COLUMN_NAME.fullmatch(name) else name for name in header], body


def _find_columns(path: Path, header: Sequence[str], expected_columns: Synonyms) -> dict[str, str]:
    """Return the column for each expected name; a column is assigned to the first name that it matches."""
    header_index = HeaderIndex(header)
    column_by_name: dict[str, str] = {}
    assigned_columns: set[str] = set()
    for name, names in expected_columns.items():
        matches = [column for column in header_index.matches(names) if column not in assigned_columns]
        if len(matches) > 1:
            raise DataError(
                f"{path} has the column {name!r} more than once ({quote_spellings(matches)}). Rename or remove one."
            )
        if matches:
            column_by_name[name] = matches[0]
            assigned_columns.add(matches[0])
    return column_by_name


def _drop_non_data_rows(table: ParsedTable, body: Sequence[Line]) -> list[Line]:
    """Drop totals and comments, and the summaries and footnotes at the end."""
    dropped_indices = find_non_data_lines(body, len(table.header), table.path.parent)
    if dropped_indices:
        rows = format_rows(body[index][0] for index in dropped_indices)
        table.notes.append(Remark("note", f"In {table.title}, totals or comments are skipped: {rows}."))
    return [line for index, line in enumerate(body) if index not in dropped_indices]


def _name_columns(table: ParsedTable, header: Sequence[str]) -> list[str]:
    """Return the name of each column in `ParsedTable.rows`. They all differ, unless they are empty."""
    requested_name_by_column = {column: name for name, column in table.found.items()}
    names = []
    counts = Counter[str]()
    for column in header:
        if column in requested_name_by_column:
            name = requested_name_by_column[column]
        elif column.lower() in table.found:  # another column was found under this name
            name = f"table_{column.lower()}"
        else:
            name = column
        counts[name] += 1
        names.append(f"{name} ({counts[name]})" if name and counts[name] > 1 else name)
    return names


def _iter_rows(
    table: ParsedTable,
    header: Sequence[str],
    body: Sequence[Line],
    keep: Mapping[str, Collection[str]],
    has_header: bool,
) -> Iterator[tuple[int, Cells]]:
    """Yield each row's number and its cells by column name. A repeated header sets the column order below it.

    Headers repeat in tables that were pasted together. Unless the table is known to have a header (``has_header``), its
    first line may be data, so rows that resemble it are not treated as headers.
    """
    names = _name_columns(table, header)
    first_header = _FirstHeader(table, header, names)
    is_wide = len(names) > WIDE_TABLE_COLUMNS  # then only the requested columns are filled in where a row lacks them
    empty_row = dict.fromkeys(table.found if is_wide else filter(None, names), "")
    for number, cells in body:
        repeated_names = first_header.match(number, cells) if has_header else None
        if repeated_names is not None:
            names = repeated_names
            continue
        check_width(table.path, len(names), number, cells)
        named_cells = {name: cell for name, cell in zip(names, cells, strict=False) if name}
        if not any(cell for name, cell in zip(names, cells, strict=False) if name):
            continue
        unknown_cells = {
            name: "" for name, cell in named_cells.items() if cell in _UNKNOWN and cell not in keep.get(name, ())
        }
        yield number, empty_row | named_cells | unknown_cells


class _FirstHeader:
    """The header of a table, for recognising its repetitions. Columns are compared by their `column_key`.

    Args:
        table: the table.
        header: the cells of its header line.
        names: the name in `ParsedTable.rows` of each of these columns.
    """

    def __init__(self, table: ParsedTable, header: Sequence[str], names: list[str]) -> None:
        self.path = table.path
        self.names = names
        self.keys = [column_key(column) for column in header]
        self.name_by_key = {key: name for key, name in zip(self.keys, names, strict=True) if key}
        used_columns = list(table.found.values()) or table.header
        self.used_keys = set(map(column_key, used_columns))
        self.spellings = {spell(column) for column in used_columns for spell in (str, str.lower, str.upper, str.title)}

    def match(self, number: int, cells: Sequence[str]) -> list[str] | None:
        """Return the column names, in their new order, if a line repeats the header; None if it is data.

        Raises:
            DataError: the line has most names of the header, but lacks a column that is used.
        """
        if self.spellings.isdisjoint(cells):  # a quick test, since it is made for every row
            return None
        keys = [column_key(cell) for cell in cells]
        if self.used_keys.issubset(keys):
            return self.names if keys == self.keys else [self.name_by_key.get(key, "") for key in keys]
        has_most_header_names = len(self.name_by_key.keys() & keys) > max(1, len(self.name_by_key) // 2)
        if has_most_header_names:
            raise DataError(
                f"{self.path}, row {number}: a second header has other columns than the first. Give both sections "
                "the same columns."
            )
        return None


def check_width(path: Path, num_columns: int, row_number: int, cells: Sequence[str]) -> None:
    """Raise a `DataError` for a row with more cells than there are columns."""
    if len(cells) > num_columns and any(cells[num_columns:]):
        raise DataError(
            f"{path}, row {row_number}: {len(cells)} cells for {num_columns} columns. "
            "Put cells that hold the separator in double quotes, also numbers with a decimal comma."
        )


def _note_unnamed_columns(table: ParsedTable, header: Sequence[str], body: Sequence[Line]) -> None:
    """Note the columns without a name that are mostly filled, and not with row numbers."""
    cells_by_index: dict[int, list[str]] = {index: [] for index, name in enumerate(header) if not name}
    if not cells_by_index:
        return
    for _, cells in body:
        for index, cell in enumerate(cells):
            if cell and index in cells_by_index:
                cells_by_index[index].append(cell)
    unnamed_positions = []
    for index, cells in cells_by_index.items():
        holds_row_numbers = all(map(str.isdecimal, cells)) and (index == 0 or len(set(cells)) == len(cells))
        if 2 * len(cells) > len(body) and not holds_row_numbers:
            unnamed_positions.append(str(index + 1))
    if unnamed_positions:
        table.notes.append(
            f"In {table.title}, column {join_truncated(unnamed_positions)} is skipped for lack of a name in the header."
        )


def _note_split_numbers(
    table: ParsedTable, header: Sequence[str], body: Sequence[Line], names: Collection[str]
) -> None:
    """Note the numbers in these columns that a decimal comma seems to split into two cells."""
    for name in names:
        if name not in table.found:
            continue
        if rows := find_split_numbers(table.path, header, body, header.index(table.found[name])):
            text = f"a decimal comma seems to split the number into two cells in {format_rows(rows)}: write a point"
            table.column(name).add_note(Remark("guess", text))


def _clear_error_cells(table: ParsedTable) -> None:
    """Empty the cells with spreadsheet errors. In a requested column they get a note, and a formula is an error."""
    errors: dict[str, dict[int, str]] = {}
    for number, row in table.rows:
        for name, cell in row.items():
            if cell[:1] in ("#", "E") and is_spreadsheet_error(cell):
                errors.setdefault(name, {})[number] = cell
                row[name] = ""
            elif cell[:1] == "=" and name in table.found and _FORMULA.match(cell):
                raise DataError(
                    f"{table.path}, row {number}, column {table.found[name]}: the file holds a formula without its "
                    "result. Open it in a spreadsheet program and save it again."
                )
    for name, cells in errors.items():
        if name in table.found:
            quoted_errors = quote_spellings(sorted(set(cells.values())))
            table.column(name).add_note(
                f"the spreadsheet error {quoted_errors} in {format_rows(cells)} is treated as unknown"
            )
