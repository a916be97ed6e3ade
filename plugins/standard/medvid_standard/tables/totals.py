"""Recognise the lines of a hand-made table that hold no data.

| kind | first cell | where it is recognised |
| --- | --- | --- |
| comment | ``# checked`` | anywhere |
| total | ``Total``, ``Summe`` | anywhere |
| summary | ``Mean``, ``n = 12`` | at the end, below all data |
| footnote | ``* measured twice`` | at the end, below all data |

A line that names an existing file is data, whatever it looks like.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid_standard.tables.text import Line

_TOTAL = re.compile(r"(grand |sub-?)?totals?|summe|gesamt\w*|insgesamt|totale?|totaal|合计|合計", re.IGNORECASE)
_SUMMARY = re.compile(r"sum|mean|average|avg|median|sd|std|min|max|count|mittelwert|anzahl|n ?= ?\d+", re.IGNORECASE)
_FOOTNOTE = re.compile(r"[#*†‡]|(notes?|source|legend|quelle|hinweis)\b|\(?\d+ (rows?|records?)|\S+\s+\S+\s+\S", re.I)
_FILE_SUFFIX = re.compile(r"\.[A-Za-z]\w{1,4}$")


def find_non_data_lines(body: Sequence[Line], num_columns: int, folder: Path) -> set[int]:
    """Return the indices in ``body`` of comments, totals, summaries and footnotes.

    Args:
        body: the lines below the header; none is empty.
        num_columns: the number of named columns.
        folder: the table's folder, in which the files that it names are looked for.
    """
    indices = set()
    is_at_end = True  # until the last line of data is reached, from below
    for index in reversed(range(len(body))):
        number, cells = body[index]
        follows_blank_line = index > 0 and number > body[index - 1][0] + 1  # empty lines leave a gap in the numbers
        line = _BodyLine(cells, num_columns, follows_blank_line)
        looks_like_non_data = _is_footer(line) if is_at_end else _is_comment_or_subtotal(line)
        if looks_like_non_data and not _names_a_file(line, folder):
            indices.add(index)
        else:
            is_at_end = False
    return indices


@dataclass
class _BodyLine:
    """A line below the header of a table that has ``num_columns`` columns."""

    cells: Sequence[str]
    num_columns: int
    follows_blank_line: bool

    @property
    def first_cell(self) -> str:
        """The first cell that is not empty."""
        return next(filter(None, self.cells))

    @property
    def label(self) -> str:
        """The first cell without a colon: ``Total`` for ``Total:``."""
        return self.first_cell.rstrip(": ")

    @property
    def num_filled_cells(self) -> int:
        return sum(map(bool, self.cells))

    @property
    def is_short(self) -> bool:
        return self.num_filled_cells < self.num_columns


def _is_footer(line: _BodyLine) -> bool:
    """Whether a line below all data is a total, a summary, a comment or a footnote."""
    if _TOTAL.fullmatch(line.label):
        return True
    if _SUMMARY.fullmatch(line.label):
        return line.is_short or line.follows_blank_line
    return _is_comment(line) or _is_footnote(line)


def _is_comment_or_subtotal(line: _BodyLine) -> bool:
    """Whether a line among the data is a comment, or a total that is set apart by its length or by a blank line."""
    if _TOTAL.fullmatch(line.label):
        return line.is_short or line.follows_blank_line
    return _is_comment(line)


def _is_comment(line: _BodyLine) -> bool:
    return line.first_cell.startswith("# ")


def _is_footnote(line: _BodyLine) -> bool:
    """Whether a line is prose that is set apart from the data: ``Source: registry``, but not ``my first clip.avi``."""
    is_prose = _FOOTNOTE.match(line.first_cell) and not _FILE_SUFFIX.search(line.first_cell)
    if not is_prose:
        return False
    fills_only_first_column = line.num_filled_cells == 1 and bool(line.cells[0])
    if line.follows_blank_line:
        return fills_only_first_column or line.is_short
    return fills_only_first_column and line.num_columns > 1


def _names_a_file(line: _BodyLine, folder: Path) -> bool:
    possible_paths = {line.first_cell, *(cell for cell in line.cells if any(map(str.isalpha, cell)))}
    return any(os.path.exists(folder / path) for path in possible_paths)
