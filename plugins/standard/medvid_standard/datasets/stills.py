"""Decide whether a folder of images holds unrelated stills or the frames of a video, and find patient folders.

The decision uses image sizes and file names first, and then two measures of the content. The *similarity* is the
correlation of consecutive images. The *jump* is the difference between consecutive images, relative to that between
any two: it is near 0 for a video and near 1 for unrelated stills.
"""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Final, Literal

import numpy as np
from PIL import Image

from medvid.cohort.notes import GUESSED_FRAMES
from medvid.media import frames as frame_files
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.folders import list_folders
from medvid_standard.datasets.masks.mask_names import are_parallel, strip_roles
from medvid_standard.datasets.name_words import Words, split_words

STILLS = Remark(
    "note",
    "the pictures are read as separate stills; if they are frames of a video, set dataset.stills=false",
    code="stills",
)
FRAMES = Remark(
    "note",
    "the pictures are read as frames of a video; if they are separate stills, set dataset.stills=true",
    code="frames",
)
DECISIONS = (STILLS.code, FRAMES.code, GUESSED_FRAMES.code)
_SAME_PATIENT_NOTE = Remark(
    "note", "numbered folders of the same name are taken for one patient, who stays on one side of the split"
)
_SEPARATE_PATIENTS_WARNING = (
    "numbered folders of the same name are kept apart: if they are one patient, the result may be too optimistic"
)
BY_NAME: Final = "by-name"
Stills = bool | Literal["by-name"] | None
"""The values of the setting ``dataset.stills``."""

VIDEO_ENDING = r"[_.](?i:mp4|avi|mov|mkv|webm|wmv|mpg)"
ADDED_BY_ROBOFLOW = r"_[A-Za-z]{3,4}\.rf\.\w+$"
_VIDEO_WORD = re.compile(r"(?<![a-z])(frame|frm|video|clip|cine|seq|sequence|mp4|avi|mov)s?(?![a-z])", re.IGNORECASE)
_ROBOFLOW_FRAME = re.compile(f"{VIDEO_ENDING}-[0-9]+{ADDED_BY_ROBOFLOW}")
"""How Roboflow names the frames that it takes from a video. They may lie a second apart, and look unrelated."""
_PATIENT_NUMBER = re.compile(r"(patient|case|subject)[-_ ]*#$", re.IGNORECASE)
_COLLECTION_WORD = re.compile(
    r"(class|grade|rads|fold|centre|center|site|hospital|batch|part|set)[-_ ]*#", re.IGNORECASE
)
_HOSPITAL = re.compile(r"(hospital|institution|site|centre|center)[-_ ]?([0-9]+|[a-z])", re.IGNORECASE)
_PAIRS = 24
"""The largest number of images, or of pairs of consecutive images, that are sampled from a folder."""
_SIDE = 32
"""The side of a thumbnail in pixels."""
_VISIBLE_CHANGE = 8
"""Unrelated images differ by at least this many grey levels in a quarter of their area."""
_JUMP = 0.78
"""The smallest jump at which images are stills."""
_JUMP_IN_COLLECTION = 0.3
"""The same if the names suggest a collection. It is lower, as these often hold several views of one lesion in a row."""
_MAX_UNRELATED_SIMILARITY = 0.44
"""Below this similarity, consecutive images are unrelated."""
_MIN_FRAME_SIMILARITY = 0.8
"""Below this similarity, consecutive images may be the same view of different patients."""
_MIN_IMAGES_FOR_JUMP = 10
"""With at least this many images, the jump distinguishes a fast video from unrelated stills."""


def divide_stills(media: Media, root: Path, stills: Stills, is_clip: bool = False) -> list[Media]:
    """Return one clip per image if the images are stills, and otherwise the one clip. A note records the decision.

    Args:
        media: a clip of any kind. Its label, if any, is the common prefix of the names of its images.
        root: the folder of the data.
        stills: the setting ``dataset.stills``.
        is_clip: whether the layout expects a clip here, so that only strong evidence makes the images stills.
    """
    if media.reader != "frames" or len(media.paths) == 1 or stills is False or (is_clip and stills == BY_NAME):
        return [media]
    decision = STILLS if stills is True else _classify_images(media, root, is_clip, by_name=stills == BY_NAME)
    if decision is STILLS:
        return [Media("frames", (path,), is_still=True, notes=(STILLS,), fault=media.fault) for path in media.paths]
    return [media if is_clip and decision is FRAMES else replace(media, notes=(*media.notes, decision))]


def find_numbered_folder(folder: Path, root: Path) -> Path | None:
    """Return the folder of a video or patient: this one or, for ``images``, the one above, if it is one of a series."""
    folder = folder if strip_roles(folder.name) else folder.parent
    pattern = _hide_numbers(folder.name)
    if root not in folder.parents or pattern == folder.name or _COLLECTION_WORD.search(pattern):
        return None
    others = (path for path in folder.parent.iterdir() if path != folder)
    return folder if any(_hide_numbers(path.name) == pattern for path in others) else None


def merge_same_name_patients(cases: Sequence[Case], root: Path, stills: Stills) -> list[Case]:
    """Assign one patient to the cases in numbered folders of the same name, and add a note about the decision.

    An example is ``benign/patient7`` and ``malignant/patient7``. Folders are not merged across hospitals or across the
    splits of a fixed split. Nor are they if there are fewer distinct names than parent folders: then the parents are
    the patients, and the numbered folders their visits.
    """
    folders = {case.group_id for case in cases if os.path.isdir(root / case.group_id)}
    folder_names = (Path(folder).name for folder in folders)
    names = {split_words(name) for name in folder_names if re.search("[0-9]", name) and not _VIDEO_WORD.search(name)}
    folders_by_name: dict[Words, dict[int, PurePosixPath]] = {}  # name → {index of a case → its folder of that name}
    for index, case in enumerate(cases):
        group = PurePosixPath(case.group_id)
        matches = [folder for folder in (group, *group.parents) if split_words(folder.name) in names]
        is_group_from_path = case.group_id in folders or case.group_id == case.case_id  # not from a table or header
        if matches and is_group_from_path:
            folders_by_name.setdefault(split_words(matches[-1].name), {})[index] = matches[-1]
    parents = {folder.parent for folder_by_case in folders_by_name.values() for folder in folder_by_case.values()}
    may_merge = stills != BY_NAME and len(parents) <= len(folders_by_name)
    merged = list(cases)
    for folder_by_case in folders_by_name.values():
        if len(set(folder_by_case.values())) <= 1:
            continue
        is_one_patient = may_merge and len({cases[index].split or "train" for index in folder_by_case}) == 1
        hospitals = {folder: find_hospital(folder.parent) for folder in set(folder_by_case.values())}
        are_hospitals_known = all(hospitals.values())
        for index, folder in folder_by_case.items():
            case = cases[index]
            if not is_one_patient:
                merged[index] = replace(case, notes=(*case.notes, _SEPARATE_PATIENTS_WARNING))
                continue
            peers = [other for other in hospitals if hospitals[other] == hospitals[folder] or not are_hospitals_known]
            stored_id = str(min(hospitals)) if len(peers) < len(hospitals) else ""  # the patient's id in stored runs
            note = _SAME_PATIENT_NOTE if len(peers) > 1 else _SEPARATE_PATIENTS_WARNING
            merged[index] = replace(case, group_id=str(min(peers)), listed_group=stored_id, notes=(*case.notes, note))
    return merged


def find_hospital(folder: PurePosixPath) -> str:
    """Return the component of a path that names a hospital, as ``site_A`` does; empty if there is none."""
    return next(filter(_HOSPITAL.fullmatch, folder.parts), "")


def make_grey_thumbnail(image: Array) -> Array:
    """Return a greyscale thumbnail, uint8 [32,32], of an image uint8 [H,W,3]."""
    return np.asarray(Image.fromarray(image).convert("L").resize((_SIDE, _SIDE), Image.Resampling.BOX))


def _hide_numbers(name: str) -> str:
    return re.sub(r"[0-9]+", "#", name)


def _classify_images(media: Media, root: Path, is_clip: bool, by_name: bool) -> Remark:
    """Return `STILLS`, `FRAMES` or `GUESSED_FRAMES`, judging by image sizes and names, and then by content."""
    paths = media.paths
    folder = media.origin.absolute()
    sizes = set()
    for path in paths[:: 1 + len(paths) // _PAIRS]:
        with suppress(DataError):  # a damaged image is reported when it is read
            sizes.add(frame_files.size(str(path)))
    if media.label and len(sizes) == 1 and not by_name and all(_ROBOFLOW_FRAME.search(path.stem) for path in paths):
        return FRAMES
    patterns = {_hide_numbers(path.stem) for path in paths}
    has_individual_names = len(patterns) > max(2, len(paths) / 2) or all(map(_PATIENT_NUMBER.search, patterns))
    if len(sizes) > (1 if has_individual_names else 2):  # a video may have a faulty frame, which is refused later
        return STILLS
    if not has_individual_names and _VIDEO_WORD.search(f"{folder.name} {paths[0].stem}"):
        return FRAMES
    is_numbered = re.search("[0-9]", media.label) or find_numbered_folder(media.origin, root)
    if len(sizes) > 1 and len(paths) < 4 and not (by_name and is_numbered):
        return STILLS
    if not is_clip and (has_individual_names or (len(paths) >= 4 and not is_numbered)):
        is_collection = has_individual_names or (
            not strip_roles(folder.name) and are_parallel(list_folders(folder.parent))
        )
        if _measure_jump(paths) >= (_JUMP_IN_COLLECTION if is_collection else _JUMP):
            return STILLS
    if by_name or (similarity := _measure_similarity(paths)) >= _MIN_FRAME_SIMILARITY:
        return FRAMES
    jump = _measure_jump(paths) if len(paths) >= _MIN_IMAGES_FOR_JUMP else 1.0
    if similarity < _MAX_UNRELATED_SIMILARITY and jump >= _JUMP:
        return STILLS
    return GUESSED_FRAMES if jump >= _JUMP_IN_COLLECTION else FRAMES


def _read_neighbours(paths: Sequence[Path], max_pairs: int) -> Array:
    """Return zero-mean thumbnails of pairs of consecutive images, sampled evenly over the folder, [N,2,32,32]."""
    readable = []
    for start in range(0, len(paths) - 1, 1 + len(paths) // max_pairs):
        with suppress(DataError):
            readable.append(
                [make_grey_thumbnail(frame_files.read_image(str(path))) for path in paths[start : start + 2]]
            )
    pairs = np.array(readable, float).reshape(-1, 2, _SIDE, _SIDE)
    centred: Array = pairs - pairs.mean((2, 3), keepdims=True)
    return centred


def _differ_visibly(pairs: Array, min_change: float) -> bool:
    """Return whether consecutive images differ by ``min_change`` in a quarter of their area, and not only by noise."""
    steps = pairs[:, 1] - pairs[:, 0]
    return len(steps) > 0 and _measure_change(steps) >= max(min_change, _measure_change(np.diff(steps)))


def _measure_similarity(paths: Sequence[Path]) -> float:
    """Return the correlation of neighbours, in brightness and in detail, at the best small shift; 1 without change."""
    import cv2  # listing most data needs neither
    from scipy import ndimage

    pairs = _read_neighbours(paths, max_pairs=5)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE / 2):
        return 1.0
    brightness_and_detail = np.stack([pairs, pairs - ndimage.uniform_filter(pairs, (1, 1, 3, 3))], 1).astype(np.float32)
    correlations = [
        [cv2.matchTemplate(first[2:-2, 2:-2], second[4:-4, 4:-4], cv2.TM_CCOEFF_NORMED) for first, second in pair]
        for pair in brightness_and_detail
    ]
    return float(np.median(np.mean(correlations, 1).max((1, 2))))


def _measure_jump(paths: Sequence[Path]) -> float:
    """Return the difference of consecutive images relative to that of any two; 0 if it is slight or only noise."""
    pairs = _read_neighbours(paths, _PAIRS)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE):
        return 0.0
    earlier, later = np.triu_indices(len(pairs), min(1, len(pairs) - 1))
    neighbour_change = _measure_change(pairs[:, 1] - pairs[:, 0])
    return neighbour_change / max(1.0, _measure_change(pairs[later, 1] - pairs[earlier, 0]))


def _measure_change(differences: Array) -> float:
    """Return the median, over difference images [N,H,W], of the upper quartile of the absolute values."""
    return float(np.median(np.quantile(np.abs(differences), 0.75, axis=(1, 2))))
