"""Resume a run on its own cases, in its own order, whatever has happened to the data since.

`ResumeState.read` reads what the run recorded. The set-up then calls its methods in the order of `restore_index`,
`check_unchanged`, `restore_model_info`, `restore_unlabelled`, `restore_data` and `check_items`. Each restores what it
can, and refuses what it cannot.
"""

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.identity import restore_listed_groups
from medvid.cohort.index import scan_unknown_contents
from medvid.cohort.memory import SYNTHETIC, Memory
from medvid.cohort.parts import Data
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.evaluation.staleness import READER_CHANGED, CurrentData, Inputs, check_result
from medvid.runs.records import read_identities, read_omitted, read_unlabelled, require_resumable
from medvid.runs.weights import suggest_weights_option
from medvid.settings.resolved import ResolvedConfig
from medvid.system.sharing import collector_paused
from medvid_core.data.cases import Array, Case, Index, Source
from medvid_core.data.sampling import ClipItem
from medvid_core.errors import DataError, few
from medvid_core.io import checkpoint
from medvid_core.models.info import OF_ANSWERS, ModelInfo, outputs_from, read_record
from medvid_core.models.training_videos import VideoForm
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import RANDOM
from medvid_core.tasks import masks_of


@dataclass(frozen=True)
class ResumeState:
    """What a run recorded before it stopped; all empty if it was killed before that.

    Attributes:
        directory: the folder of the run.
        parts: the case ids of the training, validation and test parts.
        left_out: ids of cases that could not be used when it began, or whose patients were in another part.
        damaged: ids of cases that could not be read since.
        memory: what it remembers of its cases; None for runs older than such records.
        fingerprint: a hash of all cases and their annotation; empty if it was not recorded.
        omitted: see `Data`.
        has_finished: whether the run had ended, so that it is only scored again.
    """

    directory: Path
    parts: Mapping[str, Sequence[str]]
    left_out: frozenset[str]
    damaged: frozenset[str]
    memory: Memory | None
    fingerprint: str
    omitted: frozenset[str] = frozenset()
    has_finished: bool = False

    @classmethod
    @collector_paused()
    def read(cls, directory: Path) -> ResumeState:
        """Read the record of a run.

        Raises:
            DataError: it is damaged, or see `require_resumable`.
        """
        run = StoredRun(directory)
        remembered = read_identities(run)
        record = require_resumable(run).training_record
        dataset = record.get("dataset") or {}
        return cls(
            directory,
            run.splits,
            frozenset((*dataset.get("skipped", ()), *dataset.get("shared", ()))),
            frozenset(record.get("damaged", ())),
            Memory.from_dict(remembered) if remembered else None,
            dataset.get("fingerprint", ""),
            read_omitted(run),
            has_finished=record.get("status") == "done",
        )

    def check_unchanged(self, composed: ResolvedConfig, index: Index) -> None:
        """Refuse, as `check_result` does, data and code other than those that the run has learnt with."""
        outputs = composed.outputs(index.outputs)
        if masks_of(outputs) is not None:
            scan_unknown_contents(index.cases, outputs, composed.config.data_root)  # the processes share this work
        advice = advise_new_run(self.directory)
        data = CurrentData(index, outputs)
        check_result(self.directory, Inputs(composed=composed, data=data, is_resumed=True, advice=advice))

    def restore_model_info(self, info: ModelInfo) -> ModelInfo:
        """Return the model as described when the run began: numbers stay standardised over the same training cases."""
        record = StoredRun(self.directory).training_record
        recorded = record.get("dataset") or {}
        if "outputs" not in recorded:
            return info
        outputs = outputs_from(recorded["outputs"])
        if record.get("inherits") and (header := checkpoint.peek(self.directory / StoredRun.BEST)):
            return ModelInfo.from_header(header)  # it holds what the weights have brought
        weights = record.get("weights") or {}
        weights = {} if weights.get("name") == RANDOM else weights
        info = dataclasses.replace(info, **{name: record.get(name, False) for name in OF_ANSWERS})
        form = read_record(VideoForm, record.get("form", {}))
        return dataclasses.replace(info, outputs=outputs, weights=weights, form=form)

    @property
    def _has_other_key(self) -> bool:
        return self.memory is not None and self.memory.key != SYNTHETIC and self.memory.key != key_fingerprint()

    def restore_ids(self, index: Index) -> Index:
        """Give the run's recordings the ids they had when it began, if another key has changed these."""
        if self.memory is None or not self._has_other_key:
            return index
        former = self.memory.former_ids([*index.cases, *index.unlabelled])
        cases, unlabelled = (
            tuple(dataclasses.replace(case, case_id=former.get(case.case_id, case.case_id)) for case in each)
            for each in (index.cases, index.unlabelled)
        )
        return dataclasses.replace(index, cases=cases, unlabelled=unlabelled)

    def _restore_groups(self, index: Index) -> Index:
        """Join the patients as the run did when it began, as the order of its clips may depend on that."""
        known = self.memory.cases if self.memory else {}
        pairs = {(case.group_id, known[case.case_id].patient) for case in index.cases if case.case_id in known}
        has_new_joins = len(dict(pairs)) < len(pairs)
        has_lost_joins = len({patient for _, patient in pairs}) < len(pairs)
        if self.memory and (has_new_joins or has_lost_joins) and fingerprint(index) == self.fingerprint:
            return dataclasses.replace(index, cases=self.memory.restore_groups(index.cases))
        if known and not has_new_joins:
            return index
        return dataclasses.replace(index, cases=restore_listed_groups(index.cases))

    def restore_index(self, index: Index) -> Index:
        """Return the index with the run's case ids. Masks count as drawn by people if they did when the run began."""
        index = self._restore_groups(self.restore_ids(index))
        if not any(case.model_labelled for case in index.cases):
            return index
        cases = tuple(dataclasses.replace(case, model_labelled=()) for case in index.cases)
        as_drawn = dataclasses.replace(index, cases=cases)
        return as_drawn if fingerprint(as_drawn) == self.fingerprint else index

    @collector_paused()
    def restore_data(self, data: Data) -> tuple[Data, list[str]]:
        """Return the data with a placeholder for every missing training case, and notes on what has changed.

        Nothing is learnt from a placeholder, and the order of all other clips stays the same.

        Raises:
            DataError: all cases are missing; or one is, and its number of clips is unknown.
        """
        if not self.parts:
            return data, []
        available = {case.case_id: case for cases in data.splits.values() for case in cases}
        gone = [name for names in self.parts.values() for name in names if name not in available]
        known = self.left_out.union(*self.parts.values())
        present = [case.case_id for case in data.index.cases]
        new = [name for name in present if name not in known]
        if self.memory is None:
            if gone:
                raise DataError(
                    f"{len(gone)} case(s) of {self.directory} are gone: {few(gone)}. {advise_new_run(self.directory)}"
                )
            return data, []
        if not available:
            raise DataError(f"All {len(gone)} cases of {self.directory} are gone. {advise_new_run(self.directory)}")
        notes = []
        if self._has_other_key and any(case.study_uid for case in available.values()):
            notes.append("the pseudonym key has changed since the run began: it keeps its cases and their parts")
        if gone:
            notes.append(f"{len(gone)} case(s) of the run are gone, and the run continues without them: {few(gone)}")
        if new:
            notes.append(f"{len(new)} case(s) came after the run began and are in no part of it: {few(new)}")
        same_cases = not gone and not new and self.left_out.isdisjoint(present)
        data = dataclasses.replace(data, fingerprint=fingerprint(data.index))
        if same_cases and self.fingerprint not in ("", data.fingerprint):
            notes.append(
                "annotations, patients or frame times have changed since the run began; it continues with these"
            )
            trained = {case.group_id for case in data.splits["train"]}
            if shared := [case.case_id for case in data.splits.get("test", ()) if case.group_id in trained]:
                notes.append(
                    f"the patients of {len(shared)} test case(s) are also in training: {few(shared)}. The result will "
                    "be too optimistic; a new run keeps them apart"
                )
        clips = {name: self.memory.cases[name].clips for name in self.parts["train"] if name not in available}
        groups = {self.memory.cases[name].patient: case.group_id for name, case in available.items()}
        training = [
            available[name] if name in available else _make_placeholder(name, groups.get(patient, patient))
            for name in self.parts["train"]
            for patient in (self.memory.cases[name].patient,)
        ]
        return dataclasses.replace(data, splits={**data.splits, "train": training}, absent=clips), notes

    def restore_unlabelled(self, data: Data) -> Data:
        """Return the data with the run's own unlabelled videos, in its order. A missing one is reported when drawn.

        Raises:
            DataError: some of them hold other recordings now.
        """
        if not self.parts:
            return data
        if self.memory and (changed := self.memory.changed(data.unlabelled)):
            problem = f"{len(changed)} unlabelled video(s) of {self.directory} hold other recordings: {few(changed)}"
            raise DataError(f"{problem}. {advise_new_run(self.directory)}")
        former = self.memory.former_ids(data.unlabelled) if self.memory else {}  # pseudonyms may have changed
        available = {former.get(case.case_id, case.case_id): case for case in data.unlabelled}
        names = read_unlabelled(StoredRun(self.directory))
        return dataclasses.replace(data, unlabelled=[available.get(n) or _make_placeholder(n, n) for n in names])

    def check_items(self, items: Sequence[ClipItem], cases: Sequence[Case]) -> None:
        """Refuse an epoch whose clips differ from those the run began with: their order would change.

        Raises:
            DataError: naming cases whose annotation has changed.
        """
        found = Counter(cases[item.case].case_id for item in items)
        remembered = self.memory.cases if self.memory is not None else {}
        if other := [name for name, each in remembered.items() if each.clips != found[name]]:
            raise DataError(
                f"The annotation of {len(other)} case(s) of {self.directory} has changed, and so would their "
                f"clips: {few(other)}. {advise_new_run(self.directory)} {READER_CHANGED}"
            )


def advise_new_run(directory: Path) -> str:
    """Return what to do with a run that cannot be resumed."""
    weights_option = suggest_weights_option(directory)
    hint = f" ({weights_option} takes over what was learnt)" if weights_option else ""
    return f"Undo the change, or start a new run{hint}."


def _make_placeholder(name: str, group: str) -> Case:
    """Return the placeholder for a missing case."""
    source = Source(reader=f"{__name__}:read_absent", options=name)
    return Case(case_id=name, group_id=group, frames=1, streams={"video": source})


def read_absent(source: Source, frames: Sequence[int]) -> Array:
    """Refuse to read a missing case.

    Raises:
        DataError: always.
    """
    raise DataError(f"the case {source.options} is gone.")
