"""Convert the raw pixel values of mask files to class indices. `to_classes` is the entry point.

A `Source` declares the meaning of the values in one of two ways:

    values=(0, 128, 255)   0 → class 0, 128 → class 1, 255 → class 2; any other value is an error
    nonzero=True           0 → class 0, and any other value → class 1

That mapping is in `value_mapping`. This module mostly repairs binary masks that have grey edges, because they were
antialiased, resized or stored in a lossy format. *White* is the value of the objects in such a mask, and a *grey* is
any value between 0 and white. A grey can be one of three things:

- **An edge** of an object. The mask is then binarised again. Each connected object is thresholded at half of its own
  brightest value, so the result does not depend on other masks.
- **A class** that the source does not declare. It is recognised because it fills *areas*: its pixels lie in flat 2×2
  blocks, whereas an edge changes from pixel to pixel. Such a mask is not binarised, so that the user gets an error
  instead of wrong labels. With ``nonzero``, it counts as the object.
- **A border**: the nearly black frame of an endoscopic image, which some masks retain. It is background, even with
  ``nonzero``.

Greys up to an eighth of white are called *dark*, and all higher values *bright*. Transparent pixels count as black.

For example, with ``values=(0, 255)``, a row through an object gives:

    0  0  60 190 255 255     an edge     → 0 0 0 1 1 1
    0  0 128 128 255 255     a class     → an error that names the value 128
    9  9   9   9 255 255     a border    → 0 0 0 0 1 1
"""

import functools
import math

import numpy as np
from PIL import Image

from medvid_core.arrays import Array
from medvid_core.cases import Source
from medvid_core.data.readers import value_mapping
from medvid_core.errors import DataError

_MAX_CLOSE_CLASSES = 12
"""More distinct dark values than this, or more bright ones, are not taken for classes."""
_MIN_BORDER_GREY = 8
"""The darkest grey that counts as an image border. Darker greys may be class indices wherever they lie."""
MIN_WHITE = 32
"""The darkest value that counts as a white object. Lower values are class indices or nearly black."""
_MIN_PIXELS_PER_CLASS = 8
"""Dark greys with fewer pixels than this for each distinct value are specks of noise, not class indices."""
_NUM_GREY_BINS = 16
"""The number of bins between black and white in the histogram of an object."""
_FIRST_MID_GREY_BIN = 2
_LAST_MID_GREY_BIN = 13
"""The bins outside this range are nearly black or nearly white."""
_MIN_AREA_FRACTION = 0.2
"""A grey fills an area if its flat blocks make up more than this fraction of their object."""
_MAX_LISTED_VALUES = 8
"""An error lists up to this many unknown values."""
_MIN_CLASS_GAP = 4
"""Unknown values that lie closer together than this suggest smoothing rather than classes."""
_ROTATION_MARGIN = 0.05
"""A margin on the logarithm of the aspect ratio, so that a nearly square mask does not count as rotated."""


def to_classes(raw: Array, source: Source, name: str) -> Array:
    """Map raw mask values to class indices.

    Args:
        raw: [H,W] integers, or bool if the mask can only hold black and white, or [H,W,3] if it is in colour.
        source: says which raw value means which class.
        name: the file (and frame) for the error text.

    Returns:
        uint8 [H,W]: class indices, `UNLABELLED` where the raw value is ``source.ignore``.

    Raises:
        DataError: if a value belongs to no class, or the mask is in colour and ``nonzero`` is off.
    """
    if raw.ndim == 3:
        if not source.nonzero:
            raise make_colour_error(name, source.configured)
        raw = np.maximum(np.maximum(raw[..., 0], raw[..., 1]), raw[..., 2])
    if not source.values and not source.nonzero:
        if source.configured:
            remedy = "Set dataset.mask_values=[…], one for each class"
        else:
            remedy = "Its data set must declare them"
        raise DataError(f"No mask values are declared for {name}. {remedy}.")

    white = _choose_white_value(raw, source)
    is_binary = white >= MIN_WHITE
    has_ignore_value = source.ignore >= 0  # binarising would destroy that value
    if raw.dtype == np.bool_:
        raw = raw * np.uint16(white or 255)
    elif is_binary and not has_ignore_value:
        raw = _binarise_grey_edges(raw, source, white)

    return _map_to_classes(raw, source, name)


def _choose_white_value(raw: Array, source: Source) -> int:
    """Return the value that objects have in a mask: the declared one or, with ``nonzero``, the brightest."""
    if not source.nonzero:
        return get_white_value(source.values)
    brightest = int(raw.max(initial=0))
    # If no pixel is bright and even the corners are grey, the mask is empty but for a border. Assuming the usual white
    # makes the border dark by comparison, so that it is binarised to background.
    has_only_border = brightest < MIN_WHITE and _find_darkest_corner(raw) >= _MIN_BORDER_GREY
    return 255 if has_only_border else brightest


def _map_to_classes(raw: Array, source: Source, name: str) -> Array:
    """Replace each value by its class. Raises DataError if a value belongs to no class."""
    classes = value_mapping.map_by_comparison(raw, source)
    if classes is not None:
        return classes
    raw = value_mapping.clip_to_table(raw)
    classes = value_mapping.map_by_table(raw, source)
    if not source.nonzero and classes.max(initial=0) == value_mapping.NO_CLASS:
        raise _make_unknown_value_error(raw, classes == value_mapping.NO_CLASS, source, name)
    return classes.astype(np.uint8)


def get_white_value(values: tuple[int, ...]) -> int:
    """Return the value of the objects in a binary mask with these class values; 0 if the mask is not binary."""
    return max(values) if len(values) == 2 and min(values) == 0 else 0


# -- Telling grey edges from classes and borders -----------------------------------------------------------------------


def _binarise_grey_edges(raw: Array, source: Source, white: int) -> Array:
    """Binarise a mask with grey edges. Return it unchanged if its greys may be classes."""
    greys = (raw > 0) & (raw < white)
    if not greys.any():
        return raw
    if raw.max() > white or _has_class_indices(raw, greys, _get_max_dark(white)):
        return raw
    if source.nonzero:  # all classes are merged into one anyway
        foreground, _ = _threshold_objects(raw, white)
        return foreground * np.uint16(white)
    if _has_close_classes(raw, greys, white):
        return raw
    foreground, has_grey_areas = _threshold_objects(raw, white)
    return raw if has_grey_areas else foreground * np.uint16(white)


def _has_close_classes(raw: Array, greys: Array, white: int) -> bool:
    """Return whether a mask has sharp edges, and several values that binarisation would merge into white or black.

    Examples are the values 0, 254 and 255, or 0, 1, 2 and 255. These are classes rather than a blurred binary mask.
    """
    values, fills_areas = _find_area_values(raw, greys)
    num_dark_values = np.count_nonzero(values <= _get_max_dark(white))
    num_bright_values = len(values) - num_dark_values
    if raw.max() == white:
        num_bright_values += 1
    has_sharp_edges = fills_areas.all()
    num_merged_values = max(num_dark_values, num_bright_values)
    return bool(has_sharp_edges and 1 < num_merged_values <= _MAX_CLOSE_CLASSES)


def _find_area_values(raw: Array, selection: Array) -> tuple[Array, Array]:
    """Return the distinct values of the selected pixels, and for each whether it fills areas rather than edges.

    A value fills areas if more than half of its pixels lie in flat 2×2 blocks.
    """
    values, pixel_counts = np.unique(raw[selection], return_counts=True)
    is_flat_and_selected = find_flat_blocks(raw) & selection[1:, 1:]  # a block counts for its bottom right pixel
    flat_values = raw[1:, 1:][is_flat_and_selected]
    flat_counts = np.bincount(np.searchsorted(values, flat_values), minlength=len(values))
    return values, 2 * flat_counts > pixel_counts


def _has_class_indices(raw: Array, greys: Array, max_dark: int) -> bool:
    """Return whether the dark greys are class indices, as in a mask of 0, 1 and 2, rather than noise or a border."""
    is_dark = greys & (raw <= max_dark)
    is_bright = raw > max_dark
    if _is_image_border(raw, is_dark, is_bright):
        return False
    dark_values = raw[is_dark]
    # Smoothing would have left bright greys too, or a range of dark ones around a bright object.
    has_only_dark_greys = np.array_equal(is_dark, greys)
    is_unsmoothed = has_only_dark_greys and (not is_bright.any() or np.ptp(dark_values) <= 1)
    if is_unsmoothed:  # even thin lines are classes then, unless they are mere specks
        return len(dark_values) >= _MIN_PIXELS_PER_CLASS * len(np.unique(dark_values))
    # In a smoothed mask, they are classes only if most of them lie in flat areas.
    num_flat_pixels = (find_flat_blocks(raw) & is_dark[1:, 1:]).sum()
    return bool(2 * num_flat_pixels > len(dark_values))


def _is_image_border(raw: Array, is_dark: Array, is_bright: Array) -> bool:
    """Return whether the dark greys are the nearly black frame of the image."""
    if _adjoins_larger_object(is_dark, is_bright) and np.median(raw[is_dark]) >= _MIN_BORDER_GREY:
        return True
    # A frame covers all four corners. So may a small class index, if the mask has no bright object.
    min_corner_grey = 1 if is_bright.any() else _MIN_BORDER_GREY
    return _find_darkest_corner(raw) >= min_corner_grey


def _adjoins_larger_object(is_dark: Array, is_bright: Array) -> bool:
    """Return whether a dark pixel lies directly above or below a bright one, and there are more bright than dark."""
    touches_bright = (is_dark[1:] & is_bright[:-1]).any() or (is_dark[:-1] & is_bright[1:]).any()
    return bool(touches_bright and is_dark.sum() < np.count_nonzero(is_bright))


def _threshold_objects(raw: Array, white: int) -> tuple[Array, bool]:
    """Binarise each connected object at half of its brightest value.

    If a grey fills an area of the object, half of that grey is the threshold, so that the area stays in the object.

    Returns:
        The foreground, bool [H,W]; and whether any grey fills an area.
    """
    from scipy import ndimage

    foreground = np.zeros(raw.shape, bool)
    has_grey_areas = False
    min_brightness = white // 4  # a dimmer component is an artefact of lossy compression
    labels, _ = ndimage.label(raw > _get_max_dark(white), structure=np.ones((3, 3)))  # 8-connected components
    for label, box in enumerate(ndimage.find_objects(labels), start=1):
        component = np.where(labels[box] == label, raw[box], 0)
        area_grey = _find_darkest_area_grey(component, white)
        if area_grey is not None:
            has_grey_areas = True
            foreground[box] |= component > area_grey // 2
        elif (brightest := int(component.max())) >= min_brightness:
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


def find_flat_blocks(raw: Array, tolerance: int = 0) -> Array:
    """Return which 2×2 blocks of a mask [H,W] vary by no more than ``tolerance``, bool [H-1,W-1]."""
    upper = np.maximum(raw[1:], raw[:-1])
    lower = np.minimum(raw[1:], raw[:-1])
    spread = np.maximum(upper[:, 1:], upper[:, :-1]) - np.minimum(lower[:, 1:], lower[:, :-1])
    is_flat: Array = spread <= tolerance
    return is_flat


def _find_darkest_corner(raw: Array) -> int:
    return int(raw[[0, 0, -1, -1], [0, -1, 0, -1]].min())


def _get_max_dark(white: int) -> int:
    """Return the brightest grey that counts as dark."""
    return white // 8


# -- Errors ------------------------------------------------------------------------------------------------------------


def make_colour_error(name: str, configured: bool = True) -> DataError:
    """Return the error for a mask whose colour channels differ; for ``configured``, see `Source`."""
    setting = ", or set dataset.mask_nonzero=true if every pixel that is not black is the one class"
    return DataError(
        f"The mask {name} is in colour, and no class is assigned to its colours. Store class numbers (grey or "
        f"palette PNG){setting if configured else ''}."
    )


def _make_unknown_value_error(raw: Array, is_unknown: Array, source: Source, name: str) -> DataError:
    """Return the error for raw values that belong to no class, with advice that depends on their likely cause."""
    values, fills_areas = _find_area_values(raw, is_unknown)
    listed = ", ".join(map(str, values[:_MAX_LISTED_VALUES]))
    if len(values) > _MAX_LISTED_VALUES:
        listed += f" and {len(values) - _MAX_LISTED_VALUES} more"
    allowed = ", ".join(map(str, source.values))
    if source.ignore >= 0:
        allowed += f" ({source.ignore} is unlabelled)"

    remedy = _advise_on_unknown_values(values, fills_areas, source)
    # `nonzero` suits a binary mask, unless it would merge small class indices with a white object.
    has_indices_beside_white = values.max() < MIN_WHITE <= raw.max()
    if source.configured and len(source.values) == 2 and not has_indices_beside_white:
        remedy += ", or dataset.mask_nonzero=true if every non-zero pixel is the one class"
    return DataError(
        f"The mask {name} holds the values {listed}, which belong to no class; allowed are {allowed}. {remedy}."
    )


def _advise_on_unknown_values(values: Array, fills_areas: Array, source: Source) -> str:
    """Return advice on sorted raw values that belong to no class; for ``fills_areas``, see `_find_area_values`."""
    has_many_values = len(values) > _MAX_LISTED_VALUES
    has_close_values = len(values) > 3 and np.diff(values).min() < _MIN_CLASS_GAP
    are_mostly_edges = fills_areas.mean() < 0.5
    looks_blurred = values.max() >= MIN_WHITE and are_mostly_edges and (has_many_values or has_close_values)
    if looks_blurred:
        return "Such greys come from smoothing, or a lossy format such as JPEG: export the masks again as PNG"
    if not source.configured:
        return "Correct the mask, or the values that its data set allows"
    look_like_class_indices = values.min() <= len(source.values) <= values.max()
    if look_like_class_indices:
        return "Set dataset.classes=[background,…] with a name for each number from 0, or dataset.mask_values=[…]"
    return "Set dataset.mask_values=[…], one value for each class in order"


# -- The size and the channels of a mask -------------------------------------------------------------------------------


def fit_mask_to_frame(mask: Array, size: tuple[int, int] | None, source: Source, name: str, frame: int) -> Array:
    """Return the mask [H,W] at ``size``: resized by nearest neighbour if ``source.options == "resize"``.

    Raises:
        DataError: if the sizes differ and resizing is not enabled, or one is in portrait and the other in landscape.
    """
    if size is None or mask.shape == size:
        return mask
    sizes = f"is {mask.shape[1]}x{mask.shape[0]} pixels while frame {frame} of its video is {size[1]}x{size[0]}"
    if _is_rotated(mask.shape, size):
        if any(path.lower().endswith((".nii", ".nii.gz")) for path in source.paths):
            raise DataError(
                f"The mask {name} {sizes}: its first two axes are swapped. NIfTI stores columns first, as (x, y, "
                "time): transpose the array and save it again."
            )
        raise DataError(
            f"The mask {name} {sizes}: one of them is rotated by 90°. Both are read as they are shown, upright by the "
            "orientation in their files. Draw the masks on the frames as shown, or remove the orientation (EXIF) from "
            "the frames."
        )
    if source.options != "resize":
        setting = "If both show the same field of view, set dataset.mask_resize=true; otherwise export"
        remedy = setting if source.configured else "Export"
        raise DataError(f"The mask {name} {sizes}. {remedy} the masks at the size of the frames.")
    return np.asarray(Image.fromarray(mask).resize((size[1], size[0]), Image.Resampling.NEAREST))


def _is_rotated(mask_size: tuple[int, ...], frame_size: tuple[int, int]) -> bool:
    """Whether a mask is distorted less if it is first rotated by 90°."""
    mask_log_aspect = math.log(mask_size[0] / mask_size[1])
    frame_log_aspect = math.log(frame_size[0] / frame_size[1])
    # A rotation negates the logarithm of the aspect ratio.
    distortion_if_rotated = abs(mask_log_aspect + frame_log_aspect)
    distortion_as_stored = abs(mask_log_aspect - frame_log_aspect)
    return distortion_if_rotated + _ROTATION_MARGIN < distortion_as_stored


def reduce_to_grey(mask: Array, tint: int = 0) -> Array:
    """Reduce a mask [...,3] whose channels differ by at most ``tint`` to [...]; leave any other unchanged."""
    if mask.ndim < 3 or mask.shape[-1] != 3:
        return mask
    channels = [np.ascontiguousarray(mask[..., channel]) for channel in range(3)]
    red, green, blue = channels
    is_grey = np.array_equal(red, green) and np.array_equal(red, blue)
    if not is_grey and tint:
        spread = functools.reduce(np.maximum, channels) - functools.reduce(np.minimum, channels)
        is_grey = spread.max(initial=0) <= tint
    return green if is_grey else mask
