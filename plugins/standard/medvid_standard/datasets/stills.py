"""Tell unrelated stills from the frames of a video, and find the folders of patients."""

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
_JOINED = Remark(
    "note", "numbered folders of the same name are taken for one patient, who stays on one side of the split"
)
_APART = "numbered folders of the same name are kept apart: if they are one patient, the result may be too optimistic"
BY_NAME: Final = "by-name"
Stills = bool | Literal["by-name"] | None
"""The values of the setting ``dataset.stills``."""

VIDEO_ENDING = r"[_.](?i:mp4|avi|mov|mkv|webm|wmv|mpg)"
ADDED_BY_ROBOFLOW = r"_[A-Za-z]{3,4}\.rf\.\w+$"
_VIDEO_WORD = re.compile(r"(?<![a-z])(frame|frm|video|clip|cine|seq|sequence|mp4|avi|mov)s?(?![a-z])", re.IGNORECASE)
_CUT_FROM_VIDEO = re.compile(f"{VIDEO_ENDING}-[0-9]+{ADDED_BY_ROBOFLOW}")
"""How Roboflow names the frames that it takes from a video. They may lie a second apart, and look unrelated."""
_PATIENT_NUMBER = re.compile(r"(patient|case|subject)[-_ ]*#$", re.IGNORECASE)
_COLLECTION_WORD = re.compile(
    r"(class|grade|rads|fold|centre|center|site|hospital|batch|part|set)[-_ ]*#", re.IGNORECASE
)
_HOSPITAL = re.compile(r"(hospital|institution|site|centre|center)[-_ ]?([0-9]+|[a-z])", re.IGNORECASE)
_PAIRS, _SIDE = 24, 32
_VISIBLE_CHANGE = 8
"""Unrelated pictures differ by at least so many grey values in a quarter of their area."""
_JUMP, _JUMP_IN_COLLECTION = 0.78, 0.3
"""Neighbouring stills differ by at least this share of what distant ones do. Collections often hold several views of
one lesion in a row, so less is enough where the names suggest one."""
_UNRELATED = 0.44
"""Below this likeness, neighbours are unrelated."""
_ALIKE = 0.8
"""Up to this likeness, neighbours may be one view of different patients."""
_MANY = 10
"""From so many pictures on, the jump tells a fast video from unrelated stills."""


def divide_stills(media: Media, root: Path, stills: Stills, is_clip: bool = False) -> list[Media]:
    """Return a clip for each picture if they are stills, and otherwise the one clip. A note tells the decision.

    Args:
        media: a clip of any kind. Its label, if any, is what the names of its pictures begin with.
        root: the folder of the data.
        stills: the setting ``dataset.stills``.
        is_clip: whether the layout expects a clip here, so that only clear signs make the pictures stills.
    """
    if media.reader != "frames" or len(media.paths) == 1 or stills is False or (is_clip and stills == BY_NAME):
        return [media]
    decision = STILLS if stills is True else _decide(media, root, is_clip, by_name=stills == BY_NAME)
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


def join_namesakes(cases: Sequence[Case], root: Path, stills: Stills) -> list[Case]:
    """Give one patient to the cases in numbered folders of one name, and note the decision.

    Folders stay apart in different hospitals or parts of a fixed split, and if they have fewer names than places: those
    are visits.
    """
    folders = {case.group_id for case in cases if os.path.isdir(root / case.group_id)}
    numbered = (name for folder in folders if re.search("[0-9]", name := Path(folder).name))
    names = {split_words(name) for name in numbered if not _VIDEO_WORD.search(name)}
    found: dict[Words, dict[int, PurePosixPath]] = {}
    for number, case in enumerate(cases):
        group = PurePosixPath(case.group_id)
        named = [each for each in (group, *group.parents) if split_words(each.name) in names]
        if named and (case.group_id in folders or case.group_id == case.case_id):  # no table or header names it
            found.setdefault(split_words(named[-1].name), {})[number] = named[-1]
    places = {folder.parent for own in found.values() for folder in own.values()}
    may_join = stills != BY_NAME and len(places) <= len(found)
    joined = list(cases)
    for own in (own for own in found.values() if len(set(own.values())) > 1):
        is_one = may_join and len({cases[number].split or "train" for number in own}) == 1
        hospitals = {folder: find_hospital(folder.parent) for folder in set(own.values())}
        for number, folder in own.items():
            case = cases[number]
            if not is_one:
                joined[number] = replace(case, notes=(*case.notes, _APART))
                continue
            same = [each for each in hospitals if hospitals[each] == hospitals[folder] or not all(hospitals.values())]
            listed = str(min(hospitals)) if len(same) < len(hospitals) else ""  # as stored runs know the patient
            note = _JOINED if len(same) > 1 else _APART
            joined[number] = replace(case, group_id=str(min(same)), listed_group=listed, notes=(*case.notes, note))
    return joined


def find_hospital(folder: PurePosixPath) -> str:
    """Return the part of a path that names a hospital, as ``site_A`` does; empty if there is none."""
    return next(filter(_HOSPITAL.fullmatch, folder.parts), "")


def shrink(image: Array) -> Array:
    """Return a small grey copy, uint8 [32,32], of a picture uint8 [H,W,3]."""
    return np.asarray(Image.fromarray(image).convert("L").resize((_SIDE, _SIDE), Image.Resampling.BOX))


def _hide_numbers(name: str) -> str:
    return re.sub(r"[0-9]+", "#", name)


def _decide(media: Media, root: Path, is_clip: bool, by_name: bool) -> Remark:
    """Return `STILLS`, `FRAMES` or `GUESSED_FRAMES`, by the sizes and names of pictures, then by what they show."""
    paths, folder = media.paths, media.origin.absolute()
    sizes = set()
    for path in paths[:: 1 + len(paths) // _PAIRS]:
        with suppress(DataError):  # the reader names a damaged picture
            sizes.add(frame_files.size(str(path)))
    if media.label and len(sizes) == 1 and not by_name and all(_CUT_FROM_VIDEO.search(path.stem) for path in paths):
        return FRAMES
    patterns = {_hide_numbers(path.stem) for path in paths}
    has_own_names = len(patterns) > max(2, len(paths) / 2) or all(map(_PATIENT_NUMBER.search, patterns))
    if len(sizes) > (1 if has_own_names else 2):  # a video may have a faulty frame, which is refused later
        return STILLS
    if not has_own_names and _VIDEO_WORD.search(f"{folder.name} {paths[0].stem}"):
        return FRAMES
    is_numbered = re.search("[0-9]", media.label) or find_numbered_folder(media.origin, root)
    if len(sizes) > 1 and len(paths) < 4 and not (by_name and is_numbered):
        return STILLS
    if not is_clip and (has_own_names or (len(paths) >= 4 and not is_numbered)):
        is_collection = has_own_names or (not strip_roles(folder.name) and are_parallel(list_folders(folder.parent)))
        if _measure_jump(paths) >= (_JUMP_IN_COLLECTION if is_collection else _JUMP):
            return STILLS
    if by_name or (likeness := _measure_likeness(paths)) >= _ALIKE:
        return FRAMES
    jump = _measure_jump(paths) if len(paths) >= _MANY else 1.0
    if likeness < _UNRELATED and jump >= _JUMP:
        return STILLS
    return GUESSED_FRAMES if jump >= _JUMP_IN_COLLECTION else FRAMES


def _read_neighbours(paths: Sequence[Path], most: int) -> Array:
    """Return small copies of pairs of neighbours, spread over the pictures, each less its mean, [N,2,32,32]."""
    readable = []
    for start in range(0, len(paths) - 1, 1 + len(paths) // most):
        with suppress(DataError):
            readable.append([shrink(frame_files.read_image(str(path))) for path in paths[start : start + 2]])
    pairs = np.array(readable, float).reshape(-1, 2, _SIDE, _SIDE)
    centred: Array = pairs - pairs.mean((2, 3), keepdims=True)
    return centred


def _differ_visibly(pairs: Array, least: float) -> bool:
    """Whether neighbours differ by so many grey values in a quarter of their area, and not only by noise."""
    steps = pairs[:, 1] - pairs[:, 0]
    return len(steps) > 0 and _measure_change(steps) >= max(least, _measure_change(np.diff(steps)))


def _measure_likeness(paths: Sequence[Path]) -> float:
    """Return the correlation of neighbours, in brightness and in detail, at the best small shift; 1 without change."""
    import cv2  # listing most data needs neither
    from scipy import ndimage

    pairs = _read_neighbours(paths, most=5)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE / 2):
        return 1.0
    kinds = np.stack([pairs, pairs - ndimage.uniform_filter(pairs, (1, 1, 3, 3))], 1).astype(np.float32)
    correlations = [
        [cv2.matchTemplate(one[2:-2, 2:-2], other[4:-4, 4:-4], cv2.TM_CCOEFF_NORMED) for one, other in pair]
        for pair in kinds
    ]
    return float(np.median(np.mean(correlations, 1).max((1, 2))))


def _measure_jump(paths: Sequence[Path]) -> float:
    """Return how much neighbours differ, relative to any two pictures; 0 if they differ only slightly or by noise."""
    pairs = _read_neighbours(paths, _PAIRS)
    if not _differ_visibly(pairs, _VISIBLE_CHANGE):
        return 0.0
    earlier, later = np.triu_indices(len(pairs), min(1, len(pairs) - 1))
    near = _measure_change(pairs[:, 1] - pairs[:, 0])
    return near / max(1.0, _measure_change(pairs[later, 1] - pairs[earlier, 0]))


def _measure_change(differences: Array) -> float:
    return float(np.median(np.quantile(np.abs(differences), 0.75, axis=(1, 2))))
