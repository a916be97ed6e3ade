"""Resume a run on the same cases in the same order, even if the data have changed since it stopped.

`ResumeState.read` reads what the run recorded, once, into typed values. The set-up then calls its methods in this
order. Each restores what it can, and raises an error for changes that it cannot undo.

    restore_index         the cases get the ids and patients that they had then
    check_unchanged       rejects changes of the data or the code that would invalidate the result
    restore_model_info    the model gets the outputs and statistics that it had then
    restore_unlabelled    the unlabelled videos get their order
    restore_data          the training cases get their order, with a placeholder for each missing one
    check_items           rejects cases whose number of clips has changed
"""

import dataclasses
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.identity import restore_listed_groups
from medvid.cohort.memory import SYNTHETIC, CaseMemory
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.cohort.split_data import SplitData
from medvid.cohort.splits.scanning import scan_contents_cached
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.data import READER_CHANGED
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.fitting.session import FittingOptions, FittingState
from medvid.runs.records import read_identities, read_omitted, read_unlabelled, require_resumable
from medvid.runs.weights import suggest_weights_option
from medvid.settings.origins import Origin, read_origins
from medvid.settings.resolved import ResolvedConfig
from medvid.system.sharing import pause_gc
from medvid_core.data.cases import Array, Case, Index, Source
from medvid_core.data.sampling import ClipItem
from medvid_core.errors import DataError, join_truncated
from medvid_core.io import checkpoint
from medvid_core.models.info import INFERENCE_FLAG_FIELDS, ModelInfo, restore_outputs, restore_statistics
from medvid_core.models.saving import FrozenWeightsFile
from medvid_core.models.training_videos import TrainingStatistics
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import RANDOM
from medvid_core.tasks import find_mask_output


@dataclass(frozen=True)
class ResumeState:
    """What a run recorded before it stopped; all empty if it was killed before that.

    Attributes:
        directory: the folder of the run.
        split_ids: the case ids of the training, validation and test splits.
        excluded_ids: the ids of cases that were unusable when it began, or whose patients were in another split.
        damaged: the ids of cases that have turned out to be unreadable during the run.
        memory: a salted hash, the patient and the clip count of each case; None for runs of early releases.
        fingerprint: a hash of all cases and their annotation; empty if it was not recorded.
        omitted: the ids of cases that the run does not use, to save time; see `SplitData`.
        has_finished: whether the run had ended, so that it is only scored again.
        origins: where each setting came from when the run began.
        batch_size: the batch size over all processes, which may have been chosen automatically.
        num_processes: the number of processes with which it last ran.
        ran_on_cpu: whether it last ran on a CPU.
        base: the file of the frozen weights that its model file omits, with ``train.save=trained``.
        is_best_penalised: whether its best validation value includes penalties; see `medvid.training.criterion`.
        alarm_thresholds: those with which it was scored.
        fitting: the options of its post-training fits.
        fitting_state: what it has found out for these fits.
        record: the whole record, the JSON file that describes the run.
    """

    directory: Path
    split_ids: Mapping[str, Sequence[str]]
    excluded_ids: frozenset[str]
    damaged: frozenset[str]
    memory: CaseMemory | None
    fingerprint: str
    omitted: frozenset[str] = frozenset()
    has_finished: bool = False
    origins: Mapping[str, Origin] = field(default_factory=dict)
    batch_size: int | None = None
    num_processes: int | None = None
    ran_on_cpu: bool = True
    base: FrozenWeightsFile | None = None
    is_best_penalised: bool = False
    alarm_thresholds: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    fitting: FittingOptions = field(default_factory=lambda: FittingOptions.from_record({}))
    fitting_state: FittingState = field(default_factory=FittingState)
    record: dict[str, Any] = field(default_factory=dict)

    @classmethod
    @pause_gc()
    def read(cls, directory: Path) -> ResumeState:
        """Read the record of a run.

        Raises:
            DataError: it is damaged, or see `require_resumable`.
        """
        run = StoredRun(directory)
        identities = read_identities(run)
        record = require_resumable(run).training_record
        dataset = record.get("dataset") or {}
        hardware = record.get("hardware") or {}
        return cls(
            directory=directory,
            split_ids=run.splits,
            excluded_ids=frozenset((*dataset.get("skipped", ()), *dataset.get("shared", ()))),
            damaged=frozenset(record.get("damaged", ())),
            memory=CaseMemory.from_dict(identities) if identities else None,
            fingerprint=dataset.get("fingerprint", ""),
            omitted=read_omitted(run),
            has_finished=record.get("status") == "done",
            origins=read_origins(record),
            batch_size=record.get("batch_size"),
            num_processes=hardware.get("processes"),
            ran_on_cpu=hardware.get("device_type", "cpu") == "cpu",
            base=FrozenWeightsFile.from_dict(record["base"]) if record.get("base") else None,
            is_best_penalised=bool(record.get("counts_failures")),
            alarm_thresholds=record.get("alarm_thresholds") or {},
            fitting=FittingOptions.from_record(record),
            fitting_state=FittingState.from_record(record),
            record=record,
        )

    def check_unchanged(self, resolved: ResolvedConfig, index: Index) -> None:
        """Raise an error, as `check_result` does, if the data or the code have changed since the run began."""
        outputs = resolved.outputs(index.outputs)
        if find_mask_output(outputs) is not None:
            scan_contents_cached(index.cases, outputs, resolved.config.data_root)  # the processes share this work
        advice = advise_new_run(self.directory)
        data = CurrentData(index, outputs)
        check_result(self.directory, ResultInputs(resolved=resolved, data=data, is_resumed=True, advice=advice))

    def restore_model_info(self, info: ModelInfo) -> ModelInfo:
        """Return the model's description as it was when the run began, with the same standardisation of targets."""
        record = self.record
        dataset_entry = record.get("dataset") or {}
        if "outputs" not in dataset_entry:  # the record has no description to restore
            return info
        outputs = restore_outputs(dataset_entry["outputs"])
        if record.get("inherits") and (header := checkpoint.read_header(self.directory / StoredRun.BEST)):
            return ModelInfo.from_header(header)  # it holds the fits that were inherited from the initial weights
        recorded_weights = record.get("weights") or {}
        is_random = recorded_weights.get("name") == RANDOM
        inference_flags = {name: record.get(name, False) for name in INFERENCE_FLAG_FIELDS}
        info = dataclasses.replace(info, **inference_flags)
        appearance_statistics = restore_statistics(TrainingStatistics, record.get("form", {}))
        weights = {} if is_random else recorded_weights
        return dataclasses.replace(info, outputs=outputs, weights=weights, form=appearance_statistics)

    @property
    def _has_new_pseudonym_key(self) -> bool:
        """Whether the secret key from which pseudonyms are derived has changed since the run began."""
        return self.memory is not None and self.memory.key != SYNTHETIC and self.memory.key != key_fingerprint()

    def restore_ids(self, index: Index) -> Index:
        """Give the run's recordings the ids that they had when it began, if a new pseudonym key has changed these."""
        if self.memory is None or not self._has_new_pseudonym_key:
            return index
        former_ids = self.memory.find_former_ids([*index.cases, *index.unlabelled])

        def rename(cases: Sequence[Case]) -> tuple[Case, ...]:
            return tuple(
                dataclasses.replace(case, case_id=former_ids.get(case.case_id, case.case_id)) for case in cases
            )

        return dataclasses.replace(index, cases=rename(index.cases), unlabelled=rename(index.unlabelled))

    def _restore_groups(self, index: Index) -> Index:
        """Group the cases into patients as the run did when it began, since the order of its clips may depend on it.

        medvid merges two patients if, for example, their videos are near copies. Another release may merge others.
        """
        stored_cases = self.memory.cases if self.memory else {}
        patient_pairs = {  # (the patient now, the patient then)
            (case.group_id, stored_cases[case.case_id].patient) for case in index.cases if case.case_id in stored_cases
        }
        patients_now = {now for now, _ in patient_pairs}
        patients_then = {then for _, then in patient_pairs}
        has_merged_patients = len(patients_now) < len(patient_pairs)  # A and B then are both A now
        has_split_patients = len(patients_then) < len(patient_pairs)  # A then is A and B now
        is_regrouped = has_merged_patients or has_split_patients

        if self.memory and is_regrouped and fingerprint(index) == self.fingerprint:  # the data themselves are unchanged
            return dataclasses.replace(index, cases=self.memory.restore_groups(index.cases))
        if stored_cases and not has_merged_patients:
            return index
        # The stored grouping is missing, or does not fit the changed data. Use the patients that the data set lists.
        return dataclasses.replace(index, cases=restore_listed_groups(index.cases))

    def restore_index(self, index: Index) -> Index:
        """Return the index with the run's case ids and patients. Masks count as manual if they did when it began."""
        index = self._restore_groups(self.restore_ids(index))
        return self._restore_manual_masks(index)

    def _restore_manual_masks(self, index: Index) -> Index:
        """Treat masks that a model made as manual, if the run began before they were known to be a model's."""
        if not any(case.model_labelled for case in index.cases):
            return index
        # The fingerprint covers `model_labelled`. So it matches the index without these marks only if the run had none.
        cases = tuple(dataclasses.replace(case, model_labelled=()) for case in index.cases)
        manual_index = dataclasses.replace(index, cases=cases)
        return manual_index if fingerprint(manual_index) == self.fingerprint else index

    @pause_gc()
    def restore_data(self, data: SplitData) -> tuple[SplitData, list[str]]:
        """Return the data with a placeholder for every missing training case, and notes on what has changed.

        A placeholder adds nothing to the loss, and keeps the order of all other clips the same.

        Raises:
            DataError: all cases are missing; or one is, and its number of clips is unknown.
        """
        if not self.split_ids:  # the run was killed before it recorded its splits
            return data, []
        available = {case.case_id: case for cases in data.splits.values() for case in cases}
        missing_ids = [name for names in self.split_ids.values() for name in names if name not in available]
        if self.memory is None:  # a run of an early release stored no clip counts, which placeholders need
            if missing_ids:
                raise DataError(
                    f"{len(missing_ids)} case(s) of {self.directory} are gone: {join_truncated(missing_ids)}. "
                    f"{advise_new_run(self.directory)}"
                )
            return data, []
        if not available:
            raise DataError(
                f"All {len(missing_ids)} cases of {self.directory} are gone. {advise_new_run(self.directory)}"
            )
        data = dataclasses.replace(data, fingerprint=fingerprint(data.index))
        notes = self._describe_changes(data, available.values(), missing_ids)
        return self._add_placeholders(data, available, self.memory), notes

    def _describe_changes(self, data: SplitData, available: Iterable[Case], missing_ids: list[str]) -> list[str]:
        """Return notes on the cases that were removed, added or changed since the run began."""
        known_ids = self.excluded_ids.union(*self.split_ids.values())
        present_ids = [case.case_id for case in data.index.cases]
        new_ids = [case_id for case_id in present_ids if case_id not in known_ids]
        notes = []
        if self._has_new_pseudonym_key and any(case.study_uid for case in available):
            notes.append("The pseudonym key has changed since the run began: it keeps its cases and their splits.")
        if missing_ids:
            notes.append(
                f"{len(missing_ids)} case(s) of the run are gone, and the run continues without them: "
                f"{join_truncated(missing_ids)}."
            )
        if new_ids:
            notes.append(
                f"{len(new_ids)} case(s) came after the run began and are in none of its splits: "
                f"{join_truncated(new_ids)}."
            )
        has_same_cases = not missing_ids and not new_ids and self.excluded_ids.isdisjoint(present_ids)
        has_other_content = self.fingerprint not in ("", data.fingerprint)
        if has_same_cases and has_other_content:
            notes.append(
                "Annotations, patients or frame times have changed since the run began; it continues with these."
            )
            notes += _describe_leakage(data)
        return notes

    def _add_placeholders(self, data: SplitData, available: Mapping[str, Case], memory: CaseMemory) -> SplitData:
        """Return the data with the run's training cases in their order, and a placeholder for each missing one."""
        # The stored patient id → the current one, so that a placeholder stays with its patient's other cases.
        current_patients = {memory.cases[case_id].patient: case.group_id for case_id, case in available.items()}
        training_cases = []
        missing_clip_counts = {}
        for case_id in self.split_ids["train"]:
            stored = memory.cases[case_id]
            if case_id in available:
                training_cases.append(available[case_id])
            else:
                patient = current_patients.get(stored.patient, stored.patient)
                training_cases.append(_make_placeholder(case_id, patient))
                missing_clip_counts[case_id] = stored.clips
        splits = {**data.splits, "train": training_cases}
        return dataclasses.replace(data, splits=splits, missing_clip_counts=missing_clip_counts)

    def restore_unlabelled(self, data: SplitData) -> SplitData:
        """Return the data with the run's unlabelled videos, in its order. A missing one is reported when sampled.

        Raises:
            DataError: some of them hold other recordings now.
        """
        if not self.split_ids:
            return data
        if self.memory and (changed := self.memory.find_changed_ids(data.unlabelled)):
            problem = (
                f"{len(changed)} unlabelled video(s) of {self.directory} hold other recordings: "
                f"{join_truncated(changed)}"
            )
            raise DataError(f"{problem}. {advise_new_run(self.directory)}")
        former_ids = self.memory.find_former_ids(data.unlabelled) if self.memory else {}  # pseudonyms may have changed
        available = {former_ids.get(case.case_id, case.case_id): case for case in data.unlabelled}
        names = read_unlabelled(StoredRun(self.directory))
        unlabelled = [available.get(name) or _make_placeholder(name, name) for name in names]
        return dataclasses.replace(data, unlabelled=unlabelled)

    def check_items(self, items: Sequence[ClipItem], cases: Sequence[Case]) -> None:
        """Check that each case has as many clips as when the run began, because their order would otherwise change.

        Raises:
            DataError: the annotation of some cases has changed.
        """
        clip_counts = Counter(cases[item.case].case_id for item in items)
        stored_cases = self.memory.cases if self.memory is not None else {}
        if changed_ids := [name for name, stored in stored_cases.items() if stored.clips != clip_counts[name]]:
            raise DataError(
                f"The annotation of {len(changed_ids)} case(s) of {self.directory} has changed, and so would their "
                f"clips: {join_truncated(changed_ids)}. {advise_new_run(self.directory)} {READER_CHANGED}"
            )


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


def advise_new_run(directory: Path) -> str:
    """Return advice for a run that cannot be resumed."""
    weights_option = suggest_weights_option(directory)
    hint = f" ({weights_option} takes over what was learnt)" if weights_option else ""
    return f"Undo the change, or start a new run{hint}."


def _make_placeholder(case_id: str, patient: str) -> Case:
    """Return the placeholder for a missing case."""
    source = Source(reader=f"{__name__}:read_absent", options=case_id)
    return Case(case_id=case_id, group_id=patient, frames=1, streams={"video": source})


def read_absent(source: Source, frames: Sequence[int]) -> Array:
    """The reader of a placeholder, which always fails.

    Raises:
        DataError: always.
    """
    raise DataError(f"the case {source.options} is gone.")
