"""Drop the rows of a manifest that repeat an earlier row, and report rows of one file that disagree.

```text
file,case_id,label
a.mp4,a1,benign
a.mp4,a1,benign       a repeat: it is dropped. With another label, it would be an error.
a.mp4,a2,malignant    another case of the same file: it is kept, with a warning about its label.
```

``table.found`` maps each recognised column to its header in the file. Warnings are added to ``table.notes``.
"""

import os
from collections.abc import Sequence
from typing import NamedTuple

from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Remark
from medvid_standard.tables import ParsedTable
from medvid_standard.tables.columns import format_rows


class _Row(NamedTuple):
    number: int
    cells: dict[str, str]


def drop_duplicate_rows(table: ParsedTable, checked_columns: Sequence[str]) -> list[tuple[int, dict[str, str]]]:
    """Return the first row of each case, which is a file with a case id. Rows without a file are left out.

    Different cases of one file get a warning if they differ in one of the ``checked_columns``.
    """
    first_row_by_case: dict[tuple[str, str], _Row] = {}
    first_row_by_file: dict[str, _Row] = {}
    repeated_rows = []
    contradictions = []
    for row in (_Row(number, cells) for number, cells in table.rows if cells["file"]):
        file = os.path.normpath(row.cells["file"])
        case = (file, row.cells.get("case_id", ""))
        if case in first_row_by_case:
            _require_same_cells(table, first_row_by_case[case], row)
            repeated_rows.append(row.number)
            continue
        first_row_by_case[case] = row
        first_of_file = first_row_by_file.setdefault(file, row)
        if differing := [name for name in checked_columns if _contradict(first_of_file, row, name)]:
            contradictions.append(f"rows {first_of_file.number} and {row.number} ({table.found[differing[0]]})")

    if repeated_rows:
        text = f"In {table.path.name}, repeats of earlier rows are excluded: {format_rows(repeated_rows)}."
        table.notes.append(Remark("note", text))
    if contradictions:
        table.notes.append(
            f"In {table.path.name}, the same file has different values in {join_truncated(contradictions)}."
        )
    return list(first_row_by_case.values())


def _require_same_cells(table: ParsedTable, first: _Row, repeat: _Row) -> None:
    """Raise `DataError` if two rows of one case differ in a recognised column."""
    differing = [name for name in table.found if name != "file" and first.cells.get(name) != repeat.cells.get(name)]
    if differing:
        headers = [table.found[name] for name in differing]
        raise DataError(
            f"{table.path}: rows {first.number} and {repeat.number} name the same file but differ in "
            f"{join_truncated(headers)}. Remove one, or give each a case_id if both are meant."
        )


def _contradict(first: _Row, second: _Row, column: str) -> bool:
    """Return whether both rows fill a column, with different texts."""
    first_text = first.cells.get(column)
    second_text = second.cells.get(column)
    return bool(first_text and second_text) and first_text != second_text
