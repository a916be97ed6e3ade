"""The lineage of a model: all patients that it was trained on, directly or indirectly.

A model inherits patients from its initial weights, and from any model that produced its training masks. None of them
may be in its test split.
"""

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.memory import CaseMemory
from medvid.cohort.recognition import Recognition, recognise_patients
from medvid.runs.flaws import Flaw
from medvid.runs.records import read_identities, read_unlabelled
from medvid.settings.parsing import read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.io import checkpoint
from medvid_core.io.files import atomic_write, sha256
from medvid_core.io.json import read_json
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun

_MODEL_FILES = (StoredRun.MODEL, Path(StoredRun.BEST).name, "encoder.safetensors")

_TEST_SETTINGS = ("test", "seed", "group", "stratify", "attempts", "file")
"""The settings of ``split`` that decide who is tested."""


@dataclass(frozen=True)
class Lineage:
    """The training and validation cases of some runs. A run that builds on them stores a copy in its folder.

    Attributes:
        ancestors: for each run, the `CaseMemory` of these cases without their ids, and a hash of the path of its data.
        is_complete: False if only the model file of one of the runs was found, so that its patients are unknown.
        unlabelled: like ``ancestors``, for the videos that the runs were trained on without masks.
    """

    ancestors: tuple[tuple[CaseMemory, str], ...] = ()
    is_complete: bool = True
    unlabelled: tuple[tuple[CaseMemory, str], ...] = ()

    @property
    def unlabelled_lineage(self) -> Lineage:
        """The lineage of the videos that were trained on without masks."""
        return Lineage(self.unlabelled)

    @classmethod
    def join(cls, lineages: Sequence[Lineage]) -> Lineage:
        """Return the union of several lineages."""
        labelled = {memory.salt: (memory, location) for lineage in lineages for memory, location in lineage.ancestors}
        unlabelled = {
            memory.salt: (memory, location) for lineage in lineages for memory, location in lineage.unlabelled
        }
        is_complete = all(lineage.is_complete for lineage in lineages)
        return cls(tuple(labelled.values()), is_complete, tuple(unlabelled.values()))

    @classmethod
    def from_run_inputs(cls, weights: Path | None, root: str | None) -> Lineage:
        """Return the lineage that a new run inherits from its initial weights, and from models that made its masks."""
        return cls.join([cls.from_weights(weights), cls.from_masks(root)])

    @classmethod
    def from_masks(cls, root: str | None) -> Lineage:
        """Return the lineage of the models whose masks ``predict`` or ``annotate`` wrote to a folder."""
        has_record = root and os.path.isfile(os.path.join(root, StoredRun.INHERITED))
        return cls._read(StoredRun(root)) if root and has_record else cls()

    @classmethod
    def from_weights(cls, file: Path | None) -> Lineage:
        """Return the lineage of a weights file; empty for random and published weights."""
        header = checkpoint.read_header(file) if file and file.is_file() else {}
        if file is None or "model" not in header or "imported" in header:
            return cls()
        run = StoredRun.of_model(file)
        run = run if run.is_run else StoredRun.of_model(file.resolve())
        return cls.join([cls.read_inherited([run]), cls.from_run(run)])

    @classmethod
    def from_run(cls, run: StoredRun) -> Lineage:
        """Return a run's own training and validation cases, without those that it has inherited."""
        if not (stored := read_identities(run)):
            return cls(is_complete=False)
        memory = CaseMemory.from_dict(stored)
        splits = run.splits
        unlabelled = dict.fromkeys(read_unlabelled(run))
        location = _hash_location(memory, run.training_record.get("dataset", {}).get("root"))

        def select_ancestor(names: Iterable[str]) -> tuple[tuple[CaseMemory, str], ...]:
            cases = {str(number): memory.cases[name] for number, name in enumerate(names) if name in memory.cases}
            return ((replace(memory, cases=cases), location),) if cases else ()

        labelled = (name for name in (*splits["train"], *splits["val"]) if name not in unlabelled)
        return cls(select_ancestor(labelled), unlabelled=select_ancestor(unlabelled))

    @classmethod
    def read_inherited(cls, runs: Iterable[StoredRun]) -> Lineage:
        """Return the lineage that some runs have inherited. Raises `DataError` if a record is damaged."""
        return cls.join([cls._read(run) for run in runs])

    @classmethod
    def _read(cls, run: StoredRun) -> Lineage:
        if not (stored := read_json(run / run.INHERITED)):
            return cls._trace(run)
        try:
            ancestors = tuple((CaseMemory.from_dict(entry), entry["place"]) for entry in stored["ancestors"])
            unlabelled = tuple((CaseMemory.from_dict(entry), entry["place"]) for entry in stored.get("unlabelled", ()))
            return cls(ancestors, stored["is_complete"], unlabelled)
        except (DataError, KeyError, TypeError) as error:
            raise DataError(f"{run / run.INHERITED} is damaged. Restore it from a copy, or remove it.") from error

    @classmethod
    def _trace(cls, run: StoredRun) -> Lineage:
        """Find the lineage of a run that stored none, as in earlier releases, by locating its initial weights."""
        if not (initial_weights := run.training_record.get("begun_from")):
            return cls()
        arguments = [token for argument in run.training_record.get("command", ()) for token in argument.split("=", 1)]
        has_option = "--weights" in arguments[:-1]
        weights_path = Path(arguments[arguments.index("--weights") + 1] if has_option else initial_weights["file"])
        run_folder = run.path.resolve()
        for folder in (Path(), *run_folder.parents):  # the command's working directory is unknown
            path = folder / weights_path
            for file in filter(os.path.isfile, (path, path / initial_weights["file"], path / run.BEST)):
                if StoredRun.of_model(file.resolve()).path != run_folder and sha256(file) == initial_weights["sha256"]:
                    return cls.from_weights(file)
        return cls(
            is_complete=initial_weights["file"] not in _MODEL_FILES
            or initial_weights.get("source") not in (None, "encoder")
        )

    def write(self, run: StoredRun, with_sketches: bool = False) -> None:
        """Store a copy in the folder of a run that starts from these weights, or beside the masks that they predict.

        Masks are often shared with others, so the thumbnails of the training videos are stored only in a run.
        """
        memories = {
            name: [{**memory.to_dict(with_sketches), "place": location} for memory, location in entries]
            for name, entries in (("ancestors", self.ancestors), ("unlabelled", self.unlabelled))
        }
        with atomic_write(run / run.INHERITED, private=True) as temporary:
            temporary.write_text(json.dumps({**memories, "is_complete": self.is_complete}), "utf-8")

    def recognise(self, cases: Sequence[Case], config: RunConfig) -> Recognition:
        """Find this lineage's patients among ``cases``, which are all cases of the configured data set."""
        recognitions = []
        for memory, location in self.ancestors:
            is_same_location = bool(location) and location == _hash_location(memory, config.data_root)
            recognitions.append(
                recognise_patients(memory, cases, memory.cases, is_same_location, config.split.same_ids)
            )
        return Recognition.join(recognitions)

    def find_patients(self, cases: Sequence[Case], config: RunConfig) -> set[str]:
        """Return the ids of all cases whose patients were, or may have been, trained on."""
        return self.recognise(cases, config).suspected

    def reject_namesakes(self, cases: Sequence[Case], tested: Sequence[Case], config: RunConfig) -> None:
        """Raise a `NamesakesError` if some ``tested`` cases match a patient of this lineage by their id alone."""
        if tested and config.split.same_ids is None and not config.split.allows_shared_patients:
            has_model_labels = bool(Lineage.from_masks(config.data_root).ancestors)
            learner = "--weights or the model that made the masks" if has_model_labels else "--weights"
            recognition = Lineage((*self.ancestors, *self.unlabelled)).recognise(cases, config)
            recognition.reject_namesakes(tested, f"{learner} has learnt from")

    def find_untestable(self, cases: Sequence[Case], config: RunConfig, min_patients: int = 1) -> set[str]:
        """Return the ids of the cases that must not be tested.

        Patients who were trained on only without masks are included if at least ``min_patients`` others remain.
        """
        labelled = self.find_patients(cases, config)
        if not (unlabelled := self.unlabelled_lineage.find_patients(cases, config)):
            return labelled
        seen = labelled | unlabelled
        scorable = [case for case in cases if not case.only_model_labelled] or cases
        remaining_patients = {case.group_id for case in scorable if case.case_id not in seen}
        return seen if len(remaining_patients) >= min_patients else labelled

    def describe_gaps(self, cases: Sequence[Case]) -> list[Note]:
        """Return notes on why some of these cases may have been trained on without being recognised."""
        notes = [note for memory, _ in self.ancestors for note in memory.describe_key_mismatch(cases)]
        if not self.is_complete:
            notes.append("the folder of a run that made them was not found, so its patients cannot be recognised")
        return [Flaw.UNKNOWN_PATIENTS.make_warning(f"the initial weights: {note}") for note in dict.fromkeys(notes)]


def find_earlier_test(resolved: ResolvedConfig, cases: Sequence[Case]) -> frozenset[str]:
    """Return the test case ids of the run that made the initial weights, if it split the same data in the same way.

    Data at another path count as the same if they contain all its test recordings, as the output of ``annotate`` does.
    """
    config = resolved.config
    file = resolved.weights_file
    if file is None or not config.data_root:
        return frozenset()
    earlier = StoredRun.of_model(file)
    if earlier.config_file is None:
        return frozenset()
    stored = read_config_file(earlier.config_file)
    is_same_location = os.path.realpath(config.data_root) == os.path.realpath(stored.get("dataset.root") or os.devnull)
    is_same_rule = all(stored.get(f"split.{name}") == getattr(config.split, name) for name in _TEST_SETTINGS)
    test_ids = frozenset(earlier.splits.get("test", ()) if is_same_rule else ())
    if not test_ids:
        return test_ids
    earlier_ids = (
        CaseMemory.from_dict(read_identities(earlier)).match_recordings(cases) if read_identities(earlier) else {}
    )
    if is_same_location:  # some ids may have become pseudonyms
        return test_ids | {case_id for case_id, name in earlier_ids.items() if name in test_ids}
    has_all = test_ids.issubset(earlier_ids.values())
    return frozenset(case_id for case_id, name in earlier_ids.items() if has_all and name in test_ids)


def _hash_location(memory: CaseMemory, root: str | None) -> str:
    return memory.hash_texts([ascii(os.path.realpath(root))])[0] if root else ""
