"""Everyone whom a model has learnt from: in its own run, through its initial weights, or through a model's masks."""

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.memory import Memory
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
    """The training and validation cases of some runs. A run that goes on from them keeps a copy in its folder.

    Attributes:
        ancestors: for each run, its memory of these cases, without their ids, and a hash of where its data lay.
        is_complete: false if one of the runs is known only by its model file.
        unlabelled: like ``ancestors``, but of the videos that the runs have learnt from without masks.
    """

    ancestors: tuple[tuple[Memory, str], ...] = ()
    is_complete: bool = True
    unlabelled: tuple[tuple[Memory, str], ...] = ()

    @property
    def without_labels(self) -> Lineage:
        """Those who were seen without masks."""
        return Lineage(self.unlabelled)

    @classmethod
    def join(cls, lineages: Sequence[Lineage]) -> Lineage:
        """Return everyone in several lineages."""
        labelled = {memory.salt: (memory, place) for each in lineages for memory, place in each.ancestors}
        unlabelled = {memory.salt: (memory, place) for each in lineages for memory, place in each.unlabelled}
        return cls(tuple(labelled.values()), all(each.is_complete for each in lineages), tuple(unlabelled.values()))

    @classmethod
    def of_start(cls, weights: Path | None, root: str | None) -> Lineage:
        """Return whom a new run inherits: from its initial weights, and from any model that has labelled its data."""
        return cls.join([cls.of_weights(weights), cls.of_masks(root)])

    @classmethod
    def of_masks(cls, root: str | None) -> Lineage:
        """Return whom the models have learnt from whose masks ``predict`` or ``annotate`` wrote to a folder."""
        has_record = root and os.path.isfile(os.path.join(root, StoredRun.INHERITED))
        return cls._read(StoredRun(root)) if root and has_record else cls()

    @classmethod
    def of_weights(cls, file: Path | None) -> Lineage:
        """Return whom a file of weights has learnt from; nobody, for random and published weights."""
        header = checkpoint.peek(file) if file and file.is_file() else {}
        if file is None or "model" not in header or "imported" in header:
            return cls()
        run = StoredRun.of_model(file)
        run = run if run.is_run else StoredRun.of_model(file.resolve())
        return cls.join([cls.inherited_by([run]), cls.of_run(run)])

    @classmethod
    def of_run(cls, run: StoredRun) -> Lineage:
        """Return whom a run itself has learnt from."""
        if not (stored := read_identities(run)):
            return cls(is_complete=False)
        memory = Memory.from_dict(stored)
        parts = run.splits
        unlabelled = dict.fromkeys(read_unlabelled(run))
        place = _hash_place(memory, run.training_record.get("dataset", {}).get("root"))

        def recall(names: Iterable[str]) -> tuple[tuple[Memory, str], ...]:
            cases = {str(number): memory.cases[name] for number, name in enumerate(names) if name in memory.cases}
            return ((replace(memory, cases=cases), place),) if cases else ()

        labelled = (name for name in (*parts["train"], *parts["val"]) if name not in unlabelled)
        return cls(recall(labelled), unlabelled=recall(unlabelled))

    @classmethod
    def inherited_by(cls, runs: Iterable[StoredRun]) -> Lineage:
        """Return whom the initial weights of some runs had learnt from. DataError: a record is damaged."""
        return cls.join([cls._read(run) for run in runs])

    @classmethod
    def _read(cls, run: StoredRun) -> Lineage:
        if not (stored := read_json(run / run.INHERITED)):
            return cls._trace(run)
        try:
            ancestors, unlabelled = (
                tuple((Memory.from_dict(each), each["place"]) for each in memories)
                for memories in (stored["ancestors"], stored.get("unlabelled", ()))
            )
            return cls(ancestors, stored["is_complete"], unlabelled)
        except (DataError, KeyError, TypeError) as error:
            raise DataError(f"{run / run.INHERITED} is damaged. Restore it from a copy, or remove it.") from error

    @classmethod
    def _trace(cls, run: StoredRun) -> Lineage:
        """Follow the command of a run that has kept no copy, as in earlier releases, to its initial weights."""
        if not (begun := run.training_record.get("begun_from")):
            return cls()
        words = [part for word in run.training_record.get("command", ()) for part in word.split("=", 1)]
        given = Path(words[words.index("--weights") + 1] if "--weights" in words[:-1] else begun["file"])
        home = run.path.resolve()
        for place in (folder / given for folder in (Path(), *home.parents)):  # the command's own folder is unknown
            for file in filter(os.path.isfile, (place, place / begun["file"], place / run.BEST)):
                if StoredRun.of_model(file.resolve()).path != home and sha256(file) == begun["sha256"]:
                    return cls.of_weights(file)
        return cls(is_complete=begun["file"] not in _MODEL_FILES or begun.get("source") not in (None, "encoder"))

    def write(self, run: StoredRun, with_sketches: bool = False) -> None:
        """Keep a copy in the folder of a run that starts from these weights, or beside their masks.

        Masks are often passed on, so the thumbnails of the training videos are kept only in a run.
        """
        memories = {
            name: [{**memory.to_dict(with_sketches), "place": place} for memory, place in each]
            for name, each in (("ancestors", self.ancestors), ("unlabelled", self.unlabelled))
        }
        with atomic_write(run / run.INHERITED, private=True) as temporary:
            temporary.write_text(json.dumps({**memories, "is_complete": self.is_complete}), "utf-8")

    def recognise(self, cases: Sequence[Case], config: RunConfig) -> Recognition:
        """Return who was learnt from, among all cases of the data set that the settings name."""
        recognitions = []
        for memory, place in self.ancestors:
            is_same_place = bool(place) and place == _hash_place(memory, config.data_root)
            recognitions.append(recognise_patients(memory, cases, memory.cases, is_same_place, config.split.same_ids))
        return Recognition.join(recognitions)

    def find_patients(self, cases: Sequence[Case], config: RunConfig) -> set[str]:
        """Return the ids of all cases of the patients who were learnt from, or may have been."""
        return self.recognise(cases, config).suspected

    def refuse_namesakes(self, cases: Sequence[Case], tested: Sequence[Case], config: RunConfig) -> None:
        """Raise a `NamesakesError` if ids alone would keep some of the cases from being ``tested``."""
        if tested and config.split.same_ids is None and not config.split.allows_shared:
            has_model_labels = bool(Lineage.of_masks(config.data_root).ancestors)
            learner = "--weights or the model that made the masks" if has_model_labels else "--weights"
            recognition = Lineage((*self.ancestors, *self.unlabelled)).recognise(cases, config)
            recognition.refuse_namesakes(tested, f"{learner} has learnt from")

    def find_untestable(self, cases: Sequence[Case], config: RunConfig, least: int = 1) -> set[str]:
        """Return the cases to keep out of a test: also those seen without labels, if ``least`` patients remain."""
        labelled = self.find_patients(cases, config)
        if not (unlabelled := self.without_labels.find_patients(cases, config)):
            return labelled
        seen = labelled | unlabelled
        scorable = [case for case in cases if not case.only_model_labelled] or cases
        left = {case.group_id for case in scorable if case.case_id not in seen}
        return seen if len(left) >= least else labelled

    def describe_gaps(self, cases: Sequence[Case]) -> list[Note]:
        """Return notes on why some of these cases may have been learnt from without being recognised."""
        notes = [note for memory, _ in self.ancestors for note in memory.key_notes(cases)]
        if not self.is_complete:
            notes.append("the folder of a run that made them was not found, so its patients cannot be recognised")
        return [Flaw.UNKNOWN_PATIENTS.mark(f"the initial weights: {note}") for note in dict.fromkeys(notes)]


def find_earlier_test(composed: ResolvedConfig, cases: Sequence[Case]) -> frozenset[str]:
    """Return the test cases of the run that made the initial weights, if it divided the same data in the same way.

    Data in another place count as the same if they hold all of its test recordings, as the output of ``annotate`` does.
    """
    config, file = composed.config, composed.weights_file
    if file is None or not config.data_root or (earlier := StoredRun.of_model(file)).config_file is None:
        return frozenset()
    stored = read_config_file(earlier.config_file)
    is_same_place = os.path.realpath(config.data_root) == os.path.realpath(stored.get("dataset.root") or os.devnull)
    is_same_rule = all(stored.get(f"split.{name}") == getattr(config.split, name) for name in _TEST_SETTINGS)
    tested = frozenset(earlier.splits.get("test", ()) if is_same_rule else ())
    if not tested:
        return tested
    names = Memory.from_dict(read_identities(earlier)).same_recordings(cases) if read_identities(earlier) else {}
    if is_same_place:  # some ids may have become pseudonyms
        return tested | {case_id for case_id, name in names.items() if name in tested}
    has_all = tested.issubset(names.values())
    return frozenset(case_id for case_id, name in names.items() if has_all and name in tested)


def _hash_place(memory: Memory, root: str | None) -> str:
    return memory.hash_texts([ascii(os.path.realpath(root))])[0] if root else ""
