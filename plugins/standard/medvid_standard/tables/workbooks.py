"""Reader of Excel workbooks (Office Open XML), which converts every cell to text.

A workbook is a zip archive of XML files, called *parts*: one for each sheet, one for the texts that cells share, and
one for styles. A cell's style matters to its value: 44197 with a date format is ``2021-01-01``, and 0.55 with a
percentage format is ``55%``.

The sheets are parsed here. openpyxl's streaming reader omits merged cells and hidden rows, its other reader builds
every cell that a sheet claims, and both fail on Strict Open XML and on the loose styles that instruments write.
"""

import bisect
import datetime
import io
import posixpath
import re
import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree.ElementTree import Element, ParseError, iterparse, parse

from openpyxl.styles.numbers import BUILTIN_FORMATS, is_date_format, is_timedelta_format
from openpyxl.utils import column_index_from_string, range_boundaries
from openpyxl.utils.datetime import MAC_EPOCH, WINDOWS_EPOCH, from_excel, from_ISO8601
from openpyxl.utils.escape import unescape

from medvid_core.errors import DataError, raise_if_unavailable
from medvid_standard import limits
from medvid_standard.tables.text import Line, check_size, clean_cell

UNCALCULATED = "=(formula)"
"""The placeholder for a formula whose result the file does not hold."""

_ALWAYS_ALLOWED_SIZE = 1 << 24  # sizes up to this, in bytes or cells, are always accepted
_MAX_EXPANSION = 100  # above that, the limit of the compression ratio; that of real tables is about 10
_TRUE = ("1", "true")


@dataclass(frozen=True)
class Sheet:
    """A visible sheet: its name, its lines, and the numbers of the rows that are hidden or have struck-out cells."""

    name: str
    lines: list[Line] = field(default_factory=list)
    hidden_rows: list[int] = field(default_factory=list)
    struck_out_rows: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class _Style:
    """The parts of a cell's style that affect its value; ``number_format`` is without its literal text."""

    number_format: str = ""
    is_date: bool = False
    is_duration: bool = False
    is_struck_out: bool = False


def read_sheets(path: Path, data: bytes) -> list[Sheet]:
    """Return the visible sheets of a workbook.

    Raises:
        DataError: the file is damaged or too large.
    """
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            size = sum(part.file_size for part in archive.infolist())
            limit = min(limits.TABLE_BYTES, max(_ALWAYS_ALLOWED_SIZE, _MAX_EXPANSION * len(data)))
            limits.check_bytes(f"What {path} unpacks to", size, limit, "Save the sheet as CSV.")
            if "xl/workbook.xml" not in archive.namelist():
                raise DataError(f"{path} is not an Excel workbook that medvid reads. Save it as .xlsx or CSV.")
            return list(_Workbook(path, archive).iter_sheets())
    except (zipfile.BadZipFile, zlib.error, ParseError, EOFError, LookupError, RuntimeError, ValueError) as error:
        raise_if_unavailable(error, str(path))
        raise DataError(
            f"{path} is damaged, and cannot be read as an Excel workbook. Open it and save it again, as .xlsx or CSV."
        ) from error


class _Workbook:
    """An open workbook, with the texts and styles that its sheets share."""

    def __init__(self, path: Path, archive: zipfile.ZipFile) -> None:
        self._path = path
        self._archive = archive
        self._root = parse(archive.open("xl/workbook.xml")).getroot()  # in chunks: the declared size may be false
        relationships = parse(archive.open("xl/_rels/workbook.xml.rels")).getroot()
        self._parts = {
            link.get("Id"): posixpath.normpath(posixpath.join("/xl", link.attrib["Target"]))[1:]
            for link in relationships
        }
        part_by_type = {link.attrib["Type"].rpartition("/")[2]: self._parts[link.get("Id")] for link in relationships}
        part_by_type = {kind: part for kind, part in part_by_type.items() if part in archive.namelist()}
        items = self._iter_elements(part_by_type["sharedStrings"], "si") if "sharedStrings" in part_by_type else ()
        self._strings = [_read_string(item) for item in items]
        self._styles: dict[str, _Style] = {}
        if "styles" in part_by_type:
            self._styles = _read_styles(parse(archive.open(part_by_type["styles"])).getroot())
        self._epoch = MAC_EPOCH if self._is_set("workbookPr", "date1904") else WINDOWS_EPOCH
        self._needs_recalculation = self._is_set("calcPr", "fullCalcOnLoad")

    def _is_set(self, tag: str, name: str) -> bool:
        return any(element.get(name) in _TRUE for element in self._root.iterfind(f"{{*}}{tag}"))

    def _iter_elements(self, part: str, *tags: str) -> Iterator[Element]:
        """Yield the elements with these tags, without holding the whole part in memory."""
        with self._archive.open(part) as source:
            for _, element in iterparse(source):
                if element.tag.rpartition("}")[2] in tags:
                    yield element
                    element.clear()

    def iter_sheets(self) -> Iterator[Sheet]:
        """Yield the visible sheets."""
        for sheet in self._root.iterfind("{*}sheets/{*}sheet"):
            link = next((value for name, value in sheet.items() if name.endswith("}id")), "")
            if sheet.get("state", "visible") == "visible" and link in self._parts:
                yield self._read_sheet(sheet.get("name", ""), self._parts[link])

    def _read_sheet(self, name: str, part: str) -> Sheet:
        """Read the cells that exist, whatever size the sheet claims."""
        sheet = Sheet(name)
        row_number = 0
        rows: dict[int, dict[int, str]] = {}
        merged_ranges = []
        for element in self._iter_elements(part, "row", "mergeCell"):
            if "ref" in element.attrib:  # a mergeCell
                merged_ranges.append(range_boundaries(element.attrib["ref"]))
                continue
            check_size(self._path, len(rows), len(element))
            row_number = int(element.get("r", row_number + 1))
            cells, is_struck = self._read_row(element)
            if cells:
                rows[row_number] = cells
                if element.get("hidden") in _TRUE:
                    sheet.hidden_rows.append(row_number)
                if is_struck:
                    sheet.struck_out_rows.append(row_number)
        row_numbers = sorted(rows)
        _fill_merged_cells(rows, merged_ranges)
        columns = sorted({column for row in rows.values() for column in row})
        if len(columns) * len(rows) > max(_ALWAYS_ALLOWED_SIZE, _MAX_EXPANSION * sum(map(len, rows.values()))):
            raise DataError(f"{self._path} has a few cells spread over {len(columns):,} columns. Keep only the table.")
        sheet.lines.extend((number, [rows[number].get(column, "") for column in columns]) for number in row_numbers)
        return sheet

    def _read_row(self, row: Element) -> tuple[dict[int, str], bool]:
        """Return the texts of a row by column, and whether any is struck out."""
        cells = {}
        column = 0
        is_struck = False
        default_style = _Style()
        for cell in row:
            letters = cell.get("r", "").rstrip("0123456789")
            column = column_index_from_string(letters) if letters else column + 1
            style = self._styles.get(cell.get("s", "0"), default_style)
            if len(cell) and (text := self._read_cell(cell, style)):
                cells[column] = text
                is_struck |= style.is_struck_out
        return cells, is_struck

    def _read_cell(self, cell: Element, style: _Style) -> str:
        # v: the value, f: a formula, is: an inline string
        children = {child.tag.rpartition("}")[2]: child for child in cell}
        kind = cell.get("t", "n")  # s: shared string, b: boolean, d: date, n: number
        value = (children["v"].text or "") if "v" in children else ""
        if "is" in children:
            return _read_string(children["is"])
        lacks_result = not value and kind != "str"
        # XlsxWriter stores 0 for every result, and sets the flag for a recalculation.
        has_dummy_result = self._needs_recalculation and value == "0"
        if "f" in children and (lacks_result or has_dummy_result):
            return UNCALCULATED
        if not value:
            return ""
        if kind == "s":
            return self._strings[int(value)]
        if kind == "b":
            return "TRUE" if value in _TRUE else "FALSE"
        if kind == "d":
            return _format_date_time(from_ISO8601(value))
        if kind != "n":
            return clean_cell(unescape(value))
        if not style.is_date:
            return _format_number(float(value), style.number_format)
        try:
            return _format_date_time(from_excel(float(value), self._epoch, style.is_duration))
        except OverflowError, ValueError:
            return "#####"  # as the sheet shows a date outside the calendar


def _fill_merged_cells(rows: dict[int, dict[int, str]], merged_ranges: list[tuple[int, int, int, int]]) -> None:
    """Repeat the text of each merged cell in all of its rows. ``rows`` maps row and column numbers to texts."""
    row_numbers = sorted(rows)
    for left, top, _, bottom in merged_ranges:
        if text := rows.get(top, {}).get(left, ""):
            for number in row_numbers[bisect.bisect(row_numbers, top) : bisect.bisect(row_numbers, bottom)]:
                rows[number][left] = text


def _read_string(item: Element) -> str:
    """Return the text of a string, which may consist of runs; phonetic guides are not part of it."""
    runs = (*item.iterfind("{*}t"), *item.iterfind("{*}r/{*}t"))
    return clean_cell(unescape("".join(run.text or "" for run in runs)))


_LOCAL_FORMATS = dict.fromkeys((*range(27, 37), *range(50, 59), *range(71, 82)), "yyyy-mm-dd") | {79: "[h]:mm:ss"}
"""Built-in dates and times of East Asian and Thai Excel, which files name only by number (ECMA-376, 18.8.30)."""


def _read_styles(root: Element) -> dict[str, _Style]:
    """Return the cell styles by their index, which is the ``s`` attribute of cells."""
    format_by_id = {str(number): format_code for number, format_code in (BUILTIN_FORMATS | _LOCAL_FORMATS).items()}
    format_by_id |= {
        element.get("numFmtId", ""): element.get("formatCode", "") for element in root.iterfind("{*}numFmts/{*}numFmt")
    }
    struck_font_ids = {
        str(number)
        for number, font in enumerate(root.iterfind("{*}fonts/{*}font"))
        if any(strike.get("val", "1") in _TRUE for strike in font.iterfind("{*}strike"))
    }
    styles = {}
    for number, style in enumerate(root.iterfind("{*}cellXfs/{*}xf")):
        number_format = format_by_id.get(style.get("numFmtId", "0"), "")
        without_literals = re.sub(r'"[^"]*"|\\.', "", number_format)
        styles[str(number)] = _Style(
            number_format=without_literals,
            is_date=is_date_format(number_format),
            is_duration=is_timedelta_format(number_format),
            is_struck_out=style.get("fontId") in struck_font_ids,
        )
    return styles


def _format_number(value: float, number_format: str) -> str:
    """Return a number with all its digits; percentages and ids with leading zeros are written as displayed."""
    if "%" in number_format:
        return f"{value * 100:.15g}%"
    if value.is_integer() and abs(value) < 1e15:
        return str(int(value)).zfill(len(number_format) if set(number_format) == {"0"} else 0)
    return f"{value:.15g}"


def _format_date_time(value: datetime.date | datetime.time | datetime.timedelta) -> str:
    if isinstance(value, datetime.timedelta):
        minutes, seconds = divmod(value.total_seconds(), 60)
        return f"{minutes // 60:02.0f}:{minutes % 60:02.0f}:{seconds:06.3f}".removesuffix(".000")
    return str(value).removesuffix(" 00:00:00")
