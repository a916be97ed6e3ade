"""Join the user's table of labels to the files of an export. Errors name rows and columns, never an id.

An *export* is a folder of DICOM files from a hospital's archive. `read_labels` reads the table, and
`join_labels` finds the row or rows of each file. They are matched by a *join key*: the values of one or more columns,
such as the accession number, or the patient and the date. Ids and dates are compared as keyed hashes.

Spreadsheets strip leading zeros, so every key also has a *loose* form, which ignores case and leading zeros:

=========  ===============  =====================================  ===================================
table      export           result                                 if other rows have kept their zeros
=========  ===============  =====================================  ===================================
0123       0123             joined                                 joined
123        0123             joined, with a note                    not joined, with a note
123        0123 and 00123   an error: the row fits two patients    not joined, with a note
=========  ===============  =====================================  ===================================
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from medvid.formatting import counted
from medvid_clinic.collect.label_columns import (
    JOIN_COLUMN_NAMES,
    find_join_columns,
    normalise_path,
    read_header,
    read_ids,
    read_values,
    select_label_columns,
)
from medvid_clinic.collect.records import LOOSE_PREFIX, hash_join_key
from medvid_clinic.collect.studies import ExportFile
from medvid_core.errors import DataError, join_truncated, shell_quote
from medvid_core.remarks import Note
from medvid_standard.tables import (
    ParsedTable,
    column_key,
    format_rows,
    id_key,
    open_table,
    parse_date_candidates,
)

_ID_KINDS = ("accession", "patient")
_NUM_ROWS_PROBED_FOR_DATES = 20

JoinKey = tuple[str, ...]
"""A join key: one value for each kind in `LabelTable.join_columns`, in that order."""
Cells = dict[str, str]
"""The cells of one row, by the name of their column in the manifest."""


class _Row(NamedTuple):
    """A row of the table, with its number for messages."""

    number: int
    cells: Cells


class _FileKeys(NamedTuple):
    """What identifies a file of the export: its exact join key, its loose key, and the pseudonym of its patient."""

    exact: JoinKey
    loose: JoinKey
    patient: str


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
    rows: dict[JoinKey, list[_Row]]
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
        rows[key].append(_Row(row_number, cells))

    id_texts = (text for kind in _ID_KINDS for text in ids_by_kind.get(kind, {}).values())
    has_leading_zeros = any(re.fullmatch(r"0\d+", text) for text in id_texts)
    unused_columns = [name for name in header if name not in used_columns]
    notes = list(contents.notes)
    if list(join_columns) == ["patient"]:
        notes.extend(_warn_of_ignored_dates(contents, unused_columns))
    return LabelTable(
        table, join_columns, label_columns, unused_columns, dict(rows), loose_keys, has_leading_zeros, notes
    )


def _build_row_keys(id_by_kind: Mapping[str, str]) -> tuple[JoinKey, JoinKey]:
    """Return the exact join key of a row, and its loose key, which ignores case and leading zeros."""
    loose_id_by_kind = {kind: id_key(text) if kind in _ID_KINDS else text for kind, text in id_by_kind.items()}
    exact_key = tuple(_hash_if_identifying(kind, text) for kind, text in id_by_kind.items())
    loose_key = tuple(_hash_if_identifying(kind, text) for kind, text in loose_id_by_kind.items())
    return exact_key, loose_key


def _hash_if_identifying(kind: str, text: str) -> str:
    return hash_join_key(text) if text and kind not in ("file", "study") else text


def _warn_of_ignored_dates(table: ParsedTable, unused_columns: Sequence[str]) -> list[str]:
    """Return a note if rows are joined on the patient alone although a column may hold the day of the study."""
    for name in unused_columns:
        cells = [row[name] for _, row in table.rows[:_NUM_ROWS_PROBED_FOR_DATES] if row.get(name)]
        is_date_column = re.search("date|datum", column_key(name)) or (cells and all(map(parse_date_candidates, cells)))
        if is_date_column and not re.search("birth|born|dob|geb|naiss", column_key(name)):
            return [
                f"Dates were not compared: a row labels every study of its patient, whatever its date. If {name} is "
                f"the day of the study, add --on patient {shell_quote(f'date={name}')} to the command."
            ]
    return []


def join_labels(labels: LabelTable, files: Sequence[ExportFile]) -> tuple[dict[str, Cells], list[Note]]:
    """Return the label cells of each used file that matches a row, by path, and notes on the join.

    Labels apply to a *unit*: a file if the table is joined on files, and otherwise a study. A row matches a study if it
    matches any of its files.

    Raises:
        DataError: no row fits, rows contradict each other, or an id stands for several patients.
    """
    file_keys = [_build_file_keys(file, labels) for file in files]
    complete_file_keys = {keys.exact: keys for keys in file_keys if all(keys.exact)}
    row_keys_by_file_key, loose_match_notes = _match_keys(labels, complete_file_keys)

    units_by_row_key: dict[JoinKey, dict[str, str]] = defaultdict(dict)  # key of a row → unit → its patient
    for file, keys in zip(files, file_keys, strict=True):
        for row_key in row_keys_by_file_key.get(keys.exact, ()):
            units_by_row_key[row_key][_get_unit(file, labels)] = file.patient_id
    cells_by_unit = _collect_unit_cells(labels, units_by_row_key)

    cells_by_path = {}
    for file in files:
        unit = _get_unit(file, labels)
        is_used = not file.exclusion_reason
        if is_used and unit in cells_by_unit:
            cells_by_path[file.name] = cells_by_unit[unit]
    if not cells_by_path:
        raise DataError(
            f"No row of {labels.path} fits a usable cine by {' and '.join(labels.join_columns.values())}. Ids must "
            "match, and an anonymised export has new ones. Choose another column with --on KIND=COLUMN."
        )
    join_notes = _describe_join(labels, units_by_row_key, [keys.exact for keys in file_keys])
    return cells_by_path, [*join_notes, *loose_match_notes, *map(str, labels.notes)]


def _build_file_keys(file: ExportFile, labels: LabelTable) -> _FileKeys:
    """Return the keys by which a file is matched with the rows of this table."""
    ids = {**file.record.ids, "study": file.study, "file": normalise_path(file.name)}
    loose_kinds = [LOOSE_PREFIX + kind if kind in _ID_KINDS else kind for kind in labels.join_columns]
    return _FileKeys(
        exact=tuple(ids.get(kind, "") for kind in labels.join_columns),
        loose=tuple(ids.get(kind, "") for kind in loose_kinds),
        patient=file.patient_id,
    )


def _match_keys(
    labels: LabelTable, file_keys: Mapping[JoinKey, _FileKeys]
) -> tuple[dict[JoinKey, list[JoinKey]], list[str]]:
    """Return the keys of the matching rows for each exact key in ``file_keys``, and notes on inexact matches.

    Ids that differ in case or leading zeros match if there is only one candidate patient, unless the table evidently
    spells ids as the export does, zeros included.

    Raises:
        DataError: the table has no leading zeros, and the export has ids that differ only in these.
    """
    exact_keys_by_loose_key: dict[JoinKey, list[JoinKey]] = defaultdict(list)
    for keys in file_keys.values():
        exact_keys_by_loose_key[keys.loose].append(keys.exact)
    # If the table has kept leading zeros and some of its keys match exactly, a near match is probably another patient.
    trusts_spelling = labels.has_leading_zeros and any(row_key in file_keys for row_key in labels.rows)

    row_keys_by_file_key: dict[JoinKey, list[JoinKey]] = defaultdict(list)
    joined_row_numbers = []
    unjoined_row_numbers = []
    for row_key, rows in labels.rows.items():
        candidates = exact_keys_by_loose_key.get(labels.loose_keys.get(row_key, row_key), [])
        num_patients = len({file_keys[candidate].patient for candidate in candidates})
        has_row_per_candidate = all(candidate in labels.rows for candidate in candidates)
        is_ambiguous = num_patients > 1 and not trusts_spelling and not has_row_per_candidate
        if is_ambiguous:
            raise DataError(
                f"{labels.path}, row {rows[0].number} fits {num_patients} patients whose ids differ only in case or "
                "leading zeros. Export the table again with the ids as text, or join on another column with --on."
            )
        if row_key in file_keys:  # an exact match
            row_keys_by_file_key[row_key].append(row_key)
        elif num_patients == 1 and not trusts_spelling:  # a loose match, which is accepted
            for candidate in candidates:
                row_keys_by_file_key[candidate].append(row_key)
            joined_row_numbers += [row.number for row in rows]
        elif candidates:  # a loose match, which is rejected
            unjoined_row_numbers += [row.number for row in rows]
    return row_keys_by_file_key, _describe_loose_matches(joined_row_numbers, unjoined_row_numbers)


def _get_unit(file: ExportFile, labels: LabelTable) -> str:
    """Return what a file shares its labels with: its study or, if the table is joined on files, its kept copy."""
    return (file.copy_of or file.name) if "file" in labels.join_columns else file.study


def _collect_unit_cells(labels: LabelTable, units_by_row_key: Mapping[JoinKey, Mapping[str, str]]) -> dict[str, Cells]:
    """Return the merged cells of each study or file. DataError: a row fits several patients, or rows disagree."""
    rows_by_unit: dict[str, list[_Row]] = defaultdict(list)
    for row_key, patient_by_unit in units_by_row_key.items():
        rows = labels.rows[row_key]
        num_patients = len(set(patient_by_unit.values()))
        if num_patients > 1:
            raise DataError(
                f"{labels.path}, row {rows[0].number} fits {num_patients} patients. Remove the row, or join on "
                "more columns, as in --on accession patient."
            )
        for unit in patient_by_unit:
            rows_by_unit[unit] += rows
    return {unit: _merge_rows(labels, rows) for unit, rows in rows_by_unit.items()}


def _merge_rows(labels: LabelTable, rows: Sequence[_Row]) -> Cells:
    """Merge the rows that label the same unit. DataError: two non-empty cells disagree."""
    first_row_by_column: dict[str, _Row] = {}
    for row in rows:
        for name, cell in row.cells.items():
            if not cell:
                continue
            first_row = first_row_by_column.setdefault(name, row)
            if first_row.cells[name] != cell:
                raise DataError(
                    f"{labels.path}: rows {first_row.number} and {row.number} fit the same cines but differ in "
                    f"{labels.label_columns[name]}. Remove one, or tell them apart, as in --on patient date=COLUMN."
                )
    return {name: row.cells[name] for name, row in first_row_by_column.items()}


def _describe_join(
    labels: LabelTable, units_by_key: Mapping[JoinKey, Mapping[str, str]], file_keys: Sequence[JoinKey]
) -> list[str]:
    """Return notes on unmatched rows, rows that label several studies, and unused columns."""
    notes = [f"The labels were joined on {' and '.join(labels.join_columns.values())}."]
    unmatched_keys = [key for key in labels.rows if key not in units_by_key]
    if unmatched_rows := sorted(row.number for key in unmatched_keys for row in labels.rows[key]):
        row_list = join_truncated([str(number) for number in unmatched_rows])
        notes.append(f"No file fits {counted(len(unmatched_rows), 'row')} of the table ({row_list}).")
    if list(labels.join_columns) == ["patient", "date"]:
        exported_patients = {patient for patient, _ in file_keys if patient}
        wrong_day_keys = [(patient, date) for patient, date in unmatched_keys if patient in exported_patients]
        wrong_day_rows = [row.number for key in wrong_day_keys for row in labels.rows[key]]
        if wrong_day_rows:
            notes.append(f"The export has the patient of {format_rows(wrong_day_rows)}, but no study of that day.")
    if num_shared_rows := sum(len(units) > 1 for units in units_by_key.values()):
        notes.append(f"Several studies of a patient share the labels of {counted(num_shared_rows, 'row')}.")
    if labels.unused_columns:
        notes.append(f"These columns were not copied (see --columns): {join_truncated(labels.unused_columns, 40)}.")
    return notes


def _describe_loose_matches(joined_row_numbers: list[int], unjoined_row_numbers: list[int]) -> list[str]:
    """Return notes on the rows whose ids match only if case and leading zeros are ignored."""
    outcomes = (
        (joined_row_numbers, "they were joined"),
        (unjoined_row_numbers, "they were not joined, since other rows keep their zeros"),
    )
    return [
        f"Ids in {format_rows(rows)} of the table differ from the export's only in case or leading zeros: {outcome}."
        for rows, outcome in outcomes
        if rows
    ]
