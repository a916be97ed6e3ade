"""Read the user's table of labels, and join it to the files of an export. Errors name rows and columns, never an id.

An *export* is a folder of DICOM files from a hospital's archive. For ``data collect --labels``, `read_labels` reads the
table, and `join_labels` finds the row or rows of each file. They are matched by a *join key*: the values of one or more
columns, such as the accession number, or the patient and the date. Ids and dates are compared as keyed hashes.

Spreadsheets strip leading zeros, so every key also has a *loose* form, which ignores case and leading zeros:

=========  ===============  ========================================================================
table      export           result
=========  ===============  ========================================================================
0123       0123             joined
123        0123             joined with a note, unless other rows show that the table keeps zeros
123        0123 and 00123   an error, since the row fits two patients (with the same exception)
=========  ===============  ========================================================================

If the table has the column ``split``, cines without a value in it are excluded.
"""

import contextlib
import re
import unicodedata
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from medvid.formatting import counted
from medvid_clinic.collect.records import LOOSE_PREFIX, hash_join_key
from medvid_clinic.collect.studies import ExportFile
from medvid_clinic.measurements import find_quantity
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated, shell_quote
from medvid_core.remarks import Note
from medvid_standard.tables import (
    HeaderIndex,
    Table,
    TableColumn,
    column_key,
    format_rows,
    id_key,
    open_table,
    parse_date_candidates,
    read_measurements,
    strip_decimal_zeros,
)

_EXAM_SYNONYMS = ("study", "exam", "examination", "echo", "tte", "scan", "acquisition", "visit", "procedure")
_JOIN_COLUMN_NAMES = {
    "file": ("file", "filename", "path", "filepath"),
    "uid": ("studyinstanceuid", "studyuid"),
    "accession": ("accessionnumber", "accession", "accessionno", "accessionnr", "accno", "accnumber"),
    "patient": (
        "patientid",
        "mrn",
        "medicalrecordnumber",
        "patid",
        "patientenid",
        "patientnumber",
        "patientno",
        "patientmrn",
    ),
    "date": (
        *(name for exam in _EXAM_SYNONYMS for name in (f"{exam}date", f"dateof{exam}", f"{exam}datetime")),
        *("untersuchungsdatum", "date", "datum"),
    ),
    "study": ("studyid",),
}
"""Kind of join key → the usual names of its column. The most specific kind comes first."""

_ID_KINDS = ("accession", "patient")
_DEFAULT_LABEL_COLUMNS = ("label", "anomaly", "split", "view", "stratum")
_RESERVED_COLUMNS = ("file", "cine", "case_id", "group_id", "study_id", "visit_time")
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
    header = _read_header(table, on)
    if not (join_columns := _find_join_columns(header, on)):
        raise DataError(
            f"{table} has no column for {' and '.join(on) or 'StudyInstanceUID, AccessionNumber, PatientID or file'}. "
            f"Say which column names the study, as in --on accession=COLUMN; kinds: {', '.join(_JOIN_COLUMN_NAMES)}."
        )
    label_columns = _select_label_columns(table, header, columns)
    used_columns = (*join_columns.values(), *label_columns.values())
    contents = open_table(table, used_columns)
    ids_by_kind = {kind: _read_ids(kind, contents.column(column)) for kind, column in join_columns.items()}
    values_by_name = {name: _read_values(name, contents.column(column)) for name, column in label_columns.items()}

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


def _read_header(table: Path, on: Sequence[str]) -> list[str]:
    """Return the header of the table. It is recognised by the usual names of join columns, and those in ``--on``."""
    usual_names = {kind: names for kind, names in _JOIN_COLUMN_NAMES.items() if kind != "date"}
    explicit_columns = [argument.partition("=")[2] for argument in on if "=" in argument]
    explicit_names = {name: (name,) for name in explicit_columns}
    return open_table(table, (), usual_names | explicit_names, literal=True).header


def _build_row_keys(id_by_kind: Mapping[str, str]) -> tuple[JoinKey, JoinKey]:
    """Return the exact join key of a row, and its loose key, which ignores case and leading zeros."""
    loose_id_by_kind = {kind: id_key(text) if kind in _ID_KINDS else text for kind, text in id_by_kind.items()}
    exact_key = tuple(_hash_if_identifying(kind, text) for kind, text in id_by_kind.items())
    loose_key = tuple(_hash_if_identifying(kind, text) for kind, text in loose_id_by_kind.items())
    return exact_key, loose_key


def _warn_of_ignored_dates(table: Table, unused_columns: Sequence[str]) -> list[str]:
    """Return a note if rows are joined on the patient alone although a column may hold the day of the study."""
    for name in unused_columns:
        cells = [row[name] for _, row in table.rows[:_NUM_ROWS_PROBED_FOR_DATES] if row.get(name)]
        is_date_column = re.search("date|datum", column_key(name)) or (cells and all(map(parse_date_candidates, cells)))
        if is_date_column and not re.search("birth|born|dob|geb|naiss", column_key(name)):
            return [
                "dates were not compared: a row labels every study of its patient, whatever its date. If "
                f"{name} is the day of the study, add --on patient {shell_quote(f'date={name}')}"
            ]
    return []


def _find_column(header: Sequence[str], names: Sequence[str]) -> str:
    """Return the column that matches one of the names, ignoring its spelling; empty if there is none."""
    return names[0] if names[0] in header else next(iter(HeaderIndex(header).matches(names)), "")


def _find_join_columns(header: Sequence[str], on: Sequence[str]) -> dict[str, str]:
    """Return the columns to join on, by kind of key; empty if the header lacks one of them."""
    if not on:
        # By default, use the most specific kind. A date identifies no study by itself, but narrows down a patient.
        available = [kind for kind, names in _JOIN_COLUMN_NAMES.items() if _find_column(header, names)]
        on = [kind for kind in available if kind != "date"][:1]
        if on == ["patient"] and "date" in available:
            on = ["patient", "date"]
    keys = {}
    for argument in on:
        kind, _, column = argument.partition("=")
        if kind not in _JOIN_COLUMN_NAMES:
            raise ConfigError(
                f"--on {kind}: write KIND or KIND=COLUMN, where KIND is one of {', '.join(_JOIN_COLUMN_NAMES)}."
            )
        keys[kind] = _find_column(header, [column] if column else _JOIN_COLUMN_NAMES[kind])
    return keys if all(keys.values()) else {}


def _get_manifest_name(column: str) -> str:
    """Return the manifest's name for a column; empty if it is no known label or measurement."""
    quantity = find_quantity(column)
    return quantity.name if quantity else _find_column(_DEFAULT_LABEL_COLUMNS, [column])


def _select_label_columns(table: Path, header: Sequence[str], arguments: Sequence[str]) -> dict[str, str]:
    """Return the columns to copy, as name in the manifest → name in the table."""
    columns: dict[str, str] = {}
    listing = f"Columns found: {join_truncated(header, 40)}."
    for argument in arguments or filter(_get_manifest_name, header):
        name, _, wanted = argument.rpartition("=")
        if not (column := _find_column(header, [wanted])):
            raise DataError(f"{table} has no column {wanted!r}.{did_you_mean(wanted, header)} {listing}")
        name = name or _get_manifest_name(column) or re.sub(r"\W+", "_", column).strip("_")
        if name.lower() in _RESERVED_COLUMNS or name in columns:
            raise ConfigError(
                f"{table}: {column!r} would be a second column {name} in the manifest. Choose or rename columns with "
                "--columns NAME=COLUMN."
            )
        columns[name] = column
    if not columns:
        raise DataError(
            f"{table} has no column label and no known measurement. Name what to copy: --columns label=COLUMN for "
            f"classes, --columns COLUMN for numbers. {listing}"
        )
    return columns


def _normalise_path(text: str) -> str:
    return unicodedata.normalize("NFC", text).replace("\\", "/").removeprefix("./")


def _read_ids(kind: str, column: TableColumn) -> dict[int, str]:
    """Return the cells of a join column by row number, normalised to the spelling of the export."""
    if kind == "date":
        return {number: str(moment.date()) for number, moment in column.dates().items()}
    column.check_ids()
    if kind == "study":
        return dict(column.texts)
    normalise = _normalise_path if kind == "file" else strip_decimal_zeros
    return {number: normalise(text) for number, text in column.texts.items()}


def _hash_if_identifying(kind: str, text: str) -> str:
    return hash_join_key(text) if text and kind not in ("file", "study") else text


def _read_values(name: str, column: TableColumn) -> dict[int, str]:
    """Return the cells of a label column by row number, with decimal points and without units."""
    if quantity := find_quantity(name):
        values = read_measurements(column, quantity.name, quantity.unit)
        return {number: f"{value:.10g}" for number, value in values.items()}
    if name not in _DEFAULT_LABEL_COLUMNS and any("," in text for text in column.texts.values()):
        with contextlib.suppress(DataError):  # not numeric: if it should be, reading the manifest reports the cell
            return {number: f"{value:.10g}" for number, value in column.numbers().items()}
    texts = {number: unicodedata.normalize("NFKC", text) for number, text in column.texts.items()}
    if name != "label":
        return texts
    class_names = column.classes(texts=list(texts.values()))
    return {number: class_names[text] for number, text in texts.items()}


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


def _build_file_keys(file: ExportFile, labels: LabelTable) -> _FileKeys:
    """Return the keys by which a file is matched with the rows of this table."""
    ids = {**file.record.ids, "study": file.study, "file": _normalise_path(file.name)}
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
    has_exact_ids = labels.has_leading_zeros and any(row_key in file_keys for row_key in labels.rows)

    row_keys_by_file_key: dict[JoinKey, list[JoinKey]] = defaultdict(list)
    joined_row_numbers = []
    unjoined_row_numbers = []
    for row_key, rows in labels.rows.items():
        candidates = exact_keys_by_loose_key.get(labels.loose_keys.get(row_key, row_key), [])
        num_patients = len({file_keys[candidate].patient for candidate in candidates})
        has_row_per_candidate = all(candidate in labels.rows for candidate in candidates)
        is_ambiguous = num_patients > 1 and not has_exact_ids and not has_row_per_candidate
        if is_ambiguous:
            raise DataError(
                f"{labels.path}, row {rows[0].number} fits {num_patients} patients whose ids differ only in case or "
                "leading zeros. Export the table again with the ids as text, or join on another column with --on."
            )
        if row_key in file_keys:
            row_keys_by_file_key[row_key].append(row_key)
        elif num_patients == 1 and not has_exact_ids:
            for candidate in candidates:
                row_keys_by_file_key[candidate].append(row_key)
            joined_row_numbers += [row.number for row in rows]
        elif candidates:
            unjoined_row_numbers += [row.number for row in rows]
    return row_keys_by_file_key, _describe_loose_matches(joined_row_numbers, unjoined_row_numbers)


def _describe_loose_matches(joined_row_numbers: list[int], unjoined_row_numbers: list[int]) -> list[str]:
    """Return notes on the rows whose ids match only if case and leading zeros are ignored."""
    outcomes = (
        (joined_row_numbers, "they were joined"),
        (unjoined_row_numbers, "they were not joined, since other rows keep their zeros"),
    )
    return [
        f"ids in {format_rows(rows)} of the table differ from the export's only in case or leading zeros: {outcome}"
        for rows, outcome in outcomes
        if rows
    ]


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
    notes = [f"labels joined on {' and '.join(labels.join_columns.values())}"]
    unmatched_keys = [key for key in labels.rows if key not in units_by_key]
    if unmatched_rows := sorted(row.number for key in unmatched_keys for row in labels.rows[key]):
        row_list = join_truncated([str(number) for number in unmatched_rows])
        notes.append(f"no file fits {counted(len(unmatched_rows), 'row')} of the table ({row_list})")
    if list(labels.join_columns) == ["patient", "date"]:
        exported_patients = {patient for patient, _ in file_keys if patient}
        wrong_day_keys = [(patient, date) for patient, date in unmatched_keys if patient in exported_patients]
        wrong_day_rows = [row.number for key in wrong_day_keys for row in labels.rows[key]]
        if wrong_day_rows:
            notes.append(f"the export has the patient of {format_rows(wrong_day_rows)}, but no study of that day")
    if num_shared_rows := sum(len(units) > 1 for units in units_by_key.values()):
        notes.append(f"several studies of a patient share the labels of {counted(num_shared_rows, 'row')}")
    if labels.unused_columns:
        notes.append(f"these columns were not copied (see --columns): {join_truncated(labels.unused_columns, 40)}")
    return notes
