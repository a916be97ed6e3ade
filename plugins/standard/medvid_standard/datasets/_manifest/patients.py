"""Columns of a manifest that may name the patient although they are not its ``group_id``."""

from __future__ import annotations

import re
from collections.abc import Sequence

from medvid.cohort import PATIENT_COLUMNS
from medvid_core.data import Case
from medvid_core.errors import few, quoted
from medvid_standard.tables import Table, column_key
from medvid_standard.tables.spellings import id_key, is_placeholder

_USUAL = frozenset(PATIENT_COLUMNS)
_PATIENT = re.compile(
    r"(patient|subject|participant|proband|volunteer|donor|mouse|individual)(anon|study|unique|hashed)?"
    r"(id|uid|no|nr|num|number|code|hash|pseudonym|initials)$|mrn$|^(proband|volunteer|pt|anonid|chartnumber)$"
    r"|^(anon|anonymi[sz]ed|pseudo)(patient|subject)$"
)
_VAGUE = frozenset(("id", "caseid", "case", "casenumber", "caseno", "name", "group"))
_FEW_GROUPS = 4


def names_patients(column: str) -> bool:
    """Whether a column is named like one of patients: ``MRN``, ``Patient ID``, ``anon_subject_no``."""
    return (key := column_key(column)) in _USUAL or bool(_PATIENT.search(key))


def is_trial_arm(table: Table) -> bool:
    """Whether ``group_id`` has a few values only, and either repeats the label or is coarser than a patient column."""
    groups, labels = table.column("group_id").texts, table.column("label").texts
    if (count := len(set(groups.values()))) > _FEW_GROUPS:
        return False
    if any(len(set(table.column(name).texts.values())) > count for name in filter(names_patients, table.header)):
        return True
    pairs = {(group, labels.get(number)) for number, group in groups.items()}
    return len(groups) > 2 * count and len(pairs) == count == len({label for _, label in pairs if label})


def notes_on_patients(table: Table, cases: Sequence[Case]) -> list[str]:
    """Return notes if only some clips name their patient, or if clips that another column joins are kept apart."""
    notes = []
    named = set(table.column("group_id").texts.values())
    if named and (alone := [c.case_id for c in cases if c.group_id == c.case_id and c.group_id not in named]):
        column = table.found["group_id"]  # NA may be a gap, but also somebody's initials
        notes.append(
            f"{column} is empty or NA for {len(alone)} case(s), each taken for a patient of its own: {few(alone)}"
        )
    one_by_one = len({case.group_id for case in cases}) == len(cases)
    for name in table.header:
        certain = names_patients(name)
        if not certain and (named or column_key(name) not in _VAGUE):
            continue
        cells = ((case.metadata.get(name, ""), case.group_id) for case in cases)
        written = [(text, group) for text, group in cells if text and not is_placeholder(text)]
        if one_by_one and column_key(name) in _USUAL and len(dict(written)) < len(written):
            break  # the advice before training says so, for data of any layout
        pairs = {(id_key(text), group) for text, group in written}
        people, how = len(dict(pairs)), quoted(f"dataset.group_column={name}")
        # a "group" with few values is a trial's arm, and one value beside group_id is what an anonymiser has left
        least = _FEW_GROUPS + 1 if column_key(name) == "group" else 2 if named else 1
        if least <= people < len(pairs):
            notes.append(
                f"clips with the same {name} count as different patients: the result may be too optimistic. Keep them "
                f"together with {how}"
            )
            break
        if certain and one_by_one and not named and 0 < len(written) < len(cases):
            notes.append(
                f"{name} is empty for some clips, and each clip counts as a patient. If an empty cell means the "
                f"patient above, fill it in and set {how}"
            )
            break
    return notes
