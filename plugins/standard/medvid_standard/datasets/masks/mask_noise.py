"""Distinguish the grey values of masks that are classes from those that smoothing or JPEG compression created.

A class fills areas, whereas noise lies only along the edges of objects:

| values in the masks                           | result                                            |
| --------------------------------------------- | ------------------------------------------------- |
| areas of 0, 128 and 255                       | all are kept                                      |
| areas of 0 and 255, with grey edges           | 0 and 255                                         |
| areas of 0, 128 and 255, with many grey edges | an error, unless ``dataset.mask_nonzero`` is set  |
"""

from collections.abc import Callable, Sequence

import numpy as np

from medvid.media.frames import is_lossy
from medvid_core.arrays import Array
from medvid_core.data.readers.grey_edges import find_flat_blocks
from medvid_core.errors import DataError
from medvid_standard.datasets.masks.masks import MaskConfig

WHITE = 255
NOISE_MARGIN = 32
"""Values this close to black or white may be noise around it."""
_MAX_NOISE_DISTANCE = 3
"""Grey values that differ by at most this are different classes only if they fill areas."""
_MAX_GREY_CLASSES = 8
"""If masks have more grey values than this, these are unlikely to be classes."""
_NUM_SAMPLED_MASKS = 500
"""Number of masks inspected to distinguish noise from classes."""


def drop_noise_values(
    values: set[int], paths: Sequence[str], read_mask: Callable[[str], Array], subject: str, config: MaskConfig
) -> set[int]:
    """Remove the values that smoothing or JPEG compression create at the edges of objects.

    ``read_mask`` reads one of ``paths`` as grey values [H,W]. ``subject`` begins the error message.

    Raises:
        DataError: there are areas of several grey values, not one class, with noise around them.
    """
    if max(values) > WHITE:
        return values
    greys, area_values = _find_grey_values(paths, read_mask)
    if _are_classes(greys, area_values, paths):
        return values
    area_values = area_values[(area_values > NOISE_MARGIN) & (area_values < WHITE - NOISE_MARGIN)]
    if not len(area_values):
        return {0, WHITE}
    if config.mask_nonzero:
        return {0, *map(int, area_values), *(values & {WHITE})}
    raise DataError(
        f"{subject} hold {len(values)} values, most of them from smoothing or JPEG compression; the areas have the "
        f"values {', '.join(map(str, area_values[:_MAX_GREY_CLASSES]))}. Export them again as PNG, without smoothing; "
        "or set dataset.mask_nonzero=true to make them all one class, or dataset.mask_values=[…] if each is a class of "
        "its own."
    )


def _are_classes(greys: Array, area_values: Array, paths: Sequence[str]) -> bool:
    """Return whether the grey values are all classes. ``area_values`` are those of them that fill areas."""
    do_nearly_all_fill_areas = max(2, len(greys) - 1) <= len(area_values) <= NOISE_MARGIN
    if do_nearly_all_fill_areas and not any(map(is_lossy, paths[:1])):
        return True
    # Thin structures fill no areas. So half of the values suffice, if they look chosen: 85, 170 or 1, 2, 3.
    do_half_fill_areas = len(greys) <= 2 * len(area_values) + 1
    are_few_and_distinct = len(greys) <= _MAX_GREY_CLASSES and np.diff([0, *greys, WHITE]).min() > _MAX_NOISE_DISTANCE
    return bool(do_half_fill_areas and (are_few_and_distinct or are_class_indices(greys.tolist())))


def _find_grey_values(paths: Sequence[str], read_mask: Callable[[str], Array]) -> tuple[Array, Array]:
    """Return the values between black and white in a sample of the masks, and those of them that fill areas.

    A value fills areas if it has at least one uniform block of 2x2 for every four of its pixels.
    """
    pixel_counts = np.zeros(WHITE + 1, np.int64)
    block_counts = np.zeros(WHITE + 1, np.int64)
    for path in paths[:: 1 + len(paths) // _NUM_SAMPLED_MASKS]:
        mask = read_mask(path).astype(np.uint8)
        pixel_counts += np.bincount(mask.ravel(), minlength=WHITE + 1)
        block_counts += np.bincount(mask[1:, 1:][find_flat_blocks(mask)], minlength=WHITE + 1)
    greys = np.flatnonzero(pixel_counts[1:WHITE]) + 1
    return greys, greys[4 * block_counts[greys] >= pixel_counts[greys]]


def are_class_indices(values: Sequence[int]) -> bool:
    """Return whether sorted values look like class indices, not grey levels: they are small, though gaps may occur."""
    return len(values) > 0 and values[-1] <= max(NOISE_MARGIN, 8 * len(values))
