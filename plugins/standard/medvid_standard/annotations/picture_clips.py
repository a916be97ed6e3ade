"""Make one clip of the pictures of each video, however an annotation tool has dealt them into folders."""

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.media.formats import stem
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case
from medvid_standard.annotations import cvat
from medvid_standard.annotations.files import AnnotationFile, recognised
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.manifest_parts.manifest_rows import SPLITS
from medvid_standard.datasets.recordings import are_named_videos, group_series
from medvid_standard.datasets.stills import ADDED_BY_ROBOFLOW, VIDEO_ENDING, find_numbered_folder

CONTAINERS = frozenset(("images", "image", "imgs", "img", "frames", "pictures", "default", "data", *SPLITS))
"""Names of folders that say nothing about the video or the patient of their pictures."""

_NUMBERED = re.compile(r"(.*?)[-_. ]*(?:(?<![a-z])(?:frame|frm|image|img)[-_ ]?)?([0-9]{1,9})", re.IGNORECASE)
UPLOAD_PREFIX = re.compile(r"^[0-9a-f]{8}-(?=.*[0-9])")
"""What Label Studio puts before the name of each upload. Dates and record numbers look the same."""


def parse_picture_name(name: str) -> tuple[str, int] | None:
    """Return the video and the number in a name without ending, such as ``scan1_frame_0012``; None without a number."""
    found = _NUMBERED.fullmatch(re.sub(ADDED_BY_ROBOFLOW, "", name))
    return (re.sub(f"{VIDEO_ENDING}$", "", found[1]), int(found[2])) if found else None


def divide_folder(media: Media) -> list[Media]:
    """Return a clip for each video that the pictures of a folder are from, by their CVAT project or their names."""
    folder, names = media.paths[0].parent, [path.stem for path in media.paths]
    prefixes = {prefix[0] for name in names if (prefix := UPLOAD_PREFIX.match(name))}
    if len(prefixes) == len(names) and re.search("[a-f]", "".join(prefixes)):
        names = [UPLOAD_PREFIX.sub("", name) for name in names]
    parsed = [parse_picture_name(name) for name in names]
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
    if not (tasks or _is_dealt(folder) or are_named_videos(videos)) or list(videos) == [""]:
        return [media]
    index_of = {path: index for index, path in enumerate(media.paths)}
    clips = [replace(media, paths=tuple(paths), label=video) for video, paths in videos.items()]
    return sorted(clips, key=lambda clip: min(map(index_of.__getitem__, clip.paths)))


def _is_dealt(folder: Path) -> bool:
    """Whether a folder holds the pictures of a split, such as ``train`` or ``train/images``."""
    return folder.name.lower() in SPLITS or (folder.name.lower() in CONTAINERS and folder.parent.name.lower() in SPLITS)


def _list_cvat_tasks(folder: Path) -> dict[str, range]:
    """Return the numbers of each video's pictures, if this is ``images/SUBSET`` of a CVAT project."""
    export = folder.parent.parent / "annotations.xml"
    if folder.parent.name != "images" or not export.is_file() or not any(recognised(export)):
        return {}
    return cvat.list_saved_frames(AnnotationFile(export), folder.name)


def join_splits(cases: Sequence[Case], root: Path) -> list[Case]:
    """Return the cases with the split that their folder names, and with patients that are no such folders.

    Pictures of one video that lie in several splits become one clip, which has no split.
    """
    videos: dict[str, list[Case]] = {}
    for case in (_name_split_and_patient(case, root) for case in cases):
        is_dealt = case.split is not None and case.streams["video"].reader == "frames"
        videos.setdefault(f"/{_strip(case.case_id)}" if is_dealt else case.case_id, []).append(case)
    taken = {case.case_id for case in cases}
    return [case for name, same in videos.items() for case in _join(same, name[1:] or root.name, taken)]


def _strip(name: str) -> str:
    return "/".join(part for part in name.split("/") if part.lower() not in CONTAINERS)


def _name_split_and_patient(case: Case, root: Path) -> Case:
    source = case.streams["video"]
    folder = Path(source.paths[0]).parent
    split = next((SPLITS[name.lower()] for name in folder.relative_to(root).parts if name.lower() in SPLITS), None)
    if case.is_still:
        patient = find_numbered_folder(folder, root)
        return replace(case, split=split, group_id=patient.relative_to(root).as_posix() if patient else case.group_id)
    was_divided = source.reader == "frames" and case.group_id != case.case_id
    if was_divided and (folder == root or folder.name.lower() in CONTAINERS):
        return replace(case, split=split, group_id=_strip(case.case_id) or root.name)
    return replace(case, split=split, group_id=_strip(case.group_id) or root.name) if split else case


def _join(cases: list[Case], name: str, taken: set[str]) -> list[Case]:
    """Return one clip of all pictures, unless a number lies in two of the clips, which are then different videos."""
    if len(cases) == 1 or any(case.split is None for case in cases):
        return cases
    parsed = [{path: parse_picture_name(stem(Path(path))) for path in case.streams["video"].paths} for case in cases]
    numbers = [{path: found[1] for path, found in each.items() if found} for each in parsed]
    number_of = {path: number for each in numbers for path, number in each.items()}
    are_apart = len(set(number_of.values())) == sum(len(set(each.values())) for each in numbers)
    if not are_apart or len(number_of) < sum(case.frames for case in cases):
        return cases
    paths = sorted(number_of, key=lambda path: (number_of[path], os.path.basename(path)))
    return [
        Media("frames", tuple(map(Path, paths))).case(cases[0].case_id if name in taken else name, cases[0].group_id)
    ]
