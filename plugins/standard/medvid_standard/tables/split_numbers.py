"""Detect numbers that a decimal comma has split into two cells of a comma-separated file.

For example::

    video,ef,comment
    a.avi,55,5

This reads as 55 with the comment "5", but means 55.5. So an integer is suspect if digits follow it in a column of text,
or in a row that has a cell too many.
"""

import re
from collections.abc import Sequence
from pathlib import Path

from medvid_standard.tables.headers import column_key
from medvid_standard.tables.text import Line

_INTEGER = re.compile(r"-?[0-9]+")
_DECIMALS = re.compile(r"[0-9]{1,4}")
_COMMENT_COLUMN_KEY = re.compile(r"(comment|note|remark)s?|kommentar|bemerkung(en)?|commentaires?")


def find_split_numbers(path: Path, header: Sequence[str], body: Sequence[Line], column_index: int) -> list[int]:
    """Return the numbers of the rows in which a decimal comma seems to split the number of a column."""
    next_index = column_index + 1
    cells_by_row = {number: cells for number, cells in body if next_index < len(cells) and cells[next_index]}
    split_rows = [
        row
        for row, cells in cells_by_row.items()
        if _INTEGER.fullmatch(cells[column_index]) and _DECIMALS.fullmatch(cells[next_index])
    ]
    if not split_rows or next_index >= len(header):
        return []
    other_next_cells = [cells_by_row[row][next_index] for row in cells_by_row.keys() - split_rows]
    next_column_name = header[next_index]
    if not _is_text_column(next_column_name, other_next_cells, len(split_rows), num_rows=len(body)):
        do_most_rows_fit = 2 * sum(len(cells) == len(header) for _, cells in body) > len(body)
        split_rows = [row for row in split_rows if do_most_rows_fit and len(cells_by_row[row]) > len(header)]
    if not split_rows:
        return []
    first_number = ",".join(cells_by_row[split_rows[0]][column_index : next_index + 1])
    is_comma_separated = first_number.encode() in path.read_bytes()
    return split_rows if is_comma_separated else []


def _is_text_column(name: str, other_cells: Sequence[str], num_digit_cells: int, num_rows: int) -> bool:
    """Return whether a column holds words or comments, apart from ``num_digit_cells`` cells that look like decimals."""
    holds_words = (
        len(other_cells) > 2 * num_digit_cells
        and all(text[0].isalpha() for text in other_cells)
        and max(map(len, other_cells)) > 4
    )
    if holds_words:
        return True
    if key := column_key(name):
        return bool(_COMMENT_COLUMN_KEY.fullmatch(key))
    return 2 * num_digit_cells <= num_rows  # an unnamed column holds comments, unless most of its rows have such digits
