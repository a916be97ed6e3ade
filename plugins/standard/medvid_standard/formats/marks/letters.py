"""Find the pixels of an ultrasound clip that look like letters, logos or scales ("marks"), wherever they lie.

Images are uint8 [H,W], and masks are bool [H,W].
"""

import numpy as np
import scipy

from medvid_core.arrays import Array, Bools
from medvid_standard.formats.marks.filters import (
    JPEG_FLICKER_DIVISOR,
    MAX_STATIC_CHANGE,
    MIN_MARK_CONTRAST,
    dilate,
    local_contrast,
)

_LARGE_IMAGE_SIDE = 1000
"""From this length of the longer side on, in pixels, contrast is measured in 5 × 5 pixels instead of 3 × 3."""

_MIN_HORIZONTAL_CONTRAST_RATIO = 0.6
"""Around a mark, the horizontal contrast exceeds this fraction of the vertical contrast."""

_MIN_LETTER_HEIGHT = 6  # pixels
_MAX_LETTER_HEIGHT = 40


def find_candidates(darkest: Array, brightest: Array) -> tuple[Bools, Bools]:
    """Return the pixels that may be marks, and all static pixels, from each pixel's minimum and maximum over time."""
    neighbourhood = (3, 3) if max(darkest.shape) < _LARGE_IMAGE_SIDE else (5, 5)
    contrast = local_contrast(darkest, neighbourhood)
    tolerated_change = np.maximum(MAX_STATIC_CHANGE, contrast // JPEG_FLICKER_DIVISOR)
    is_static = brightest - darkest <= tolerated_change
    is_sharp_and_bright = (contrast > MIN_MARK_CONTRAST) & (darkest > MIN_MARK_CONTRAST)
    candidates = is_static & is_sharp_and_bright
    # Keep the candidates that are vertical strokes or lie near one, as the rest of a letter does.
    is_near_stroke = dilate(candidates & _find_vertical_strokes(darkest), (9, 9))
    return candidates & is_near_stroke, is_static


def _find_vertical_strokes(image: Array) -> Bools:
    """Return a mask of vertical strokes, as in letters. Echoes are wider than deep, so skin and fascia have none."""
    vertical_contrast = local_contrast(image, (3, 1))
    horizontal_contrast = local_contrast(image, (1, 3))  # high at the sides of a vertical stroke
    horizontal_excess = horizontal_contrast - _MIN_HORIZONTAL_CONTRAST_RATIO * vertical_contrast
    is_mostly_horizontal = scipy.ndimage.uniform_filter(horizontal_excess, size=7) > 0
    strokes: Bools = (horizontal_contrast > MIN_MARK_CONTRAST // 2) & is_mostly_horizontal
    return strokes


def find_text_lines(bright: Bools) -> Bools:
    """Return the connected components of a mask that form lines of text: three or more in a row, of like height."""
    labels, _ = scipy.ndimage.label(bright, structure=np.ones((3, 3)))
    letter_labels = []
    letter_boxes = []
    for label, (rows, columns) in enumerate(scipy.ndimage.find_objects(labels), start=1):
        if _MIN_LETTER_HEIGHT <= rows.stop - rows.start <= _MAX_LETTER_HEIGHT:
            letter_labels.append(label)
            letter_boxes.append((rows.start, rows.stop, columns.start, columns.stop))

    follows = _find_following_letters(np.array(letter_boxes, np.int32).reshape(-1, 4))
    has_left_neighbour = follows.any(axis=0)
    has_right_neighbour = follows.any(axis=1)
    is_inner_letter = has_left_neighbour & has_right_neighbour
    are_neighbours = follows | follows.T
    is_beside_inner_letter = are_neighbours[is_inner_letter].any(axis=0)
    is_in_line = is_inner_letter | is_beside_inner_letter
    return np.isin(labels, np.array(letter_labels, np.int32)[is_in_line])


def _find_following_letters(boxes: Array) -> Bools:
    """Return a matrix [N,N] whose entry [i, j] is true if letter j closely follows letter i, on the same line.

    ``boxes`` [N,4] holds the top, bottom, left and right of each letter.
    """
    top, bottom, left, right = boxes.T
    height = (bottom - top)[:, None]
    misalignment = abs(top[:, None] - top[None, :]) + abs(bottom[:, None] - bottom[None, :])
    gap = left[None, :] - right[:, None]
    follows: Bools = (misalignment <= height / 5) & (gap >= 0) & (gap <= height)
    return follows
