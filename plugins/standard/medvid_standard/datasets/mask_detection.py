"""Distinguish masks from clips in a folder that contains both, by file name and by content."""

import re
from collections.abc import Collection, Sequence
from pathlib import Path

import numpy as np

from medvid.media.formats import strip_media_suffix
from medvid.media.frames import SUFFIXES
from medvid_core.arrays import Array
from medvid_core.data.readers import read_images
from medvid_core.data.readers.grey_edges import find_flat_blocks
from medvid_core.errors import DataError
from medvid_standard.datasets.clips import Media, group_into_clips
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.name_words import MASK_WORD
from medvid_standard.formats.detect import clip_reader

_MASK_MARKER = re.compile(rf"(?:^|[-_. ])(?:{MASK_WORD.pattern}|roi)(?:$|[-_. 0-9])", re.IGNORECASE)
"""A *marker* is a separate word that suggests a mask, as in ``seg_a``, ``a-label2`` or ``a_roi``."""
_MASK_SUFFIX = re.compile(r"[-_.](?:gt|masks?)$", re.IGNORECASE)  # as in a_gt or a-masks
_SEPARATOR_BEFORE_WORD = re.compile(r"[-_.](?=[^\W\d])")  # the _ of a_tumour, but not that of a_01

_MAX_GREY_LEVELS = 16
"""A mask that was stored losslessly has at most this many grey levels."""
_MIN_SIDE = 8  # pixels
_BLACK_LEVELS = slice(0, 3)
_FOREGROUND_LEVELS = slice(32, 256)
_WHITE_LEVELS = slice(240, 256)
_MIN_BLACK_FRACTION = 0.25  # of all pixels
_MIN_FLAT_FRACTION = 0.7  # of all blocks of 2x2 pixels
_MIN_WHITE_FRACTION = 0.85  # of the foreground pixels


def find_masks_among(paths: Sequence[Path]) -> set[Path]:
    """Return the paths, among the entries of one folder, that hold masks rather than clips or frames.

    A path is a mask if it is called ``a_mask`` or ``a_gt`` next to ``a``. It is also one if its name is suspicious and
    its content looks like a mask. A suspicious name has a word such as seg or label, or extends another name. Only
    files with such names are opened.
    """
    names = {path: strip_media_suffix(path) for path in paths}
    all_names = set(names.values())
    is_marker_everywhere = all(_MASK_MARKER.search(name) for name in all_names)
    if is_marker_everywhere and not any(_extends_another_name(name, all_names) for name in all_names):
        return set()  # a marker that every name has distinguishes nothing
    return {path for path, name in names.items() if _is_mask(path, name, all_names)}


def _is_mask(path: Path, name: str, all_names: Collection[str]) -> bool:
    is_named_after_clip = _MASK_SUFFIX.search(name) and _MASK_SUFFIX.sub("", name) in all_names
    if is_named_after_clip:
        return True
    has_marker = bool(_MASK_MARKER.search(name))
    is_suspicious = has_marker or _extends_another_name(name, all_names)
    if not is_suspicious:
        return False
    try:
        images = _read_sample_frames(path)
    except DataError:
        return False
    if not images:
        return False
    non_black = [image for image in images if image.any()]
    if not non_black:
        return has_marker  # an all-black file is a mask only if its name says so
    return all(map(looks_like_mask, non_black))


def _extends_another_name(name: str, all_names: Collection[str]) -> bool:
    """Return whether a name is another one followed by a word, as ``a_tumour`` is beside ``a``."""
    return any(name[: separator.start()] in all_names for separator in _SEPARATOR_BEFORE_WORD.finditer(name))


def _read_sample_frames(path: Path) -> list[Array]:
    """Read the first and the middle frame of a file or a folder of images. Raises `DataError` if unreadable."""
    files = list_files(path, SUFFIXES) if path.is_dir() else [path]
    if not files:
        return []
    reader = clip_reader(files[0]) or "frames"
    if reader == "nifti":
        slice_clips = group_into_clips(files)  # each slice of a stack is a clip
        clip = slice_clips[len(slice_clips) // 2]
    else:
        clip = Media(reader, tuple(files))
    source = clip.source()
    middle_frame = clip.read_header().frames // 2
    return list(read_images(source, sorted({0, middle_frame})))


def looks_like_mask(image: Array) -> bool:
    """Return whether an image uint8 [H,W,3] consists of a few flat areas on black, even after lossy compression."""
    grey = np.maximum.reduce(list(np.moveaxis(image, -1, 0)))  # ten times as fast as a maximum along the last axis
    histogram = np.bincount(grey.ravel(), minlength=256)
    has_black_background = histogram[_BLACK_LEVELS].sum() >= _MIN_BLACK_FRACTION * grey.size
    is_all_black = histogram[0] == grey.size
    if min(grey.shape) < _MIN_SIDE or not has_black_background or is_all_black:
        return False
    if np.count_nonzero(histogram) <= _MAX_GREY_LEVELS:
        return bool(find_flat_blocks(grey).mean() > _MIN_FLAT_FRACTION)
    # Lossy compression adds many grey levels to a binary mask, but its foreground stays nearly white.
    num_white = histogram[_WHITE_LEVELS].sum()
    num_foreground = histogram[_FOREGROUND_LEVELS].sum()
    return bool(num_foreground > 0 and num_white > _MIN_WHITE_FRACTION * num_foreground)
