"""Find the videos without masks for semi-supervised training (``train.unlabelled``), without leaking held-out patients.

They come from the data set itself, and from an optional folder of *extra* videos, ``train.unlabelled_data``.

1. `list_all_videos` lists both kinds, and identifies the patients of all labelled and unlabelled videos together.
2. `add_unlabelled` keeps those that share neither a patient nor a file with a validation or test (*held-out*) case.

In the listed index, ``all_videos``, the labelled videos are ``cases`` and the others are ``unlabelled``.

The two folders may both simply number their patients from 1, so some matches are uncertain:

| an extra video | by default | with ``split.same_ids=false`` |
| --- | --- | --- |
| has only the patient id of a held-out case (a *namesake*) | an error | it is trained on |
| has no patient id, but the name of a held-out case | it is excluded, with a note | it is trained on |

With ``split.same_ids=true``, both are excluded. See `medvid.cohort.recognition`.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.notes import UNANNOTATED
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recognition import SAME_IDS, explain_namesakes
from medvid.cohort.split_data import SplitData
from medvid.cohort.unlabelled.listing import EXTRA_PREFIX, VideoListing, list_all_videos
from medvid.formatting import counted
from medvid.media.formats import strip_media_suffix
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.remarks import as_remark
from medvid_core.tasks import find_mask_output, has_target


def uses_unlabelled(resolved: ResolvedConfig) -> bool:
    """Whether the configuration enables training on videos without masks."""
    train = resolved.config.train
    if train.unlabelled is None:
        return bool(train.unlabelled_data)
    return bool(train.unlabelled)


def add_unlabelled(resolved: ResolvedConfig, data: SplitData) -> SplitData:
    """Return the data with the videos without masks that training may see.

    Raises:
        ConfigError: the model predicts no masks. DataError: see `listing.index_unlabelled`.
    """
    outputs = resolved.outputs(data.index.outputs)
    if find_mask_output(outputs) is None:
        raise ConfigError("Only segmentation models can be trained on unlabelled videos. Set train.unlabelled=false.")
    listing = list_all_videos(resolved, data.index)
    training_ids = {case.case_id for case in data.splits["train"]}
    all_videos = listing.index
    held_out = _list_held_out(all_videos, data)
    # A training case without a label that the model predicts also serves as an unlabelled video.
    training_cases = (case for case in all_videos.cases if case.case_id in training_ids)
    cases_without_target = [case for case in training_cases if not has_target(case, *outputs)]
    candidates = [*cases_without_target, *all_videos.unlabelled]
    videos = [_drop_labels(case) for case in exclude_held_out(candidates, held_out)]
    notes = (
        *data.notes,
        *all_videos.notes,
        *_warn_of_unmatchable_videos(videos, held_out),
        *_describe_exclusions_by_name(listing, held_out),
    )
    if not videos:
        notes += ("No unlabelled video is trained on: none was found, apart from any of held-out patients.",)
    return replace(data, index=_revise_skipped(data.index, all_videos), notes=notes, unlabelled=videos)


def _describe_exclusions_by_name(listing: VideoListing, held_out: Sequence[Case]) -> list[str]:
    """Return a note on the extra videos that are excluded only because a held-out case has the same name."""
    excluded_ids = {case.case_id for case in _list_excluded(listing.index, held_out)}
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
    listing = list_all_videos(resolved, data.index)
    excluded = _list_excluded(listing.index, _list_held_out(listing.index, data))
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
    patients = {case.group_id for case in held_out if not case.case_id.startswith(EXTRA_PREFIX)}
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


def _warn_of_unmatchable_videos(videos: Sequence[Case], held_out: Sequence[Case]) -> list[str]:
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
    return case.group_id.removeprefix(EXTRA_PREFIX) == case.case_id.removeprefix(EXTRA_PREFIX)


def _may_have_other_pseudonym(video: Case) -> bool:
    """Return whether a video's pseudonym may differ from the one that the data set's table gives the same patient."""
    is_dicom = bool(video.study_uid)
    is_extra = video.case_id.startswith(EXTRA_PREFIX)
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
