"""Check that a manifest's column ``group_id`` really identifies the patients.

All clips of a patient must be in one split, or the test results are too optimistic. Two mistakes are common:

- A column "Group ID" holds the arms of a trial, such as treated and control: `is_trial_arm`.
- The patient is missing in some rows, or stands in another column, such as ``id``: `check_patient_ids`.
"""

from collections.abc import Sequence

from medvid.cohort.identity.patient_ids import names_patients
from medvid.formatting import counted
from medvid.measuring.names import id_key
from medvid.settings.parsing import quote_setting
from medvid_core.data.cases import Case
from medvid_core.errors import join_truncated
from medvid_standard.tables import ParsedTable, column_key
from medvid_standard.tables.spellings import is_placeholder

_AMBIGUOUS_ID_COLUMNS = frozenset(("id", "caseid", "case", "casenumber", "caseno", "name", "group"))
_MAX_TRIAL_ARMS = 4  # a column called "group" with at most this many values may be the arm of a clinical trial


def is_trial_arm(table: ParsedTable) -> bool:
    """Return whether the column ``group_id`` seems to hold the arms of a trial instead of patients.

    It does if it has only a few values, and either a patient column has more, or it just repeats the label.
    """
    group_by_row = table.column("group_id").texts
    label_by_row = table.column("label").texts
    num_groups = len(set(group_by_row.values()))
    if num_groups > _MAX_TRIAL_ARMS:
        return False
    patient_columns = (table.column(header) for header in table.header if names_patients(header))
    if any(len(set(column.texts.values())) > num_groups for column in patient_columns):
        return True
    group_label_pairs = {(group, label_by_row.get(number)) for number, group in group_by_row.items()}
    num_labels = len({label for _, label in group_label_pairs if label})
    repeats_label = len(group_label_pairs) == num_groups == num_labels
    return repeats_label and len(group_by_row) > 2 * num_groups


def check_patient_ids(table: ParsedTable, cases: Sequence[Case]) -> list[str]:
    """Return warnings if clips of one patient may count as different patients, and so leak between splits."""
    notes = []
    patient_ids = set(table.column("group_id").texts.values())
    # A clip without a patient has its own case id as its group_id.
    unassigned = [case.case_id for case in cases if case.group_id == case.case_id and case.group_id not in patient_ids]
    if patient_ids and unassigned:
        header = table.found["group_id"]  # NA may be a gap, but also somebody's initials
        notes.append(
            f"The column {header} is empty or NA for {counted(len(unassigned), 'case')}, each of which counts as a "
            f"separate patient: {join_truncated(unassigned)}."
        )
    if not patient_ids:
        notes += _check_other_id_columns(table.header, cases)
    return notes


def _check_other_id_columns(headers: Sequence[str], cases: Sequence[Case]) -> list[str]:
    """For a manifest without ``group_id``, return a warning about the first suspicious column, if there is one.

    That is a patient column with gaps, or a column such as ``id`` in which clips of different patients share a value.
    """
    has_one_clip_per_patient = len({case.group_id for case in cases}) == len(cases)
    for header in headers:
        if names_patients(header):
            has_gaps = 0 < len(_list_filled_cells(cases, header)) < len(cases)
            if has_one_clip_per_patient and has_gaps:
                return [
                    f"The column {header} is empty for some clips, each of which counts as a patient. If an empty cell "
                    "means the patient above, fill it in."
                ]
        elif column_key(header) in _AMBIGUOUS_ID_COLUMNS:
            id_patient_pairs = {(id_key(text), patient) for text, patient in _list_filled_cells(cases, header)}
            num_ids = len({identifier for identifier, _ in id_patient_pairs})
            may_be_trial_arm = column_key(header) == "group" and num_ids <= _MAX_TRIAL_ARMS
            if num_ids < len(id_patient_pairs) and not may_be_trial_arm:
                return [
                    f"Clips with the same {header} count as different patients: the result may be too optimistic. Keep "
                    f"them together with {quote_setting('dataset.group_column', header)}."
                ]
    return []


def _list_filled_cells(cases: Sequence[Case], header: str) -> list[tuple[str, str]]:
    """Return (cell, patient) for each case that has a value in a metadata column."""
    cells = ((case.metadata.get(header, ""), case.group_id) for case in cases)
    return [(text, patient) for text, patient in cells if text and not is_placeholder(text)]
