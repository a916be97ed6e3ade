"""List the videos without masks, and identify the patients of labelled and unlabelled videos together.

The videos come from the data set itself, and from an optional folder of *extra* videos, ``train.unlabelled_data``.
Both may simply number their patients from 1, so an equal id is no proof of the same patient. The setting
``split.same_ids`` decides: true joins such patients, and false keeps them apart. If it is not set, they are joined,
and `VideoListing` reports them.

An `Index` without outputs serves here as a list of cases, together with the unreadable (``skipped``) ones.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.file_cache import open_file_cache
from medvid.cohort.identity import identify_patients
from medvid.cohort.identity.patient_ids import names_patients
from medvid.cohort.memory import CaseMemory
from medvid.cohort.new_data import NewData
from medvid.cohort.pseudonymisation import pseudonymise_consistently
from medvid.cohort.recognition import recognise_patients
from medvid.media.whole_folders import keep_folders
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import find_matching_datasets, parse_location
from medvid.settings.resolved import ResolvedConfig
from medvid.system.reuse import get_or_compute
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, MedvidError
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec

EXTRA_PREFIX = "unlabelled/"
"""The ids of the cases in ``train.unlabelled_data`` begin with this, since the data set may have the same ids."""


@dataclass(frozen=True)
class VideoListing:
    """An index of videos, with the extra videos that match the data set only by an id or a name.

    Attributes:
        index: the videos.
        namesake_ids: ids of the extra videos whose patient id occurs in the data set.
        same_name_ids: ids of the extra videos without a patient id, named like a patient or video of the data set.
    """

    index: Index
    namesake_ids: Set[str] = frozenset()
    same_name_ids: Set[str] = frozenset()


def index_unlabelled(resolved: ResolvedConfig, index: Index) -> Index:
    """Return the index with the videos that were skipped for lack of labels, and those of the extra folder.

    They are in its ``unlabelled``. Patients are identified across all videos, so further groups may be merged.

    Raises:
        DataError: ``train.unlabelled_data`` holds no video that can be read.
    """
    return list_all_videos(resolved, index).index


def list_all_videos(resolved: ResolvedConfig, index: Index) -> VideoListing:
    """Return the result of `index_unlabelled`, with its uncertain matches. It is cached for the same settings."""
    config = resolved.config
    extra_settings = config.train.unlabelled_data, config.split.same_ids, config.split.keep_folders
    key = resolved.dataset, config.data_root, config.dataset.config, "unlabelled", extra_settings
    with keep_folders(config.split.keep_folders):
        return get_or_compute(key, lambda: _join_listings(resolved, index))


def _join_listings(resolved: ResolvedConfig, index: Index) -> VideoListing:
    """List the unlabelled videos of the data set and of the extra folder, and identify patients across all videos."""
    config = resolved.config
    root = parse_location(config.data_root) if config.data_root else None
    dataset_videos = _list_dataset_videos(resolved, index, root)
    extra = _match_extra_videos(resolved, index, dataset_videos.cases)
    labelled = index.cases
    unlabelled = (*dataset_videos.cases, *extra.index.cases)
    if unlabelled:
        with open_file_cache(root):
            labelled, unlabelled = _identify_patients_together(labelled, unlabelled)
    joined = Index(
        cases=labelled,
        outputs=index.outputs,
        unlabelled=unlabelled,
        skipped={**dataset_videos.skipped, **extra.index.skipped},
        notes=dataset_videos.notes,
    )
    if config.split.same_ids is not None:  # the user has decided what equal ids mean
        return VideoListing(joined)
    return VideoListing(joined, extra.namesake_ids, extra.same_name_ids)


def _identify_patients_together(
    labelled: Sequence[Case], unlabelled: Sequence[Case]
) -> tuple[tuple[Case, ...], tuple[Case, ...]]:
    """Return both kinds of cases with common patient groups. Unlabelled copies of labelled recordings are dropped."""
    grouped = _group_by_patient((*labelled, *unlabelled))
    grouped_labelled = grouped[: len(labelled)]
    grouped_unlabelled = grouped[len(labelled) :]
    labelled_recordings = {case.recording for case in grouped_labelled if case.recording != ""}
    return grouped_labelled, tuple(case for case in grouped_unlabelled if case.recording not in labelled_recordings)


def _group_by_patient(cases: Sequence[Case]) -> tuple[Case, ...]:
    """Return the cases in the same order, with one ``group_id`` for all cases of a patient."""
    return identify_patients(Index(cases=tuple(cases), outputs=())).cases


def _list_dataset_videos(resolved: ResolvedConfig, index: Index, root: Path | str | None) -> Index:
    """Return the data set's videos that are not among the cases of ``index``; only a note if they cannot be listed."""
    may_have_unlabelled_videos = resolved.dataset.unlabelled or index.unannotated
    if not may_have_unlabelled_videos:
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


def _match_extra_videos(resolved: ResolvedConfig, index: Index, dataset_videos: Sequence[Case]) -> VideoListing:
    """Return the videos of ``train.unlabelled_data`` with prefixed ids, and which match the data set only by a name."""
    config = resolved.config
    extra_path = config.train.unlabelled_data
    if not extra_path:
        return VideoListing(Index(cases=(), outputs=()))
    extra_videos = _list_extra_videos(extra_path)
    if not config.split.keep_ids:
        extra_videos = pseudonymise_consistently(extra_videos, index, parse_location(extra_path))
    namesakes = set[str]()
    same_names = set[str]()
    if not config.split.same_ids:  # False, or not set
        with open_file_cache(extra_path):
            namesakes, same_names = _find_namesakes((*index.cases, *dataset_videos), extra_videos.cases)
    cases = []
    for case in extra_videos.cases:
        case_id = EXTRA_PREFIX + case.case_id
        is_other_patient = config.split.same_ids is False and (case_id in namesakes or case_id in same_names)
        cases.append(replace(_unlink_patient(case) if is_other_patient else case, case_id=case_id))
    skipped = {EXTRA_PREFIX + case_id: reason for case_id, reason in extra_videos.skipped.items()}
    return VideoListing(Index(cases=tuple(cases), outputs=(), skipped=skipped), namesakes, same_names)


def _find_namesakes(dataset_cases: Sequence[Case], extra_cases: Sequence[Case]) -> tuple[set[str], set[str]]:
    """Return the ids of the extra videos that match the data set only by patient id, and only by their own name."""
    dataset_cases = _group_by_patient(dataset_cases)
    extra_cases = _group_by_patient(extra_cases)
    memory = CaseMemory.from_cases(dataset_cases)
    recognition = recognise_patients(memory, extra_cases, memory.cases, is_same_location=False, same_ids=None)
    # A video without a patient id has its own name as its ``group_id``.
    groups = {case.group_id for case in dataset_cases}
    same_names = {case.case_id for case in extra_cases if case.group_id in groups} - recognition.suspected
    return {EXTRA_PREFIX + name for name in recognition.namesakes}, {EXTRA_PREFIX + name for name in same_names}


def _unlink_patient(case: Case) -> Case:
    """Return an extra video without the ids that would merge it with a different patient of the data set."""
    metadata = {column: cell for column, cell in case.metadata.items() if not names_patients(column)}
    return replace(case, group_id=EXTRA_PREFIX + case.group_id, aliases=(), metadata=metadata)


def _list_extra_videos(path: str) -> Index:
    """Return the videos at a path, with their patients if a data set knows its layout."""
    # These data sets take videos in any arrangement.
    fallback_names = [spec.name for spec in registry().specs(DatasetSpec) if spec.loose and spec.unlabelled]
    try:
        has_known_layout = bool(find_matching_datasets(registry(), parse_location(path)))
        overrides = [f"dataset={fallback_names[0]}"] if fallback_names and not has_known_layout else []
        spec, root, settings = resolve_dataset_config(registry(), path, overrides)
        return NewData.list_videos(spec, root, settings)
    except MemoryError:
        raise
    except MedvidError as error:
        raise DataError(f"train.unlabelled_data={path} cannot be read. {error}") from error
