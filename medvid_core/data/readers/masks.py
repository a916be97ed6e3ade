"""From raw mask values to class indices.

Black-and-white masks have greys at their edges if they were smoothed, resized or stored in a lossy format. They are
read as black and white, with each object thresholded at half of its own brightest value: other masks have no influence.
Greys that cover areas are classes, except the nearly black border of a picture.

Transparent pixels are black. The nearly black border of an endoscope is background, even if every value above 0 is the
object.
"""

import functools
import math

import numpy as np
from PIL import Image

from medvid_core.arrays import Array
from medvid_core.cases import UNLABELLED, Source
from medvid_core.errors import DataError

_RAW_LIMIT = 65536
_BAD = 256  # in a lookup table: a raw value that is no class
_FEW = 12  # classes
_LEAST_BORDER = 8  # darker greys may be class numbers wherever they lie
LEAST_WHITE = 32
"""Values below this are never white objects, but class numbers or nearly black."""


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
            raise colour_error(name, source.configured)
        raw = np.maximum(np.maximum(raw[..., 0], raw[..., 1]), raw[..., 2])
    if not source.values and not source.nonzero:
        hint = "Set dataset.mask_values=[…], one for each class" if source.configured else "Its data set must say them"
        raise DataError(f"No mask values are declared for {name}. {hint}.")
    white = int(raw.max(initial=0)) if source.nonzero else white_of(source.values)
    if source.nonzero and white < LEAST_WHITE and _find_darkest_corner(raw) >= _LEAST_BORDER:
        white = 255  # the mask holds nothing but a border
    if raw.dtype == np.bool_:
        raw = raw * np.uint16(white or 255)
    elif source.ignore < 0 and white >= LEAST_WHITE:
        raw = _as_drawn(raw, source, white)
    if (compared := _by_comparison(raw, source)) is not None:
        return compared
    if raw.dtype not in (np.uint8, np.uint16):
        raw = raw.astype(np.int64).clip(-1, _RAW_LIMIT)  # -1 also means the last place of the table, which has no class
    classes = _table(source.values, source.nonzero, source.ignore)[raw]
    if not source.nonzero and classes.max(initial=0) == _BAD:
        raise _outside(raw, classes == _BAD, source, name)
    return classes.astype(np.uint8)


def _by_comparison(raw: Array, source: Source) -> Array | None:
    """Map a mask of few classes, several times faster than by a table; None if there are many, or values of none."""
    if len(source.values) > _FEW or raw.dtype not in (np.uint8, np.uint16):
        return None
    numbers = {0: 0} if source.nonzero else {value: number for number, value in enumerate(source.values)}
    if source.ignore >= 0:
        numbers[source.ignore] = UNLABELLED
    classes, known = np.full(raw.shape, source.nonzero, np.uint8), 0
    for value, number in numbers.items():
        found = raw == value
        known += int(np.count_nonzero(found))
        classes ^= found.view(np.uint8) * np.uint8(number ^ source.nonzero)
    return classes if source.nonzero or known == raw.size else None


def white_of(values: tuple[int, ...]) -> int:
    """Return the value of the objects in black-and-white masks; 0 for masks of class numbers."""
    return max(values) if len(values) == 2 and min(values) == 0 else 0


def _find_darkest_corner(raw: Array) -> int:
    return int(raw[[0, 0, -1, -1], [0, -1, 0, -1]].min())


def _as_drawn(raw: Array, source: Source, white: int) -> Array:
    """Return a mask without grey edges; unchanged if greys fill areas, as each may be a class."""
    greys = (raw > 0) & (raw < white)
    if not greys.any() or raw.max() > white or _has_numbers(raw, greys, white // 8):
        return raw
    if not source.nonzero and _has_close_classes(raw, greys, white):
        return raw
    inside, areas = _objects(raw, white)
    return raw if areas and not source.nonzero else inside * np.uint16(white)


def _has_close_classes(raw: Array, greys: Array, white: int) -> bool:
    """Whether a mask has sharp edges, and more than one value that would pass for white, or for a border."""
    values, fills_areas = _find_areas(raw, greys)
    dark = np.count_nonzero(values <= white // 8)
    bright = len(values) - dark + (raw.max() == white)
    return bool(fills_areas.all() and 1 < max(dark, bright) <= _FEW)


def _find_areas(raw: Array, chosen: Array) -> tuple[Array, Array]:
    """Return the values of the chosen pixels, and whether each fills areas, as those of smoothed edges do not."""
    values, pixels = np.unique(raw[chosen], return_counts=True)
    in_squares = np.searchsorted(values, raw[1:, 1:][squares(raw) & chosen[1:, 1:]])
    return values, 2 * np.bincount(in_squares, minlength=len(values)) > pixels


def _has_numbers(raw: Array, greys: Array, dark: int) -> bool:
    """Whether dark greys are class numbers, in areas or lines. A border holds all corners, or a bit of an object."""
    faint = greys & (raw <= dark)
    bright = np.count_nonzero(raw > dark)
    touches = (faint[1:] & (raw[:-1] > dark)).any() or (faint[:-1] & (raw[1:] > dark)).any()
    is_border = touches and faint.sum() < bright and np.median(raw[faint]) >= _LEAST_BORDER
    if is_border or _find_darkest_corner(raw) >= (1 if bright else _LEAST_BORDER):
        return False
    if np.array_equal(faint, greys) and (not bright or np.ptp(raw[faint]) < 2):
        return bool(faint.sum() >= 8 * len(np.unique(raw[faint])))
    return bool(2 * (squares(raw) & faint[1:, 1:]).sum() > faint.sum())


def _objects(raw: Array, white: int) -> tuple[Array, bool]:
    """Threshold each connected object at half of its brightest value, or of the darkest grey that fills areas in it.

    Returns:
        What is inside, bool [H,W]; and whether greys fill areas.
    """
    from scipy import ndimage

    inside, areas, dark = np.zeros(raw.shape, bool), False, white // 8
    labels, _ = ndimage.label(raw > dark, np.ones((3, 3)))
    for number, box in enumerate(ndimage.find_objects(labels), 1):
        part = np.where(labels[box] == number, raw[box], 0)
        alike = part[1:, 1:][squares(part, white // 16)].astype(np.int64)
        shades = np.bincount(16 * alike // white, minlength=17)  # wide edges have all of them, areas one or two
        filled = np.flatnonzero(shades[2:13] + shades[3:14] > 0.2 * np.count_nonzero(part))
        top = (int(filled[0]) + 3) * white // 16 if len(filled) else int(part.max())
        areas |= len(filled) > 0
        if top >= white // 4 or len(filled):  # else a speck left by a lossy format
            inside[box] |= part > top // 2
    return inside, areas


def squares(raw: Array, tolerance: int = 0) -> Array:
    """Return where four neighbouring pixels of a mask [H,W] differ by no more than a tolerance, bool [H-1,W-1]."""
    upper, lower = np.maximum(raw[1:], raw[:-1]), np.minimum(raw[1:], raw[:-1])
    spread = np.maximum(upper[:, 1:], upper[:, :-1]) - np.minimum(lower[:, 1:], lower[:, :-1])
    alike: Array = spread <= tolerance
    return alike


def colour_error(name: str, configured: bool = True) -> DataError:
    """The error for a mask whose channels differ; for ``configured``, see `Source`."""
    setting = ", or set dataset.mask_nonzero=true if every pixel that is not black is the one class"
    return DataError(
        f"The mask {name} is in colour, and no class is assigned to its colours. Store class numbers (grey or "
        f"palette PNG){setting if configured else ''}."
    )


@functools.lru_cache(maxsize=64)
def _table(values: tuple[int, ...], nonzero: bool, ignore: int) -> Array:
    """Class of every raw value and, in the last place, of all others, uint16 [65537]; `_BAD` where there is none."""
    table = np.full(_RAW_LIMIT + 1, 1 if nonzero else _BAD, np.uint16)
    numbered = [0] if nonzero else list(values)
    table[numbered] = range(len(numbered))
    if ignore >= 0:
        table[ignore] = UNLABELLED
    return table


def _outside(raw: Array, bad: Array, source: Source, name: str) -> DataError:
    """The error for values that belong to no class."""
    found, fills_areas = _find_areas(raw, bad)
    shown = ", ".join(map(str, found[:8])) + (f" and {len(found) - 8} more" if len(found) > 8 else "")
    ignored = f" ({source.ignore} is unlabelled)" if source.ignore >= 0 else ""
    is_close = len(found) > 3 and np.diff(found).min() < 4
    if found[-1] >= LEAST_WHITE and fills_areas.mean() < 0.5 and (len(found) > 8 or is_close):
        remedy = "Such greys come from smoothing, or a lossy format such as JPEG: export the masks again as PNG"
    elif source.configured and found[0] <= len(source.values) <= found[-1]:  # they look like numbers of classes
        remedy = "Set dataset.classes=[background,…] with a name for each number from 0, or dataset.mask_values=[…]"
    elif source.configured:
        remedy = "Set dataset.mask_values=[…], one value for each class in order"
    else:
        remedy = "Correct the mask, or the values that its data set allows"
    if source.configured and len(source.values) == 2 and not found[-1] < LEAST_WHITE <= raw.max():
        remedy += ", or dataset.mask_nonzero=true if every non-zero pixel is the one class"
    return DataError(
        f"The mask {name} holds the values {shown}, which belong to no class; allowed are "
        f"{', '.join(map(str, source.values))}{ignored}. {remedy}."
    )


def fit(mask: Array, size: tuple[int, int] | None, source: Source, name: str, frame: int) -> Array:
    """Return the mask [H,W] at ``size``: resized by nearest neighbour if ``source.options == "resize"``.

    Raises:
        DataError: if the sizes differ and resizing is not declared, or one is upright and the other lies on its side.
    """
    if size is None or mask.shape == size:
        return mask
    sizes = f"is {mask.shape[1]}x{mask.shape[0]} pixels while frame {frame} of its video is {size[1]}x{size[0]}"
    if _is_turned(mask.shape, size):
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


def _is_turned(mask: tuple[int, ...], frame: tuple[int, int]) -> bool:
    """Whether a mask is distorted less if it is first rotated by 90°."""
    ours, theirs = math.log(mask[0] / mask[1]), math.log(frame[0] / frame[1])
    return abs(ours + theirs) + 0.05 < abs(ours - theirs)


def grey_if_equal(mask: Array, tint: int = 0) -> Array:
    """Reduce a mask [...,3] whose channels differ by at most ``tint`` to [...]; leave any other unchanged."""
    if mask.ndim < 3 or mask.shape[-1] != 3:
        return mask
    red, green, blue = channels = [np.ascontiguousarray(mask[..., channel]) for channel in range(3)]
    equal = np.array_equal(red, green) and np.array_equal(red, blue)
    if not equal and tint:
        equal = (functools.reduce(np.maximum, channels) - functools.reduce(np.minimum, channels)).max(initial=0) <= tint
    return green if equal else mask
