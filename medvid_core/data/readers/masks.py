"""Convert the raw pixel values of mask files to class indices. `to_classes` is the entry point.

A `Source` declares the meaning of the values in one of two ways:

    values=(0, 128, 255)   0 → class 0, 128 → class 1, 255 → class 2; any other value is an error
    nonzero=True           0 → class 0, and any other value → class 1

That mapping is simple. Most of this module deals with binary masks that are no longer binary: they have grey edges if
they were antialiased, resized or stored in a lossy format. *White* is the value of the objects in such a mask, and a
*grey* is any value between 0 and white. A grey can be one of three things:

- **An edge** of an object. The mask is then binarised again. Each connected object is thresholded at half of its own
  brightest value, so the result does not depend on other masks.
- **A class** that the source does not declare. It is recognised because it fills *areas*: its pixels lie in flat 2×2
  blocks, whereas an edge changes from pixel to pixel. Such a mask is not binarised, so that the user gets an error
  instead of wrong labels. With ``nonzero``, it counts as the object.
- **A border**: the nearly black frame of an endoscopic image, which some masks retain. It is background, even with
  ``nonzero``.

Greys up to an eighth of white are called *dark*. Transparent pixels count as black.
"""

import functools
import math

import numpy as np
from PIL import Image

from medvid_core.arrays import Array
from medvid_core.cases import UNLABELLED, Source
from medvid_core.errors import DataError

_NUM_RAW_VALUES = 65536
"""The number of values that a mask of 16 bits can hold."""
_NO_CLASS = 256
"""In a lookup table, marks a raw value that belongs to no class."""
_MAX_FEW_CLASSES = 12
"""Up to this many classes are mapped by comparison. More distinct greys than this are not taken for classes."""
_MIN_BORDER_GREY = 8
"""The darkest grey that counts as an image border. Darker greys may be class indices wherever they lie."""
MIN_WHITE = 32
"""The darkest value that counts as a white object. Lower values are class indices or nearly black."""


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
        hint = "Set dataset.mask_values=[…], one for each class" if source.configured else "Its data set must say them"
        raise DataError(f"No mask values are declared for {name}. {hint}.")
    white = int(raw.max(initial=0)) if source.nonzero else get_white_value(source.values)
    if source.nonzero and white < MIN_WHITE and _find_darkest_corner(raw) >= _MIN_BORDER_GREY:
        # No pixel is bright, and even the corners are grey: the mask is empty but for a border. Assuming the usual
        # white makes the border dark by comparison, so that it is binarised to background.
        white = 255
    if raw.dtype == np.bool_:
        raw = raw * np.uint16(white or 255)
    elif source.ignore < 0 and white >= MIN_WHITE:  # a binary mask; binarising would destroy a value for "unlabelled"
        raw = _binarise_grey_edges(raw, source, white)
    classes_by_comparison = _map_by_comparison(raw, source)
    if classes_by_comparison is not None:
        return classes_by_comparison
    if raw.dtype not in (np.uint8, np.uint16):
        # Negative and huge values become -1 and 65536. Both index the table's last entry, which is for other values.
        raw = raw.astype(np.int64).clip(-1, _NUM_RAW_VALUES)
    classes = _make_class_table(source.values, source.nonzero, source.ignore)[raw]
    if not source.nonzero and classes.max(initial=0) == _NO_CLASS:
        raise _make_unknown_value_error(raw, classes == _NO_CLASS, source, name)
    return classes.astype(np.uint8)


def _map_by_comparison(raw: Array, source: Source) -> Array | None:
    """Map raw values to classes by comparing with each, which for few classes is several times faster than a table.

    Returns:
        The class indices, uint8 [H,W]; None if there are many classes, or if a value belongs to none.
    """
    if len(source.values) > _MAX_FEW_CLASSES or raw.dtype not in (np.uint8, np.uint16):
        return None
    class_by_value = {0: 0} if source.nonzero else {value: index for index, value in enumerate(source.values)}
    if source.ignore >= 0:
        class_by_value[source.ignore] = UNLABELLED
    default_class = 1 if source.nonzero else 0
    classes = np.full(raw.shape, default_class, np.uint8)
    num_matched = 0
    for value, class_index in class_by_value.items():
        matches = raw == value
        num_matched += int(np.count_nonzero(matches))
        # A faster form of classes[matches] = class_index: XOR replaces the default class by this one.
        classes ^= matches.view(np.uint8) * np.uint8(class_index ^ default_class)
    return classes if source.nonzero or num_matched == raw.size else None


def get_white_value(values: tuple[int, ...]) -> int:
    """Return the value of the objects in a binary mask with these class values; 0 if the mask is not binary."""
    return max(values) if len(values) == 2 and min(values) == 0 else 0


def _find_darkest_corner(raw: Array) -> int:
    return int(raw[[0, 0, -1, -1], [0, -1, 0, -1]].min())


def _binarise_grey_edges(raw: Array, source: Source, white: int) -> Array:
    """Binarise a mask with grey edges. Return it unchanged if its greys may be classes."""
    greys = (raw > 0) & (raw < white)
    # Nothing to do without greys. Values above white, or small class indices, show that the mask is not binary.
    if not greys.any() or raw.max() > white or _has_class_indices(raw, greys, white // 8):
        return raw
    # With `nonzero`, all classes are merged into one anyway. Otherwise, greys that look like classes must be kept.
    if not source.nonzero and _has_close_classes(raw, greys, white):
        return raw
    foreground, has_grey_areas = _threshold_objects(raw, white)
    if has_grey_areas and not source.nonzero:
        return raw
    return foreground * np.uint16(white)


def _has_close_classes(raw: Array, greys: Array, white: int) -> bool:
    """Return whether a mask has sharp edges, and several values that binarisation would merge into white or black.

    Examples are the values 0, 254 and 255, or 0, 1, 2 and 255. These are classes rather than a blurred binary mask.
    """
    values, fills_areas = _find_area_values(raw, greys)
    num_dark = np.count_nonzero(values <= white // 8)
    num_bright = len(values) - num_dark
    if raw.max() == white:
        num_bright += 1
    return bool(fills_areas.all() and 1 < max(num_dark, num_bright) <= _MAX_FEW_CLASSES)


def _find_area_values(raw: Array, selection: Array) -> tuple[Array, Array]:
    """Return the distinct values of the selected pixels, and for each whether it fills areas rather than edges.

    A value fills areas if more than half of its pixels lie in flat 2×2 blocks.
    """
    values, pixel_counts = np.unique(raw[selection], return_counts=True)
    flat_value_indices = np.searchsorted(values, raw[1:, 1:][find_flat_blocks(raw) & selection[1:, 1:]])
    return values, 2 * np.bincount(flat_value_indices, minlength=len(values)) > pixel_counts


def _has_class_indices(raw: Array, greys: Array, max_dark: int) -> bool:
    """Return whether the dark greys, those up to ``max_dark``, are class indices rather than noise or an image border.

    They are a border if they cover all four corners, or if they touch a bright object that is larger than they are.
    Otherwise they are classes if most of them lie in flat areas, or if the mask shows no sign of smoothing.
    """
    is_dark = greys & (raw <= max_dark)
    is_bright = raw > max_dark
    num_bright = np.count_nonzero(is_bright)
    touches_bright = (is_dark[1:] & is_bright[:-1]).any() or (is_dark[:-1] & is_bright[1:]).any()
    is_border = touches_bright and is_dark.sum() < num_bright and np.median(raw[is_dark]) >= _MIN_BORDER_GREY
    min_corner_grey = 1 if num_bright else _MIN_BORDER_GREY  # without a bright object, a small index may fill the mask
    if is_border or _find_darkest_corner(raw) >= min_corner_grey:
        return False
    if np.array_equal(is_dark, greys) and (not num_bright or np.ptp(raw[is_dark]) < 2):
        # There is no sign of smoothing: all greys are dark and, beside a bright object, differ by at most 1. Then even
        # thin lines are classes, unless they are mere specks with fewer than 8 pixels for each value.
        return bool(is_dark.sum() >= 8 * len(np.unique(raw[is_dark])))
    # More than half of the dark pixels lie in flat areas.
    return bool(2 * (find_flat_blocks(raw) & is_dark[1:, 1:]).sum() > is_dark.sum())


def _threshold_objects(raw: Array, white: int) -> tuple[Array, bool]:
    """Threshold each connected object at half of its brightest value, or of the darkest grey that fills areas in it.

    Returns:
        The foreground, bool [H,W]; and whether any grey fills an area.
    """
    from scipy import ndimage

    foreground = np.zeros(raw.shape, bool)
    has_grey_areas = False
    labels, _ = ndimage.label(raw > white // 8, np.ones((3, 3)))  # the 8-connected components of all that is not dark
    for label, box in enumerate(ndimage.find_objects(labels), 1):
        component = np.where(labels[box] == label, raw[box], 0)
        flat_values = component[1:, 1:][find_flat_blocks(component, white // 16)].astype(np.int64)
        # Bin the greys in sixteenths of white. A wide edge spreads over all bins, an area over one or two. So a grey
        # fills an area if two neighbouring bins hold more than a fifth of the component. Only the bins 2 to 13 count,
        # since the others are nearly black or nearly white. Pair i consists of the bins i + 2 and i + 3.
        histogram = np.bincount(16 * flat_values // white, minlength=17)
        area_bins = np.flatnonzero(histogram[2:13] + histogram[3:14] > 0.2 * np.count_nonzero(component))
        has_area = len(area_bins) > 0
        brightness = (int(area_bins[0]) + 3) * white // 16 if has_area else int(component.max())
        has_grey_areas |= has_area
        if brightness >= white // 4 or has_area:  # a dimmer component is an artefact of lossy compression
            foreground[box] |= component > brightness // 2
    return foreground, has_grey_areas


def find_flat_blocks(raw: Array, tolerance: int = 0) -> Array:
    """Return which 2×2 blocks of a mask [H,W] vary by no more than ``tolerance``, bool [H-1,W-1]."""
    upper = np.maximum(raw[1:], raw[:-1])
    lower = np.minimum(raw[1:], raw[:-1])
    spread = np.maximum(upper[:, 1:], upper[:, :-1]) - np.minimum(lower[:, 1:], lower[:, :-1])
    is_flat: Array = spread <= tolerance
    return is_flat


def make_colour_error(name: str, configured: bool = True) -> DataError:
    """Return the error for a mask whose colour channels differ; for ``configured``, see `Source`."""
    setting = ", or set dataset.mask_nonzero=true if every pixel that is not black is the one class"
    return DataError(
        f"The mask {name} is in colour, and no class is assigned to its colours. Store class numbers (grey or "
        f"palette PNG){setting if configured else ''}."
    )


@functools.lru_cache(maxsize=64)
def _make_class_table(values: tuple[int, ...], nonzero: bool, ignore: int) -> Array:
    """Return the class of every raw value, or `_NO_CLASS`, as uint16 [65537]. The last entry is for other values."""
    table = np.full(_NUM_RAW_VALUES + 1, 1 if nonzero else _NO_CLASS, np.uint16)
    class_values = [0] if nonzero else list(values)
    table[class_values] = range(len(class_values))
    if ignore >= 0:
        table[ignore] = UNLABELLED
    return table


def _make_unknown_value_error(raw: Array, is_unknown: Array, source: Source, name: str) -> DataError:
    """Return the error for raw values that belong to no class, with advice that depends on their likely cause."""
    values, fills_areas = _find_area_values(raw, is_unknown)
    shown = ", ".join(map(str, values[:8])) + (f" and {len(values) - 8} more" if len(values) > 8 else "")
    ignored = f" ({source.ignore} is unlabelled)" if source.ignore >= 0 else ""
    has_close_values = len(values) > 3 and np.diff(values).min() < 4
    # Many or nearly equal values, most of which lie on edges, suggest a blurred mask rather than undeclared classes.
    if values[-1] >= MIN_WHITE and fills_areas.mean() < 0.5 and (len(values) > 8 or has_close_values):
        remedy = "Such greys come from smoothing, or a lossy format such as JPEG: export the masks again as PNG"
    elif source.configured and values[0] <= len(source.values) <= values[-1]:  # they look like numbers of classes
        remedy = "Set dataset.classes=[background,…] with a name for each number from 0, or dataset.mask_values=[…]"
    elif source.configured:
        remedy = "Set dataset.mask_values=[…], one value for each class in order"
    else:
        remedy = "Correct the mask, or the values that its data set allows"
    # For a binary mask, suggest `nonzero`, unless small class indices lie beside a white object, which it would merge.
    if source.configured and len(source.values) == 2 and not values[-1] < MIN_WHITE <= raw.max():
        remedy += ", or dataset.mask_nonzero=true if every non-zero pixel is the one class"
    return DataError(
        f"The mask {name} holds the values {shown}, which belong to no class; allowed are "
        f"{', '.join(map(str, source.values))}{ignored}. {remedy}."
    )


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
    # A rotation negates the logarithm of the aspect ratio. The margin keeps nearly square masks from counting.
    return abs(mask_log_aspect + frame_log_aspect) + 0.05 < abs(mask_log_aspect - frame_log_aspect)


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
