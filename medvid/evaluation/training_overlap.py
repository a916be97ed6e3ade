"""Recognise which of some cases a model has seen in training, by their recordings and by their patients.

A run stores a fingerprint of each recording (`CaseMemory`), so renamed or moved files are recognised. A "case id"
names a case of the data as they are now; a "run id" is the id that it had when the run was trained. For example, if
the run's test case ``a`` has since been renamed to ``b``::

    run_splits     {"test": ["a"], ...}
    run_case_ids   {"b": "a"}
    split_by_case  {"b": "test"}

`selection` uses the result to decide which cases are scored.
"""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from medvid.audience import spell_setting
from medvid.cohort.index import index_data
from medvid.cohort.lineage import Lineage
from medvid.cohort.memory import CaseMemory
from medvid.cohort.recognition import SAME_IDS, NamesakesError, Recognition, recognise_patients
from medvid.prediction.loading import LoadedModel, merge_fold_splits
from medvid.runs.flaws import Flaw
from medvid.runs.records import read_identities, read_unlabelled
from medvid.settings.config_file import read_config_file
from medvid.settings.parsing import parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun


@dataclass(frozen=True)
class TrainingOverlap:
    """The overlap between some cases and the data of a model's runs.

    Attributes:
        run_splits: split → ids of the run's cases.
        run_case_ids: case id → the id of the run's case with the same recording.
        is_training_data: whether this is the data set that the model was trained with, even if it has been moved.
        notes: reasons why the matching may be wrong.
        patients: the cases of patients that the runs or their initial weights were trained on, or may have been.
        unlabelled: the cases of patients that they have seen only without labels.
    """

    run_splits: Mapping[str, Sequence[str]]
    run_case_ids: Mapping[str, str]
    is_training_data: bool
    notes: Sequence[Note]
    patients: Recognition
    unlabelled: Recognition

    @property
    def split_by_case(self) -> dict[str, str]:
        """Case id → the split of the run that contains its recording."""
        split_by_run_id = {run_id: split for split, run_ids in self.run_splits.items() for run_id in run_ids}
        return {
            case_id: split_by_run_id[run_id]
            for case_id, run_id in self.run_case_ids.items()
            if run_id in split_by_run_id
        }

    def find_seen_cases(self, cases: Sequence[Case]) -> set[str]:
        """Return the ids of all cases of a data set whose patients the model has seen, or may have seen."""
        train_and_val_ids = {case_id for case_id, split in self.split_by_case.items() if split != "test"}
        seen_ids = self.patients.suspected | train_and_val_ids
        seen_patients = {case.group_id for case in cases if case.case_id in seen_ids}
        return {case.case_id for case in cases if case.group_id in seen_patients}


@dataclass(frozen=True)
class _TrainingHistory:
    """What a model's runs have recorded about their data.

    Attributes:
        runs: the model's run; for an ensemble, one run per fold.
        recordings: the fingerprints of each run's recordings and patients, for the runs that have stored them.
        splits: split → ids of the runs' cases, without the training videos that were used as unlabelled.
        ids_in_splits: the ids of the cases of all splits, with those videos.
        unlabelled_ids: the ids of the videos that were used as unlabelled.
    """

    runs: Sequence[StoredRun]
    recordings: Sequence[CaseMemory]
    splits: Mapping[str, Sequence[str]]
    ids_in_splits: set[str]
    unlabelled_ids: set[str]

    def find_patients(self, cases: Sequence[Case], is_same_location: bool, same_ids: bool | None) -> Recognition:
        """Find the cases whose patients were in a training or validation split; see `recognise_patients`."""
        seen_ids = [run_id for split in ("train", "val") for run_id in self.splits.get(split, ())]
        return Recognition.join(
            [recognise_patients(memory, cases, seen_ids, is_same_location, same_ids) for memory in self.recordings]
        )

    def count_own_recordings(self, run_ids: Iterable[str]) -> int:
        """Count these ids, except those of extra unlabelled videos, which may come from another data set."""
        extra_video_ids = self.unlabelled_ids - self.ids_in_splits
        return sum(run_id not in extra_video_ids for run_id in run_ids)


def find_training_overlap(
    resolved: ResolvedConfig, loaded: LoadedModel, cases: Sequence[Case], settings: Sequence[str]
) -> TrainingOverlap:
    """Match cases against the recordings and patients that a model's runs have recorded.

    The cases count as the training data if they lie at the run's path and any of them is the run's, or if they lie
    elsewhere and more than half of them show the run's recordings.
    """
    config = resolved.config
    history = _read_training_history(loaded)
    run_case_ids = _match_recordings(history.recordings, cases, StoredRun.of_model(loaded.file))
    is_same_location = _is_same_location(resolved, history.runs[0])

    # Do equal patient ids mean the same people? None if the user has not said so in this command.
    # The value in the run's own settings does not count: it refers to its initial weights and unlabelled videos.
    same_ids = config.split.same_ids if SAME_IDS in parse_overrides(settings) else None
    patients = history.find_patients(cases, is_same_location, same_ids)
    reused_ids = [case.case_id for case in cases if case.case_id in history.ids_in_splits]

    # "Replaced": the run's folder now holds only other recordings. They may be edited videos, or other people's.
    is_undecided = same_ids is None and not config.split.keep_shared
    if patients.is_data_replaced and reused_ids and is_undecided:
        raise _create_replaced_data_error(loaded)
    holds_other_people = patients.is_data_replaced and same_ids is False
    matches_by_id = is_same_location and not holds_other_people

    if matches_by_id:  # an equal id is enough, so an edited video keeps its split
        run_case_ids = {case_id: case_id for case_id in reused_ids} | run_case_ids
        is_training_data = bool(run_case_ids)
    else:
        is_training_data = history.count_own_recordings(run_case_ids.values()) > len(cases) / 2

    # A lineage lists the patients behind some weights. The inherited one is that of the model's initial weights.
    lineage = Lineage.read_inherited(history.runs)
    unlabelled_lineages = [Lineage.from_run(run) for run in history.runs if read_unlabelled(run)]
    full_lineage = Lineage.join([lineage, *unlabelled_lineages])
    return TrainingOverlap(
        run_splits=history.splits,
        run_case_ids=run_case_ids,
        is_training_data=is_training_data,
        notes=[
            *_describe_uncertain_matches(history.recordings, cases, matches_by_id),
            *lineage.describe_gaps(cases),
        ],
        patients=Recognition.join([patients, lineage.recognise(cases, config)]),
        unlabelled=full_lineage.unlabelled_lineage.recognise(cases, config),
    )


def _read_training_history(loaded: LoadedModel) -> _TrainingHistory:
    """Read what a model's run, or each run of an ensemble, has recorded about its data."""
    own_run = StoredRun.of_model(loaded.file)
    runs = [StoredRun(folder) for folder in loaded.runs] or [own_run]
    recordings = [CaseMemory.from_dict(case_hashes) for case_hashes in map(read_identities, runs) if case_hashes]
    splits = merge_fold_splits(loaded) if loaded.runs else own_run.splits
    ids_in_splits = {run_id for run_ids in splits.values() for run_id in run_ids}
    unlabelled_ids = {run_id for run in runs for run_id in read_unlabelled(run)}
    if unlabelled_ids:  # a video that was used without masks is listed as a training case if it has other labels
        splits = {**splits, "train": [run_id for run_id in splits["train"] if run_id not in unlabelled_ids]}
    return _TrainingHistory(
        runs=runs, recordings=recordings, splits=splits, ids_in_splits=ids_in_splits, unlabelled_ids=unlabelled_ids
    )


def _match_recordings(run_recordings: Sequence[CaseMemory], cases: Sequence[Case], run: StoredRun) -> dict[str, str]:
    """Return case id → the id under which a run has stored the same recording, for the cases that are recognised."""
    run_case_ids: dict[str, str] = {}
    for memory in run_recordings:
        run_case_ids |= memory.match_recordings([case for case in cases if case.case_id not in run_case_ids])
    # To keep its splits apart, the run excluded some cases ("shared"), such as "a_copy", a copy of the test case "a".
    # If both are present, only "a" is matched with the run's "a".
    for case_id in run.training_record.get("dataset", {}).get("shared", ()):
        matched_id = run_case_ids.get(case_id)
        is_copy_of_present_case = matched_id != case_id and matched_id in run_case_ids
        if is_copy_of_present_case:
            del run_case_ids[case_id]
    return run_case_ids


def _is_same_location(resolved: ResolvedConfig, run: StoredRun) -> bool:
    """Return whether a run's config names the same data set at the same path."""
    if run.config_file is None:
        return False
    run_settings = read_config_file(run.config_file)
    config = resolved.config
    seed = getattr(config.dataset.config, "seed", None)  # another seed generates other cases under the same names
    run_root = run_settings.get("dataset.root")
    run_path = os.path.realpath(run_root) if run_root else ""
    current_path = os.path.realpath(config.data_root) if config.data_root else ""
    run_dataset = (run_settings.get("dataset.name"), run_settings.get("dataset.seed", seed), run_path)
    return run_dataset == (config.dataset.name, seed, current_path)


def _create_replaced_data_error(loaded: LoadedModel) -> NamesakesError:
    return NamesakesError(
        f"These cases have the same ids and the same folder as those of {loaded.home}, but none shows one of its "
        f"recordings. If they are of other patients, set {spell_setting(SAME_IDS)}=false to score them all. If you "
        f"have edited the videos, set {spell_setting(SAME_IDS)}=true to score the run's test cases."
    )


def _describe_uncertain_matches(
    run_recordings: Sequence[CaseMemory], cases: Sequence[Case], matches_by_id: bool
) -> Iterator[Note]:
    """Yield notes on why cases may be matched wrongly with those of training."""
    if matches_by_id:
        changed_ids = sorted({case_id for memory in run_recordings for case_id in memory.find_changed_ids(cases)})
        if changed_ids:
            yield (
                f"{len(changed_ids)} recording(s) have changed since training, and are matched by name alone: "
                f"{join_truncated(changed_ids)}."
            )
    elif not run_recordings:
        note = "There is no record of the recordings the model was trained on: these may be among them."
        yield Flaw.UNKNOWN_PATIENTS.make_warning(note)
    yield from dict.fromkeys(
        Flaw.UNKNOWN_PATIENTS.make_warning(note)
        for memory in run_recordings
        for note in memory.describe_key_mismatch(cases)
    )


def check_patient_id_collisions(training: ResolvedConfig, resolved: ResolvedConfig, index: Index) -> None:
    """Check test data before a training starts, for the `NamesakesError` that evaluating on them would raise later.

    That error means that test patients have the ids of training patients, but may be other people.

    Args:
        training: the config of the training.
        resolved: the config of the evaluation.
        index: the test data.
    """
    config = resolved.config
    if config.split.same_ids is not None or config.split.keep_shared:
        return
    memory = CaseMemory.from_cases(index_data(training).cases)
    from_training = recognise_patients(memory, index.cases, memory.cases, is_same_location=False, same_ids=None)
    lineage = Lineage.from_run_inputs(training.weights_file, training.config.data_root)
    from_initial_weights = lineage.recognise(index.cases, config)
    test_cases = [case for case in index.cases if case.split == "test"] or index.cases
    Recognition.join([from_training, from_initial_weights]).reject_namesakes(test_cases, "the models are trained on")
