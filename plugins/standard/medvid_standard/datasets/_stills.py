"""Tell unrelated stills from the frames of a video."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
from PIL import Image

from medvid.cohort import Remark
from medvid_core.arrays import Array
from medvid_core.data.readers import frames as frame_files
from medvid_core.errors import DataError
from medvid_standard.datasets._mask_names import are_parallel, strip_roles
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.folders import list_folders

STILLS = Remark("the pictures are read as separate stills; if they are frames of a video, set dataset.stills=false")
FRAMES = Remark("the pictures are read as frames of a video; if they are separate stills, set dataset.stills=true")

_VIDEO_WORD = re.compile(r"(?<![a-z])(frame|frm|video|clip|cine|seq|sequence|mp4|avi|mov)s?(?![a-z])", re.IGNORECASE)
_PATIENT_NUMBER = re.compile(r"(patient|case|subject)[-_ ]*#$", re.IGNORECASE)
_COLLECTION_WORD = re.compile(
    r"(class|grade|rads|fold|centre|center|site|hospital|batch|part|set)[-_ ]*#", re.IGNORECASE
)
_PAIRS, _SIDE = 24, 32
_VISIBLE_CHANGE = 8
"""Unrelated pictures differ by at least so many grey values in a quarter of their area."""
_JUMP, _JUMP_IN_COLLECTION = 0.78, 0.3
"""Neighbouring stills differ by at least this share of what distant ones do. Collections often hold several views of
one lesion in a row, so less is enough where the names suggest one."""


def divide_stills(media: Media, root: Path, stills: bool | None) -> list[Media]:
    """Return a clip for each picture if they are stills, and otherwise the one clip. A note tells the decision.

    Args:
        media: a clip of any kind. Its label, if any, is what the names of its pictures begin with.
        root: the folder of the data.
        stills: the setting ``dataset.stills``.
    """
    if media.reader != "frames" or len(media.paths) == 1 or stills is False:
        return [media]
    if stills or _are_stills(media, root):
        return [Media("frames", (path,), notes=(STILLS,), fault=media.fault) for path in media.paths]
    return [replace(media, notes=(*media.notes, FRAMES))]


def find_numbered_folder(folder: Path, root: Path) -> Path | None:
    """Return the folder of a video or patient: this one or, for ``images``, the one above, if it is one of a series."""
    folder = folder if strip_roles(folder.name) else folder.parent
    pattern = _hide_numbers(folder.name)
    if root not in folder.parents or pattern == folder.name or _COLLECTION_WORD.search(pattern):
        return None
    others = (path for path in folder.parent.iterdir() if path != folder)
    return folder if any(_hide_numbers(path.name) == pattern for path in others) else None


def shrink(image: Array) -> Array:
    """Return a small grey copy, uint8 [32,32], of a picture uint8 [H,W,3]."""
    return np.asarray(Image.fromarray(image).convert("L").resize((_SIDE, _SIDE), Image.Resampling.BOX))


def _hide_numbers(name: str) -> str:
    return re.sub(r"[0-9]+", "#", name)


def _are_stills(media: Media, root: Path) -> bool:
    """Decide by the sizes of the pictures, then by their names, and then by what they show."""
    paths, folder = media.paths, media.origin.absolute()
    sizes = set()
    for path in paths[:: 1 + len(paths) // _PAIRS]:
        with suppress(DataError):  # the reader names a damaged picture
            sizes.add(frame_files.size(str(path)))
    patterns = {_hide_numbers(path.stem) for path in paths}
    has_own_names = len(patterns) > max(2, len(paths) / 2) or all(map(_PATIENT_NUMBER.search, patterns))
    if len(sizes) > (1 if has_own_names else 2):  # a video may have a faulty frame, which is refused later
        return True
    is_numbered = re.search("[0-9]", media.label) or find_numbered_folder(media.origin, root)
    if not has_own_names and (is_numbered or _VIDEO_WORD.search(f"{folder.name} {paths[0].stem}")):
        return False
    if not has_own_names and len(paths) < 4:  # too few to compare neighbours with others
        return len(sizes) > 1
    is_collection = has_own_names or (not strip_roles(folder.name) and are_parallel(list_folders(folder.parent)))
    return _measure_jump(paths) >= (_JUMP_IN_COLLECTION if is_collection else _JUMP)


def _measure_jump(paths: Sequence[Path]) -> float:
    """Return how much neighbours differ, relative to any two pictures; 0 if they differ only slightly or by noise."""
    readable = []
    for start in range(0, len(paths) - 1, 1 + len(paths) // _PAIRS):
        with suppress(DataError):
            readable.append([shrink(frame_files.read_image(str(path))) for path in paths[start : start + 2]])
    if not readable:
        return 0.0
    pairs = np.array(readable, float)
    pairs -= pairs.mean((2, 3), keepdims=True)
    steps = pairs[:, 1] - pairs[:, 0]
    near = _measure_change(steps)
    if near < max(_VISIBLE_CHANGE, _measure_change(np.diff(steps))):
        return 0.0
    earlier, later = np.triu_indices(len(pairs), min(1, len(pairs) - 1))
    return near / max(1.0, _measure_change(pairs[later, 1] - pairs[earlier, 0]))


def _measure_change(differences: Array) -> float:
    return float(np.median(np.quantile(np.abs(differences), 0.75, axis=(1, 2))))
