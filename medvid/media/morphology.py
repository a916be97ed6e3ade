"""Morphology with rectangles, for pictures [H,W] of uint8 or bool: SciPy's results, in a small share of its time."""

from __future__ import annotations

import numpy as np

from medvid_core.arrays import Array

Size = int | tuple[int, int]
"""The side of a square, or height and width."""


def dilation(picture: Array, size: Size) -> Array:
    """Return the largest value around each pixel, as ``scipy.ndimage.grey_dilation``."""
    return _extreme(np.maximum, picture, size)


def erosion(picture: Array, size: Size) -> Array:
    """Return the smallest value around each pixel, as ``scipy.ndimage.grey_erosion``."""
    return _extreme(np.minimum, picture, size)


def gradient(picture: Array, size: Size) -> Array:
    """Return the range of the values around each pixel, as ``scipy.ndimage.morphological_gradient``."""
    found: Array = dilation(picture, size) - erosion(picture, size)
    return found


def maximum(picture: Array, size: Size) -> Array:
    """Return ``scipy.ndimage.maximum_filter``: it differs from `dilation` in the middle that it gives an even side."""
    found: Array = ~erosion(~picture, size)
    return found


def _extreme(choose: np.ufunc, picture: Array, size: Size) -> Array:
    """Choose among the pixels of a window, which doubles with each pass over the picture."""
    sides = (size, size) if isinstance(size, int) else size
    margins = [(side // 2, (side - 1) // 2) for side in sides]
    found = np.pad(picture, [each[::-1] for each in margins] if choose is np.maximum else margins, mode="edge")
    for side in sides:
        covered = 1
        while step := min(covered, side - covered):
            found, covered = choose(found[:-step], found[step:]), covered + step
        found = found.T
    return found
