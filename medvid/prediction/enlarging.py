"""The mask of a large frame from small maps of probabilities, without enlarging all of the maps.

The result is that of ``to_classes(to_source(maps))``, in every pixel. Bilinear resizing widens the rows and then mixes
neighbouring ones. Between two widened rows in which one class clearly leads, it leads throughout; so only the pixels
along outlines are computed. Where rounding decides between two classes, PyTorch itself is asked.
"""

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.arrays import Array
from medvid_core.data.geometry import crop_box, to_source
from medvid_core.metrics.pixels import likeliest

_ROUNDING = 2.0**-24
"""Largest relative error of one operation in float32."""

_SMALL = 128
"""PyTorch has two bilinear kernels, which round differently. One widens rows first. The other makes pictures whose
height and width add up to no more than this, those stored channels last, and on one thread those of three channels."""

_MOST_OPEN = 0.1
"""If outlines take a larger share of the frame, it is quicker to enlarge everything."""


def classes_at_source(maps: Tensor, affine: Tensor, source_size: tuple[int, int]) -> Array:
    """Return the class of each source pixel, uint8 [H,W], for one frame's maps [K,h,w]; arguments as in `to_source`."""
    box = crop_box(affine, maps.shape[-2:], source_size)
    if box is None:
        return likeliest(to_source(maps[None], affine, source_size)[0].numpy())
    size = (box.height, box.width)
    inside = _along_outlines(maps, size)
    if inside is None:
        singly = len(maps) != 3 and sum(size) > _SMALL and maps.is_contiguous()  # the same kernel, in less memory
        groups = torch.split(maps, 1 if singly else len(maps))
        inside = likeliest(each for group in groups for each in _resize(group[None], size)[0])
    if size == source_size:
        return inside
    whole = np.zeros(source_size, np.uint8)
    box.cut(whole)[:] = inside
    return whole


def _resize(maps: Tensor, size: tuple[int, int]) -> Array:
    """Return maps [N,C,h,w] at another size."""
    return F.interpolate(maps, size=size, mode="bilinear", align_corners=False).numpy()


def _along_outlines(maps: Tensor, size: tuple[int, int]) -> Array | None:
    """Return the classes [H,W] of maps [K,h,w] at a size; None if this way is no faster, or not certain."""
    (height, width), rows, small = size, maps.shape[1], maps.numpy()
    usual = maps.dtype == torch.float32 and maps.is_contiguous() and 0 <= small.min() <= small.max() <= 2
    if not usual or min(size) <= _SMALL or not 2 <= rows <= height / 3:
        return None
    # PyTorch finds a row's position in float32, within 3 * rows roundings; it moves the maps of two classes
    doubt = 16 * _ROUNDING * (rows * float(np.ptp(small, axis=(1, 2)).max()) + 4)
    wide = F.interpolate(maps, width, mode="linear").numpy()
    coarse, lead = _leading(wide)
    close = lead <= doubt
    band, column = np.divmod(np.flatnonzero((coarse[:-1] != coarse[1:]) | close[:-1] | close[1:]), width)
    if len(band) > _MOST_OPEN * coarse.size:
        return None
    position = ((np.arange(height) + 0.5) * rows / height - 0.5).clip(0, rows - 1)
    above = np.minimum(position.astype(np.int64), rows - 2)
    classes: Array = coarse[above]

    first = np.searchsorted(above, np.arange(rows))  # of the frame's rows in each band between two widened rows
    row = np.minimum(first[band] + np.arange(np.diff(first).max())[:, None], first[band + 1] - 1)
    upper, lower = wide[:, None, band, column], wide[:, None, band + 1, column]
    classes[row, column], lead = _leading(upper + (lower - upper) * (position - above).astype(np.float32)[row])

    tied = np.unique(column[(lead <= doubt).any(0)])
    if len(tied):
        exact = _resize(torch.from_numpy(wide.take(tied, 2))[:, None], (height, len(tied)))[:, 0]
        classes[:, tied], lead = _leading(exact)
        # of two classes, each is rounded four times by this kernel, and five times by the other
        if len(maps) == 3 and torch.get_num_threads() == 1 and (lead <= 19 * _ROUNDING * exact.max(0) + 1e-30).any():
            return None
    return classes


def _leading(maps: Array) -> tuple[Array, Array]:
    """Return the likeliest class of finite maps [K,...], and by how much it leads."""
    if len(maps) == 1:
        return likeliest(maps), np.abs(maps[0] - 0.5)
    best, second = np.maximum(maps[0], maps[1]), np.minimum(maps[0], maps[1])
    for values in maps[2:]:
        np.maximum(second, np.minimum(best, values), out=second)
        np.maximum(best, values, out=best)
    return likeliest(maps), best - second
