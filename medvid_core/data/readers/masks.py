"""Convert the raw pixel values of mask files to class indices. `to_classes` is the entry point.

A `Source` declares the meaning of the values in one of two ways:

    values=(0, 128, 255)   0 → class 0, 128 → class 1, 255 → class 2; any other value is an error
    nonzero=True           0 → class 0, and any other value → class 1

`value_mapping` does that mapping. A binary mask may first need repair, if smoothing has left greys between its two
values, 0 and *white*; `grey_edges` does that. Transparent pixels count as black. Pixels with the value
``source.ignore`` are unlabelled; it is -1 if there is no such value.

Errors suggest settings only if the values came from the settings ``dataset.mask_…`` (`Source.configured`), and not
from the code of a data set.

Two more steps serve the readers of mask files: `reduce_to_grey` drops redundant colour channels, and
`fit_mask_to_frame` checks or changes a mask's size.
"""

import functools
import math

import numpy as np
from PIL import Image

from medvid_core.arrays import Array
from medvid_core.cases import Source
from medvid_core.data.readers import grey_edges, value_mapping
from medvid_core.errors import DataError

MIN_WHITE = 32
"""The darkest value that counts as a white object. Lower values are class indices or nearly black."""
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

    return _map_to_classes(_repair_binary_mask(raw, source), source, name)


def _repair_binary_mask(raw: Array, source: Source) -> Array:
    """Give a black-and-white mask exactly the values 0 and white. Return any other mask unchanged."""
    white = _choose_white_value(raw, source)
    if raw.dtype == np.bool_:
        repaired: Array = raw * np.uint16(white or 255)
        return repaired
    if white < MIN_WHITE:  # the values are class indices, or there are more than two classes
        return raw
    if source.ignore >= 0:  # binarising would destroy the value of unlabelled pixels
        return raw
    return grey_edges.binarise_grey_edges(raw, white, merge_classes=source.nonzero)


def _choose_white_value(raw: Array, source: Source) -> int:
    """Return the value that objects have in a mask: the declared one or, with ``nonzero``, the brightest.

    It is 0 if the declared values are not those of a binary mask.
    """
    if not source.nonzero:
        return get_white_value(source.values)
    brightest = int(raw.max(initial=0))
    # If no pixel is bright and even the corners are grey, the mask is empty but for a border. Assuming the usual white
    # makes the border dark by comparison, so that it is binarised to background.
    has_only_border = brightest < MIN_WHITE and grey_edges.has_border_in_corners(raw)
    return 255 if has_only_border else brightest


def _map_to_classes(raw: Array, source: Source, name: str) -> Array:
    """Replace each value by its class. Raises DataError if a value belongs to no class."""
    classes = value_mapping.map_by_comparison(raw, source)
    if classes is not None:
        return classes
    # There are many classes, or a value belongs to none. A lookup table handles both.
    raw = value_mapping.clip_to_table(raw)
    classes = value_mapping.map_by_table(raw, source)
    if not source.nonzero and classes.max(initial=0) == value_mapping.NO_CLASS:
        raise _make_unknown_value_error(raw, classes == value_mapping.NO_CLASS, source, name)
    return classes.astype(np.uint8)


def get_white_value(values: tuple[int, ...]) -> int:
    """Return the value of the objects in a binary mask with these class values; 0 if the mask is not binary."""
    return max(values) if len(values) == 2 and min(values) == 0 else 0


# -- Errors ------------------------------------------------------------------------------------------------------------


def make_colour_error(name: str, configured: bool = True) -> DataError:
    """Return the error for a mask whose colour channels differ; with ``configured``, it suggests a setting."""
    setting = ", or set dataset.mask_nonzero=true if every pixel that is not black is the one class"
    return DataError(
        f"The mask {name} is in colour, and no class is assigned to its colours. Store class numbers (grey or "
        f"palette PNG){setting if configured else ''}."
    )


def _make_unknown_value_error(raw: Array, is_unknown: Array, source: Source, name: str) -> DataError:
    """Return the error for raw values that belong to no class, with advice that depends on their likely cause."""
    values, fills_areas = grey_edges.find_area_values(raw, is_unknown)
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
    """Return advice on sorted raw values that belong to no class; ``fills_areas`` is false for those of edges."""
    has_many_values = len(values) > _MAX_LISTED_VALUES
    has_close_values = len(values) > 3 and np.diff(values).min() < _MIN_CLASS_GAP
    are_mostly_edges = fills_areas.mean() < 0.5
    looks_blurred = values.max() >= MIN_WHITE and are_mostly_edges and (has_many_values or has_close_values)
    if looks_blurred:
        return "Such greys come from smoothing, or a lossy format such as JPEG: export the masks again as PNG"
    if not source.configured:
        return "Correct the mask, or the values that its data set allows"
    # With 2 declared classes, the unknown values [1, 2] or [2, 3] suggest a mask that numbers more classes from 0.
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
    frame_height, frame_width = size
    mask_size = f"{mask.shape[1]}x{mask.shape[0]}"
    sizes = f"is {mask_size} pixels while frame {frame} of its video is {frame_width}x{frame_height}"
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
    return np.asarray(Image.fromarray(mask).resize((frame_width, frame_height), Image.Resampling.NEAREST))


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
