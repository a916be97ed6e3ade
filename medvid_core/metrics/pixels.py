"""Fast argmax and histograms of pixel classes in uint8. On large frames, NumPy's own functions take far longer."""

from collections.abc import Iterable

import numpy as np

from medvid_core.arrays import Array, Integers

_MAX_VALUES_COUNTED_SEPARATELY = 20
"""Up to this many values are counted one after the other."""

_BINCOUNT_CHUNK_SIZE = 2**18  # bincount copies its input to int64


def argmax_classes(maps: Iterable[Array]) -> Array:
    """Return the class of each pixel as uint8, given the probabilities of one class after the other, at most 256.

    A single map is the foreground probability, and is thresholded at 0.5. For several maps, the result equals that of
    ``argmax``: the first of the largest wins, and NaN is larger than any number.
    """
    remaining_maps = iter(maps)
    maximum = next(remaining_maps)
    classes: Array | None = None
    for class_index, probabilities in enumerate(remaining_maps, 1):
        is_larger = ~(probabilities <= maximum)  # unlike `>`, this is also true for NaN
        # `x == x` is false only for NaN, so a pixel at which an earlier class was NaN keeps that class.
        is_larger &= maximum == maximum
        winners = is_larger.view(np.uint8)  # becomes this class's index where it is the largest so far, and else 0
        winners *= np.uint8(class_index)
        if classes is None:
            maximum = np.maximum(maximum, probabilities)  # not in place, since the first map belongs to the caller
            classes = winners
        else:
            np.maximum(maximum, probabilities, out=maximum)
            np.maximum(classes, winners, out=classes)  # a later winner has the larger index
    if classes is None:
        foreground: Array = (maximum > 0.5).view(np.uint8)
        return foreground
    return classes


def count_values(values: Array, count: int) -> Integers:
    """Return how often each of the values 0 to ``count - 1`` occurs in an array of unsigned integers, [count]."""
    if count <= _MAX_VALUES_COUNTED_SEPARATELY:
        return np.array([np.count_nonzero(values == value) for value in range(count)], np.int64)
    flat = values.ravel()
    counts = np.zeros(count, np.int64)
    for start in range(0, len(flat), _BINCOUNT_CHUNK_SIZE):
        counts += np.bincount(flat[start : start + _BINCOUNT_CHUNK_SIZE], minlength=count)[:count]
    return counts
