"""The grey-level thresholds and morphological filters that the search for marks and for the sector share.

Images are uint8 [H,W], masks are bool [H,W], and a ``size`` is the height and width of a rectangle.
"""

import cv2
import numpy as np

from medvid_core.arrays import Array, Bools

MAX_STATIC_CHANGE = 8
"""The largest change over time of a static pixel, in grey levels."""

MIN_MARK_CONTRAST = 32
"""The smallest contrast of a mark with its neighbours, in grey levels."""

MIN_LETTER_BRIGHTNESS = 60
"""The smallest grey level of a letter."""

JPEG_FLICKER_DIVISOR = 6
"""JPEG compression makes a static edge change by up to its contrast divided by this."""


def local_contrast(image: Array, size: tuple[int, int]) -> Array:
    """Return the range of the grey values in a rectangle (height, width) around each pixel."""
    kernel = np.ones(size, np.uint8)
    return cv2.subtract(cv2.dilate(image, kernel, anchor=_mirrored_anchor(kernel)), cv2.erode(image, kernel))


def dilate(mask: Bools, size: tuple[int, int]) -> Bools:
    """Dilate a map by a rectangle (height, width)."""
    return cv2.dilate(mask.view(np.uint8), np.ones(size, np.uint8)).view(bool)


def open_mask(mask: Bools, size: tuple[int, int]) -> Bools:
    """Apply a morphological opening: remove whatever is thinner than the rectangle."""
    kernel = np.ones(size, np.uint8)
    eroded = cv2.erode(mask.view(np.uint8), kernel)
    return cv2.dilate(eroded, kernel, anchor=_mirrored_anchor(kernel)).view(bool)


def _mirrored_anchor(kernel: Array) -> tuple[int, int]:
    """Return the anchor with which a dilation undoes the shift that an erosion makes if a side is even."""
    return (kernel.shape[1] - 1) // 2, (kernel.shape[0] - 1) // 2
