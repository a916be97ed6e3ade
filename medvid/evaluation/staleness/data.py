"""Describe how the current data differ from the data of a stored run.

Each description continues a sentence that begins with the run's folder: "FOLDER was trained on other recordings of a."

The entry ``dataset`` of a run's record holds three hashes ("fingerprints") of its data::

    fingerprint            all cases, with their patients and labels
    training_fingerprint   the same, but with the labels of the training and validation cases only
    test_annotations       the annotations of the test cases
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

from medvid.cohort.fingerprints import (
    fingerprint,
    fingerprint_for_training,
    fingerprint_test_annotations,
    salt_annotation_hashes,
)
from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonyms import KEY_FILE, key_fingerprint
from medvid.evaluation.changed_cases import (
    describe_changed_annotations,
    describe_changed_files,
    list_changed_unlabelled,
)
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.runs.records import read_identities
from medvid_core.data.cases import Case, Index
from medvid_core.errors import join_truncated
from medvid_core.models.info import restore_outputs
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec

READER_CHANGED = "If the files are unchanged, medvid now reads them differently: medvid-run data check says how."
"""Advice for the error that a data set's outputs or classes differ from those of a run."""


def describe_changed_data(run: StoredRun, inputs: ResultInputs) -> Iterator[str]:
    """Yield how the data differ from those of a run, beginning with the most specific differences."""
    data = inputs.data
    if data is None:
        return
    run_outputs = restore_outputs(_read_dataset_entry(run).get("outputs", ()))
    yield from _describe_changed_outputs(run_outputs, data.outputs)

    case_hashes = read_identities(run)  # the run's hashes of each case: its recording, files and annotations
    if case_hashes:
        damaged_ids = set(run.training_record.get("damaged", ()))
        intact_cases = [case for case in data.index.cases if case.case_id not in damaged_ids]
        yield from _describe_changed_cases(case_hashes, intact_cases, data, inputs)

    if not inputs.is_resumed and not _has_same_cohort(run, data):
        yield _describe_changed_cohort(run, data.index.cases)

    yield from _describe_changed_splits(run, inputs.splits)

    if case_hashes.get("annotations") and inputs.resolved and not inputs.is_resumed:
        run_recordings = CaseMemory.from_dict(case_hashes)
        if changed_ids := list_changed_unlabelled(run, run_recordings, inputs.resolved, data.index):
            yield (
                f"was trained on other unlabelled videos: {len(changed_ids)} are new, "
                f"gone or changed ({join_truncated(changed_ids)})."
            )


def _describe_changed_outputs(run_outputs: Sequence[OutputSpec], outputs: Sequence[OutputSpec]) -> Iterator[str]:
    """Yield a description of each output whose name, task or classes differ from the run's."""
    for old, new in zip(run_outputs, outputs, strict=False):
        if (old.name, old.task, old.classes) != (new.name, new.task, new.classes):
            yield (
                f"predicts {old.name} ({', '.join(old.classes)}), but the data now hold {new.name} "
                f"({', '.join(new.classes)}). {READER_CHANGED}"
            )


def _describe_changed_cases(
    case_hashes: Mapping[str, Any], cases: Sequence[Case], data: CurrentData, inputs: ResultInputs
) -> Iterator[str]:
    """Yield how the recordings, files and annotations of some cases differ from the hashes that a run stored.

    The run's hashes are salted, so the current ones get the same salt before they are compared.
    """
    run_recordings = CaseMemory.from_dict(case_hashes)
    if replaced_ids := run_recordings.find_changed_ids(cases):
        yield f"was trained on other recordings of {join_truncated(replaced_ids)}."
    # A recording that is neither replaced nor unchanged is damaged, and is excluded when it is read.
    unchanged_cases = run_recordings.select_unchanged(cases)
    if inputs.resolved and (file_hashes := case_hashes.get("files")):
        yield from describe_changed_files(file_hashes, run_recordings, unchanged_cases, inputs.resolved)
    if annotation_hashes := case_hashes.get("annotations"):
        current_hashes = salt_annotation_hashes(data.annotations, unchanged_cases, run_recordings.salt)
        yield from describe_changed_annotations(annotation_hashes, current_hashes, inputs.is_resumed)


def _has_same_cohort(run: StoredRun, data: CurrentData) -> bool:
    """Return whether the cases are those of a run, apart from changes to test annotations."""
    dataset = _read_dataset_entry(run)
    if dataset.get("fingerprint") == data.fingerprint:
        return True
    return dataset.get("training_fingerprint") == fingerprint_for_training(data.index, list_train_and_val_ids(run))


def list_train_and_val_ids(run: StoredRun) -> set[str]:
    """Return the ids of a run's training and validation cases."""
    return {*run.splits.get("train", ()), *run.splits.get("val", ())}


def _describe_changed_cohort(run: StoredRun, cases: Sequence[Case]) -> str:
    """Return a message that explains why the fingerprint of these cases differs from the run's."""
    # A run of an older medvid did not mark model-labelled masks. Test whether those marks are the only difference.
    all_manual = Index(cases=tuple(replace(case, model_labelled=()) for case in cases), outputs=())
    if _read_dataset_entry(run).get("fingerprint") == fingerprint(all_manual):
        return (
            "treated masks as manual that medvid now recognises as model-labelled, so its scores cannot be pooled with "
            "new ones. New runs score all masks with evaluate.model_labelled=true."
        )
    run_key = run.training_record.get("key_fingerprint")
    key_hint = "" if run.synthetic else describe_other_key(run_key, key_fingerprint())
    return f"was trained on different data: cases, their order, patients or annotations have changed since.{key_hint}"


def describe_other_key(first_key: str | None, second_key: str | None) -> str:
    """Return a hint to append to an error if two pseudonym keys, given by their fingerprints, differ; else ""."""
    if first_key == second_key:
        return ""
    return (
        f" The pseudonym keys differ too ({first_key or 'none'} and {second_key or 'none'}): if cases are "
        f"named by pseudonyms, use one manifest or one key ({KEY_FILE})."
    )


def _describe_changed_splits(run: StoredRun, splits: Mapping[str, Set[str]]) -> Iterator[str]:
    """Yield a description of each split whose cases differ from the run's, apart from cases that the run excluded."""
    dataset = _read_dataset_entry(run)
    skipped_ids = dataset.get("skipped") or ()
    overlapping_ids = dataset.get("shared", ())  # excluded to keep the splits apart
    excluded_ids = {*skipped_ids, *overlapping_ids}
    for split, case_ids in splits.items():
        if set(run.splits.get(split, ())) != case_ids - excluded_ids:
            yield f"was trained on another division of the data: its {split} split was different."


def has_same_test_annotations(run: StoredRun, data: CurrentData) -> bool:
    """Return whether the test annotations are unchanged since the run was scored; true if it has not recorded them."""
    if not can_score_new_annotations(run):
        return True
    dataset = _read_dataset_entry(run)
    current_hash = fingerprint_test_annotations(data.index, data.outputs, set(run.splits.get("test", ())))
    return bool(dataset["fingerprint"] == data.fingerprint and dataset["test_annotations"] == current_hash)


def can_score_new_annotations(run: StoredRun) -> bool:
    """Whether a run has recorded enough to tell an edit of its test annotations from any other edit of the data."""
    return "test_annotations" in _read_dataset_entry(run)


def _read_dataset_entry(run: StoredRun) -> Mapping[str, Any]:
    return run.training_record.get("dataset") or {}
