"""The remarks of a data check on masks, frames and privacy.

Each ``describe_`` function looks for one kind of mistake, and returns the notes on it: often none. A `CaseInspection`
is what reading one case has shown. Its ``content.presence`` gives, by class, the fraction of masks that contain it.
"""

import itertools
import statistics
from collections.abc import Sequence
from pathlib import Path

from medvid.cohort.contents import warn_of_empty_masks
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case
from medvid_core.errors import join_truncated
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.mask_names import find_owners
from medvid_standard.formats.dicom_notes import patient_id_notes, text_notes
from medvid_standard.formats.placed_masks import NIFTI_FILES, SEGMENTS, SLICES
from medvid_standard.tools.check.reading import CaseInspection

_SHORT_CLIP_FRAMES = 8
"""A clip of fewer frames is very short if it also has at most a quarter of the median number."""

_MAX_DUPLICATE_NOTES = 3
_VOLUME_READERS = (SLICES, NIFTI_FILES, SEGMENTS)


def describe_empty_masks(inspections: Sequence[CaseInspection], config: object) -> list[str]:
    """Return notes on cases whose masks show no object, unless the data set declares them healthy."""
    inspections = [inspection for inspection in inspections if not is_declared_healthy(inspection.case)]
    contents = {inspection.case.case_id: inspection.content for inspection in inspections}
    notes = warn_of_empty_masks([inspection.case for inspection in inspections], contents, config)
    empty_ids = _find_cases_without_object(inspections)
    empty_means_absent = getattr(config, "mask_empty", "") == "absent"
    if empty_ids and not empty_means_absent:
        notes.append(f"All masks are empty in {counted(len(empty_ids), 'case')}: {join_truncated(empty_ids)}.")
    return notes


def _find_cases_without_object(inspections: Sequence[CaseInspection]) -> list[str]:
    """Return the ids of the annotated cases whose masks are all empty.

    The outer slices of a volume often show no object. They are not reported if another slice in the same files does.
    """
    annotated = [inspection for inspection in inspections if inspection.content.annotated]
    empty_cases = [inspection.case for inspection in annotated if not any(inspection.content.presence)]
    masks_with_object = [
        inspection.case.streams["mask"] for inspection in annotated if any(inspection.content.presence)
    ]
    volumes_with_object = {mask.paths for mask in masks_with_object if mask.reader in _VOLUME_READERS}

    def is_outer_slice(case: Case) -> bool:
        mask = case.streams["mask"]
        return mask.reader in _VOLUME_READERS and mask.paths in volumes_with_object

    return [case.case_id for case in empty_cases if not is_outer_slice(case)]


def describe_unused_masks(cases: Sequence[Case]) -> list[str]:
    """Return a note on unused further masks of single images: ``a_mask_1.png`` beside the used ``a_mask.png``."""
    sources = [case.streams["mask"] for case in cases if case.frames == 1 and "mask" in case.streams]
    masks = [Path(source.paths[0]) for source in sources if source.reader == "frames" and source.paths[0]]
    used = {path for case in cases for source in case.streams.values() for path in source.paths}
    names = []
    for folder, folder_masks in itertools.groupby(sorted(masks), key=lambda path: path.parent):
        unused = [path for path in list_files(folder, SUFFIXES) if str(path) not in used]
        mask_by_file = find_owners(list(folder_masks), unused)
        names += [path.name for path, mask in mask_by_file.items() if mask.stem in path.stem]
    if not names:
        return []
    return [
        f"Further masks seem to be unused: {join_truncated(names)}. To use them, write a pattern such as "
        "NAME_mask*.png."
    ]


def describe_mask_like_frames(inspections: Sequence[CaseInspection]) -> list[str]:
    """Return a note on cases in which masks seem to have been taken for frames."""
    names = [
        inspection.case.case_id
        for inspection in inspections
        if inspection.has_mask_like_frames or _has_masks_as_frames(inspection.case)
    ]
    if not names:
        return []
    return [
        f"Frames of {counted(len(names), 'case')} look like masks, by their content or names: {join_truncated(names)}. "
        "If they are, remove them from the clips, or name them in the column mask of a manifest."
    ]


def _has_masks_as_frames(case: Case) -> bool:
    video = case.streams["video"]
    return video.reader == "frames" and bool(find_masks_among([Path(path) for path in video.paths]))


def describe_unusual_clips(inspections: Sequence[CaseInspection]) -> list[str]:
    """Return a note for each of black frames, very short clips, and masks that do not follow their frames."""
    return [
        *_describe_black_frames(inspections),
        *_describe_short_clips([inspection.case for inspection in inspections]),
        *_describe_copied_masks(inspections),
    ]


def _describe_black_frames(inspections: Sequence[CaseInspection]) -> list[str]:
    descriptions = [
        f"{inspection.case.case_id} (frame {join_truncated(list(map(str, inspection.black_frames)), 3)})"
        for inspection in inspections
        if inspection.black_frames
    ]
    if not descriptions:
        return []
    return [f"{counted(len(descriptions), 'case')} with black frames: {join_truncated(descriptions)}"]


def _describe_short_clips(cases: Sequence[Case]) -> list[str]:
    median_frames = statistics.median_high([case.frames for case in cases] or [0])
    videos = [case for case in cases if case.frames > 1 or case.streams["video"].reader != "frames"]
    # Still images do not count as short clips, unless there is only one, which may then be a mistake.
    num_stills = len(cases) - len(videos)
    clips = videos if num_stills > 1 else cases
    short_clips = [case for case in clips if case.frames < _SHORT_CLIP_FRAMES and 4 * case.frames <= median_frames]
    if not short_clips:
        return []
    names = join_truncated([f"{case.case_id} ({counted(case.frames, 'frame')})" for case in short_clips])
    return [
        f"The data have {counted(len(short_clips), 'very short clip')}, where {median_frames} frames are usual: "
        f"{names}."
    ]


def _describe_copied_masks(inspections: Sequence[CaseInspection]) -> list[str]:
    case_ids = [inspection.case.case_id for inspection in inspections if inspection.has_identical_masks]
    if not case_ids:
        return []
    return [
        f"In {counted(len(case_ids), 'case')}, the masks are identical although the frames differ: "
        f"{join_truncated(case_ids)}. That is right only if the object stands still; otherwise keep only the mask of "
        "the frame that was annotated."
    ]


def describe_duplicate_masks(inspections: Sequence[CaseInspection]) -> list[str]:
    """Return a note if different recordings have the very same masks."""
    recordings: dict[str, dict[str, str]] = {}  # digest of the masks → fingerprint of a recording → its case id
    for inspection in inspections:
        if any(inspection.content.presence) and inspection.case.recording:
            recordings.setdefault(inspection.content.digest, {})[inspection.case.recording] = inspection.case.case_id
    duplicate_groups = [list(case_ids.values()) for case_ids in recordings.values() if len(case_ids) > 1]
    return [
        f"The cases {join_truncated(case_ids)} have identical masks, although their videos differ."
        for case_ids in duplicate_groups[:_MAX_DUPLICATE_NOTES]
    ]


def describe_privacy_risks(inspections: Sequence[CaseInspection]) -> list[str]:
    """Return notes on burned-in text and on patient ids."""
    marks = {inspection.case.case_id: inspection.marks for inspection in inspections if inspection.marks}
    cases = [inspection.case for inspection in inspections]
    return [*text_notes(marks), *patient_id_notes(cases)]
