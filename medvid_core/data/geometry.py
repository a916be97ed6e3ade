"""Where a clip lies in its recording: crops, and the mapping there and back."""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.box import Box


def resize_affine(source: tuple[int, int], size: Sequence[int]) -> Tensor:
    """Return the [3,3] map from source to resized pixel coordinates (x, y, 1), pixel centres at integers."""
    return crop_affine(Box(0, 0, *source), size)


def crop_affine(box: Box, size: Sequence[int]) -> Tensor:
    """Return the [3,3] map from source to model pixel coordinates (x, y, 1) for a crop that is resized to ``size``."""
    sy, sx = size[0] / box.height, size[1] / box.width
    return torch.tensor(
        [[sx, 0, (sx - 1) / 2 - sx * box.left], [0, sy, (sy - 1) / 2 - sy * box.top], [0, 0, 1]], dtype=torch.float32
    )


def crop_box(affine: Tensor, size: Sequence[int], source_size: tuple[int, int]) -> Box | None:
    """Return the crop for which `crop_affine` made this map, in a source of (H, W); None if it is no such map."""
    (sx, _, tx), (_, sy, ty), _ = affine.double().tolist()
    if sx <= 0 or sy <= 0:
        return None
    height, width = round(size[0] / sy), round(size[1] / sx)
    top, left = round(((sy - 1) / 2 - ty) / sy), round(((sx - 1) / 2 - tx) / sx)
    inside = min(top, left) >= 0 and top + height <= source_size[0] and left + width <= source_size[1]
    if not inside or height < 1 or width < 1:
        return None
    box = Box(top, left, height, width)
    return box if torch.allclose(affine.cpu(), crop_affine(box, size)) else None


def to_source(maps: Tensor, affine: Tensor, source_size: tuple[int, int]) -> Tensor:
    """Resample maps [T,K,h,w] in model pixels to source pixels [T,K,H,W], bilinear, by inverting the geometry.

    If only a crop was seen, everything outside it is background: 0, and 1 in the first of several maps.

    Args:
        maps: values in model pixel coordinates.
        affine: [3,3], source → model pixel coordinates.
        source_size: (H, W).
    """
    height, width = source_size
    box = crop_box(affine, maps.shape[-2:], source_size)
    if box is not None:
        inside = F.interpolate(maps, size=(box.height, box.width), mode="bilinear", align_corners=False)
        if box == (0, 0, height, width):
            return inside
        whole = maps.new_zeros(*maps.shape[:2], height, width)
        whole[:, 0].fill_(float(maps.shape[1] > 1))
        box.cut(whole)[:] = inside
        return whole
    grid = make_grid(affine.to(maps), source_size, maps.shape[-2:])
    return F.grid_sample(
        maps, grid.expand(len(maps), -1, -1, -1), mode="bilinear", padding_mode="border", align_corners=False
    )


def make_grid(affine: Tensor, size: Sequence[int], sampled_size: Sequence[int]) -> Tensor:
    """Return the grid [H,W,2] for ``grid_sample``; ``affine`` maps the pixels of the result to the sampled ones."""
    y, x = torch.meshgrid(torch.arange(size[0]), torch.arange(size[1]), indexing="ij")
    points = torch.stack([x, y, torch.ones_like(x)], -1).to(affine) @ affine.T
    return (2 * points[..., :2] + 1) / affine.new_tensor([sampled_size[1], sampled_size[0]]) - 1
