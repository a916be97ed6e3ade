"""Read the user's table of labels, and index its rows by join key. Errors name rows and columns, never an id.

A *join key* says which DICOM files a row belongs to. It is the values of one or more columns, such as the accession
number, or the patient and the date. Ids and dates are kept only as keyed hashes::

    MRN    StudyDate    label       join key                        loose key
    0123   2020-12-31   severe      hashes of 0123 and 2020-12-31   hashes of 123 and 2020-12-31

Spreadsheets strip leading zeros, so every key also has a *loose* form, which ignores case and leading zeros.
``label_matching.py`` matches both forms with the files.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from medvid_clinic.collect.label_columns import (
    JOIN_COLUMN_NAMES,
    find_join_columns,
    read_header,
    read_ids,
    read_values,
    select_label_columns,
)
from medvid_clinic.collect.records import hash_join_key
from medvid_core.errors import DataError, shell_quote
from medvid_core.remarks import Note
from medvid_standard.tables import (
    ParsedTable,
    column_key,
    id_key,
    open_table,
    parse_date_candidates,
)

LOOSE_KINDS = ("accession", "patient")
"""The kinds of id whose loose form ignores case and leading zeros."""

_NUM_ROWS_PROBED_FOR_DATES = 20

JoinKey = tuple[str, ...]
"""A join key: one value for each kind in `LabelTable.join_columns`, in that order."""
Cells = dict[str, str]
"""The cells of one row, by the name of their column in the manifest."""


class LabelRow(NamedTuple):
    """A row of the table, with its number for messages."""

    number: int
    cells: Cells


@dataclass(frozen=True)
class LabelTable:
    """A table of labels.

    Attributes:
        path: the path of the file.
        join_columns: kind of join key → the column that holds it.
        label_columns: column of the manifest → column of the table.
        unused_columns: the columns that are neither join keys nor labels.
        rows: join key, with hashed ids → the row number and cells of each row with that key.
        loose_keys: join key → the same key, ignoring case and leading zeros.
        has_leading_zeros: whether any id begins with a zero, which shows that no spreadsheet has stripped them.
        notes: messages for the user about the table.
    """

    path: Path
    join_columns: dict[str, str]
    label_columns: dict[str, str]
    unused_columns: list[str]
    rows: dict[JoinKey, list[LabelRow]]
    loose_keys: dict[JoinKey, JoinKey] = field(default_factory=dict)
    has_leading_zeros: bool = False
    notes: list[Note] = field(default_factory=list)


def read_labels(table: Path, on: Sequence[str] = (), columns: Sequence[str] = ()) -> LabelTable:
    """Read a table with a row per study, patient or file.

    Args:
        table: a table in any format that `open_table` reads.
        on: the arguments of ``--on``, ``KIND`` or ``KIND=COLUMN``; default: the best kind that has a column.
        columns: the arguments of ``--columns``, ``COLUMN`` or ``NAME=COLUMN``; default: only known labels and
            measurements, since other columns may hold patients' names.

    Raises:
        DataError: a column is missing or a cell is unreadable.
        ConfigError: an argument is invalid.
    """
    # The table is opened twice: first for its header, from which the columns are chosen, and then for their cells.
    header = read_header(table, on)
    if not (join_columns := find_join_columns(header, on)):
        raise DataError(
            f"{table} has no column for {' and '.join(on) or 'StudyInstanceUID, AccessionNumber, PatientID or file'}. "
            f"Say which column names the study, as in --on accession=COLUMN; kinds: {', '.join(JOIN_COLUMN_NAMES)}."
        )
    label_columns = select_label_columns(table, header, columns)
    used_columns = (*join_columns.values(), *label_columns.values())
    contents = open_table(table, used_columns)
    ids_by_kind = {kind: read_ids(kind, contents.column(column)) for kind, column in join_columns.items()}
    values_by_name = {name: read_values(name, contents.column(column)) for name, column in label_columns.items()}

    rows = defaultdict(list)
    loose_keys = {}
    for row_number, _ in contents.rows:
        row_ids = {kind: ids.get(row_number, "") for kind, ids in ids_by_kind.items()}
        key, loose_key = _build_row_keys(row_ids)
        loose_keys[key] = loose_key
        cells = {name: values.get(row_number, "") for name, values in values_by_name.items()}
        rows[key].append(LabelRow(row_number, cells))

    id_texts = (text for kind in LOOSE_KINDS for text in ids_by_kind.get(kind, {}).values())
    has_leading_zeros = any(re.fullmatch(r"0\d+", text) for text in id_texts)
    unused_columns = [name for name in header if name not in used_columns]
    notes = list(contents.notes)
    if list(join_columns) == ["patient"]:
        notes.extend(_warn_of_ignored_dates(contents, unused_columns))
    return LabelTable(
        path=table,
        join_columns=join_columns,
        label_columns=label_columns,
        unused_columns=unused_columns,
        rows=dict(rows),
        loose_keys=loose_keys,
        has_leading_zeros=has_leading_zeros,
        notes=notes,
    )


def _build_row_keys(id_by_kind: Mapping[str, str]) -> tuple[JoinKey, JoinKey]:
    """Return the exact join key of a row, and its loose key, which ignores case and leading zeros."""
    loose_id_by_kind = {kind: id_key(text) if kind in LOOSE_KINDS else text for kind, text in id_by_kind.items()}
    exact_key = tuple(_hash_if_identifying(kind, text) for kind, text in id_by_kind.items())
    loose_key = tuple(_hash_if_identifying(kind, text) for kind, text in loose_id_by_kind.items())
    return exact_key, loose_key


def _hash_if_identifying(kind: str, text: str) -> str:
    return hash_join_key(text) if text and kind not in ("file", "study") else text


def _warn_of_ignored_dates(table: ParsedTable, unused_columns: Sequence[str]) -> list[str]:
    """Return a note if rows are joined on the patient alone although a column may hold the day of the study."""
    for name in unused_columns:
        cells = [row[name] for _, row in table.rows[:_NUM_ROWS_PROBED_FOR_DATES] if row.get(name)]
        has_date_name = re.search("date|datum", column_key(name))
        is_date_column = has_date_name or (cells and all(map(parse_date_candidates, cells)))
        is_birth_date = re.search("birth|born|dob|geb|naiss", column_key(name))  # also in German and French
        if is_date_column and not is_birth_date:
            return [
                f"Dates were not compared: a row labels every study of its patient, whatever its date. If {name} is "
                f"the day of the study, add --on patient {shell_quote(f'date={name}')} to the command."
            ]
    return []
