"""Give a resumed run its training cases and unlabelled videos in their original order, even if some are gone.

A *placeholder* stands in for a missing case. It has as many clips as that case had, and each fails to load. So it adds
nothing to the loss, and all other clips keep their positions in the epoch. ``state.memory`` holds the patient and the
number of clips that each case had when the run began.
"""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.memory import CaseMemory
from medvid.cohort.split_data import SplitData
from medvid.runs.records import read_unlabelled
from medvid.system.sharing import pause_gc
from medvid.training.resume.state import ResumeState, advise_new_run
from medvid_core.data.cases import Array, Case, Source
from medvid_core.errors import DataError, join_truncated
from medvid_core.runs.stored import StoredRun


@pause_gc()
def restore_splits(state: ResumeState, data: SplitData) -> tuple[SplitData, list[str]]:
    """Return the data with a placeholder for every missing training case, and notes on what has changed.

    Raises:
        DataError: all cases are missing; or one is, and its number of clips is unknown.
    """
    if not state.split_ids:  # the run was killed before it recorded its splits
        return data, []
    available = {case.case_id: case for cases in data.splits.values() for case in cases}
    missing_ids = [case_id for ids in state.split_ids.values() for case_id in ids if case_id not in available]
    if state.memory is None:  # a run of an early release stored no clip counts, which placeholders need
        if missing_ids:
            raise DataError(
                f"{len(missing_ids)} case(s) of {state.directory} are gone: {join_truncated(missing_ids)}. "
                f"{advise_new_run(state.directory)}"
            )
        return data, []
    if not available:
        raise DataError(
            f"All {len(missing_ids)} cases of {state.directory} are gone. {advise_new_run(state.directory)}"
        )
    data = dataclasses.replace(data, fingerprint=fingerprint(data.index))
    notes = _describe_changes(state, data, available.values(), missing_ids)
    return _add_placeholders(data, state.split_ids["train"], available, state.memory), notes


def _describe_changes(
    state: ResumeState, data: SplitData, available: Iterable[Case], missing_ids: list[str]
) -> list[str]:
    """Return notes on the cases that were removed, added or changed since the run began."""
    known_ids = state.excluded_ids.union(*state.split_ids.values())
    present_ids = [case.case_id for case in data.index.cases]
    new_ids = [case_id for case_id in present_ids if case_id not in known_ids]
    notes = []
    if state.has_new_pseudonym_key and any(case.study_uid for case in available):
        notes.append("The pseudonym key has changed since the run began: it keeps its cases and their splits.")
    if missing_ids:
        notes.append(
            f"{len(missing_ids)} case(s) of the run are gone, and the run continues without them: "
            f"{join_truncated(missing_ids)}."
        )
    if new_ids:
        notes.append(
            f"{len(new_ids)} case(s) came after the run began and are in none of its splits: {join_truncated(new_ids)}."
        )
    has_same_cases = not missing_ids and not new_ids and state.excluded_ids.isdisjoint(present_ids)
    has_other_content = bool(state.fingerprint) and state.fingerprint != data.fingerprint
    if has_same_cases and has_other_content:
        notes.append("Annotations, patients or frame times have changed since the run began; it continues with these.")
        notes += _describe_leakage(data)
    return notes


def _describe_leakage(data: SplitData) -> list[str]:
    """Return a note if patients of the test split are now in the training split too."""
    training_patients = {case.group_id for case in data.splits["train"]}
    leaked = [case.case_id for case in data.splits.get("test", ()) if case.group_id in training_patients]
    if not leaked:
        return []
    return [
        f"The patients of {len(leaked)} test case(s) are also in training: {join_truncated(leaked)}. "
        "The result will be too optimistic; a new run keeps them apart."
    ]


def _add_placeholders(
    data: SplitData, train_ids: Sequence[str], available: Mapping[str, Case], memory: CaseMemory
) -> SplitData:
    """Return the data with the run's training cases in their order, and a placeholder for each missing one."""
    # The stored patient id → the current one, so that a placeholder stays with its patient's other cases.
    current_patients = {memory.cases[case_id].patient: case.group_id for case_id, case in available.items()}
    training_cases = []
    missing_clip_counts = {}
    for case_id in train_ids:
        stored = memory.cases[case_id]
        if case_id in available:
            training_cases.append(available[case_id])
        else:
            patient = current_patients.get(stored.patient, stored.patient)
            training_cases.append(_make_placeholder(case_id, patient))
            missing_clip_counts[case_id] = stored.clips
    splits = {**data.splits, "train": training_cases}
    return dataclasses.replace(data, splits=splits, missing_clip_counts=missing_clip_counts)


def restore_unlabelled(state: ResumeState, data: SplitData) -> SplitData:
    """Return the data with the run's unlabelled videos, in its order. A missing one is reported when sampled.

    Raises:
        DataError: some of them hold other recordings now.
    """
    if not state.split_ids:  # the run was killed before it recorded its splits
        return data
    if state.memory and (changed := state.memory.find_changed_ids(data.unlabelled)):
        problem = (
            f"{len(changed)} unlabelled video(s) of {state.directory} hold other recordings: {join_truncated(changed)}"
        )
        raise DataError(f"{problem}. {advise_new_run(state.directory)}")
    former_ids = state.memory.find_former_ids(data.unlabelled) if state.memory else {}  # pseudonyms may have changed
    available = {former_ids.get(case.case_id, case.case_id): case for case in data.unlabelled}
    recorded_ids = read_unlabelled(StoredRun(state.directory))
    unlabelled = [available.get(case_id) or _make_placeholder(case_id, patient=case_id) for case_id in recorded_ids]
    return dataclasses.replace(data, unlabelled=unlabelled)


def _make_placeholder(case_id: str, patient: str) -> Case:
    """Return the placeholder for a missing case."""
    source = Source(reader="medvid.training.resume:read_absent", options=case_id)
    return Case(case_id=case_id, group_id=patient, frames=1, streams={"video": source})


def read_absent(source: Source, frames: Sequence[int]) -> Array:
    """The reader of a placeholder, which always fails.

    Raises:
        DataError: always.
    """
    raise DataError(f"the case {source.options} is gone.")
