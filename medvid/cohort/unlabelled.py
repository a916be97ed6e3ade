"""Find the videos without masks that a run may learn from (``train.unlabelled``)."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.concealing import conceal_alike
from medvid.cohort.identity import identify
from medvid.cohort.known_files import remembering_files
from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UNANNOTATED
from medvid.cohort.parts import Data
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.formatting import counted
from medvid.media.formats import stem
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import compose_data
from medvid.settings.datasets import datasets_for, located
from medvid.settings.resolved import ResolvedConfig
from medvid.system.reuse import reused
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, MedvidError
from medvid_core.plugins import registry
from medvid_core.remarks import as_remark
from medvid_core.specs import DatasetSpec
from medvid_core.tasks import has_target, masks_of

_FURTHER = "unlabelled/"
"""The ids of the cases in ``train.unlabelled_data`` begin with this, since the data set may have the same ids."""


def index_unlabelled(composed: ResolvedConfig, index: Index) -> Index:
    """Return the index with the videos that it has left out for lack of labels, and those of the further folder.

    They are in its ``unlabelled``. Patients are recognised across all videos, so its groups may be joined anew.

    Raises:
        DataError: ``train.unlabelled_data`` holds no video that can be read.
    """
    config = composed.config
    key = composed.dataset, config.data_root, config.dataset.config, "unlabelled", config.train.unlabelled_data
    with keep_folders(config.split.keep_folders):
        return reused((*key, config.split.keep_folders), lambda: _join_listings(composed, index))


def _join_listings(composed: ResolvedConfig, index: Index) -> Index:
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
    if config.train.unlabelled_data:
        further = _list_further_videos(config.train.unlabelled_data)
        if not config.split.keep_ids:
            further = conceal_alike(further, index, located(config.train.unlabelled_data))
        videos += [replace(case, case_id=_FURTHER + case.case_id) for case in further.cases]
        skipped |= {_FURTHER + name: reason for name, reason in further.skipped.items()}
    labelled = index.cases
    if videos:
        with remembering_files(root):
            both = identify(Index(cases=(*labelled, *videos), outputs=())).cases
        labelled, recordings = both[: len(labelled)], {case.recording for case in both[: len(labelled)]} - {""}
        videos = [case for case in both[len(labelled) :] if case.recording not in recordings]
    return Index(cases=labelled, outputs=index.outputs, unlabelled=tuple(videos), skipped=skipped, notes=tuple(notes))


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
    found, trained = index_unlabelled(composed, data.index), {case.case_id for case in data.splits["train"]}
    # Whoever is not trained on is held out. In a cross-validation, that includes patients who are in no fold.
    held_out = [case for case in found.cases if case.case_id not in trained and case.case_id not in data.index.skipped]
    held_out += [case for case in found.unlabelled if case.split not in (None, "train")]
    videos = [case for case in found.cases if case.case_id in trained and not has_target(case, *outputs)]
    videos = list(map(_drop_labels, exclude_held_out([*videos, *found.unlabelled], held_out)))
    notes = [*data.notes, *found.notes, *_warn_of_hidden_patients(videos, held_out)]
    if not videos:
        notes.append("no unlabelled video is learnt from: none was found, apart from any of held-out patients")
    return replace(data, index=_revise_skipped(data.index, found), notes=tuple(notes), unlabelled=videos)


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
        return case.group_id == case.case_id.removeprefix(_FURTHER)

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
