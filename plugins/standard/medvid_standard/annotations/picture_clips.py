"""Group loose images into one clip per source video, however an annotation tool has distributed them into folders.

Exports often mix the frames of several videos in one folder, and spread one video over the folders of several splits::

    train/scan1_0001.png   train/scan1_0002.png   train/scan2_0001.png   valid/scan1_0003.png

`divide_folder` separates ``scan1`` from ``scan2`` within a folder. `join_splits` then reunites the three frames of
``scan1``, so that one video is not both trained and validated on.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.media.formats import strip_media_suffix
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case
from medvid_standard.annotations import cvat
from medvid_standard.annotations.files import AnnotationFile, iter_annotation_files
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.manifest_parts.manifest_rows import SPLITS
from medvid_standard.datasets.recordings import are_named_videos, group_series
from medvid_standard.datasets.stills import ADDED_BY_ROBOFLOW, VIDEO_ENDING, find_numbered_folder

GENERIC_FOLDERS = frozenset(("images", "image", "imgs", "img", "frames", "pictures", "default", "data", *SPLITS))
"""Generic folder names, which identify neither a video nor a patient."""

_NUMBERED = re.compile(r"(.*?)[-_. ]*(?:(?<![a-z])(?:frame|frm|image|img)[-_ ]?)?([0-9]{1,9})", re.IGNORECASE)
UPLOAD_PREFIX = re.compile(r"^[0-9a-f]{8}-(?=.*[0-9])")
"""What Label Studio puts before the name of each upload. Dates and record numbers look the same."""


def parse_image_name(name: str) -> tuple[str, int] | None:
    """Return the video and the number in a name without ending, such as ``scan1_frame_0012``; None without a number."""
    match = _NUMBERED.fullmatch(re.sub(ADDED_BY_ROBOFLOW, "", name))
    return (re.sub(f"{VIDEO_ENDING}$", "", match[1]), int(match[2])) if match else None


def divide_folder(media: Media) -> list[Media]:
    """Split a folder of images into a clip for each source video, by their CVAT project or their names."""
    folder = media.paths[0].parent
    names = [path.stem for path in media.paths]
    prefixes = {prefix[0] for name in names if (prefix := UPLOAD_PREFIX.match(name))}
    # Upload prefixes are random, so they all differ, and contain letters, unlike dates and record numbers.
    has_upload_prefixes = len(prefixes) == len(names) and re.search("[a-f]", "".join(prefixes))
    if has_upload_prefixes:
        names = [UPLOAD_PREFIX.sub("", name) for name in names]
    parsed = [parse_image_name(name) for name in names]
    are_most_unnumbered = 2 * parsed.count(None) > len(parsed)
    if are_most_unnumbered:
        return [media]
    frames_by_cvat_video = _list_cvat_tasks(folder)
    video_by_path = {}
    sort_key_by_path = {}
    for path, name, video_and_number in zip(media.paths, names, parsed, strict=True):
        video, number = video_and_number or (re.sub(ADDED_BY_ROBOFLOW, "", name), 0)
        video = video or next((task for task, frames in frames_by_cvat_video.items() if number in frames), "")
        video_by_path[path] = video
        sort_key_by_path[path] = (natural_key(video), number, path)
    paths_by_video = group_series(sorted(media.paths, key=sort_key_by_path.__getitem__), video_by_path)
    may_mix_videos = frames_by_cvat_video or _is_split_folder(folder) or are_named_videos(paths_by_video)
    has_no_video_names = list(paths_by_video) == [""]
    if not may_mix_videos or has_no_video_names:
        return [media]
    index_by_path = {path: index for index, path in enumerate(media.paths)}
    clips = [replace(media, paths=tuple(paths), label=video) for video, paths in paths_by_video.items()]
    return sorted(clips, key=lambda clip: min(map(index_by_path.__getitem__, clip.paths)))


def _is_split_folder(folder: Path) -> bool:
    """Whether a folder holds the images of a split, such as ``train`` or ``train/images``."""
    return folder.name.lower() in SPLITS or (
        folder.name.lower() in GENERIC_FOLDERS and folder.parent.name.lower() in SPLITS
    )


def _list_cvat_tasks(folder: Path) -> dict[str, range]:
    """Return the frame numbers of each video, if this is ``images/SUBSET`` of a CVAT project."""
    export = folder.parent.parent / "annotations.xml"
    if folder.parent.name != "images" or not export.is_file() or not any(iter_annotation_files(export)):
        return {}
    return cvat.list_saved_frames(AnnotationFile(export), folder.name)


def join_splits(cases: Sequence[Case], root: Path) -> list[Case]:
    """Assign each case the split that its folder names, and a patient id without such generic folders.

    Images of one video that lie in several splits become one clip, which has no split.
    """
    # The key of a clip that may be merged is its video's name after a "/", which keeps it apart from the case ids.
    clips_by_key: dict[str, list[Case]] = {}
    for case in (_assign_split_and_patient(case, root) for case in cases):
        is_in_split_folder = case.split is not None and case.streams["video"].reader == "frames"
        key = f"/{_strip_generic_folders(case.case_id)}" if is_in_split_folder else case.case_id
        clips_by_key.setdefault(key, []).append(case)
    existing_ids = {case.case_id for case in cases}
    merged_cases = []
    for key, clips in clips_by_key.items():
        merged_cases += _merge_clips(clips, key[1:] or root.name, existing_ids)
    return merged_cases


def _strip_generic_folders(name: str) -> str:
    return "/".join(part for part in name.split("/") if part.lower() not in GENERIC_FOLDERS)


def _assign_split_and_patient(case: Case, root: Path) -> Case:
    """Return a case with the split that one of its folders names, and with its patient as ``group_id``."""
    source = case.streams["video"]
    folder = Path(source.paths[0]).parent
    split = next((SPLITS[name.lower()] for name in folder.relative_to(root).parts if name.lower() in SPLITS), None)
    if case.is_still:
        patient = find_numbered_folder(folder, root)
        return replace(case, split=split, group_id=patient.relative_to(root).as_posix() if patient else case.group_id)
    was_divided = source.reader == "frames" and case.group_id != case.case_id
    if was_divided and (folder == root or folder.name.lower() in GENERIC_FOLDERS):
        return replace(case, split=split, group_id=_strip_generic_folders(case.case_id) or root.name)
    return replace(case, split=split, group_id=_strip_generic_folders(case.group_id) or root.name) if split else case


def _merge_clips(cases: list[Case], name: str, existing_ids: set[str]) -> list[Case]:
    """Merge clips into one, unless a frame number occurs in two of them, which are then different videos."""
    if len(cases) == 1 or any(case.split is None for case in cases):
        return cases
    numbers_by_clip = [_read_frame_numbers(case) for case in cases]
    number_by_path = {path: number for numbers in numbers_by_clip for path, number in numbers.items()}
    are_disjoint = len(set(number_by_path.values())) == sum(len(set(numbers.values())) for numbers in numbers_by_clip)
    are_all_numbered = len(number_by_path) >= sum(case.frames for case in cases)
    if not are_disjoint or not are_all_numbered:
        return cases
    paths = sorted(number_by_path, key=lambda path: (number_by_path[path], os.path.basename(path)))
    case_id = cases[0].case_id if name in existing_ids else name
    return [Media("frames", tuple(map(Path, paths))).case(case_id, cases[0].group_id)]


def _read_frame_numbers(case: Case) -> dict[str, int]:
    """Return the number in the name of each image of a clip, by path. Images without a number are omitted."""
    number_by_path = {}
    for path in case.streams["video"].paths:
        if video_and_number := parse_image_name(strip_media_suffix(Path(path))):
            _, number_by_path[path] = video_and_number
    return number_by_path
