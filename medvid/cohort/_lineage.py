"""Everyone whom weights have learnt from, in their own run and in all runs that it went on from."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.memory import Memory
from medvid.settings.parsing import read_config_file
from medvid_core.config.resolved import ResolvedConfig
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.io import checkpoint
from medvid_core.io.files import write_text
from medvid_core.io.json import read_json
from medvid_core.models.build import sha256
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
    """

    ancestors: tuple[tuple[Memory, str], ...] = ()
    is_complete: bool = True

    @classmethod
    def of_weights(cls, file: Path | None) -> Lineage:
        """Return whom a file of weights has learnt from; nobody, for random and published weights."""
        header = checkpoint.peek(file) if file and file.is_file() else {}
        if file is None or "model" not in header or "imported" in header:
            return cls()
        run = StoredRun.of_model(file)
        run = run if run.is_run else StoredRun.of_model(file.resolve())
        if not (stored := run.identities):
            return cls(is_complete=False)
        memory, parts, earlier = Memory.from_dict(stored), run.splits, cls.inherited_by([run])
        learnt = [memory.cases[name] for name in (*parts["train"], *parts["val"]) if name in memory.cases]
        memory = replace(memory, cases={str(number): case for number, case in enumerate(learnt)})
        place = _hash_place(memory, run.training_record.get("dataset", {}).get("root"))
        return replace(earlier, ancestors=(*earlier.ancestors, (memory, place)))

    @classmethod
    def inherited_by(cls, runs: Iterable[StoredRun]) -> Lineage:
        """Return whom the initial weights of some runs had learnt from. DataError: a record is damaged."""
        each = [cls._read(run) for run in runs]
        distinct = {memory.salt: (memory, place) for lineage in each for memory, place in lineage.ancestors}
        return cls(tuple(distinct.values()), all(lineage.is_complete for lineage in each))

    @classmethod
    def _read(cls, run: StoredRun) -> Lineage:
        if not (stored := read_json(run / run.INHERITED)):
            return cls._trace(run)
        try:
            ancestors = tuple((Memory.from_dict(each), each["place"]) for each in stored["ancestors"])
            return cls(ancestors, stored["is_complete"])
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

    def write(self, run: StoredRun) -> None:
        """Keep a copy in the folder of a run that starts from these weights."""
        ancestors = [{**memory.to_dict(), "place": place} for memory, place in self.ancestors]
        write_text(run / run.INHERITED, json.dumps({"ancestors": ancestors, "is_complete": self.is_complete}))

    def find_recordings(self, cases: Sequence[Case]) -> set[str]:
        """Return the ids of the cases whose very recordings were learnt from."""
        found: set[str] = set()
        for memory, _ in self.ancestors:
            known = {name for each in memory.cases.values() for name in (each.recording, each.public_name) if name}
            pairs = zip(cases, memory.hash_texts(case.recording for case in cases), strict=True)
            found.update(case.case_id for case, recording in pairs if recording in known or case.public_name in known)
        return found

    def find_patients(self, cases: Sequence[Case], root: str | None) -> set[str]:
        """Return the ids of all cases of the patients who were learnt from, in the data set at ``root``."""
        found = self.find_recordings(cases)
        for memory, place in self.ancestors:
            found |= memory.same_patients(cases, memory.cases, named=bool(place) and place == _hash_place(memory, root))
        if not found:
            return found
        patients = {case.group_id for case in cases if case.case_id in found}
        return {case.case_id for case in cases if case.group_id in patients}

    def describe_gaps(self, cases: Sequence[Case]) -> list[str]:
        """Return notes on why some of these cases may have been learnt from without being recognised."""
        notes = [note for memory, _ in self.ancestors for note in memory.key_notes(cases)]
        if not self.is_complete:
            notes.append("the folder of a run that made them was not found, so its patients cannot be recognised")
        return [f"the initial weights: {note}" for note in dict.fromkeys(notes)]


def find_earlier_test(composed: ResolvedConfig) -> frozenset[str]:
    """Return the test cases of the run that made the initial weights, if it divided the same data in the same way."""
    config, file = composed.config, composed.weights_file
    if file is None or not config.data_root or (earlier := StoredRun.of_model(file)).config_file is None:
        return frozenset()
    stored = read_config_file(earlier.config_file)
    is_same_place = os.path.realpath(config.data_root) == os.path.realpath(stored.get("dataset.root") or os.devnull)
    is_same_rule = all(stored.get(f"split.{name}") == getattr(config.split, name) for name in _TEST_SETTINGS)
    return frozenset(earlier.splits.get("test", ()) if is_same_place and is_same_rule else ())


def _hash_place(memory: Memory, root: str | None) -> str:
    return memory.hash_texts([ascii(os.path.realpath(root))])[0] if root else ""
