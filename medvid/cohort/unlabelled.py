"""Find the videos without masks that a run may learn from (``train.unlabelled``)."""

from collections.abc import Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.concealing import conceal_alike
from medvid.cohort.identity import identify, names_patients
from medvid.cohort.known_files import remembering_files
from medvid.cohort.memory import Memory
from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UNANNOTATED
from medvid.cohort.parts import Data
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recognition import SAME_IDS, explain_namesakes, recognise_patients
from medvid.formatting import counted
from medvid.media.formats import stem
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import compose_data
from medvid.settings.datasets import datasets_for, located
from medvid.settings.resolved import ResolvedConfig
from medvid.system.reuse import reused
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, MedvidError, few
from medvid_core.plugins import registry
from medvid_core.remarks import as_remark
from medvid_core.specs import DatasetSpec
from medvid_core.tasks import has_target, masks_of

_FURTHER = "unlabelled/"
"""The ids of the cases in ``train.unlabelled_data`` begin with this, since the data set may have the same ids."""


class _Listing(NamedTuple):
    """The result of `index_unlabelled`, and the further videos that only an id or a name links to the data set.

    Attributes:
        videos: the index of all videos.
        namesakes: ids of those that have the id of one of its patients. Empty once ``split.same_ids`` is set.
        same_names: ids of those that name no patient, and are called like one of its patients or videos.
    """

    videos: Index
    namesakes: Set[str] = frozenset()
    same_names: Set[str] = frozenset()


def index_unlabelled(composed: ResolvedConfig, index: Index) -> Index:
    """Return the index with the videos that it has left out for lack of labels, and those of the further folder.

    They are in its ``unlabelled``. Patients are recognised across all videos, so its groups may be joined anew.

    Raises:
        DataError: ``train.unlabelled_data`` holds no video that can be read.
    """
    return _list_once(composed, index).videos


def _list_once(composed: ResolvedConfig, index: Index) -> _Listing:
    config = composed.config
    further = config.train.unlabelled_data, config.split.same_ids, config.split.keep_folders
    key = composed.dataset, config.data_root, config.dataset.config, "unlabelled", further
    with keep_folders(config.split.keep_folders):
        return reused(key, lambda: _join_listings(composed, index))


def _join_listings(composed: ResolvedConfig, index: Index) -> _Listing:
    config, known = composed.config, {case.case_id for case in index.cases}
    root = located(config.data_root) if config.data_root else None
    videos: list[Case] = []
    skipped, notes = dict[str, str](), list[str]()
    if composed.dataset.unlabelled or index.unannotated:
        try:
            own = NewData.list_videos(composed.dataset, root, config.dataset.config)
            own = own if config.split.keep_ids else conceal_alike(own, index, root)
            videos += [case for case in own.cases if case.case_id not in known]
            skipped |= {name: reason for name, reason in own.skipped.items() if name not in known}
        except DataError as error:  # the labelled videos can still be trained on
            notes.append(f"the videos without labels cannot be listed: {error}")
    namesakes = set[str]()
    same_names = set[str]()
    if config.train.unlabelled_data:
        further = _list_further_videos(config.train.unlabelled_data)
        if not config.split.keep_ids:
            further = conceal_alike(further, index, located(config.train.unlabelled_data))
        if not config.split.same_ids:
            with remembering_files(config.train.unlabelled_data):
                namesakes, same_names = _find_namesakes((*index.cases, *videos), further.cases)
        for case in further.cases:
            case_id = _FURTHER + case.case_id
            is_stranger = config.split.same_ids is False and (case_id in namesakes or case_id in same_names)
            videos.append(replace(_separate(case) if is_stranger else case, case_id=case_id))
        skipped |= {_FURTHER + name: reason for name, reason in further.skipped.items()}
    labelled = index.cases
    if videos:
        with remembering_files(root):
            both = identify(Index(cases=(*labelled, *videos), outputs=())).cases
        labelled, recordings = both[: len(labelled)], {case.recording for case in both[: len(labelled)]} - {""}
        videos = [case for case in both[len(labelled) :] if case.recording not in recordings]
    joined = Index(cases=labelled, outputs=index.outputs, unlabelled=tuple(videos), skipped=skipped, notes=tuple(notes))
    return _Listing(joined, namesakes, same_names) if config.split.same_ids is None else _Listing(joined)


def _find_namesakes(own: Sequence[Case], further: Sequence[Case]) -> tuple[set[str], set[str]]:
    """Return the ids of the further videos that only a patient's id links to the data set, and only their own name."""
    own, further = (identify(Index(cases=tuple(cases), outputs=())).cases for cases in (own, further))
    memory = Memory.of(own)
    recognition = recognise_patients(memory, further, memory.cases, is_same_place=False, same_ids=None)
    groups = {case.group_id for case in own}
    same_names = {case.case_id for case in further if case.group_id in groups} - recognition.suspected
    return {_FURTHER + name for name in recognition.namesakes}, {_FURTHER + name for name in same_names}


def _separate(case: Case) -> Case:
    """Return a further video without the ids that would join it to a stranger in the data set."""
    metadata = {column: cell for column, cell in case.metadata.items() if not names_patients(column)}
    return replace(case, group_id=_FURTHER + case.group_id, aliases=(), metadata=metadata)


def _list_further_videos(place: str) -> Index:
    """Return the videos at a path, with their patients if a data set knows its layout."""
    loose = [f"dataset={spec.name}" for spec in registry().specs(DatasetSpec) if spec.loose and spec.unlabelled]
    try:
        words = [] if datasets_for(registry(), located(place)) else loose[:1]
        return NewData.list_videos(*compose_data(registry(), place, words))
    except MemoryError:
        raise
    except MedvidError as error:
        raise DataError(f"train.unlabelled_data={place} cannot be read. {error}") from error


def uses_unlabelled(composed: ResolvedConfig) -> bool:
    """Whether the settings ask to learn from videos without masks."""
    train = composed.config.train
    return bool(train.unlabelled or (train.unlabelled is None and train.unlabelled_data))


def add_unlabelled(composed: ResolvedConfig, data: Data) -> Data:
    """Return the data with the videos without masks that training may see.

    Raises:
        ConfigError: the model predicts no masks. DataError: see `index_unlabelled`.
    """
    outputs = composed.outputs(data.index.outputs)
    if masks_of(outputs) is None:
        raise ConfigError("Only models of masks learn from unlabelled videos. Set train.unlabelled=false.")
    listing = _list_once(composed, data.index)
    trained = {case.case_id for case in data.splits["train"]}
    found = listing.videos
    held_out = _list_held_out(listing.videos, data)
    videos = [case for case in found.cases if case.case_id in trained and not has_target(case, *outputs)]
    videos = list(map(_drop_labels, exclude_held_out([*videos, *found.unlabelled], held_out)))
    notes = [*data.notes, *found.notes, *_warn_of_hidden_patients(videos, held_out)]
    if dropped := sorted(listing.same_names & {case.case_id for case in _list_excluded(found, held_out)}):
        notes.append(
            f"{counted(len(dropped), 'unlabelled video')} left out for having the name of a validation or test case: "
            f"{few(dropped)}. If these show other patients, set {SAME_IDS}=false to learn from them too"
        )
    if not videos:
        notes.append("no unlabelled video is learnt from: none was found, apart from any of held-out patients")
    return replace(data, index=_revise_skipped(data.index, found), notes=tuple(notes), unlabelled=videos)


def refuse_unlabelled_namesakes(composed: ResolvedConfig, data: Data) -> None:
    """Raise a `NamesakesError` if only their ids would keep videos of ``train.unlabelled_data`` out of training."""
    if not composed.config.train.unlabelled_data or masks_of(composed.outputs(data.index.outputs)) is None:
        return
    listing = _list_once(composed, data.index)
    excluded = _list_excluded(listing.videos, _list_held_out(listing.videos, data))
    if namesakes := [case for case in excluded if case.case_id in listing.namesakes]:
        situation = "in train.unlabelled_data have the same ids as validation or test patients"
        raise explain_namesakes(namesakes, situation, "learn from them", "keep them out of training")


def _list_held_out(found: Index, data: Data) -> list[Case]:
    """Return whoever is not trained on. In a cross-validation, that includes patients who are in no fold."""
    trained = {case.case_id for case in data.splits["train"]}
    held_out = [case for case in found.cases if case.case_id not in trained and case.case_id not in data.index.skipped]
    return held_out + [case for case in found.unlabelled if case.split not in (None, "train")]


def _list_excluded(found: Index, held_out: Sequence[Case]) -> list[Case]:
    """Return the unlabelled videos that the data set's held-out patients keep out of training."""
    patients = {case.group_id for case in held_out if not case.case_id.startswith(_FURTHER)}
    return [case for case in found.unlabelled if case.group_id in patients]


def _revise_skipped(index: Index, found: Index) -> Index:
    """Name the unlabelled videos that cannot be read, and no longer those that only lack labels."""
    readable = {case.case_id for case in found.unlabelled if case.split in (None, "train")}
    skipped = {
        name: reason for name, reason in index.skipped.items() if not (name in readable and name in index.unannotated)
    }
    notes = tuple(note for note in index.notes if as_remark(note).code != UNANNOTATED)
    unannotated = index.unannotated.difference(readable, found.skipped)
    return replace(index, skipped={**skipped, **found.skipped}, unannotated=unannotated, notes=notes)


def _drop_labels(case: Case) -> Case:
    return replace(drop_masks(case), labelled=(), split=None, targets={}, frame_targets={}, points={})


def _warn_of_hidden_patients(videos: Sequence[Case], held_out: Sequence[Case]) -> list[str]:
    """Return a note if held-out patients cannot be recognised: one side names nobody, or only one has DICOM headers."""

    def is_nameless(case: Case) -> bool:
        return case.group_id.removeprefix(_FURTHER) == case.case_id.removeprefix(_FURTHER)

    def may_have_other_name(case: Case) -> bool:  # the data set's own table gives both sides the same pseudonyms
        return is_pseudonym(case.group_id) and (bool(case.study_uid) or case.case_id.startswith(_FURTHER))

    lack_names, lack_headers = any(map(is_nameless, held_out)), not all(case.study_uid for case in held_out)
    count = sum(lack_names or is_nameless(case) or (lack_headers and may_have_other_name(case)) for case in videos)
    if not count or not held_out:
        return []
    return [
        f"{counted(count, 'unlabelled video')} cannot be matched with the validation and test patients: if any shows "
        "one of these, the result is too optimistic. Name all patients in the column group_id of a manifest"
    ]


def count_patients(data: Data) -> dict[str, int]:
    """Return, for a run's record, how many training patients have masks, and how many others it learns from."""
    labelled = {case.group_id for case in data.splits["train"] if case.mask_count}
    others = {case.group_id for case in data.unlabelled} - labelled
    return {"labelled_patients": len(labelled), "patients": len(others), "videos": len(data.unlabelled)}


def exclude_held_out(videos: Sequence[Case], held_out: Sequence[Case]) -> list[Case]:
    """Return the unlabelled videos that share neither a patient nor a file with a held-out case."""
    if not videos:
        return []
    patients, files = {case.group_id for case in held_out}, {_name_file(case) for case in held_out} - {None}
    return [case for case in videos if case.group_id not in patients and _name_file(case) not in files]


def _name_file(case: Case) -> Path | None:
    """Return the file of a video without its ending, which a copy in another format shares; None for other videos."""
    source = case.streams["video"]
    return path.with_name(stem(path)) if len(source.paths) == 1 and (path := Path(source.paths[0])) else None
