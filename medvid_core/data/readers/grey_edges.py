"""Repair binary masks that have grey edges, because they were antialiased, resized or stored in a lossy format.

*White* is the value of the objects in such a mask, and a *grey* is any value between 0 and white. For white = 255:

    0        1 … 31       32 … 255
    black    *dark*       *bright*        dark greys reach up to an eighth of white

A grey can be one of three things. With the declared values 0 and 255, a row through an object gives:

    0  0  60 190 255 255     an edge     → 0 0 0 1 1 1
    0  0 128 128 255 255     a class     → unchanged, so that the caller reports the unknown value 128
    9  9   9   9 255 255     a border    → 0 0 0 0 1 1

- **An edge** of an object changes from pixel to pixel. Each connected object is thresholded at half of its own
  brightest value, so the result does not depend on other masks.
- **A class** that was not declared fills *areas*: its pixels lie in *flat* 2×2 blocks, whose four values are equal.
- **A border** is the nearly black frame of an endoscopic image, which some masks retain. It becomes background.
"""

from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array

_MAX_CLOSE_CLASSES = 12
"""More distinct dark values than this, or more bright ones, are not taken for classes."""
_MIN_BORDER_GREY = 8
"""The darkest grey that counts as an image border. Darker greys may be class indices wherever they lie."""
_MIN_PIXELS_PER_CLASS = 8
"""Dark greys with fewer pixels than this for each distinct value are specks of noise, not class indices."""
_NUM_GREY_BINS = 16
"""The number of bins between black and white in the histogram of an object."""
_FIRST_MID_GREY_BIN = 2
_LAST_MID_GREY_BIN = 13
"""The bins outside this range are nearly black or nearly white."""
_MIN_AREA_FRACTION = 0.2
"""A grey fills an area if its flat blocks make up more than this fraction of their object."""


class _Shades(NamedTuple):
    """Which pixels of a mask have which shade, each bool [H,W]. A grey is also either dark or bright."""

    is_grey: Array
    is_dark: Array
    is_bright: Array


def binarise_grey_edges(raw: Array, white: int, *, merge_classes: bool) -> Array:
    """Return a mask [H,W] with only the values 0 and ``white``, or unchanged if its other values may be classes.

    The mask stays unchanged if:

    1. it has no greys, or has values above white;
    2. its dark greys are class indices, as in a mask of 0, 1, 2 and 255;
    3. it has sharp edges and several similar values, such as 0, 254 and 255; or
    4. a grey fills an area of an object.

    With ``merge_classes``, all classes count as one anyway, so rules 3 and 4 do not apply.
    """
    is_grey = (raw > 0) & (raw < white)
    if not is_grey.any() or raw.max() > white:
        return raw
    max_dark = _get_max_dark(white)
    shades = _Shades(is_grey=is_grey, is_dark=is_grey & (raw <= max_dark), is_bright=raw > max_dark)
    if _has_class_indices(raw, shades):
        return raw
    if not merge_classes and _has_close_classes(raw, is_grey, white):
        return raw
    foreground, has_grey_areas = _threshold_objects(raw, shades.is_bright, white)
    if not merge_classes and has_grey_areas:
        return raw
    return foreground * np.uint16(white)


def _get_max_dark(white: int) -> int:
    """Return the brightest grey that counts as dark."""
    return white // 8


# -- Classes and borders -----------------------------------------------------------------------------------------------


def _has_class_indices(raw: Array, shades: _Shades) -> bool:
    """Return whether the dark greys are class indices, rather than a border, noise, or the outer part of an edge."""
    if _has_dark_border(raw, shades):
        return False
    dark_values = raw[shades.is_dark]
    if _looks_smoothed(dark_values, shades):  # dark greys may be edges, so most must lie in flat areas
        num_flat_pixels = _find_flat_pixels(raw, shades.is_dark).sum()
        return bool(2 * num_flat_pixels > len(dark_values))
    # Without smoothing, even thin lines are classes, unless they are mere specks.
    return len(dark_values) >= _MIN_PIXELS_PER_CLASS * len(np.unique(dark_values))


def _looks_smoothed(dark_values: Array, shades: _Shades) -> bool:
    """Return whether a mask has what smoothing leaves: bright greys, or a range of dark ones beside a bright object."""
    has_bright_greys = not np.array_equal(shades.is_dark, shades.is_grey)
    if has_bright_greys:
        return True
    return bool(shades.is_bright.any() and np.ptp(dark_values) > 1)


def _has_dark_border(raw: Array, shades: _Shades) -> bool:
    """Return whether the dark greys are the nearly black frame of the image."""
    if _adjoins_larger_object(shades) and np.median(raw[shades.is_dark]) >= _MIN_BORDER_GREY:
        return True
    if shades.is_bright.any():
        return _find_darkest_corner(raw) >= 1
    return has_border_in_corners(raw)  # stricter: without a bright object, a class index may cover the corners


def has_border_in_corners(raw: Array) -> bool:
    """Return whether all four corners of a mask are at least as bright as an image border."""
    return _find_darkest_corner(raw) >= _MIN_BORDER_GREY


def _find_darkest_corner(raw: Array) -> int:
    return int(raw[[0, 0, -1, -1], [0, -1, 0, -1]].min())


def _adjoins_larger_object(shades: _Shades) -> bool:
    """Return whether a dark pixel lies directly above or below a bright one, and there are more bright than dark."""
    _, is_dark, is_bright = shades
    touches_bright = (is_dark[1:] & is_bright[:-1]).any() or (is_dark[:-1] & is_bright[1:]).any()
    return bool(touches_bright and is_dark.sum() < np.count_nonzero(is_bright))


def _has_close_classes(raw: Array, is_grey: Array, white: int) -> bool:
    """Return whether a mask has sharp edges, and several values that binarisation would merge into white or black.

    Examples are the values 0, 254 and 255, or 0, 1, 2 and 255. These are classes rather than a blurred binary mask.
    """
    values, fills_areas = find_area_values(raw, is_grey)
    num_dark_values = np.count_nonzero(values <= _get_max_dark(white))
    num_bright_values = len(values) - num_dark_values
    if raw.max() == white:
        num_bright_values += 1
    has_sharp_edges = fills_areas.all()
    num_merged_values = max(num_dark_values, num_bright_values)
    return bool(has_sharp_edges and 1 < num_merged_values <= _MAX_CLOSE_CLASSES)


# -- Thresholding ------------------------------------------------------------------------------------------------------


def _threshold_objects(raw: Array, is_bright: Array, white: int) -> tuple[Array, bool]:
    """Binarise each connected object at half of its brightest value.

    If a grey fills an area of the object, half of that grey is the threshold, so that the area stays in the object.

    Returns:
        The foreground, bool [H,W]; and whether any grey fills an area.
    """
    from scipy import ndimage

    foreground = np.zeros(raw.shape, bool)
    has_grey_areas = False
    min_brightness = white // 4  # a dimmer component is an artefact of lossy compression
    labels, _ = ndimage.label(is_bright, structure=np.ones((3, 3)))  # 8-connected components
    for label, box in enumerate(ndimage.find_objects(labels), start=1):
        component = np.where(labels[box] == label, raw[box], 0)
        area_grey = _find_darkest_area_grey(component, white)
        if area_grey is not None:
            has_grey_areas = True
            foreground[box] |= component > area_grey // 2
            continue
        brightest = int(component.max())
        if brightest >= min_brightness:
            foreground[box] |= component > brightest // 2
    return foreground, has_grey_areas


def _find_darkest_area_grey(component: Array, white: int) -> int | None:
    """Return the darkest grey that fills an area of a connected component; None if its greys are only edges.

    In a histogram of the greys, a wide edge spreads over all bins, whereas an area falls into one or two neighbours.
    """
    is_flat = find_flat_blocks(component, tolerance=white // _NUM_GREY_BINS)
    flat_values = component[1:, 1:][is_flat].astype(np.int64)
    histogram = np.bincount(_NUM_GREY_BINS * flat_values // white, minlength=_NUM_GREY_BINS + 1)
    min_area = _MIN_AREA_FRACTION * np.count_nonzero(component)
    for lower_bin in range(_FIRST_MID_GREY_BIN, _LAST_MID_GREY_BIN):
        upper_bin = lower_bin + 1
        if histogram[lower_bin] + histogram[upper_bin] > min_area:
            return upper_bin * white // _NUM_GREY_BINS  # the grey at the boundary between the two bins
    return None


# -- Flat areas --------------------------------------------------------------------------------------------------------


def find_area_values(raw: Array, selection: Array) -> tuple[Array, Array]:
    """Return the distinct values of the selected pixels, and for each whether it fills areas rather than edges.

    A value fills areas if more than half of its pixels lie in flat 2×2 blocks.
    """
    values, pixel_counts = np.unique(raw[selection], return_counts=True)
    flat_values = raw[1:, 1:][_find_flat_pixels(raw, selection)]
    flat_counts = np.bincount(np.searchsorted(values, flat_values), minlength=len(values))
    return values, 2 * flat_counts > pixel_counts


def _find_flat_pixels(raw: Array, selection: Array) -> Array:
    """Return which selected pixels are the bottom right one of a flat 2×2 block, as a mask over ``raw[1:, 1:]``."""
    is_flat_and_selected: Array = find_flat_blocks(raw) & selection[1:, 1:]
    return is_flat_and_selected


def find_flat_blocks(raw: Array, tolerance: int = 0) -> Array:
    """Return which 2×2 blocks of a mask [H,W] vary by no more than ``tolerance``, bool [H-1,W-1]."""
    upper = np.maximum(raw[1:], raw[:-1])
    lower = np.minimum(raw[1:], raw[:-1])
    spread = np.maximum(upper[:, 1:], upper[:, :-1]) - np.minimum(lower[:, 1:], lower[:, :-1])
    is_flat: Array = spread <= tolerance
    return is_flat
