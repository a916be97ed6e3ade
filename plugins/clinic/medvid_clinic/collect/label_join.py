"""Give each file of a hospital's DICOM export its labels from the user's table. Errors name rows, never an id.

Rows and files are matched by a *join key*, such as the hashed accession number: see ``label_matching.py``. Labels apply
to a *unit*, which is a file if the table is joined on files, and otherwise a study. So a row that matches one file of a
study, even an excluded one, labels all cines (videos) of that study.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from medvid.formatting import counted
from medvid_clinic.collect.export_file import ExportFile
from medvid_clinic.collect.label_matching import build_file_keys, match_keys
from medvid_clinic.collect.labels import Cells, JoinKey, LabelRow, LabelTable
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_standard.tables import format_rows


def join_labels(labels: LabelTable, files: Sequence[ExportFile]) -> tuple[dict[str, Cells], list[Note]]:
    """Return the label cells of each used file that matches a row, by path, and notes on the join.

    Raises:
        DataError: no row fits, rows contradict each other, or an id stands for several patients.
    """
    file_keys = [build_file_keys(file, labels) for file in files]
    row_keys_by_file_key, loose_match_notes = match_keys(labels, file_keys)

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
    rows_by_unit: dict[str, list[LabelRow]] = defaultdict(list)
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


def _merge_rows(labels: LabelTable, rows: Sequence[LabelRow]) -> Cells:
    """Merge the rows that label the same unit. DataError: two non-empty cells disagree."""
    first_row_by_column: dict[str, LabelRow] = {}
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
    labels: LabelTable, units_by_row_key: Mapping[JoinKey, Mapping[str, str]], file_keys: Sequence[JoinKey]
) -> list[str]:
    """Return notes on unmatched rows, rows that label several studies, and unused columns."""
    notes = [f"The labels were joined on {' and '.join(labels.join_columns.values())}."]
    unmatched_keys = [key for key in labels.rows if key not in units_by_row_key]
    if unmatched_rows := sorted(row.number for key in unmatched_keys for row in labels.rows[key]):
        row_list = join_truncated([str(number) for number in unmatched_rows])
        notes.append(f"No file fits {counted(len(unmatched_rows), 'row')} of the table ({row_list}).")
    if list(labels.join_columns) == ["patient", "date"]:
        exported_patients = {patient for patient, _ in file_keys if patient}
        wrong_day_keys = [(patient, date) for patient, date in unmatched_keys if patient in exported_patients]
        wrong_day_rows = [row.number for key in wrong_day_keys for row in labels.rows[key]]
        if wrong_day_rows:
            notes.append(f"The export has the patient of {format_rows(wrong_day_rows)}, but no study of that day.")
    if num_shared_rows := sum(len(units) > 1 for units in units_by_row_key.values()):
        notes.append(f"Several studies of a patient share the labels of {counted(num_shared_rows, 'row')}.")
    if labels.unused_columns:
        notes.append(f"These columns were not copied (see --columns): {join_truncated(labels.unused_columns, 40)}.")
    return notes
