"""Tables as LaTeX that pdflatex compiles, and that fit a page however many rows and columns they have.

A large table is cut into blocks, each a ``tabular`` of some columns and some rows. As many blocks as fit a page form
one float (``table*``), and further floats are captioned as its continuation.
"""

import itertools
import math
import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import replace

from medvid.reports.render.latex_text import PREAMBLE, escape_tex
from medvid.reports.render.tables import TextTable

_PAGE_CHARACTERS = 125
"""The maximum width of a block of columns. Further columns form another block below, which repeats the row labels."""
_PAGE_ROWS = 16
"""The rows, of up to two lines each, that a page holds beside the caption and the notes."""
_CELL_CHARACTERS = 30
_HEADING_CHARACTERS = 12
_COLUMN_GAP_CHARACTERS = 2
_NUMBER_WITH_INTERVAL = re.compile(r"(?P<number>-?\d\S*) (?P<interval>\(\S+ to \S+\))(?P<rest>.*)")


def as_latex(tables: Sequence[TextTable]) -> str:
    """Return tables as floats. Title and lead are the caption, and the text after a table is a note below it."""
    return "\n\n".join([PREAMBLE, *(text for table in tables for text in _format_floats(table))]) + "\n"


def _format_floats(table: TextTable) -> Iterator[str]:
    """Yield a table as one float, or as several if it is too long for a page."""
    row_groups = list(itertools.batched(table.rows, _PAGE_ROWS, strict=False))
    column_groups = _group_columns(table)
    blocks = [_format_block(replace(table, rows=rows), columns) for columns in column_groups for rows in row_groups]
    rows_with_header = len(table.rows) + 1
    blocks_per_page = max(1, _PAGE_ROWS // rows_with_header)
    pages = list(itertools.batched(blocks, blocks_per_page, strict=False))
    for number, page in enumerate(pages, 1):
        caption = f"{table.title}. {table.lead}".strip() if number == 1 else f"{table.title}, continued."
        lines = [r"\begin{table*}", r"\centering", rf"\caption{{{escape_tex(caption)}}}"]
        lines += [r"\smallskip\footnotesize\setlength{\tabcolsep}{4pt}", *page]
        if table.after and number == len(pages):
            lines.append(rf"\raggedright {escape_tex(table.after)}")
        yield "\n".join([*lines, r"\end{table*}"])


def _group_columns(table: TextTable) -> list[list[int]]:
    """Split a wide table into blocks of about equal width, and return the column indices of each.

    Every block begins with the label columns. With one of those, the result may be ``[[0, 1, 2], [0, 3, 4]]``.
    """
    widths = _measure_columns(table)
    # If all columns are labels, only the first is repeated.
    num_labels = table.label_columns if table.label_columns < len(widths) else 1
    right_edges = list(itertools.accumulate(widths[num_labels:]))
    total_width = right_edges[-1]
    available_width = max(_PAGE_CHARACTERS - sum(widths[:num_labels]), _CELL_CHARACTERS)
    num_blocks = math.ceil(total_width / available_width)
    # Divide the total width into equal parts. A column goes to the part in which its right edge lies.
    columns_by_block: dict[int, list[int]] = {}
    for column, right_edge in enumerate(right_edges, start=num_labels):
        block = math.ceil(num_blocks * right_edge / total_width)
        columns_by_block.setdefault(block, []).append(column)
    return [[*range(num_labels), *columns] for columns in columns_by_block.values()]


def _measure_columns(table: TextTable) -> list[int]:
    """Return the width of each column in characters: that of its longest line, after its cells are wrapped."""
    wrapped_rows = [_wrap_header(table), *map(_wrap_row, table.rows)]
    columns = zip(*wrapped_rows, strict=True)
    return [_COLUMN_GAP_CHARACTERS + max(len(line) for cell in column for line in cell) for column in columns]


def _format_block(table: TextTable, columns: Sequence[int]) -> str:
    """Return some columns of a table. They are scaled down if the page is narrower than they are."""
    alignment = "".join("l" if index < table.label_columns else "r" for index in columns)
    lines = [
        r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
        rf"\begin{{tabular}}{{{alignment}}}",
        r"\toprule",
        *_format_row(_wrap_header(table), columns),
        r"\midrule",
        *(line for row in table.rows for line in _format_row(_wrap_row(row), columns)),
        r"\bottomrule",
        r"\end{tabular}}\par\medskip",
    ]
    return "\n".join(lines)


def _format_row(wrapped_cells: Sequence[Sequence[str]], columns: Sequence[int]) -> list[str]:
    """Return some columns of a row as LaTeX rows: one for each line of the tallest cell."""
    lines = itertools.zip_longest(*(wrapped_cells[index] for index in columns), fillvalue="")
    return [" & ".join(map(escape_tex, line)) + r" \\" for line in lines]


def _wrap_header(table: TextTable) -> list[list[str]]:
    return [_wrap_heading(heading) for heading in table.head]


def _wrap_heading(heading: str) -> list[str]:
    """Return the lines of a heading. It always breaks after a comma."""
    phrases = re.split("(?<=,) ", heading)
    return [line for phrase in phrases for line in _wrap(phrase, _HEADING_CHARACTERS)]


def _wrap_row(row: Sequence[str]) -> list[list[str]]:
    return [_wrap_cell(cell) for cell in row]


def _wrap_cell(text: str) -> list[str]:
    """Return the lines of a cell. An interval goes below its number: ``0.9 (0.8 to 1.0)`` gives two lines."""
    if match := _NUMBER_WITH_INTERVAL.fullmatch(text):
        return [match["number"] + match["rest"], match["interval"]]
    return _wrap(text, _CELL_CHARACTERS)


def _wrap(text: str, width: int) -> list[str]:
    """Return at least one line. An arrow stays with the word before it."""
    joined = re.sub(" (?=[↑↓])", "\N{NO-BREAK SPACE}", text)
    return textwrap.wrap(joined, width, break_long_words=False, break_on_hyphens=False) or [""]
