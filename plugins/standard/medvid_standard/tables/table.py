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
of data with its cells by column name. A *requested name*, such as ``video``, is what the caller calls a column. A
*note* tells the user what was skipped or guessed.
"""

import functools
import itertools
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.tables.columns import TableColumn, format_rows
from medvid_standard.tables.headers import HeaderIndex, Synonyms, find_header
from medvid_standard.tables.lines import read_lines
from medvid_standard.tables.numbers import parse_number_cell
from medvid_standard.tables.rows import Cells, iter_rows
from medvid_standard.tables.spellings import is_spreadsheet_error, quote_spellings
from medvid_standard.tables.split_numbers import find_split_numbers
from medvid_standard.tables.text import Line
from medvid_standard.tables.totals import find_non_data_lines

SUFFIXES = (".csv", ".tsv", ".xlsx", ".xlsm", ".txt", ".tab")
"""Endings of the tables that are read."""

OTHER_SUFFIXES = (".xls", ".xlsb", ".ods", ".numbers")
"""Endings of spreadsheets that must be saved in another format first."""

Names = Sequence[str] | Synonyms
"""Names of columns, or each name with its synonyms, the best first."""

_MAX_LISTED_COLUMNS = 40
_MAX_CELLS_FOR_DECIMAL_MARK = 20_000
_INDEX_COLUMN_NAME = re.compile(r"Unnamed: \d+|\.\.\.\d+")  # what pandas and R call a column without a name
_HORIZONTAL_RULE_CELL = re.compile(r"[-=:+ ]{2,}")  # such as ---- or :--:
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
        return TableColumn(
            table=self.path,
            name=self.found.get(name, name),
            texts={number: row[name] for number, row in self.rows if row.get(name)},
            notes=self.notes,
            get_decimal_mark=lambda: self._decimal_mark,
            table_description=self.description,
        )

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
        keep: column → texts that are values there although they usually mean "unknown", such as ``NA``.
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

    header_position = find_header(lines, expected_columns).line_index
    header, lines_below = _split_off_header(lines[header_position:])
    named_header = [name for name in header if name]
    found = _find_columns(path, header, expected_columns)
    _require_columns(path, required_columns, found, named_header)

    non_data_indices = find_non_data_lines(lines_below, len(named_header), path.parent)
    body = [line for index, line in enumerate(lines_below) if index not in non_data_indices]
    # If none of the expected columns is found, the table may have no header, and its first line is then data.
    has_header = bool(found) or not expected_columns
    rows = list(iter_rows(path, header, body, found=found, keep=keep or {}, may_repeat_header=has_header))

    table = ParsedTable(path, named_header, found, rows, notes, description)
    _note_rows_above_header(table, lines[:header_position])
    _note_non_data_lines(table, [lines_below[index] for index in non_data_indices])
    _note_unnamed_columns(table, header, body)
    _note_split_numbers(table, header, body, decimals)
    _clear_error_cells(table)
    return table


def _add_synonyms(names: Names, synonyms_only: bool) -> dict[str, Sequence[str]]:
    """Return each requested name with all names to look for in the header."""
    if not isinstance(names, Mapping):
        return {name: (name,) for name in names}
    return {name: synonyms if synonyms_only else (name, *synonyms) for name, synonyms in names.items()}


def _split_off_header(lines: Sequence[Line]) -> tuple[list[str], list[Line]]:
    """Return the names in the first line, and the lines below it. Columns of row numbers have no name."""
    if not lines:
        return [], []
    (_, header), *body = lines
    if body and _is_horizontal_rule(body[0]):
        body = body[1:]
    if _has_extra_column_of_row_numbers(header, body):
        header = ["", *header]
    return ["" if _INDEX_COLUMN_NAME.fullmatch(name) else name for name in header], body


def _is_horizontal_rule(line: Line) -> bool:
    """Whether a line is the one that Markdown and database clients draw below a header."""
    _, cells = line
    return all(_HORIZONTAL_RULE_CELL.fullmatch(cell) for cell in cells if cell)


def _has_extra_column_of_row_numbers(header: Sequence[str], body: Sequence[Line]) -> bool:
    """Whether the lines begin with 1, 2, 3, … in a column that the header leaves out, as R writes tables."""
    return len(body) > 1 and all(
        len(cells) == len(header) + 1 and cells[0] == str(count) for count, (_, cells) in enumerate(body, 1)
    )


def _find_columns(path: Path, header: Sequence[str], expected_columns: Synonyms) -> dict[str, str]:
    """Return the column for each expected name; a column is assigned to the first name that it matches."""
    header_index = HeaderIndex(header)
    column_by_name: dict[str, str] = {}
    assigned_columns: set[str] = set()
    for name, synonyms in expected_columns.items():
        matches = [column for column in header_index.matches(synonyms) if column not in assigned_columns]
        if len(matches) > 1:
            raise DataError(
                f"{path} has the column {name!r} more than once ({quote_spellings(matches)}). Rename or remove one."
            )
        if matches:
            column_by_name[name] = matches[0]
            assigned_columns.add(matches[0])
    return column_by_name


def _require_columns(path: Path, required: Collection[str], found: Collection[str], header: Sequence[str]) -> None:
    for name in required:
        if name not in found:
            columns = join_truncated(header, _MAX_LISTED_COLUMNS) or "none, it is empty"
            raise DataError(
                f"{path} has no column {name!r}.{did_you_mean(name, header)} It must have: {', '.join(required)}. "
                f"Columns found: {columns}."
            )


def _note_rows_above_header(table: ParsedTable, lines: Sequence[Line]) -> None:
    """Note the skipped lines above the header that have as many cells as data, unlike a title."""
    min_cells = max(3, len(table.header))
    if row_numbers := [number for number, cells in lines if sum(map(bool, cells)) >= min_cells]:
        table.notes.append(
            Remark("note", f"In {table.title}, lines above the header are skipped: {format_rows(row_numbers)}.")
        )


def _note_non_data_lines(table: ParsedTable, lines: Sequence[Line]) -> None:
    if lines:
        rows = format_rows(number for number, _ in lines)
        table.notes.append(Remark("note", f"In {table.title}, totals or comments are skipped: {rows}."))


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
        is_mostly_filled = len(cells) > len(body) / 2
        if is_mostly_filled and not holds_row_numbers:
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
        column_index = header.index(table.found[name])
        if rows := find_split_numbers(table.path, header, body, column_index):
            text = f"a decimal comma seems to split the number into two cells in {format_rows(rows)}: write a point"
            table.column(name).add_note(Remark("guess", text))


def _clear_error_cells(table: ParsedTable) -> None:
    """Empty the cells with errors such as ``#DIV/0!``, in place. In a requested column they get a note.

    Raises:
        DataError: a requested column holds a formula without its result.
    """
    errors: dict[str, dict[int, str]] = {}  # column name → row number → cell
    for number, row in table.rows:
        for name, cell in row.items():
            initial = cell[:1]  # tested first, to spare most cells the patterns
            if initial in ("#", "E") and is_spreadsheet_error(cell):
                errors.setdefault(name, {})[number] = cell
                row[name] = ""
            elif initial == "=" and name in table.found and _FORMULA.match(cell):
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
