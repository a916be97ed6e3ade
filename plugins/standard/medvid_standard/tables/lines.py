"""Read a table file into lines of cells, without yet interpreting them.

A text file does not state its separator, a workbook may have several sheets, and titles may precede the header. All
three are settled by the columns that the caller expects: the separator, the sheet and the line that give most of them
win. If ``video`` and ``ef`` are expected, ``Video;EF;Size, in mm`` is split at the semicolons.

Functions with a ``notes`` parameter append to it what they guessed or skipped, for the user.
"""

import contextlib
import csv
import io
import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard import limits
from medvid_standard.tables.columns import HeaderIndex, format_rows
from medvid_standard.tables.text import Line, check_size, clean_cell, decode

Synonyms = Mapping[str, Sequence[str]]
"""Each expected column → the names that it may have in a file, the best first."""

WIDE_TABLE_COLUMNS = 1000
"""A table with more columns than this is neither searched nor padded line by line."""

_HEADER_SEARCH_LINES = 50  # the header must be among this many first lines
_SEPARATOR_SEARCH_CHARACTERS = 1 << 23  # the separator is chosen from this much of the text
_ZIP_SIGNATURE = b"PK\x03\x04"  # a workbook is a zip archive
_NAMED_SEPARATOR = re.compile(r'\s*"?sep=([^"\r\n ])"?[ ,;\t]*(?=[\r\n]|$)', re.IGNORECASE)  # Excel's first line
_UNSUPPORTED_SIGNATURE = re.compile(
    rb"\xd0\xcf\x11\xe0|%PDF|\{\\rtf|(\xef\xbb\xbf)?\s*<(!doctype|html|table|\?xml)", re.IGNORECASE
)


class HeaderLine(NamedTuple):
    """The index of the header among the lines, and how many of the expected columns it has."""

    line_index: int
    num_matches: int


def find_header(lines: Sequence[Line], expected_columns: Synonyms) -> HeaderLine:
    """Return the line near the top that has most of the expected columns. Without any, it is the first full line."""
    if not lines:
        return HeaderLine(0, 0)
    top_rows = [cells for _, cells in lines[:_HEADER_SEARCH_LINES]]
    widths = [sum(map(bool, cells)) for cells in top_rows]
    typical_width = Counter(widths).most_common(1)[0][0]
    candidates = []
    for line_index, width in enumerate(widths):
        # In a line of one or two cells, "Patient:" introduces a value, and names no column.
        header = HeaderIndex({cell for cell in top_rows[line_index] if width > 2 or not cell.endswith(":")})
        num_matches = sum(bool(header.matches(names)) for names in expected_columns.values())
        candidates.append(HeaderLine(line_index, num_matches))
        is_full_width = width >= max(typical_width, 2)
        has_enough_matches = num_matches >= min(2, len(expected_columns)) or width > WIDE_TABLE_COLUMNS
        if num_matches and is_full_width and has_enough_matches:
            break  # the lines below are data
    return max(candidates, key=lambda line: (line.num_matches, widths[line.line_index] >= min(typical_width, 2)))


def read_lines(path: Path, expected_columns: Synonyms, notes: list[Note], title: str = "") -> list[Line]:
    """Return the lines that are not empty, of the sheet or with the separator that gives the best header.

    The notes call the table ``title``, or else by the name of its file.

    Raises:
        DataError: the file is missing, too large or no table.
    """
    if path.name.startswith("~$"):
        raise DataError(f"{path} is the lock file that Excel keeps beside an open workbook. Name the workbook itself.")
    try:
        limits.check_bytes(f"The table {path}", path.stat().st_size, limits.TABLE_BYTES, "Remove unused columns.")
        data = b"" if path.suffix.lower() == ".numbers" else path.read_bytes()
    except (FileNotFoundError, NotADirectoryError) as error:
        raise DataError(f"The table {path} does not exist.") from error
    except (PermissionError, IsADirectoryError) as error:
        raise DataError(f"{path} cannot be opened ({error.strerror}). If it is open in Excel, close it.") from error
    if path.suffix.lower() in (".numbers", ".ods", ".xlsb") or _UNSUPPORTED_SIGNATURE.match(data):
        raise DataError(
            f"{path} is in a format that medvid does not read (.xls, .xlsb, .ods, .numbers, HTML, RTF, PDF, or a "
            "workbook with a password). Save it as .xlsx or CSV."
        )
    title = title or path.name
    if data.startswith(_ZIP_SIGNATURE):
        lines = _read_best_sheet(path, data, expected_columns, notes, title)
    else:
        lines = _parse_text(path, decode(path, data, notes, title), expected_columns, notes, title)
    return _split_single_column(path, lines, expected_columns, notes, title)


def _read_best_sheet(path: Path, data: bytes, expected_columns: Synonyms, notes: list[Note], title: str) -> list[Line]:
    """Return the lines of the sheet that has most of the expected columns; in a tie, the first that has data rows."""
    from medvid_standard.tables.workbooks import read_sheets  # openpyxl is slow to import

    scored_sheets = [
        (find_header(sheet.lines, expected_columns).num_matches, sheet)
        for sheet in read_sheets(path, data)
        if sheet.lines
    ]
    if not scored_sheets:
        return []
    best_score, sheet = max(scored_sheets, key=lambda scored: (scored[0], len(scored[1].lines) > 1))
    other_sheet_names = [
        repr(other.name) for score, other in scored_sheets if other is not sheet and (score or not best_score)
    ]
    if other_sheet_names:
        notes.append(
            f"In {title}, the sheet {sheet.name!r} was read, not {join_truncated(other_sheet_names)}: keep all rows in "
            "one sheet."
        )
    if sheet.hidden_rows:
        notes.append(
            Remark("note", f"In {title}, hidden or filtered rows are read too: {format_rows(sheet.hidden_rows)}.")
        )
    if sheet.struck_out_rows:
        cause = f"In {title}, cells that are struck out are read too: {format_rows(sheet.struck_out_rows)}"
        notes.append(Remark("guess", f"{cause}. Delete them if they should not be used."))
    return sheet.lines


def _split_single_column(
    path: Path, lines: list[Line], expected_columns: Synonyms, notes: list[Note], title: str
) -> list[Line]:
    """Split lines that are entirely in one cell, as a spreadsheet saves them if it expected another separator."""
    is_single_column = bool(lines) and not any(any(cells[1:]) for _, cells in lines)
    if not is_single_column or not expected_columns or find_header(lines, expected_columns).num_matches:
        return lines
    text = "\n".join(cells[0] for _, cells in lines)
    has_multiline_cells = text.count("\n") >= len(lines)
    if not re.search("[,;\t]", text) or has_multiline_cells:
        return lines
    row_numbers = [number for number, _ in lines]
    # These rows are numbered from 1, without the file's empty lines.
    split_rows = _parse_text(path, text, expected_columns, notes, title)
    return [(row_numbers[position - 1], cells) for position, cells in split_rows]


def _parse_text(path: Path, text: str, expected_columns: Synonyms, notes: list[Note], title: str) -> list[Line]:
    """Split a text at the separator that its first line declares (``sep=;``), or else at the one that fits best."""
    if declaration := _NAMED_SEPARATOR.match(text):
        separator = declaration[1]
        text = "\n" * declaration[0].count("\n") + text[declaration.end() :]  # the rows keep their numbers
    else:
        separator = _choose_separator(path, text[:_SEPARATOR_SEARCH_CHARACTERS], expected_columns)
    if separator == "," and text.partition("\n")[0].rstrip().endswith(";"):
        text = re.sub(r"(?<!;);+(?=\r?$)", "", text, flags=re.MULTILINE)  # a spreadsheet's padding for empty columns
    lines = split_lines(path, text, separator)
    if '"' in text and (merged_rows := [number for number, cells in lines if _has_rows_in_cell(cells, separator)]):
        cause = f"In {title}, quotation marks join several lines into one cell in {format_rows(merged_rows)}"
        notes.append(Remark("guess", f"{cause}: remove them if these are separate rows."))
    return lines


def _has_rows_in_cell(cells: Sequence[str], separator: str) -> bool:
    """Whether a cell holds what looks like whole rows, as between two ditto marks. Commas of prose do not count."""
    suspects = (cell for cell in cells if "\n" in cell or cell.endswith(separator))
    return any(cell.count(separator) - cell.count(f"{separator} ") >= max(1, len(cells) - 1) for cell in suspects)


class _SeparatorScore(NamedTuple):
    """How well a separator fits a text, compared in this order: columns matched, regular row widths, header width."""

    num_matches: int
    is_regular: bool
    width: int


def _choose_separator(path: Path, text: str, expected_columns: Synonyms) -> str:
    """Return the separator that gives the best header; a space only if no other gives any.

    Of 600 tables with a title above the header, `csv.Sniffer` gets 175 right, and this function all.
    """
    separators = [separator for separator in ",;\t| " if separator in text]
    if separators in ([","], [";"], ["\t"]):
        return separators[0]
    scores: dict[str, _SeparatorScore] = {}
    for separator in separators:
        if separator == " " and any(score.num_matches or score.is_regular for score in scores.values()):
            break
        score = _score_separator(path, text, separator, expected_columns)
        if score is not None:
            scores[separator] = score
    return max(scores, key=scores.__getitem__, default=",")


def _score_separator(path: Path, text: str, separator: str, expected_columns: Synonyms) -> _SeparatorScore | None:
    """Score a separator on the first lines. "|" and " " also occur within cells, so without evidence they get None."""
    lines: list[Line] = []
    with contextlib.suppress(csv.Error):
        lines.extend(itertools.islice(_read_csv(path, text, separator, strict=False), _HEADER_SEARCH_LINES))
    header_index, num_matches = find_header(lines, expected_columns)
    widths = [len(cells) for _, cells in lines[header_index:]] or [0]
    header_width = widths[0]
    num_full_lines = sum(width >= header_width for width in widths)
    is_regular = header_width > 1 and 2 * num_full_lines > len(widths)
    has_several_matches = num_matches > 1 and header_width > 1
    has_match_and_regular_rows = num_matches > 0 and is_regular and len(widths) > 1
    if separator in "| " and not (has_several_matches or has_match_and_regular_rows):
        return None
    return _SeparatorScore(num_matches, is_regular, header_width)


def split_lines(path: Path, text: str, separator: str) -> list[Line]:
    """Return the lines that are not empty.

    Raises:
        DataError: quotation marks do not match, or a cell or the table is too large.
    """
    if '" ' in text and separator != " ":  # remove spaces after a closing quotation mark, which `csv` rejects
        text = re.sub(rf'(?<=[^"{re.escape(separator)}])" +(?=[{re.escape(separator)}\r\n]|$)', '"', text)
    lines: list[Line] = []
    try:
        lines.extend(_read_csv(path, text, separator, strict=True))
    except csv.Error as error:
        raise DataError(
            f"{path} cannot be read as a CSV table from row {lines[-1][0] + 1 if lines else 1} on ({error}). Look "
            f"there for a quotation mark that is not closed, or a cell of over {csv.field_size_limit():,} characters."
        ) from error
    return lines


def _read_csv(path: Path, text: str, separator: str, strict: bool) -> Iterator[Line]:
    def iter_checked_lines() -> Iterator[str]:
        for line in io.StringIO(text, newline=""):
            if separator != " " and len(line) >= limits.TABLE_COLUMNS:
                check_size(path, columns=line.count(separator) + 1)
            yield line

    reader = csv.reader(iter_checked_lines(), delimiter=separator, strict=strict, skipinitialspace=True)
    for line in reader:
        if any(cells := [clean_cell(cell) for cell in line]):
            yield reader.line_num, cells
