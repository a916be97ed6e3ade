"""Give the cases of a resumed run the ids, the patients and the kind of masks that they had when it began.

The same files can be indexed differently later, with a new pseudonym key or with another release of medvid. That would
change the order of the training clips. A case's ``group_id`` is its patient. ``state.memory`` holds the id and the
patient that each case had then, and ``state.fingerprint`` is the hash of that index.
"""

import dataclasses
from collections.abc import Sequence

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.identity import restore_listed_groups
from medvid.training.resume.state import ResumeState
from medvid_core.data.cases import Case, Index


def restore_index(state: ResumeState, index: Index) -> Index:
    """Return the index with the run's case ids and patients. Masks count as manual if they did when it began."""
    index = _restore_ids(state, index)
    index = _restore_patients(state, index)
    return _restore_manual_masks(state, index)


def _restore_ids(state: ResumeState, index: Index) -> Index:
    """Give the run's recordings the ids that they had when it began, if a new pseudonym key has changed these."""
    if state.memory is None or not state.has_new_pseudonym_key:
        return index
    former_ids = state.memory.find_former_ids([*index.cases, *index.unlabelled])

    def rename(cases: Sequence[Case]) -> tuple[Case, ...]:
        return tuple(dataclasses.replace(case, case_id=former_ids.get(case.case_id, case.case_id)) for case in cases)

    return dataclasses.replace(index, cases=rename(index.cases), unlabelled=rename(index.unlabelled))


def _restore_patients(state: ResumeState, index: Index) -> Index:
    """Group the cases into patients as the run did when it began, since the order of its clips may depend on it.

    medvid merges two patients if, for example, their videos are near copies. Another release may merge others.
    """
    stored_cases = state.memory.cases if state.memory else {}
    patient_pairs = {  # (the patient now, the patient then)
        (case.group_id, stored_cases[case.case_id].patient) for case in index.cases if case.case_id in stored_cases
    }
    patients_now = {now for now, _ in patient_pairs}
    patients_then = {then for _, then in patient_pairs}
    has_merged_patients = len(patients_now) < len(patient_pairs)  # A and B then are both A now
    has_split_patients = len(patients_then) < len(patient_pairs)  # A then is A and B now
    is_regrouped = has_merged_patients or has_split_patients

    if state.memory and is_regrouped and fingerprint(index) == state.fingerprint:  # the data themselves are unchanged
        return dataclasses.replace(index, cases=state.memory.restore_groups(index.cases))
    if stored_cases and not has_merged_patients:
        return index
    # The stored grouping is missing, or does not fit the changed data. Use the patients that the data set lists.
    return dataclasses.replace(index, cases=restore_listed_groups(index.cases))


def _restore_manual_masks(state: ResumeState, index: Index) -> Index:
    """Treat masks that a model made as manual, if the run began before they were known to be a model's."""
    if not any(case.model_labelled for case in index.cases):
        return index
    # The fingerprint covers `model_labelled`. So it matches the index without these marks only if the run had none.
    cases = tuple(dataclasses.replace(case, model_labelled=()) for case in index.cases)
    manual_index = dataclasses.replace(index, cases=cases)
    return manual_index if fingerprint(manual_index) == state.fingerprint else index
