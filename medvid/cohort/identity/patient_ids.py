"""Collect the identifiers that link the cases of a patient, and discard those that would link unrelated patients.

- A *group* is the set of cases with one ``group_id``. A case whose patient is unknown has its own id as ``group_id``.
- An *alias* is a further identifier of a patient, from a DICOM header or a column such as ``MRN`` (``Case.aliases``).
  An alias that begins with `TRAIT` stands for a name or a birth date.
- A *placeholder* is a value that looks like an identifier but is shared by unrelated patients, such as ``ANONYMOUS``.
  A case whose header has one as its PatientID carries a note with the code ``CineInfo.PLACEHOLDER``.
"""

import dataclasses
import os
import re
from collections.abc import Iterable, Sequence

from medvid.cohort.header_aliases import TRAIT
from medvid_core.data.cases import Case, Index, replace_fields
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import Remark, as_remark, has_code

MAX_PATIENT_IDS_PER_STUDY = 3
"""Up to this many patient ids in a study may be spellings of one id. More mean that an anonymiser reused the study."""

MIN_PATIENTS = 3
"""One each for training, validation and test."""

_GROUPED_BY_STUDY_NOTE = (
    "The PatientID is a placeholder, such as ANONYMOUS: each study counts as a patient, so one who came twice may be "
    "on both sides of a split. Name the patients in the column group_id of a manifest."
)


_PATIENT_COLUMN = re.compile(
    r"(patient|subject|participant|person|pat|subj|animal|paciente|patienten)(id|no|nr|num|number|nummer|code|name|key"
    r"|identifier)?|(medicalrecord|hospital|nhs|chart)number|pid|ptid|usubjid|recordid|idpatient|pseudonym|empi|eid"
    r"|.*(patient|subject|participant|proband|volunteer|donor|mouse|individual)(anon|study|unique|hashed)?"
    r"(id|uid|no|nr|num|number|code|hash|pseudonym|initials)|.*mrn|proband|volunteer|pt|anonid"
    r"|(anon|anonymi[sz]ed|pseudo)(patient|subject)"
)
"""Column names, after `keep_alphanumeric`: ``patientid``, ``nhsnumber``, ``anonsubjectno``, ``hospitalmrn``."""

_PLACEHOLDER_ID = re.compile(
    r"(anon(ym(ous|i[sz]ed)?)?|deidentified|unknown|unk|removed|redacted|missing|none|null|nan?|nd|tbd|pending|dummy"
    r"|not(available|applicable|known|recorded)|yes|no|true|false|ref|value|x{3,})?(patient)?(id)?"
)
"""What people, spreadsheets and anonymisers write in place of an id: ``anonymous``, ``na``, ``unknownpatient``."""


def names_patients(column: str) -> bool:
    """Whether a column name suggests patient ids: ``MRN``, ``Patient ID``, ``anon_subject_no``."""
    return bool(_PATIENT_COLUMN.fullmatch(keep_alphanumeric(column)))


def is_placeholder_id(cell: str) -> bool:
    """Whether a cell of a patient column is a placeholder such as ``unknown``, which must not link cases."""
    return bool(_PLACEHOLDER_ID.fullmatch(keep_alphanumeric(cell)))


def has_patient_id(case: Case) -> bool:
    """Whether the group of a case is a patient's id, and neither the case's own name nor a placeholder."""
    return case.group_id != case.case_id and not has_code(case.notes, CineInfo.PLACEHOLDER)


def keep_alphanumeric(text: str) -> str:
    """Return the letters and digits of a text, in lower case."""
    return "".join(filter(str.isalnum, text.casefold()))


def drop_placeholder_studies(index: Index) -> Index:
    """Clear a study UID that an anonymiser has written into the recordings of many patients."""
    patients_by_study: dict[str, set[str]] = {}
    for case in index.cases:
        if case.study_uid and case.group_id != case.case_id:
            patients_by_study.setdefault(case.study_uid, set()).add(case.group_id)
    placeholder_studies = {
        study: len(groups) for study, groups in patients_by_study.items() if len(groups) > MAX_PATIENT_IDS_PER_STUDY
    }
    if not placeholder_studies:
        return index
    cases = tuple(
        replace_fields(case, study_uid="") if case.study_uid in placeholder_studies else case for case in index.cases
    )
    num_patients = max(placeholder_studies.values())
    message = f"{num_patients} patients have the same StudyInstanceUID, so it is ignored as a placeholder."
    return dataclasses.replace(index, cases=cases, notes=(*index.notes, Remark("note", message)))


def split_placeholder_patients(index: Index) -> Index:
    """Treat each study as a patient if a placeholder patient id leaves too few patients to split.

    With enough patients, the cases with the placeholder stay one patient, which keeps them on one side of a split.
    """
    if _has_enough_patients(index.cases):
        return index
    cases = []
    first_case_id_by_study: dict[str, str] = {}
    for case in index.cases:
        if has_code(case.notes, CineInfo.PLACEHOLDER):
            group_id = first_case_id_by_study.setdefault(_get_study_key(case), case.case_id)
            notes = tuple(
                _GROUPED_BY_STUDY_NOTE if as_remark(note).code == CineInfo.PLACEHOLDER else note for note in case.notes
            )
            case = dataclasses.replace(case, group_id=group_id, notes=notes)
        cases.append(case)
    return dataclasses.replace(index, cases=tuple(cases))


def _has_enough_patients(cases: Iterable[Case]) -> bool:
    patients: set[str] = set()
    for case in cases:
        patients.add(case.group_id)
        if len(patients) >= MIN_PATIENTS:
            return True
    return False


def _get_study_key(case: Case) -> str:
    """Return the study UID of a case, or else the common path of its files, which the slices of a stack share."""
    paths = case.streams["video"].paths
    location = os.path.commonpath(paths) if paths else case.case_id
    return case.study_uid or location


def add_aliases(index: Index) -> Index:
    """Add the cells of patient columns to the aliases, and drop placeholders: aliases that most patients share.

    The data set's own name for a patient is an alias too, so that a run recognises it in a column of other data.
    """
    all_columns = {column for case in index.cases for column in case.metadata}
    columns = sorted(filter(names_patients, all_columns))
    has_patient_ids = any(case.group_id != case.case_id for case in index.cases)
    aliases_by_case = [_list_aliases(case, columns, has_patient_ids) for case in index.cases]
    placeholders = _find_placeholder_aliases(index.cases, aliases_by_case, has_patient_ids)
    cases = tuple(
        replace_fields(case, aliases=tuple(sorted(case_aliases - placeholders))) if case_aliases else case
        for case, case_aliases in zip(index.cases, aliases_by_case, strict=True)
    )
    notes = index.notes
    has_placeholder_ids = not all(alias.startswith(TRAIT) for alias in placeholders)
    if has_placeholder_ids:
        message = "Most patients have the same identifier in a header or column, so it is ignored as a placeholder."
        notes = (*notes, Remark("note", message))
    return dataclasses.replace(index, cases=cases, notes=notes)


def _list_aliases(case: Case, columns: Sequence[str], has_patient_ids: bool) -> set[str]:
    """Return the aliases of a case's patient: those it has already, its patient id, and its cells in ``columns``.

    For example, ``patient=p7`` is the data set's own id, and ``mrn:p 1`` is the cell ``P-01`` or ``p1`` of column MRN.
    If the data set has no patient ids, the first column takes their place.
    """
    aliases = set(case.aliases)
    has_files = bool(case.streams["video"].paths)  # a case in a shard has none
    if has_files and not case.aliases and has_patient_id(case):
        aliases.add(f"patient={case.group_id}")
    for column in columns:
        cell = case.metadata.get(column, "")
        if not is_placeholder_id(cell):
            aliases.add(f"{keep_alphanumeric(column)}:{_normalise_id(cell)}")
            if not has_patient_ids and column == columns[0]:
                aliases.add(f"patient={cell}")
    return aliases


def _normalise_id(cell: str) -> str:
    """Return an id as its lower-case words and numbers, without leading zeros: ``P-01`` becomes ``p 1``."""
    without_decimal_zeros = re.sub(r"\.0+$", "", cell.casefold())
    words = re.findall(r"\d+|[^\W\d_]+", without_decimal_zeros)
    return " ".join(word.lstrip("0") for word in words)


def _find_placeholder_aliases(cases: Sequence[Case], aliases: Sequence[set[str]], has_patient_ids: bool) -> set[str]:
    """Return the aliases that too many groups share to be one patient's. ``aliases`` has a set for each case."""
    groups_by_alias: dict[str, set[str]] = {}
    for case, case_aliases in zip(cases, aliases, strict=True):
        for alias in case_aliases:
            # Without patient ids each case is its own group, so many groups may rightly share the cell of a column.
            is_from_column = alias not in case.aliases
            if has_patient_ids or not is_from_column:
                groups_by_alias.setdefault(alias, set()).add(case.group_id)
    num_groups = len({case.group_id for case in cases})
    return {alias for alias, groups in groups_by_alias.items() if _is_too_common(alias, len(groups), num_groups)}


def _is_too_common(alias: str, num_sharing: int, num_groups: int) -> bool:
    """Whether an alias is a placeholder, given that ``num_sharing`` of all ``num_groups`` groups have it."""
    if num_sharing == 1:
        return False
    if num_sharing == num_groups:
        return True
    if num_sharing <= MAX_PATIENT_IDS_PER_STUDY:
        return False
    is_name_or_birth_date = alias.startswith(TRAIT)
    return is_name_or_birth_date or 2 * num_sharing > num_groups
