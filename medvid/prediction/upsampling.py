"""Fast, exact upsampling of low-resolution probability maps to the label map of a large frame.

The result equals ``to_classes(resample_to_source(maps))`` in every pixel. Bilinear resizing is separable: it
interpolates along the width, and then between neighbouring rows. If one class leads by a clear margin in two
neighbouring rows, it leads in all rows between them. So the second step is computed only along class boundaries. Where
the margin is within the rounding error, PyTorch's own kernel is run, to reproduce its rounding.

The maps [K,h,w] have h *coarse rows*, and the result [H,W] has H *output rows*. A *band* is the gap between two
neighbouring coarse rows, and has the index of the upper one. The *margin* is the best class's lead over the second.
"""

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.arrays import Array
from medvid_core.data.geometry import recover_crop_box, resample_to_source
from medvid_core.metrics.pixels import argmax_classes

_FLOAT32_ROUNDING = 2.0**-24
"""Largest relative error of one operation in float32."""

_SMALL_OUTPUT_PIXELS = 128
"""PyTorch has two bilinear kernels, which round differently. One interpolates along the width first. The other is used
for outputs whose height plus width is at most this, for channels-last inputs, and for three channels on one thread."""

_MAX_BOUNDARY_FRACTION = 0.1
"""If boundaries cover a larger fraction of the frame, it is faster to upsample everything."""


def classes_at_source(maps: Tensor, affine: Tensor, source_size: tuple[int, int]) -> Array:
    """Return the class of each source pixel, uint8 [H,W], for one frame's maps [K,h,w]; arguments as in
    `resample_to_source`.
    """
    box = recover_crop_box(affine, maps.shape[-2:], source_size)
    if box is None:
        return argmax_classes(resample_to_source(maps[None], affine, source_size)[0].numpy())
    size = (box.height, box.width)
    inside = _upsample_along_boundaries(maps, size)
    if inside is None:
        # One channel at a time needs less memory, but is allowed only if PyTorch then uses the same kernel.
        is_per_channel = len(maps) != 3 and sum(size) > _SMALL_OUTPUT_PIXELS and maps.is_contiguous()
        groups = torch.split(maps, 1 if is_per_channel else len(maps))
        inside = argmax_classes(channel for group in groups for channel in _resize(group[None], size)[0])
    if size == source_size:
        return inside
    mask = np.zeros(source_size, np.uint8)
    box.cut(mask)[:] = inside
    return mask


def _resize(maps: Tensor, size: tuple[int, int]) -> Array:
    """Return maps [N,C,h,w] at another size."""
    return F.interpolate(maps, size=size, mode="bilinear", align_corners=False).numpy()


def _upsample_along_boundaries(maps: Tensor, size: tuple[int, int]) -> Array | None:
    """Return the label map [H,W] of maps [K,h,w] at a size; None if this shortcut is no faster, or may be inexact."""
    height, width = size
    num_rows = maps.shape[1]
    if not _is_shortcut_applicable(maps, size):
        return None
    # PyTorch computes a row's position in float32, with an error of up to 3 * num_rows roundings. That error shifts
    # the values of both competing classes, so a smaller margin than this tolerance is not decisive.
    value_range = float(np.ptp(maps.numpy(), axis=(1, 2)).max())
    tolerance = 16 * _FLOAT32_ROUNDING * (num_rows * value_range + 4)

    # 1. Interpolate along the width, and find the B places (band, column) where the class may change.
    wide = F.interpolate(maps, width, mode="linear").numpy()  # [K,h,W]
    coarse_classes, coarse_margin = _find_class_and_margin(wide)
    is_close = coarse_margin <= tolerance
    is_boundary = (coarse_classes[:-1] != coarse_classes[1:]) | is_close[:-1] | is_close[1:]
    bands, columns = np.divmod(np.flatnonzero(is_boundary), width)
    if len(bands) > _MAX_BOUNDARY_FRACTION * coarse_classes.size:
        return None

    # 2. Everywhere else, an output row has the classes of the coarse row above it.
    band_of_row, lower_weight_of_row = _locate_output_rows(num_rows, height)
    classes: Array = coarse_classes[band_of_row]

    # 3. At the B places, interpolate between the band's two coarse rows.
    rows = _list_rows_in_bands(bands, band_of_row, num_rows)  # [R,B]
    upper = wide[:, None, bands, columns]  # [K,1,B]
    lower = wide[:, None, bands + 1, columns]
    boundary_classes, boundary_margin = _find_class_and_margin(upper + (lower - upper) * lower_weight_of_row[rows])
    classes[rows, columns] = boundary_classes

    # 4. Leave the columns with near ties to PyTorch.
    tied_columns = np.unique(columns[(boundary_margin <= tolerance).any(0)])
    if len(tied_columns):
        exact_classes = _upsample_columns_exactly(wide.take(tied_columns, axis=2), height)
        if exact_classes is None:
            return None
        classes[:, tied_columns] = exact_classes
    return classes


def _is_shortcut_applicable(maps: Tensor, size: tuple[int, int]) -> bool:
    """Return whether the bounds on the rounding errors hold, and the output is large enough for a gain in speed."""
    height, _ = size
    num_rows = maps.shape[1]
    values = maps.numpy()
    is_supported = maps.dtype == torch.float32 and maps.is_contiguous() and 0 <= values.min() <= values.max() <= 2
    return is_supported and min(size) > _SMALL_OUTPUT_PIXELS and 2 <= num_rows <= height / 3


def _locate_output_rows(num_rows: int, height: int) -> tuple[Array, Array]:
    """Return the band of each output row [H], and the weight that the band's lower coarse row has in it."""
    position = ((np.arange(height) + 0.5) * num_rows / height - 0.5).clip(0, num_rows - 1)  # as align_corners=False
    band = np.minimum(position.astype(np.int64), num_rows - 2)
    return band, (position - band).astype(np.float32)


def _list_rows_in_bands(bands: Array, band_of_row: Array, num_rows: int) -> Array:
    """Return the output rows [R,B] in each of B bands. R is the most that any band has; others repeat their last."""
    band_starts = np.searchsorted(band_of_row, np.arange(num_rows))
    offsets = np.arange(np.diff(band_starts).max())[:, None]
    last_rows = band_starts[bands + 1] - 1
    return np.asarray(np.minimum(band_starts[bands] + offsets, last_rows))


def _upsample_columns_exactly(columns: Array, height: int) -> Array | None:
    """Return the classes [H,C] of columns [K,h,C]; None if PyTorch's result for the whole frame could differ."""
    num_channels, _, num_columns = columns.shape
    exact = _resize(torch.from_numpy(columns)[:, None], (height, num_columns))[:, 0]
    classes, margin = _find_class_and_margin(exact)
    whole_frame_uses_other_kernel = num_channels == 3 and torch.get_num_threads() == 1
    # Each of the two competing classes is rounded four times by this kernel, and five times by the other.
    if whole_frame_uses_other_kernel and (margin <= 19 * _FLOAT32_ROUNDING * exact.max(0) + 1e-30).any():
        return None
    return classes


def _find_class_and_margin(maps: Array) -> tuple[Array, Array]:
    """Return the most probable class of finite maps [K,...], and its margin over the runner-up."""
    if len(maps) == 1:
        return argmax_classes(maps), np.abs(maps[0] - 0.5)
    best = np.maximum(maps[0], maps[1])
    second = np.minimum(maps[0], maps[1])
    for values in maps[2:]:
        np.maximum(second, np.minimum(best, values), out=second)
        np.maximum(best, values, out=best)
    return argmax_classes(maps), best - second
