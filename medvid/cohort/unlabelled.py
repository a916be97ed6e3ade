"""Find the videos without masks for semi-supervised training (``train.unlabelled``), without leaking held-out patients.

They come from the data set itself, and from an optional folder of *extra* videos, ``train.unlabelled_data``.

1. `index_unlabelled` lists both kinds, and identifies the patients of all labelled and unlabelled videos together.
2. `add_unlabelled` keeps those that share neither a patient nor a file with a validation or test case.

The two folders may both simply number their patients from 1, so some matches are uncertain:

| an extra video | by default | with ``split.same_ids=false`` |
| --- | --- | --- |
| has only the patient id of a held-out case (a *namesake*) | an error | it is trained on |
| has no patient id, but the name of a held-out case | it is excluded, with a note | it is trained on |

With ``split.same_ids=true``, both are excluded. See `medvid.cohort.recognition`.
"""

from collections.abc import Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.file_cache import open_file_cache
from medvid.cohort.identity import identify_patients
from medvid.cohort.identity.patient_ids import names_patients
from medvid.cohort.memory import CaseMemory
from medvid.cohort.new_data import NewData
from medvid.cohort.notes import UNANNOTATED
from medvid.cohort.pseudonymisation import pseudonymise_consistently
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recognition import SAME_IDS, explain_namesakes, recognise_patients
from medvid.cohort.split_data import SplitData
from medvid.formatting import counted
from medvid.media.formats import strip_media_suffix
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets, parse_location
from medvid.settings.resolved import ResolvedConfig
from medvid.system.reuse import get_or_compute
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, MedvidError, join_truncated
from medvid_core.plugins import registry
from medvid_core.remarks import as_remark
from medvid_core.specs import DatasetSpec
from medvid_core.tasks import find_mask_output, has_target

_EXTRA_PREFIX = "unlabelled/"
"""The ids of the cases in ``train.unlabelled_data`` begin with this, since the data set may have the same ids."""


class _MatchedVideos(NamedTuple):
    """An index of videos, with the extra videos that match the data set only by an id or a name.

    Attributes:
        videos: the index.
        namesake_ids: ids of the extra videos whose patient id occurs in the data set.
        same_name_ids: ids of the extra videos without a patient id, named like a patient or video of the data set.
    """

    videos: Index
    namesake_ids: Set[str] = frozenset()
    same_name_ids: Set[str] = frozenset()


def index_unlabelled(resolved: ResolvedConfig, index: Index) -> Index:
    """Return the index with the videos that were skipped for lack of labels, and those of the extra folder.

    They are in its ``unlabelled``. Patients are identified across all videos, so further groups may be merged.

    Raises:
        DataError: ``train.unlabelled_data`` holds no video that can be read.
    """
    return _get_cached_listing(resolved, index).videos


def _get_cached_listing(resolved: ResolvedConfig, index: Index) -> _MatchedVideos:
    config = resolved.config
    extra_settings = config.train.unlabelled_data, config.split.same_ids, config.split.keep_folders
    key = resolved.dataset, config.data_root, config.dataset.config, "unlabelled", extra_settings
    with keep_folders(config.split.keep_folders):
        return get_or_compute(key, lambda: _join_listings(resolved, index))


def _join_listings(resolved: ResolvedConfig, index: Index) -> _MatchedVideos:
    """List the unlabelled videos of the data set and of the extra folder, and identify patients across all videos."""
    config = resolved.config
    root = parse_location(config.data_root) if config.data_root else None
    dataset_videos = _list_dataset_videos(resolved, index, root)
    extra = _match_extra_videos(resolved, index, dataset_videos.cases)
    videos = [*dataset_videos.cases, *extra.videos.cases]
    labelled = index.cases
    if videos:
        with open_file_cache(root):
            combined = identify_patients(Index(cases=(*labelled, *videos), outputs=())).cases
        num_labelled = len(labelled)
        labelled = combined[:num_labelled]
        labelled_recordings = {case.recording for case in labelled if case.recording != ""}
        # A copy of a labelled recording is not used a second time.
        videos = [case for case in combined[num_labelled:] if case.recording not in labelled_recordings]
    joined = Index(
        cases=labelled,
        outputs=index.outputs,
        unlabelled=tuple(videos),
        skipped={**dataset_videos.skipped, **extra.videos.skipped},
        notes=dataset_videos.notes,
    )
    if config.split.same_ids is not None:  # the user has decided what equal ids mean
        return _MatchedVideos(joined)
    return _MatchedVideos(joined, extra.namesake_ids, extra.same_name_ids)


def _list_dataset_videos(resolved: ResolvedConfig, index: Index, root: Path | str | None) -> Index:
    """Return the data set's videos that are not among the cases of ``index``; only a note if they cannot be listed."""
    if not (resolved.dataset.unlabelled or index.unannotated):
        return Index(cases=(), outputs=())
    config = resolved.config
    try:
        all_videos = NewData.list_videos(resolved.dataset, root, config.dataset.config)
        if not config.split.keep_ids:
            all_videos = pseudonymise_consistently(all_videos, index, root)
    except DataError as error:  # the labelled videos can still be trained on
        return Index(cases=(), outputs=(), notes=(f"The videos without labels cannot be listed. {error}",))
    labelled_ids = {case.case_id for case in index.cases}
    cases = tuple(case for case in all_videos.cases if case.case_id not in labelled_ids)
    skipped = {case_id: reason for case_id, reason in all_videos.skipped.items() if case_id not in labelled_ids}
    return Index(cases=cases, outputs=(), skipped=skipped)


def _match_extra_videos(resolved: ResolvedConfig, index: Index, dataset_videos: Sequence[Case]) -> _MatchedVideos:
    """Return the videos of ``train.unlabelled_data`` with prefixed ids, and which match the data set only by a name."""
    config = resolved.config
    extra_path = config.train.unlabelled_data
    if not extra_path:
        return _MatchedVideos(Index(cases=(), outputs=()))
    extra_videos = _list_extra_videos(extra_path)
    if not config.split.keep_ids:
        extra_videos = pseudonymise_consistently(extra_videos, index, parse_location(extra_path))
    namesakes = set[str]()
    same_names = set[str]()
    if not config.split.same_ids:
        with open_file_cache(extra_path):
            namesakes, same_names = _find_namesakes((*index.cases, *dataset_videos), extra_videos.cases)
    cases = []
    for case in extra_videos.cases:
        case_id = _EXTRA_PREFIX + case.case_id
        is_other_patient = config.split.same_ids is False and (case_id in namesakes or case_id in same_names)
        cases.append(replace(_unlink_patient(case) if is_other_patient else case, case_id=case_id))
    skipped = {_EXTRA_PREFIX + case_id: reason for case_id, reason in extra_videos.skipped.items()}
    return _MatchedVideos(Index(cases=tuple(cases), outputs=(), skipped=skipped), namesakes, same_names)


def _find_namesakes(dataset_cases: Sequence[Case], extra_cases: Sequence[Case]) -> tuple[set[str], set[str]]:
    """Return the ids of the extra videos that match the data set only by patient id, and only by their own name."""
    dataset_cases = identify_patients(Index(cases=tuple(dataset_cases), outputs=())).cases
    extra_cases = identify_patients(Index(cases=tuple(extra_cases), outputs=())).cases
    memory = CaseMemory.from_cases(dataset_cases)
    recognition = recognise_patients(memory, extra_cases, memory.cases, is_same_location=False, same_ids=None)
    groups = {case.group_id for case in dataset_cases}
    same_names = {case.case_id for case in extra_cases if case.group_id in groups} - recognition.suspected
    return {_EXTRA_PREFIX + name for name in recognition.namesakes}, {_EXTRA_PREFIX + name for name in same_names}


def _unlink_patient(case: Case) -> Case:
    """Return an extra video without the ids that would merge it with a different patient of the data set."""
    metadata = {column: cell for column, cell in case.metadata.items() if not names_patients(column)}
    return replace(case, group_id=_EXTRA_PREFIX + case.group_id, aliases=(), metadata=metadata)


def _list_extra_videos(path: str) -> Index:
    """Return the videos at a path, with their patients if a data set knows its layout."""
    loose_overrides = [
        f"dataset={spec.name}" for spec in registry().specs(DatasetSpec) if spec.loose and spec.unlabelled
    ]
    try:
        has_known_layout = bool(find_matching_datasets(registry(), parse_location(path)))
        overrides = [] if has_known_layout else loose_overrides[:1]  # a data set that takes videos in any arrangement
        return NewData.list_videos(*resolve_dataset_config(registry(), path, overrides))
    except MemoryError:
        raise
    except MedvidError as error:
        raise DataError(f"train.unlabelled_data={path} cannot be read. {error}") from error


def uses_unlabelled(resolved: ResolvedConfig) -> bool:
    """Whether the configuration enables training on videos without masks."""
    train = resolved.config.train
    return bool(train.unlabelled or (train.unlabelled is None and train.unlabelled_data))


def add_unlabelled(resolved: ResolvedConfig, data: SplitData) -> SplitData:
    """Return the data with the videos without masks that training may see.

    Raises:
        ConfigError: the model predicts no masks. DataError: see `index_unlabelled`.
    """
    outputs = resolved.outputs(data.index.outputs)
    if find_mask_output(outputs) is None:
        raise ConfigError("Only segmentation models can be trained on unlabelled videos. Set train.unlabelled=false.")
    listing = _get_cached_listing(resolved, data.index)
    training_ids = {case.case_id for case in data.splits["train"]}
    all_videos = listing.videos
    held_out = _list_held_out(listing.videos, data)
    # A training case without a label that the model predicts also serves as an unlabelled video.
    videos = [case for case in all_videos.cases if case.case_id in training_ids and not has_target(case, *outputs)]
    videos = exclude_held_out([*videos, *all_videos.unlabelled], held_out)
    videos = list(map(_drop_labels, videos))
    notes = (
        *data.notes,
        *all_videos.notes,
        *_warn_of_hidden_patients(videos, held_out),
        *_describe_exclusions_by_name(listing, held_out),
    )
    if not videos:
        notes += ("No unlabelled video is trained on: none was found, apart from any of held-out patients.",)
    return replace(data, index=_revise_skipped(data.index, all_videos), notes=notes, unlabelled=videos)


def _describe_exclusions_by_name(listing: _MatchedVideos, held_out: Sequence[Case]) -> list[str]:
    """Return a note on the extra videos that are excluded only because a held-out case has the same name."""
    excluded_ids = {case.case_id for case in _list_excluded(listing.videos, held_out)}
    ids = sorted(listing.same_name_ids & excluded_ids)
    if not ids:
        return []
    return [
        f"Training excludes {counted(len(ids), 'unlabelled video')} for having the name of a validation or test case: "
        f"{join_truncated(ids)}. If these show other patients, set {SAME_IDS}=false to train on them too."
    ]


def reject_unlabelled_namesakes(resolved: ResolvedConfig, data: SplitData) -> None:
    """Raise a `NamesakesError` if only their ids would keep videos of ``train.unlabelled_data`` out of training."""
    if not resolved.config.train.unlabelled_data or find_mask_output(resolved.outputs(data.index.outputs)) is None:
        return
    listing = _get_cached_listing(resolved, data.index)
    excluded = _list_excluded(listing.videos, _list_held_out(listing.videos, data))
    if namesakes := [case for case in excluded if case.case_id in listing.namesake_ids]:
        situation = "in train.unlabelled_data have the same ids as validation or test patients"
        raise explain_namesakes(namesakes, situation, if_others="train on them", if_same="keep them out of training")


def _list_held_out(all_videos: Index, data: SplitData) -> list[Case]:
    """Return the cases that are not trained on. In a cross-validation, that includes patients who are in no fold."""
    training_ids = {case.case_id for case in data.splits["train"]}
    held_out = [
        case for case in all_videos.cases if case.case_id not in training_ids and case.case_id not in data.index.skipped
    ]
    return held_out + [case for case in all_videos.unlabelled if case.split not in (None, "train")]


def _list_excluded(all_videos: Index, held_out: Sequence[Case]) -> list[Case]:
    """Return the unlabelled videos that the data set's held-out patients keep out of training."""
    patients = {case.group_id for case in held_out if not case.case_id.startswith(_EXTRA_PREFIX)}
    return [case for case in all_videos.unlabelled if case.group_id in patients]


def _revise_skipped(index: Index, all_videos: Index) -> Index:
    """Update ``skipped``: add the unlabelled videos that cannot be read, and remove those that only lack labels."""
    usable_ids = {case.case_id for case in all_videos.unlabelled if case.split in (None, "train")}
    no_longer_skipped_ids = usable_ids.intersection(index.unannotated)
    skipped = {case_id: reason for case_id, reason in index.skipped.items() if case_id not in no_longer_skipped_ids}
    notes = tuple(note for note in index.notes if as_remark(note).code != UNANNOTATED)
    unannotated = index.unannotated.difference(usable_ids, all_videos.skipped)
    return replace(index, skipped={**skipped, **all_videos.skipped}, unannotated=unannotated, notes=notes)


def _drop_labels(case: Case) -> Case:
    return replace(drop_masks(case), labelled=(), split=None, targets={}, frame_targets={}, points={})


def _warn_of_hidden_patients(videos: Sequence[Case], held_out: Sequence[Case]) -> list[str]:
    """Warn of unlabelled videos that might show a held-out patient without being recognised."""
    held_out_lack_ids = any(map(_lacks_patient_id, held_out))
    held_out_lack_headers = not all(case.study_uid for case in held_out)  # only DICOM files have a study UID

    def is_unmatchable(video: Case) -> bool:
        if held_out_lack_ids or _lacks_patient_id(video):
            return True
        return held_out_lack_headers and _may_have_other_pseudonym(video)

    num_unmatchable = sum(map(is_unmatchable, videos))
    if not num_unmatchable or not held_out:
        return []
    return [
        f"{counted(num_unmatchable, 'unlabelled video')} cannot be matched with the validation and test patients: "
        "if any shows one of these, the result is too optimistic. Name all patients in the column group_id of a "
        "manifest."
    ]


def _lacks_patient_id(case: Case) -> bool:
    """Return whether a case's patient is unknown, in which case its own id serves as the patient id."""
    return case.group_id.removeprefix(_EXTRA_PREFIX) == case.case_id.removeprefix(_EXTRA_PREFIX)


def _may_have_other_pseudonym(video: Case) -> bool:
    """Return whether a video's pseudonym may differ from the one that the data set's table gives the same patient."""
    is_dicom = bool(video.study_uid)
    is_extra = video.case_id.startswith(_EXTRA_PREFIX)
    return is_pseudonym(video.group_id) and (is_dicom or is_extra)


def count_patients(data: SplitData) -> dict[str, int]:
    """Return, for a run's record, how many training patients have masks, and how many others it learns from."""
    labelled = {case.group_id for case in data.splits["train"] if case.mask_count}
    unlabelled_only = {case.group_id for case in data.unlabelled} - labelled
    return {"labelled_patients": len(labelled), "patients": len(unlabelled_only), "videos": len(data.unlabelled)}


def exclude_held_out(videos: Sequence[Case], held_out: Sequence[Case]) -> list[Case]:
    """Return the unlabelled videos that share neither a patient nor a file with a held-out case."""
    if not videos:
        return []
    patients = {case.group_id for case in held_out}
    files = {_get_path_without_extension(case) for case in held_out} - {None}
    return [case for case in videos if case.group_id not in patients and _get_path_without_extension(case) not in files]


def _get_path_without_extension(case: Case) -> Path | None:
    """Return a video's path without extension, which a copy in another format shares; None unless it is one file."""
    source = case.streams["video"]
    if len(source.paths) != 1:
        return None
    path = Path(source.paths[0])
    return path.with_name(strip_media_suffix(path))
