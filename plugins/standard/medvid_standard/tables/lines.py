"""Read a table file into lines of cells, without yet interpreting them.

A text file does not state its separator, and a workbook may have several sheets. Both are settled by the columns that
the caller expects: the separator or the sheet whose header has most of them wins.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard import limits
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.delimited import choose_separator, split_lines
from medvid_standard.tables.headers import Synonyms, find_header
from medvid_standard.tables.text import Line, decode

if TYPE_CHECKING:
    from medvid_standard.tables.workbooks import Sheet

_ZIP_SIGNATURE = b"PK\x03\x04"  # a workbook is a zip archive
# A first line such as "sep=;", by which Excel is told the separator.
_SEPARATOR_DECLARATION = re.compile(r'\s*"?sep=(?P<separator>[^"\r\n ])"?[ ,;\t]*(?=[\r\n]|$)', re.IGNORECASE)
_TRAILING_SEMICOLONS = re.compile(r"(?<!;);+(?=\r?$)", re.MULTILINE)
# The first bytes of .xls and encrypted workbooks, PDF, RTF, HTML and XML.
_UNSUPPORTED_SIGNATURE = re.compile(
    rb"\xd0\xcf\x11\xe0|%PDF|\{\\rtf|(\xef\xbb\xbf)?\s*<(!doctype|html|table|\?xml)", re.IGNORECASE
)


def read_lines(path: Path, expected_columns: Synonyms, notes: list[Note], title: str = "") -> list[Line]:
    """Return the lines that are not empty, of the sheet or with the separator that gives the best header.

    What is guessed or skipped is appended to ``notes``. They call the table ``title``, or else by its file name.

    Raises:
        DataError: the file is missing, too large or no table.
    """
    data = _read_table_file(path)
    parser = _LineParser(path, title or path.name, expected_columns, notes)
    if data.startswith(_ZIP_SIGNATURE):
        lines = parser.parse_workbook(data)
    else:
        lines = parser.parse_text(decode(path, data, notes, title))
    return parser.split_single_column(lines)


def _read_table_file(path: Path) -> bytes:
    """Return the content of a file, unless it is too large or in an unsupported format."""
    if path.name.startswith("~$"):
        raise DataError(f"{path} is the lock file that Excel keeps beside an open workbook. Name the workbook itself.")
    try:
        limits.check_bytes(f"The table {path}", path.stat().st_size, limits.TABLE_BYTES, "Remove unused columns.")
        may_be_folder = path.suffix.lower() == ".numbers"  # refused below
        data = b"" if may_be_folder else path.read_bytes()
    except (FileNotFoundError, NotADirectoryError) as error:
        raise DataError(f"The table {path} does not exist.") from error
    except (PermissionError, IsADirectoryError) as error:
        raise DataError(f"{path} cannot be opened ({error.strerror}). If it is open in Excel, close it.") from error
    if path.suffix.lower() in (".numbers", ".ods", ".xlsb") or _UNSUPPORTED_SIGNATURE.match(data):
        raise DataError(
            f"{path} is in a format that medvid does not read (.xls, .xlsb, .ods, .numbers, HTML, RTF, PDF, or a "
            "workbook with a password). Save it as .xlsx or CSV."
        )
    return data


class _ScoredSheet(NamedTuple):
    sheet: Sheet
    num_matches: int  # how many of the expected columns its header has


@dataclass(frozen=True)
class _LineParser:
    """The parser of one file. Its fields are the arguments of `read_lines`."""

    path: Path
    title: str
    expected_columns: Synonyms
    notes: list[Note]

    def parse_workbook(self, data: bytes) -> list[Line]:
        """Return the lines of the sheet with most of the expected columns; in a tie, the first that has data rows."""
        from medvid_standard.tables.workbooks import read_sheets  # openpyxl is slow to import

        sheets = [sheet for sheet in read_sheets(self.path, data) if sheet.lines]
        if not sheets:
            return []
        candidates = [_ScoredSheet(sheet, self._count_matches(sheet.lines)) for sheet in sheets]
        best = max(candidates, key=lambda candidate: (candidate.num_matches, len(candidate.sheet.lines) > 1))
        others = [candidate for candidate in candidates if candidate is not best]
        if best.num_matches:  # then a sheet without any expected column is unrelated, and needs no note
            others = [other for other in others if other.num_matches]
        self._add_sheet_notes(best.sheet, skipped_names=[other.sheet.name for other in others])
        return best.sheet.lines

    def _count_matches(self, lines: Sequence[Line]) -> int:
        return find_header(lines, self.expected_columns).num_matches

    def _add_sheet_notes(self, sheet: Sheet, skipped_names: Sequence[str]) -> None:
        if skipped_names:
            skipped = join_truncated([repr(name) for name in skipped_names])
            self.notes.append(
                f"In {self.title}, the sheet {sheet.name!r} was read, not {skipped}: keep all rows in one sheet."
            )
        if sheet.hidden_rows:
            rows = format_rows(sheet.hidden_rows)
            self.notes.append(Remark("note", f"In {self.title}, hidden or filtered rows are read too: {rows}."))
        if sheet.struck_out_rows:
            cause = f"In {self.title}, cells that are struck out are read too: {format_rows(sheet.struck_out_rows)}"
            self.notes.append(Remark("guess", f"{cause}. Delete them if they should not be used."))

    def parse_text(self, text: str) -> list[Line]:
        """Split a text at the separator that its first line declares (``sep=;``), or else at the one that fits best."""
        if declaration := _SEPARATOR_DECLARATION.match(text):
            separator = declaration["separator"]
            blank_lines = "\n" * declaration.group().count("\n")  # so that the rows keep their numbers
            text = blank_lines + text[declaration.end() :]
        else:
            separator = choose_separator(self.path, text, self.expected_columns)
        first_line, _, _ = text.partition("\n")
        if separator == "," and first_line.rstrip().endswith(";"):  # a spreadsheet has padded the lines: "a,b;;;"
            text = _TRAILING_SEMICOLONS.sub("", text)
        lines = split_lines(self.path, text, separator)
        if '"' in text:
            self._note_merged_rows(lines, separator)
        return lines

    def _note_merged_rows(self, lines: Sequence[Line], separator: str) -> None:
        if merged_rows := [number for number, cells in lines if _has_rows_in_cell(cells, separator)]:
            cause = f"In {self.title}, quotation marks join several lines into one cell in {format_rows(merged_rows)}"
            self.notes.append(Remark("guess", f"{cause}: remove them if these are separate rows."))

    def split_single_column(self, lines: list[Line]) -> list[Line]:
        """Split lines that are entirely in one cell, as a spreadsheet saves them if it expected another separator."""
        is_single_column = bool(lines) and not any(any(cells[1:]) for _, cells in lines)
        if not is_single_column or not self.expected_columns or self._count_matches(lines) > 0:
            return lines
        text = "\n".join(cells[0] for _, cells in lines)
        has_multiline_cells = text.count("\n") >= len(lines)
        if not re.search("[,;\t]", text) or has_multiline_cells:
            return lines
        # The joined text lacks the file's empty lines, so its lines have other numbers.
        numbers_in_file = [number for number, _ in lines]
        return [(numbers_in_file[number_in_text - 1], cells) for number_in_text, cells in self.parse_text(text)]


def _has_rows_in_cell(cells: Sequence[str], separator: str) -> bool:
    """Whether a cell holds what looks like whole rows, as when two ditto marks (``"``) quote the text between them."""
    separators_per_row = max(1, len(cells) - 1)
    for cell in cells:
        if "\n" in cell or cell.endswith(separator):
            num_separators = cell.count(separator) - cell.count(f"{separator} ")  # without the commas of prose
            if num_separators >= separators_per_row:
                return True
    return False
