"""`ResumeState`: what a stopped run has recorded, and checks that it can continue from there.

A run's *record* is the JSON file that describes it. A *fit* is something that is fitted after training, such as a
calibration or a threshold.
"""

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from medvid.cohort.memory import SYNTHETIC, CaseMemory
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.cohort.splits.scanning import scan_contents_cached
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.data import READER_CHANGED
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.fitting.session import FittingOptions, FittingState
from medvid.runs.records import read_identities, read_omitted, require_resumable
from medvid.runs.weights import suggest_weights_option
from medvid.settings.origins import Origin, read_origins
from medvid.settings.resolved import ResolvedConfig
from medvid.system.sharing import pause_gc
from medvid_core.data.cases import Case, Index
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
        alarm_thresholds: the decision thresholds of the alarms with which the run was scored.
        fitting: the options of its post-training fits.
        fitting_state: what the run has measured for these fits so far.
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
    def has_new_pseudonym_key(self) -> bool:
        """Whether the secret key from which pseudonyms are derived has changed since the run began."""
        return self.memory is not None and self.memory.key != SYNTHETIC and self.memory.key != key_fingerprint()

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


def advise_new_run(directory: Path) -> str:
    """Return advice for a run that cannot be resumed."""
    weights_option = suggest_weights_option(directory)
    hint = f" ({weights_option} takes over what was learnt)" if weights_option else ""
    return f"Undo the change, or start a new run{hint}."
