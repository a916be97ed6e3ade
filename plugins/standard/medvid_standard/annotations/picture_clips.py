"""Group loose images into one clip per source video, however an annotation tool has distributed them into folders.

Exports often mix the frames of several videos in one folder, and spread one video over the folders of several splits::

    train/scan1_0001.png   train/scan1_0002.png   train/scan2_0001.png   valid/scan1_0003.png

`divide_folder` separates ``scan1`` from ``scan2`` within a folder. `join_splits` then reunites the three frames of
``scan1``, so that one video is not both trained and validated on.

`Media` holds the files of one clip. A `Case` is a clip with its name, its split, and its patient in ``group_id``.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.media.formats import strip_media_suffix
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case
from medvid_standard.annotations.cvat.tasks import list_saved_frames
from medvid_standard.annotations.files import AnnotationFile, iter_annotation_files
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.frame_series import group_series
from medvid_standard.datasets.manifest_parts.manifest_rows import SPLITS
from medvid_standard.datasets.recordings import are_named_videos
from medvid_standard.datasets.stills import ADDED_BY_ROBOFLOW, VIDEO_ENDING, find_numbered_folder

GENERIC_FOLDERS = frozenset(("images", "image", "imgs", "img", "frames", "pictures", "default", "data", *SPLITS))
"""Generic folder names, which identify neither a video nor a patient."""

_NUMBERED = re.compile(r"(.*?)[-_. ]*(?:(?<![a-z])(?:frame|frm|image|img)[-_ ]?)?([0-9]{1,9})", re.IGNORECASE)
"""A video's name, perhaps a word such as "frame", and a number: ``scan1_frame_0012`` has "scan1" and "0012"."""
UPLOAD_PREFIX = re.compile(r"^[0-9a-f]{8}-(?=.*[0-9])")
"""What Label Studio puts before each uploaded name, such as ``0a1b2c3d-``. Dates and record numbers look the same."""


def parse_image_name(name: str) -> tuple[str, int] | None:
    """Return the video and the number in a name without ending; None if it has no number.

    ``scan1_frame_0012`` and Roboflow's ``scan1_mp4-0012_jpg.rf.HASH`` both give ``("scan1", 12)``.
    """
    match = _NUMBERED.fullmatch(re.sub(ADDED_BY_ROBOFLOW, "", name))
    if not match:
        return None
    video, number = match.groups()
    return re.sub(f"{VIDEO_ENDING}$", "", video), int(number)


def divide_folder(media: Media) -> list[Media]:
    """Split a folder of images into a clip for each source video, by their CVAT project or their names."""
    folder = media.paths[0].parent
    names = _strip_upload_prefixes([path.stem for path in media.paths])
    parsed_names = [parse_image_name(name) for name in names]
    are_most_unnumbered = 2 * parsed_names.count(None) > len(parsed_names)
    if are_most_unnumbered:
        return [media]

    frames_by_cvat_video = _list_cvat_tasks(folder)
    video_by_path = {}
    sort_key_by_path = {}
    for path, name, parsed_name in zip(media.paths, names, parsed_names, strict=True):
        video, number = _find_video_and_number(name, parsed_name, frames_by_cvat_video)
        video_by_path[path] = video
        sort_key_by_path[path] = (natural_key(video), number, path)
    sorted_paths = sorted(media.paths, key=lambda path: sort_key_by_path[path])
    paths_by_video = group_series(sorted_paths, video_by_path)

    may_mix_videos = frames_by_cvat_video or _is_split_folder(folder) or are_named_videos(paths_by_video)
    has_no_video_names = list(paths_by_video) == [""]
    if not may_mix_videos or has_no_video_names:
        return [media]
    clips = [replace(media, paths=tuple(paths), label=video) for video, paths in paths_by_video.items()]
    position_in_folder = {path: position for position, path in enumerate(media.paths)}
    return sorted(clips, key=lambda clip: min(position_in_folder[path] for path in clip.paths))


def _strip_upload_prefixes(names: list[str]) -> list[str]:
    """Remove Label Studio's prefixes. Unlike dates and record numbers, these all differ and contain letters."""
    prefixes = {match[0] for match in map(UPLOAD_PREFIX.match, names) if match}
    are_random = len(prefixes) == len(names) and re.search("[a-f]", "".join(prefixes))
    return [UPLOAD_PREFIX.sub("", name) for name in names] if are_random else names


def _find_video_and_number(
    name: str, parsed_name: tuple[str, int] | None, frames_by_cvat_video: dict[str, range]
) -> tuple[str, int]:
    """Return the video of an image, empty if it is unknown, and the image's number."""
    if parsed_name:
        video, number = parsed_name
    else:  # an image without a number is a video of its own
        video = re.sub(ADDED_BY_ROBOFLOW, "", name)
        number = 0
    if not video:  # CVAT calls all images frame_NUMBER, and counts on through the videos of a project
        video = next((cvat_video for cvat_video, frames in frames_by_cvat_video.items() if number in frames), "")
    return video, number


def _is_split_folder(folder: Path) -> bool:
    """Whether a folder holds the images of a split, such as ``train`` or ``train/images``."""
    name = folder.name.lower()
    return name in SPLITS or (name in GENERIC_FOLDERS and folder.parent.name.lower() in SPLITS)


def _list_cvat_tasks(folder: Path) -> dict[str, range]:
    """Return the frame numbers of each video, if this is ``images/SUBSET`` of a CVAT project."""
    export = folder.parent.parent / "annotations.xml"
    if folder.parent.name != "images" or not export.is_file() or not any(iter_annotation_files(export)):
        return {}
    return list_saved_frames(AnnotationFile(export), folder.name)


def join_splits(cases: Sequence[Case], root: Path) -> list[Case]:
    """Assign each case the split that its folder names, and a patient id without such generic folders.

    Images of one video that lie in several splits become one clip, which has no split.
    """
    # The clips train/scan1 and valid/scan1 share the key "/scan1". Clips that cannot be merged have their case id as
    # key, which never starts with a slash.
    clips_by_key: dict[str, list[Case]] = {}
    for case in (_assign_split_and_patient(case, root) for case in cases):
        is_in_split_folder = case.split is not None and case.streams["video"].reader == "frames"
        key = f"/{_strip_generic_folders(case.case_id)}" if is_in_split_folder else case.case_id
        clips_by_key.setdefault(key, []).append(case)
    existing_ids = {case.case_id for case in cases}
    merged_cases = []
    for key, clips in clips_by_key.items():
        video_name = key[1:] or root.name
        merged_cases += _merge_clips(clips, video_name, existing_ids)
    return merged_cases


def _strip_generic_folders(name: str) -> str:
    return "/".join(part for part in name.split("/") if part.lower() not in GENERIC_FOLDERS)


def _assign_split_and_patient(case: Case, root: Path) -> Case:
    """Return a case with the split that one of its folders names, and with its patient as ``group_id``."""
    source = case.streams["video"]
    folder = Path(source.paths[0]).parent
    split = next((SPLITS[name.lower()] for name in folder.relative_to(root).parts if name.lower() in SPLITS), None)
    if case.is_still:  # its patient is a folder such as p7, if there are others such as p8
        patient_folder = find_numbered_folder(folder, root)
        patient = patient_folder.relative_to(root).as_posix() if patient_folder else case.group_id
        return replace(case, split=split, group_id=patient)

    is_part_of_folder = source.reader == "frames" and case.group_id != case.case_id  # by `divide_folder`
    is_generic_folder = folder == root or folder.name.lower() in GENERIC_FOLDERS
    if is_part_of_folder and is_generic_folder:  # the folder is no patient, so each of its videos is one
        return replace(case, split=split, group_id=_strip_generic_folders(case.case_id) or root.name)
    if split:
        return replace(case, split=split, group_id=_strip_generic_folders(case.group_id) or root.name)
    return case


def _merge_clips(cases: list[Case], name: str, existing_ids: set[str]) -> list[Case]:
    """Merge clips into one, unless a frame number occurs in two of them, which are then different videos."""
    if len(cases) == 1 or any(case.split is None for case in cases):
        return cases
    numbers_by_clip = [_read_frame_numbers(case) for case in cases]
    number_by_path = {path: number for numbers in numbers_by_clip for path, number in numbers.items()}
    num_distinct_by_clip = [len(set(numbers.values())) for numbers in numbers_by_clip]
    are_disjoint = len(set(number_by_path.values())) == sum(num_distinct_by_clip)
    are_all_numbered = len(number_by_path) >= sum(case.frames for case in cases)
    if not are_disjoint or not are_all_numbered:
        return cases
    paths = sorted(number_by_path, key=lambda path: (number_by_path[path], os.path.basename(path)))
    case_id = cases[0].case_id if name in existing_ids else name
    merged_media = Media(reader="frames", paths=tuple(map(Path, paths)))
    return [merged_media.case(case_id, cases[0].group_id)]


def _read_frame_numbers(case: Case) -> dict[str, int]:
    """Return the number in the name of each image of a clip, by path. Images without a number are omitted."""
    number_by_path = {}
    for path in case.streams["video"].paths:
        if video_and_number := parse_image_name(strip_media_suffix(Path(path))):
            _, number = video_and_number
            number_by_path[path] = number
    return number_by_path
