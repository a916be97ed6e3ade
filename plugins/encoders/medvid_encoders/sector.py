"""Find the ultrasound sector in a video as EchoPrime does, which blacks out everything around it."""

import functools
from collections.abc import Iterable, Sequence

import cv2
import numpy as np

from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError

_SECTOR_CHUNK_FRAMES = 32
"""Number of frames decoded at a time while looking for the sector."""
_BLINKING_MARK_PIXELS = 20
"""Some ultrasound machines show a blinking mark within a square of this side in the top left corner."""
_EROSION_PIXELS = 10
"""Bright regions are eroded by this much, which removes thin structures such as text, and are later dilated again."""


@functools.lru_cache(maxsize=64)
def find_video_sector(source: Source, num_frames: int, file_versions: tuple[FileVersion, ...]) -> Array:
    """Return the ultrasound sector mask of a video, bool [H,W]. The video is decoded in chunks.

    ``file_versions`` is only a part of the cache key, so that a file is read again after it was replaced.

    Raises:
        DataError: there is no sector, so that the encoder would get black frames.
    """
    chunks = (
        read_images(source, range(first, min(first + _SECTOR_CHUNK_FRAMES, num_frames)))
        for first in range(0, num_frames, _SECTOR_CHUNK_FRAMES)
    )
    mask = find_sector(image for chunk in chunks for image in chunk)
    if not mask.any():
        raise DataError("No ultrasound sector was found. Train with model.crop=whole.")
    return mask


def find_sector(images: Iterable[Array]) -> Array:
    """Find the ultrasound sector as EchoPrime does: the convex hulls of wide bright areas that change.

    Args:
        images: all frames of a video, each RGB, uint8 [H,W,3].

    Returns:
        bool [H,W], true inside.
    """
    ever_bright, changed = _find_bright_and_changed_pixels(images)
    changed[:_BLINKING_MARK_PIXELS, :_BLINKING_MARK_PIXELS] = False
    kernel = np.ones((3, 3), np.uint8)
    wide_regions = cv2.erode(ever_bright.astype(np.uint8), kernel, iterations=_EROSION_PIXELS)
    moving = wide_regions * changed
    if not moving.any():  # a loop may end on its first frame
        moving = wide_regions
    return _fill_convex_hulls(cv2.dilate(moving, kernel, iterations=_EROSION_PIXELS))


def _find_bright_and_changed_pixels(images: Iterable[Array]) -> tuple[Array, Array]:
    """Return two masks, bool [H,W]: not black in some frame, and different between the first and the last frame."""
    greys = (cv2.cvtColor(image, cv2.COLOR_RGB2GRAY) for image in images)
    first = next(greys)
    last = first
    ever_bright = first > 0
    for grey in greys:
        ever_bright |= grey > 0
        last = grey
    return ever_bright, first != last


def _fill_convex_hulls(sector: Array) -> Array:
    """Draw the filled convex hull of each region into a mask, uint8 [H,W], and return it as bool."""
    for outline in _find_outlines(sector):
        cv2.drawContours(sector, [cv2.convexHull(outline)], contourIdx=-1, color=(1,), thickness=3)
    # Filling the outlines, unlike a flood fill from the corner, also works if the sector touches the border.
    return cv2.drawContours(sector, _find_outlines(sector), contourIdx=-1, color=(1,), thickness=cv2.FILLED) > 0


def _find_outlines(mask: Array) -> Sequence[Array]:
    """Return the outer contours of the connected components of a mask, uint8 [H,W]."""
    contours, _hierarchy = cv2.findContours(mask, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    return contours
