"""Replace each raw value of a mask by its class index, as a `Source` declares them.

With ``values=(0, 128, 255)``, the row ``0 128 255`` becomes ``0 1 2``. The two functions give the same classes:
`map_by_comparison` is several times faster for a few classes, and `map_by_table` takes any mask.
"""

import functools

import numpy as np

from medvid_core.arrays import Array
from medvid_core.cases import UNLABELLED, Source

NO_CLASS = 256
"""In the result of `map_by_table`, marks a raw value that belongs to no class."""
_NUM_RAW_VALUES = 65536
"""The number of values that a mask of 16 bits can hold."""
_MAX_COMPARED_CLASSES = 12
"""Up to this many classes are mapped by comparison."""


def map_by_comparison(raw: Array, source: Source) -> Array | None:
    """Map raw values to classes by comparing the mask with each declared value.

    Returns:
        The class indices, uint8 [H,W]; None if there are many classes, or if a value belongs to none.
    """
    if len(source.values) > _MAX_COMPARED_CLASSES or raw.dtype not in (np.uint8, np.uint16):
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


def clip_to_table(raw: Array) -> Array:
    """Return a mask whose values can index the lookup table: negative ones become -1, and huge ones 65536."""
    if raw.dtype in (np.uint8, np.uint16):
        return raw
    return raw.astype(np.int64).clip(-1, _NUM_RAW_VALUES)


def map_by_table(raw: Array, source: Source) -> Array:
    """Return the class of each pixel, or `NO_CLASS`, as uint16 [H,W]. The mask comes from `clip_to_table`."""
    classes: Array = _make_class_table(source.values, source.nonzero, source.ignore)[raw]
    return classes


@functools.lru_cache(maxsize=64)
def _make_class_table(values: tuple[int, ...], nonzero: bool, ignore: int) -> Array:
    """Return the class of every raw value, or `NO_CLASS`, as uint16 [65537]. The last entry serves -1 and 65536."""
    table = np.full(_NUM_RAW_VALUES + 1, 1 if nonzero else NO_CLASS, np.uint16)
    class_values = [0] if nonzero else list(values)
    table[class_values] = range(len(class_values))
    if ignore >= 0:
        table[ignore] = UNLABELLED
    return table
