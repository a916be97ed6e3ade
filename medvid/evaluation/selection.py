"""Choose the cases that an evaluation scores, and leave out those that the model has learnt from."""

import dataclasses
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from medvid.cohort.drawn import SCORE_THEM, mask_notes, scores_drawn_only
from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import index_data, scan_contents
from medvid.cohort.lineage import Lineage
from medvid.cohort.memory import Memory
from medvid.cohort.recognition import SAME_IDS, NamesakesError, Recognition, recognise_patients
from medvid.cohort.splits import PARTS, fixes_parts, split_cases
from medvid.prediction.loading import Loaded, parts_of
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw
from medvid.runs.records import read_identities, read_unlabelled
from medvid.settings.parsing import parse_overrides, read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.models.build import describe
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import masks_of


class OwnCasesError(DataError):
    """The data are those of the model's training, and it has learnt from every case."""


@dataclass(frozen=True)
class Selection:
    """The cases to score.

    Attributes:
        part: ``train``, ``val``, ``test`` or ``all``.
        cases: the cases.
        parts: case id → part of the run that its recording is in, for the run's own recordings.
        learnt: ids of the cases that the run trained or validated on, or whose patients it saw in other cases.
        notes: what a reader of the result should know.
        own: whether these are the data that the model was trained with, wherever they lie.
        left_out: ids of the cases that are not scored, because the model has learnt from their patients.
    """

    part: str
    cases: list[Case]
    parts: Mapping[str, str] = field(default_factory=dict)
    learnt: Sequence[str] = ()
    notes: Sequence[Note] = ()
    own: bool = False
    left_out: Sequence[str] = ()


@dataclass(frozen=True)
class _Known:
    """What the runs of a model know about some cases.

    Attributes:
        recorded: part → ids of the run's own cases.
        names: case id → the run's own case that holds the same recording.
        own: whether these are the data the model was trained with, wherever they lie.
        notes: why this is uncertain.
        patients: whom the runs or their initial weights have learnt from.
        unlabelled: whom they have seen without labels.
    """

    recorded: Mapping[str, Sequence[str]]
    names: Mapping[str, str]
    own: bool
    notes: Sequence[Note]
    patients: Recognition
    unlabelled: Recognition

    @property
    def parts(self) -> dict[str, str]:
        """Return, by case id, the part that the recording is in."""
        part_of = {name: part for part, names in self.recorded.items() for name in names}
        return {case_id: part_of[name] for case_id, name in self.names.items() if name in part_of}

    def find_learnt(self, cases: Sequence[Case]) -> set[str]:
        """Return the ids of all cases, of a whole data set, whose patients the model has learnt from, or may have."""
        learnt = self.patients.suspected.union(name for name, part in self.parts.items() if part != "test")
        patients = {case.group_id for case in cases if case.case_id in learnt}
        return {case.case_id for case in cases if case.group_id in patients}


def select_cases(
    composed: ResolvedConfig, loaded: Loaded, index: Index, split: str | None, settings: Sequence[str]
) -> Selection:
    """Choose the cases to score: of the run's own data the test part; of other data all, or their test cases.

    Cases whose patients the model has learnt from are left out. They stay, and mark the result, with
    ``split.keep_shared``, or if the user asks for ``train``, ``val`` or ``all`` of the run's own data.

    Args:
        composed: the configuration of the evaluation.
        loaded: the model; the folder of its run says what it was trained with.
        index: the data.
        split: ``train``, ``val``, ``test`` or ``all``; None to choose.
        settings: what the user set.

    Raises:
        ConfigError: a setting for a division that is not made here. DataError: no such case, or a damaged record.
        NamesakesError: only their ids say that the model has learnt from some of the cases.
    """
    cases = index.cases
    known = _recognise_cases(composed, loaded, cases, settings)
    notes = list(known.notes)
    if loaded.runs:
        notes.insert(0, f"the mean of {len(loaded.runs)} models: {', '.join(map(str, loaded.runs))}")
    keeps_learnt = composed.config.split.keep_shared
    if known.own:
        if any(key.startswith("split.") for key in parse_overrides(settings).keys() - {"split.keep_shared", SAME_IDS}):
            raise ConfigError("split.* cannot be set here: the cases are divided as when the model was trained.")
        part = split or "test"
        parts = known.parts
        found = [case for case in cases if part in ("all", parts.get(case.case_id))]
        notes += _describe_changed_part(known, cases, part)
        keeps_learnt = composed.config.split.allows_shared or part != "test"
        if not found and split == "test" and loaded.runs:
            raise _explain_nothing_left(loaded, is_own=True)
        if not found and split is None:  # nothing of the run's test is there, but new patients may be
            part = "all"
            found = list(cases)
            keeps_learnt = False
    else:
        part = split or ("test" if any(case.split == "test" for case in cases) else "all")
        found = list(cases) if part == "all" else _divide_other_data(composed, index, settings)[part]
    of_learnt_patients = known.find_learnt(cases)
    learnt = [case.case_id for case in found if case.case_id in of_learnt_patients]
    if learnt and known.own and part == "test" and _has_unchanged_data(loaded, index):
        keeps_learnt = True  # the run keeps its test, even if its release did not notice that a patient is shared
    if not keeps_learnt:
        known.patients.refuse_namesakes(found, f"{loaded.home} has learnt from")
    left_out = [] if keeps_learnt else learnt
    if left_out:
        if len(left_out) == len(found):
            raise _explain_nothing_left(loaded, known.own)
        found = [case for case in found if case.case_id not in of_learnt_patients]
        notes.append(
            f"{len(left_out)} case(s) are left out, as the model has learnt from them or from their patients: "
            f"{few(left_out)}. To score them too, set split.keep_shared=true"
        )
    if not found:
        raise DataError("\n".join([f"The data set has no {part} cases. Choose another --split.", *map(str, notes)]))
    if masks_of(describe(loaded.model).outputs) is not None:
        found = _keep_scored_masks(found, scores_drawn_only(cases, composed.config.evaluate.model_labelled), notes)
    if learnt := [case.case_id for case in found if case.case_id in of_learnt_patients]:
        note = (
            f"the model was trained or validated on {len(learnt)} of these cases, on copies of them, or on patients "
            f"with their ids: {few(learnt)}. The result is too optimistic"
        )
        notes.append(Flaw.LEARNT_BEFORE.mark(note))
    glimpsed = known.unlabelled.suspected - of_learnt_patients
    if unlabelled := [case.case_id for case in found if case.case_id in glimpsed]:
        note = (
            f"the model has seen the patients of {len(unlabelled)} case(s) in training, but without labels: "
            f"{few(unlabelled)}. The result holds for these videos, and may be too optimistic for new patients"
        )
        if not known.unlabelled.namesakes.isdisjoint(unlabelled):
            note += f". If other people merely have the same ids, set {SAME_IDS}=false"
        notes.append(Flaw.SEEN_UNLABELLED.mark(note))
    return Selection(part, found, known.parts, learnt, notes, known.own, left_out)


def refuse_future_namesakes(training: ResolvedConfig, composed: ResolvedConfig, index: Index) -> None:
    """Raise now the `NamesakesError` that `select_cases` may raise for these data after a training."""
    config = composed.config
    if config.split.same_ids is not None or config.split.keep_shared:
        return
    memory = Memory.of(index_data(training).cases)
    own = recognise_patients(memory, index.cases, memory.cases, is_same_place=False, same_ids=None)
    inherited = Lineage.of_start(training.weights_file, training.config.data_root).recognise(index.cases, config)
    tested = [case for case in index.cases if case.split == "test"] or index.cases
    Recognition.join([own, inherited]).refuse_namesakes(tested, "the models learn from")


def _explain_nothing_left(loaded: Loaded, is_own: bool) -> DataError:
    elsewhere = f" Results on unseen cases are in {loaded.home / 'cv.md'}." if loaded.runs else ""
    return (OwnCasesError if is_own else DataError)(
        f"{loaded.home} was trained or validated on every one of these recordings, on copies of them, or on their "
        f"patients: the result would be too optimistic.{elsewhere} Score other data (--data), or these anyway "
        f"({'--split all' if is_own else 'split.keep_shared=true'})."
    )


def _has_unchanged_data(loaded: Loaded, index: Index) -> bool:
    """Whether the cases, their given patients and their labels are those with which a single run was trained."""
    dataset = {} if loaded.runs else StoredRun.of_model(loaded.file).training_record.get("dataset", {})
    return bool(dataset.get("fingerprint") == fingerprint(index))


def _keep_scored_masks(cases: list[Case], drawn_only: bool, notes: list[Note]) -> list[Case]:
    """Return the cases with the masks that are scored, and add notes on those that are model-labelled."""
    notes += mask_notes(cases, drawn_only, how="")
    if not drawn_only:
        notes += [MODEL_LABELLED_NOTE] * any(case.model_labelled for case in cases)
        return cases
    if undrawn := [case.case_id for case in cases if case.only_model_labelled]:
        notes.append(f"{len(undrawn)} case(s) without a drawn mask are left out: {few(undrawn)}")
    if len(undrawn) == len(cases):
        raise DataError(
            f"None of these {len(cases)} case(s) has a drawn mask. Choose another --split, or {SCORE_THEM}."
        )
    return [case.drop_model_labels() for case in cases if not case.only_model_labelled]


def _recognise_cases(
    composed: ResolvedConfig, loaded: Loaded, cases: Sequence[Case], settings: Sequence[str]
) -> _Known:
    """Ask the runs of a model what they know of some cases."""
    run = StoredRun.of_model(loaded.file)
    runs = [StoredRun(each) for each in loaded.runs] or [run]
    memories = [Memory.from_dict(data) for each in runs if (data := read_identities(each))]
    recorded = parts_of(loaded) if loaded.runs else run.splits
    in_parts = {name for names in recorded.values() for name in names}
    unlabelled = {name for each in runs for name in read_unlabelled(each)}
    if unlabelled:  # cases with other labels than masks are listed among the training cases
        recorded = {**recorded, "train": [name for name in recorded["train"] if name not in unlabelled]}

    names: dict[str, str] = {}
    for memory in memories:
        names |= memory.same_recordings([case for case in cases if case.case_id not in names])
    for name in run.training_record.get("dataset", {}).get("shared", ()):  # may be exact copies of test cases
        if names.get(name) != name and names.get(name) in names:
            del names[name]
    config = composed.config
    at_home = _is_same_place(composed, runs[0])
    # The answer that a run has stored is about its initial weights and its unlabelled videos, not about itself.
    same_ids = config.split.same_ids if SAME_IDS in parse_overrides(settings) else None
    trained = [name for part in ("train", "val") for name in recorded.get(part, ())]
    patients = Recognition.join([recognise_patients(memory, cases, trained, at_home, same_ids) for memory in memories])
    if patients.is_replaced and not same_ids:
        if same_ids is None and not config.split.keep_shared and any(case.case_id in in_parts for case in cases):
            raise _explain_replaced_data(loaded)
        at_home = same_ids is None
    if at_home:
        names = {case.case_id: case.case_id for case in cases if case.case_id in in_parts} | names
    maybe_foreign = unlabelled - in_parts  # unlabelled videos may be of another data set
    recognised = sum(name not in maybe_foreign for name in names.values())

    lineage = Lineage.inherited_by(runs)
    with_unlabelled = Lineage.join([lineage, *(Lineage.of_run(each) for each in runs if read_unlabelled(each))])
    return _Known(
        recorded=recorded,
        names=names,
        own=bool(names) if at_home else recognised > len(cases) / 2,
        notes=[*_list_doubts(memories, cases, at_home), *lineage.describe_gaps(cases)],
        patients=Recognition.join([patients, lineage.recognise(cases, config)]),
        unlabelled=with_unlabelled.without_labels.recognise(cases, config),
    )


def _explain_replaced_data(loaded: Loaded) -> NamesakesError:
    return NamesakesError(
        f"These cases have the same ids and the same folder as those of {loaded.home}, but none shows one of its "
        f"recordings. If they are of other patients, set {SAME_IDS}=false to score them all. If you have edited the "
        f"videos, set {SAME_IDS}=true to score the run's test cases."
    )


def _list_doubts(memories: Sequence[Memory], cases: Sequence[Case], at_home: bool) -> Iterator[Note]:
    """Yield why cases may not be recognised rightly."""
    if at_home and (changed := sorted({name for memory in memories for name in memory.changed(cases)})):
        yield f"{len(changed)} recording(s) have changed since, and are known by name: {few(changed)}"
    if not at_home and not memories:
        note = "there is no record of the recordings the model was trained on: these may be among them"
        yield Flaw.UNKNOWN_PATIENTS.mark(note)
    yield from dict.fromkeys(Flaw.UNKNOWN_PATIENTS.mark(note) for each in memories for note in each.key_notes(cases))


def _is_same_place(composed: ResolvedConfig, run: StoredRun) -> bool:
    """Whether a run names the same data set at the same place."""
    if run.config_file is None:
        return False
    written = read_config_file(run.config_file)
    config = composed.config
    seed = getattr(config.dataset.config, "seed", None)  # a different seed draws different cases under the same names
    there, here = (os.path.realpath(root) if root else "" for root in (written.get("dataset.root"), config.data_root))
    return (written.get("dataset.name"), written.get("dataset.seed", seed), there) == (config.dataset.name, seed, here)


def _describe_changed_part(known: _Known, cases: Sequence[Case], part: str) -> Iterator[str]:
    """Yield notes on the cases of a run's part that are gone, and on those that are new."""
    present = set(known.names.values())
    expected = [name for key in PARTS if part in ("all", key) for name in known.recorded[key]]
    if gone := [name for name in expected if name not in present]:
        which = "" if part == "all" else f"{part} "
        yield f"{len(gone)} {which}case(s) of the run are no longer there: {few(gone)}"
    parts = known.parts
    if part != "all" and (new := [case.case_id for case in cases if case.case_id not in parts]):
        yield f"{len(new)} case(s) are in no part of the run and left out (not by --split all): {few(new)}"


def _divide_other_data(composed: ResolvedConfig, index: Index, settings: Sequence[str]) -> Mapping[str, list[Case]]:
    """Divide data that a model was not trained with, as a training on these data would."""
    division = composed.config.split
    if not parse_overrides(settings).keys() & {"split.file", "split.fold"}:  # the run's are for its own data
        division = dataclasses.replace(division, file=None, fold=None)
    contents = {} if fixes_parts(index.cases) else scan_contents(index.cases, index.outputs)
    return split_cases(index.cases, division, False, index.outputs, contents, composed.config.evaluate.model_labelled)
