"""Group loose images into one clip per source video, however an annotation tool has distributed them into folders."""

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

CONTAINERS = frozenset(("images", "image", "imgs", "img", "frames", "pictures", "default", "data", *SPLITS))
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
    if len(prefixes) == len(names) and re.search("[a-f]", "".join(prefixes)):
        names = [UPLOAD_PREFIX.sub("", name) for name in names]
    parsed = [parse_image_name(name) for name in names]
    if 2 * parsed.count(None) > len(parsed):
        return [media]
    tasks = _list_cvat_tasks(folder)
    video_of = {}
    order = {}
    for path, name, video_and_number in zip(media.paths, names, parsed, strict=True):
        video, number = video_and_number or (re.sub(ADDED_BY_ROBOFLOW, "", name), 0)
        video = video or next((task for task, frames in tasks.items() if number in frames), "")
        video_of[path] = video
        order[path] = (natural_key(video), number, path)
    videos = group_series(sorted(media.paths, key=order.__getitem__), video_of)
    if not (tasks or _is_split_folder(folder) or are_named_videos(videos)) or list(videos) == [""]:
        return [media]
    index_of = {path: index for index, path in enumerate(media.paths)}
    clips = [replace(media, paths=tuple(paths), label=video) for video, paths in videos.items()]
    return sorted(clips, key=lambda clip: min(map(index_of.__getitem__, clip.paths)))


def _is_split_folder(folder: Path) -> bool:
    """Whether a folder holds the images of a split, such as ``train`` or ``train/images``."""
    return folder.name.lower() in SPLITS or (folder.name.lower() in CONTAINERS and folder.parent.name.lower() in SPLITS)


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
    videos: dict[str, list[Case]] = {}
    for case in (_assign_split_and_patient(case, root) for case in cases):
        is_in_split_folder = case.split is not None and case.streams["video"].reader == "frames"
        videos.setdefault(
            f"/{_strip_generic_folders(case.case_id)}" if is_in_split_folder else case.case_id, []
        ).append(case)
    existing_ids = {case.case_id for case in cases}
    return [case for name, clips in videos.items() for case in _merge_clips(clips, name[1:] or root.name, existing_ids)]


def _strip_generic_folders(name: str) -> str:
    return "/".join(part for part in name.split("/") if part.lower() not in CONTAINERS)


def _assign_split_and_patient(case: Case, root: Path) -> Case:
    source = case.streams["video"]
    folder = Path(source.paths[0]).parent
    split = next((SPLITS[name.lower()] for name in folder.relative_to(root).parts if name.lower() in SPLITS), None)
    if case.is_still:
        patient = find_numbered_folder(folder, root)
        return replace(case, split=split, group_id=patient.relative_to(root).as_posix() if patient else case.group_id)
    was_divided = source.reader == "frames" and case.group_id != case.case_id
    if was_divided and (folder == root or folder.name.lower() in CONTAINERS):
        return replace(case, split=split, group_id=_strip_generic_folders(case.case_id) or root.name)
    return replace(case, split=split, group_id=_strip_generic_folders(case.group_id) or root.name) if split else case


def _merge_clips(cases: list[Case], name: str, existing_ids: set[str]) -> list[Case]:
    """Merge clips into one, unless a frame number occurs in two of them, which are then different videos."""
    if len(cases) == 1 or any(case.split is None for case in cases):
        return cases
    parsed = [
        {path: parse_image_name(strip_media_suffix(Path(path))) for path in case.streams["video"].paths}
        for case in cases
    ]
    numbers_by_clip = [{path: name[1] for path, name in clip_names.items() if name} for clip_names in parsed]
    number_of = {path: number for numbers in numbers_by_clip for path, number in numbers.items()}
    are_disjoint = len(set(number_of.values())) == sum(len(set(numbers.values())) for numbers in numbers_by_clip)
    if not are_disjoint or len(number_of) < sum(case.frames for case in cases):
        return cases
    paths = sorted(number_of, key=lambda path: (number_of[path], os.path.basename(path)))
    case_id = cases[0].case_id if name in existing_ids else name
    return [Media("frames", tuple(map(Path, paths))).case(case_id, cases[0].group_id)]
