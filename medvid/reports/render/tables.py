"""A table of text cells, and its output as Markdown and plain text."""

import io
from collections.abc import Sequence
from dataclasses import dataclass

import rich.console
import rich.table
import rich.text

from medvid.formatting import UNDEFINED, escape_control_characters
from medvid.reports.render.markdown import escape, markdown_table


@dataclass(frozen=True)
class TextTable:
    """One table, as text.

    Attributes:
        title: its heading.
        head: the names of the columns.
        rows: the cells.
        lead: the introduction above the table.
        after: the footnote below the table.
        label_columns: how many of the first columns hold names; the others hold numbers.
        styles: the CSS class of each row on a page; empty if none has one.
        column_styles: that of each column: ``text`` aligns it to the left, and ``bar`` draws its fractions as bars.
    """

    title: str
    head: Sequence[str]
    rows: Sequence[Sequence[str]]
    lead: str = ""
    after: str = ""
    label_columns: int = 1
    styles: Sequence[str] = ()
    column_styles: Sequence[str] = ()


def as_plain_text(table: TextTable, width: int) -> str:
    """Return the head and the rows in aligned columns, for a terminal of this width. Long names are folded."""
    grid = rich.table.Table(box=None, pad_edge=False)
    for index, heading in enumerate(table.head):
        is_label = index < table.label_columns
        grid.add_column(
            _as_cell(heading), justify="left" if is_label else "right", no_wrap=not is_label, overflow="fold"
        )
    for row in table.rows:
        grid.add_row(*map(_as_cell, row))
    text = io.StringIO()
    rich.console.Console(file=text, width=width, color_system=None, force_jupyter=False).print(grid)
    return "\n".join(line.rstrip() for line in text.getvalue().splitlines())


def _as_cell(text: str) -> rich.text.Text:
    return rich.text.Text("-" if text == UNDEFINED else escape_control_characters(text))


def as_markdown(heading: str, notes: Sequence[str], tables: Sequence[TextTable]) -> str:
    """Return tables under a heading, with notes above them, as Markdown."""
    blocks = [f"# {escape(heading)}", *(f"> {escape(note)}" for note in notes)]
    for table in tables:
        body = markdown_table(table.head, table.rows, numbers=True)
        blocks += [f"## {escape(table.title)}", escape(table.lead), body, escape(table.after)]
    return "\n\n".join(block for block in blocks if block) + "\n"
