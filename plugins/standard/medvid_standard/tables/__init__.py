"""A tolerant reader of hand-made tables: CSV, TSV, text and Excel workbooks.

`open_table` finds the header and returns the rows with their row numbers. A `TableColumn` parses cells as numbers,
dates, times or names, using the whole column to resolve ambiguity. What remains ambiguous raises an error; what is
skipped is recorded in ``notes``::

    table = open_table(path, {"frame": ("frame number",), "x": ()}, optional=("label",))
    x = table.column("x").numbers()  # row number → value, without the unknown ones
    index = replace(index, notes=(*index.notes, *table.notes))

Headers may have any case and spacing. Titles and totals are skipped, and decimal commas are read. ``null`` and
``#DIV/0!`` are unknown, like ``NA``, unless they name a class. Ranges such as ``55-60``, codes such as ``999``, and
rows that are struck out or marked in a column ``exclude`` are refused.
"""

from medvid.measuring.names import id_key
from medvid_standard.tables.columns import TableColumn, format_rows
from medvid_standard.tables.dates import parse_date_candidates
from medvid_standard.tables.headers import HeaderIndex, column_key
from medvid_standard.tables.lines import read_lines
from medvid_standard.tables.numbers import strip_decimal_zeros
from medvid_standard.tables.ranges import read_measurements
from medvid_standard.tables.rows import UNKNOWN
from medvid_standard.tables.table import SUFFIXES, ParsedTable, is_table, open_table
from medvid_standard.tables.text import read_label_file

__all__ = [
    "SUFFIXES",
    "UNKNOWN",
    "HeaderIndex",
    "ParsedTable",
    "TableColumn",
    "column_key",
    "format_rows",
    "id_key",
    "is_table",
    "open_table",
    "parse_date_candidates",
    "read_label_file",
    "read_lines",
    "read_measurements",
    "strip_decimal_zeros",
]
