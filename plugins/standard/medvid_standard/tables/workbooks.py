"""Reader of Excel workbooks (Office Open XML), which converts every cell to text.

A workbook is a zip archive of XML files, called *parts*: one for each sheet, one for the texts that cells share, and
one for styles. A cell's style matters to its value: 44197 with a date format is ``2021-01-01``, and 0.55 with a
percentage format is ``55%``. A row of a sheet looks like this::

    <row r="2">
      <c r="A2" t="s"><v>7</v></c>                  type "s": the shared text number 7
      <c r="B2" s="3"><f>C2/D2</f><v>0.55</v></c>   a formula and its result, in style number 3
    </row>

In ElementTree's paths, ``{*}`` matches any XML namespace.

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

_LOCAL_FORMATS = dict.fromkeys((*range(27, 37), *range(50, 59), *range(71, 82)), "yyyy-mm-dd") | {79: "[h]:mm:ss"}
"""Built-in dates and times of East Asian and Thai Excel, which files name only by number (ECMA-376, 18.8.30)."""

_RowTexts = dict[int, str]
"""Column number → text, for the cells of a row that are not empty."""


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
        self._root = self._parse_part("xl/workbook.xml")

        # Links such as <Relationship Id="rId1" Type="http://…/styles" Target="styles.xml"/> lead to the other parts.
        links = self._parse_part("xl/_rels/workbook.xml.rels")
        self._part_by_link_id = {link.get("Id"): _resolve_part_name(link.attrib["Target"]) for link in links}
        part_by_type = {
            posixpath.basename(link.attrib["Type"]): self._part_by_link_id[link.get("Id")] for link in links
        }
        existing_parts = {kind: part for kind, part in part_by_type.items() if part in archive.namelist()}

        self._shared_strings: list[str] = []
        if "sharedStrings" in existing_parts:
            items = self._iter_elements(existing_parts["sharedStrings"], "si")
            self._shared_strings = [_read_string(item) for item in items]
        self._styles: dict[str, _Style] = {}
        if "styles" in existing_parts:
            self._styles = _read_styles(self._parse_part(existing_parts["styles"]))

        self._epoch = MAC_EPOCH if self._has_flag("workbookPr", "date1904") else WINDOWS_EPOCH
        self._needs_recalculation = self._has_flag("calcPr", "fullCalcOnLoad")

    def _parse_part(self, part: str) -> Element:
        return parse(self._archive.open(part)).getroot()  # in chunks: the declared size may be false

    def _has_flag(self, tag: str, attribute: str) -> bool:
        return any(element.get(attribute) in _TRUE for element in self._root.iterfind(f"{{*}}{tag}"))

    def _iter_elements(self, part: str, *tags: str) -> Iterator[Element]:
        """Yield the elements with these tags, without holding the whole part in memory."""
        with self._archive.open(part) as source:
            for _, element in iterparse(source):
                if _get_plain_tag(element) in tags:
                    yield element
                    element.clear()

    def iter_sheets(self) -> Iterator[Sheet]:
        """Yield the visible sheets."""
        for sheet in self._root.iterfind("{*}sheets/{*}sheet"):
            link_id = next((value for name, value in sheet.items() if name.endswith("}id")), "")  # the attribute r:id
            if sheet.get("state", "visible") == "visible" and link_id in self._part_by_link_id:
                yield self._read_sheet(sheet.get("name", ""), self._part_by_link_id[link_id])

    def _read_sheet(self, name: str, part: str) -> Sheet:
        """Read the cells that exist, whatever size the sheet claims."""
        rows: dict[int, _RowTexts] = {}
        hidden_rows = []
        struck_out_rows = []
        merged_ranges = []
        row_number = 0
        for element in self._iter_elements(part, "row", "mergeCell"):
            if "ref" in element.attrib:  # <mergeCell ref="A2:A5"/>
                merged_ranges.append(range_boundaries(element.attrib["ref"]))
                continue
            check_size(self._path, rows=len(rows), columns=len(element))
            row_number = int(element.get("r", row_number + 1))
            cells, is_struck = self._read_row(element)
            if not cells:
                continue
            rows[row_number] = cells
            if element.get("hidden") in _TRUE:
                hidden_rows.append(row_number)
            if is_struck:
                struck_out_rows.append(row_number)
        _fill_merged_cells(rows, merged_ranges)
        return Sheet(name, self._align_columns(rows), hidden_rows, struck_out_rows)

    def _align_columns(self, rows: dict[int, _RowTexts]) -> list[Line]:
        """Return lines of equal length, without the columns that are entirely empty."""
        columns = sorted({column for row in rows.values() for column in row})
        num_filled_cells = sum(map(len, rows.values()))
        if len(columns) * len(rows) > max(_ALWAYS_ALLOWED_SIZE, _MAX_EXPANSION * num_filled_cells):
            raise DataError(f"{self._path} has a few cells spread over {len(columns):,} columns. Keep only the table.")
        return [(number, [rows[number].get(column, "") for column in columns]) for number in sorted(rows)]

    def _read_row(self, row: Element) -> tuple[_RowTexts, bool]:
        """Return the texts of a row by column, and whether any is struck out."""
        cells = {}
        column = 0
        is_struck = False
        default_style = _Style()
        for cell in row:
            letters = cell.get("r", "").rstrip("0123456789")  # "B" of "B2"; without it, cells follow one another
            column = column_index_from_string(letters) if letters else column + 1
            style = self._styles.get(cell.get("s", "0"), default_style)
            has_content = len(cell) > 0
            text = self._read_cell(cell, style) if has_content else ""
            if text:
                cells[column] = text
                is_struck |= style.is_struck_out
        return cells, is_struck

    def _read_cell(self, cell: Element, style: _Style) -> str:
        """Return the text of a cell, which has an inline string ``<is>``, or a value ``<v>`` and a formula ``<f>``."""
        children = {_get_plain_tag(child): child for child in cell}
        if "is" in children:
            return _read_string(children["is"])
        cell_type = cell.get("t", "n")
        value = (children["v"].text or "") if "v" in children else ""
        if "f" in children:
            lacks_result = not value and cell_type != "str"  # only a text result may be empty
            # XlsxWriter stores 0 for every result, and sets the flag for a recalculation.
            has_dummy_result = self._needs_recalculation and value == "0"
            if lacks_result or has_dummy_result:
                return UNCALCULATED
        if not value:
            return ""
        match cell_type:
            case "n":
                return self._format_numeric_cell(value, style)
            case "s":
                return self._shared_strings[int(value)]
            case "b":
                return "TRUE" if value in _TRUE else "FALSE"
            case "d":
                return _format_date_time(from_ISO8601(value))
            case _:  # the text result of a formula, or an error
                return clean_cell(unescape(value))

    def _format_numeric_cell(self, value: str, style: _Style) -> str:
        """Return a number, or the date or duration that it stands for in its style."""
        if not style.is_date:
            return _format_number(float(value), style.number_format)
        try:
            return _format_date_time(from_excel(float(value), self._epoch, style.is_duration))
        except OverflowError, ValueError:
            return "#####"  # as the sheet shows a date outside the calendar


def _resolve_part_name(target: str) -> str:
    """Return ``xl/styles.xml``, the name in the archive, for a link to ``styles.xml`` or ``/xl/styles.xml``."""
    return posixpath.normpath(posixpath.join("/xl", target)).removeprefix("/")


def _get_plain_tag(element: Element) -> str:
    """Return ``row`` for the tag ``{namespace}row``."""
    return element.tag.rpartition("}")[2]


def _fill_merged_cells(rows: dict[int, _RowTexts], merged_ranges: list[tuple[int, int, int, int]]) -> None:
    """Repeat the text of each merged cell in the leftmost column of all its rows, in place."""
    row_numbers = sorted(rows)
    for left, top, _, bottom in merged_ranges:
        if text := rows.get(top, {}).get(left, ""):
            below_top = bisect.bisect(row_numbers, top)
            below_bottom = bisect.bisect(row_numbers, bottom)
            for number in row_numbers[below_top:below_bottom]:
                rows[number][left] = text


def _read_string(item: Element) -> str:
    """Return the text of a string: its ``<t>``, and those in its formatted runs ``<r>``, but no phonetic guides."""
    runs = (*item.iterfind("{*}t"), *item.iterfind("{*}r/{*}t"))
    return clean_cell(unescape("".join(run.text or "" for run in runs)))


def _read_styles(root: Element) -> dict[str, _Style]:
    """Return the cell styles by their index, which is the ``s`` attribute of cells."""
    # Styles (<xf>) refer to number formats by id, and to fonts by position.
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
        without_literals = re.sub(r'"[^"]*"|\\.', "", number_format)  # drops "text" and \x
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
        is_zero_padded = set(number_format) == {"0"}  # the format 0000 shows 7 as 0007
        return str(int(value)).zfill(len(number_format) if is_zero_padded else 0)
    return f"{value:.15g}"


def _format_date_time(value: datetime.date | datetime.time | datetime.timedelta) -> str:
    if isinstance(value, datetime.timedelta):
        minutes, seconds = divmod(value.total_seconds(), 60)
        return f"{minutes // 60:02.0f}:{minutes % 60:02.0f}:{seconds:06.3f}".removesuffix(".000")
    return str(value).removesuffix(" 00:00:00")
