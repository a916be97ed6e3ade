"""Tell masks from clips where both lie in one folder: by their names, and by what they show."""

import re
from collections.abc import Collection, Sequence
from pathlib import Path

import numpy as np

from medvid.media.formats import stem
from medvid.media.frames import SUFFIXES
from medvid_core.arrays import Array
from medvid_core.data.readers import read_images
from medvid_core.data.readers.masks import squares
from medvid_core.errors import DataError
from medvid_standard.datasets.clips import Media, clips_of
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.name_words import MASK_WORD
from medvid_standard.formats.detect import clip_reader

_MARKED = re.compile(rf"(?:^|[-_. ])(?:{MASK_WORD.pattern}|roi)(?:$|[-_. 0-9])", re.IGNORECASE)
_CERTAIN = re.compile(r"[-_.](?:gt|masks?)$", re.IGNORECASE)
_MOST_VALUES = 16


def masks_among(paths: Sequence[Path]) -> set[Path]:
    """Return those of the files and folders in a folder that hold masks, not clips or frames.

    These are called ``a_mask`` or ``a_gt`` next to ``a``; or they look like masks, and their names have a word such as
    seg or label, or extend the name of another. Only the pictures of those with such names are read.
    """
    names = {path: stem(path) for path in paths}
    known = set(names.values())
    if all(_MARKED.search(name) for name in known) and not any(_extends(name, known) for name in known):
        return set()  # the word tells none from the others
    return {path for path, name in names.items() if _is_mask(path, name, known)}


def _is_mask(path: Path, name: str, names: Collection[str]) -> bool:
    if _CERTAIN.search(name) and _CERTAIN.sub("", name) in names:
        return True
    marked = bool(_MARKED.search(name))
    try:
        images = _some_pictures(path) if marked or _extends(name, names) else []
    except DataError:
        return False
    shown = [image for image in images if image.any()]
    return all(map(looks_like_mask, shown)) if shown else marked and len(images) > 0


def _extends(name: str, names: Collection[str]) -> bool:
    """Whether a name is another one followed by a word."""
    return any(name[: gap.start()] in names for gap in re.finditer(r"[-_.](?=[^\W\d])", name))


def _some_pictures(path: Path) -> list[Array]:
    """Read the first and the middle picture of a file or a folder of images. DataError: they cannot be read."""
    files = list_files(path, SUFFIXES) if path.is_dir() else [path]
    if not files:
        return []
    reader = clip_reader(files[0]) or "frames"
    slices = clips_of(files) if reader == "nifti" else [Media(reader, tuple(files))]
    media = slices[len(slices) // 2]
    return list(read_images(media.source(), sorted({0, media.measure().frames // 2})))


def looks_like_mask(image: Array) -> bool:
    """Whether a picture uint8 [H,W,3] consists of a few flat areas on black, even after lossy compression."""
    grey = np.maximum.reduce(list(np.moveaxis(image, -1, 0)))  # ten times as fast as a maximum along the last axis
    counts = np.bincount(grey.ravel(), minlength=256)
    if min(grey.shape) < 8 or counts[:3].sum() < grey.size / 4 or counts[0] == grey.size:
        return False
    if np.count_nonzero(counts) <= _MOST_VALUES:
        return bool(squares(grey).mean() > 0.7)
    return bool(counts[240:].sum() > 0.85 * counts[32:].sum() > 0)
