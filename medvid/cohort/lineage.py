"""The lineage of a model: all patients that it was trained on, directly or indirectly.

A model inherits patients from its initial weights, and from any model that produced its training masks. None of them
may be in its test split. For example, if run B starts from the weights of run A, and run C trains on masks that B has
predicted, then A and B are the *ancestors* of C, and C is not tested on their training and validation patients.

A run stores the hashed cases of its ancestors (`medvid.cohort.memory`) in its own folder, so that it does not depend on
their folders. `medvid.cohort.recognition` finds these patients in a data set. The stored record looks like this::

    {"ancestors": [{"salt": "9f3a…", "cases": {"0": {…}, "1": {…}}, "key": "…", "place": "41d7…"}],
     "unlabelled": [],
     "is_complete": true}

Each entry is a `CaseMemory`, with `Ancestor.location_hash` under the name ``place``.
"""

import itertools
import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from medvid.cohort.memory import CaseMemory
from medvid.cohort.recognition import Recognition, recognise_patients
from medvid.runs.flaws import Flaw
from medvid.runs.records import read_identities, read_unlabelled
from medvid.settings.config_file import read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.io import checkpoint
from medvid_core.io.files import atomic_write, sha256
from medvid_core.io.json import read_json
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun

_MODEL_FILES = (StoredRun.MODEL, Path(StoredRun.BEST).name, "encoder.safetensors")
"""The names of the weights files that a run writes."""

_TEST_SETTINGS = ("test", "seed", "group", "stratify", "attempts", "file")
"""The settings of ``split`` that decide who is tested."""


class Ancestor(NamedTuple):
    """The cases that one run was trained or validated on.

    Attributes:
        memory: their hashes. The case ids are replaced by running numbers.
        location_hash: the salted hash of the path of the run's data; empty if they had no path.
    """

    memory: CaseMemory
    location_hash: str


@dataclass(frozen=True)
class Lineage:
    """The training and validation cases of some runs. A run that builds on them stores a copy in its folder.

    Attributes:
        ancestors: the labelled cases of each run.
        is_complete: False if only the model file of one of the runs was found, so that its patients are unknown.
        unlabelled: like ``ancestors``, for the videos that the runs were trained on without masks.
    """

    ancestors: tuple[Ancestor, ...] = ()
    is_complete: bool = True
    unlabelled: tuple[Ancestor, ...] = ()

    @property
    def unlabelled_lineage(self) -> Lineage:
        """The lineage of the videos that were trained on without masks."""
        return Lineage(self.unlabelled)

    @classmethod
    def join(cls, lineages: Sequence[Lineage]) -> Lineage:
        """Return the union of several lineages. Each run has a unique salt, by which it is included only once."""
        labelled = {ancestor.memory.salt: ancestor for lineage in lineages for ancestor in lineage.ancestors}
        unlabelled = {ancestor.memory.salt: ancestor for lineage in lineages for ancestor in lineage.unlabelled}
        is_complete = all(lineage.is_complete for lineage in lineages)
        return cls(tuple(labelled.values()), is_complete, tuple(unlabelled.values()))

    @classmethod
    def from_run_inputs(cls, weights: Path | None, root: str | None) -> Lineage:
        """Return the lineage that a new run inherits from its initial weights, and from models that made its masks."""
        return cls.join([cls.from_weights(weights), cls.from_masks(root)])

    @classmethod
    def from_masks(cls, root: str | None) -> Lineage:
        """Return the lineage of the models whose masks ``predict`` or ``annotate`` wrote to a folder."""
        if not root or not os.path.isfile(os.path.join(root, StoredRun.INHERITED)):
            return cls()
        return cls._read(StoredRun(root))  # such a folder stores its lineage in the same file as a run does

    @classmethod
    def from_weights(cls, file: Path | None) -> Lineage:
        """Return the lineage of a weights file; empty for random and published weights."""
        if file is None or not file.is_file():
            return cls()
        header = checkpoint.read_header(file)
        was_trained_by_run = "model" in header and "imported" not in header
        if not was_trained_by_run:
            return cls()
        run = StoredRun.of_model(file)
        if not run.is_run:  # the file may be a symbolic link into a run's folder
            run = StoredRun.of_model(file.resolve())
        return cls.join([cls.read_inherited([run]), cls.from_run(run)])

    @classmethod
    def from_run(cls, run: StoredRun) -> Lineage:
        """Return a run's own training and validation cases, without those that it has inherited."""
        identities = read_identities(run)
        if not identities:
            return cls(is_complete=False)
        memory = CaseMemory.from_dict(identities)
        splits = run.splits
        unlabelled_ids = dict.fromkeys(read_unlabelled(run))  # an ordered set
        location_hash = _hash_location(memory, run.training_record.get("dataset", {}).get("root"))
        labelled_ids = (case_id for case_id in (*splits["train"], *splits["val"]) if case_id not in unlabelled_ids)
        return cls(
            ancestors=_build_ancestors(memory, labelled_ids, location_hash),
            unlabelled=_build_ancestors(memory, unlabelled_ids, location_hash),
        )

    @classmethod
    def read_inherited(cls, runs: Iterable[StoredRun]) -> Lineage:
        """Return the lineage that some runs have inherited. Raises `DataError` if a record is damaged."""
        return cls.join([cls._read(run) for run in runs])

    @classmethod
    def _read(cls, run: StoredRun) -> Lineage:
        record = read_json(run / run.INHERITED)
        if not record:
            return cls._trace_initial_weights(run)
        try:
            ancestors = tuple(map(_parse_ancestor, record["ancestors"]))
            unlabelled = tuple(map(_parse_ancestor, record.get("unlabelled", ())))
            return cls(ancestors, record["is_complete"], unlabelled)
        except (DataError, KeyError, TypeError) as error:
            raise DataError(f"{run / run.INHERITED} is damaged. Restore it from a copy, or remove it.") from error

    @classmethod
    def _trace_initial_weights(cls, run: StoredRun) -> Lineage:
        """Find the lineage of a run that stored none, as in earlier releases, by locating its initial weights."""
        # For example: {"file": "encoder.safetensors", "sha256": "…"}, with an optional "source".
        initial_weights = run.training_record.get("begun_from")
        if not initial_weights:
            return cls()
        if weights_file := _locate_initial_weights(run, initial_weights):
            return cls.from_weights(weights_file)
        # The weights were not found. Their patients are unknown only if a run made them, as opposed to a publisher.
        is_named_like_run_file = initial_weights["file"] in _MODEL_FILES
        has_other_source = initial_weights.get("source") not in (None, "encoder")
        was_made_by_run = is_named_like_run_file and not has_other_source
        return cls(is_complete=not was_made_by_run)

    def write(self, run: StoredRun, with_sketches: bool = False) -> None:
        """Store a copy in the folder of a run that starts from these weights, or beside the masks that they predict.

        Masks are often shared with others, so only a run stores the sketches (thumbnails) of the training videos.
        """
        record = {
            "ancestors": [_format_ancestor(ancestor, with_sketches) for ancestor in self.ancestors],
            "unlabelled": [_format_ancestor(ancestor, with_sketches) for ancestor in self.unlabelled],
            "is_complete": self.is_complete,
        }
        with atomic_write(run / run.INHERITED, private=True) as temporary:
            temporary.write_text(json.dumps(record), "utf-8")

    def recognise(self, cases: Sequence[Case], config: RunConfig) -> Recognition:
        """Find this lineage's patients among ``cases``, which are all cases of the configured data set."""
        recognitions = []
        for memory, location_hash in self.ancestors:
            is_same_location = bool(location_hash) and location_hash == _hash_location(memory, config.data_root)
            recognitions.append(
                recognise_patients(memory, cases, memory.cases, is_same_location, config.split.same_ids)
            )
        return Recognition.join(recognitions)

    def find_patients(self, cases: Sequence[Case], config: RunConfig) -> set[str]:
        """Return the ids of all cases whose patients were, or may have been, trained on."""
        return self.recognise(cases, config).suspected

    def reject_namesakes(self, cases: Sequence[Case], tested: Sequence[Case], config: RunConfig) -> None:
        """Raise a `NamesakesError` if some ``tested`` cases match a patient of this lineage by their id alone."""
        is_decided_by_user = config.split.same_ids is not None or config.split.allows_shared_patients
        if not tested or is_decided_by_user:
            return
        has_model_labels = bool(Lineage.from_masks(config.data_root).ancestors)
        model_source = spell_option("weights")
        if has_model_labels:
            model_source += " or the model that made the masks"
        recognition = Lineage((*self.ancestors, *self.unlabelled)).recognise(cases, config)
        recognition.reject_namesakes(tested, f"{model_source} was trained on")

    def find_untestable(self, cases: Sequence[Case], config: RunConfig, min_patients: int = 1) -> set[str]:
        """Return the ids of the cases that must not be tested.

        A patient who was trained on with labels is never tested. A patient who was trained on only without masks is
        not tested either, unless that would leave fewer than ``min_patients`` patients to test.
        """
        labelled_ids = self.find_patients(cases, config)
        unlabelled_ids = self.unlabelled_lineage.find_patients(cases, config)
        if not unlabelled_ids:
            return labelled_ids
        seen_ids = labelled_ids | unlabelled_ids
        scorable_cases = [case for case in cases if not case.only_model_labelled] or cases
        remaining_patients = {case.group_id for case in scorable_cases if case.case_id not in seen_ids}
        return seen_ids if len(remaining_patients) >= min_patients else labelled_ids

    def describe_gaps(self, cases: Sequence[Case]) -> list[Note]:
        """Return notes on why some of these cases may have been trained on without being recognised."""
        notes = [note for memory, _ in self.ancestors for note in memory.describe_key_mismatch(cases)]
        if not self.is_complete:
            notes.append("The folder of a run that made them was not found, so its patients cannot be recognised.")
        return [Flaw.UNKNOWN_PATIENTS.make_warning(f"Initial weights: {note}") for note in dict.fromkeys(notes)]


def find_earlier_test(resolved: ResolvedConfig, cases: Sequence[Case]) -> frozenset[str]:
    """Return the test case ids of the run that made the initial weights, if it split the same data in the same way.

    Data at another path count as the same if they contain all its test recordings, as the output of ``annotate`` does.
    """
    config = resolved.config
    weights_file = resolved.weights_file
    if weights_file is None or not config.data_root:
        return frozenset()
    earlier = StoredRun.of_model(weights_file)
    if earlier.config_file is None:
        return frozenset()
    earlier_config = read_config_file(earlier.config_file)
    earlier_root = earlier_config.get("dataset.root") or os.devnull  # without a root, no data folder matches
    is_same_location = os.path.realpath(config.data_root) == os.path.realpath(earlier_root)
    is_same_rule = all(earlier_config.get(f"split.{name}") == getattr(config.split, name) for name in _TEST_SETTINGS)
    if not is_same_rule:
        return frozenset()
    test_ids = frozenset(earlier.splits.get("test", ()))
    if not test_ids:
        return frozenset()

    # The cases may have other ids now, so the test recordings are also found by their hashes.
    identities = read_identities(earlier)
    earlier_id_by_id = CaseMemory.from_dict(identities).match_recordings(cases) if identities else {}
    matched_ids = frozenset(case_id for case_id, earlier_id in earlier_id_by_id.items() if earlier_id in test_ids)
    if is_same_location:  # some ids may have become pseudonyms
        return test_ids | matched_ids
    has_all_test_recordings = test_ids.issubset(earlier_id_by_id.values())
    return matched_ids if has_all_test_recordings else frozenset()


def _locate_initial_weights(run: StoredRun, initial_weights: Any) -> Path | None:
    """Search for the file that a run started from, given its record's ``begun_from``: a ``file`` and its ``sha256``."""
    weights_argument = _find_weights_argument(run.training_record.get("command", ()))
    weights_path = Path(initial_weights["file"] if weights_argument is None else weights_argument)
    run_folder = run.path.resolve()
    for folder in (Path(), *run_folder.parents):  # the command's working directory is unknown
        path = folder / weights_path
        # The argument may be the file itself, its folder, or the folder of a run.
        candidates = (path, path / initial_weights["file"], path / run.BEST)
        for file in filter(os.path.isfile, candidates):
            is_of_another_run = StoredRun.of_model(file.resolve()).path != run_folder
            if is_of_another_run and sha256(file) == initial_weights["sha256"]:
                return file
    return None


def _find_weights_argument(command: Iterable[str]) -> str | None:
    """Return the PATH of ``--weights PATH`` or ``--weights=PATH`` in a command line; None if it has neither."""
    tokens = [token for argument in command for token in argument.split("=", 1)]
    for option, value in itertools.pairwise(tokens):
        if option == "--weights":
            return value
    return None


def _build_ancestors(memory: CaseMemory, case_ids: Iterable[str], location_hash: str) -> tuple[Ancestor, ...]:
    """Return one ancestor with these cases of a run's memory, or none if the run has none of them."""
    cases = {str(index): memory.cases[case_id] for index, case_id in enumerate(case_ids) if case_id in memory.cases}
    return (Ancestor(replace(memory, cases=cases), location_hash),) if cases else ()


def _format_ancestor(ancestor: Ancestor, with_sketches: bool) -> dict[str, Any]:
    return {**ancestor.memory.to_dict(with_sketches), "place": ancestor.location_hash}


def _parse_ancestor(entry: Any) -> Ancestor:
    """Parse an entry that `Lineage.write` has stored."""
    return Ancestor(CaseMemory.from_dict(entry), entry["place"])


def _hash_location(memory: CaseMemory, root: str | None) -> str:
    return memory.hash_texts([ascii(os.path.realpath(root))])[0] if root else ""
