"""Affine maps between the pixels of a source video and those of a cropped, resized clip.

The loader records such a map in each sample, as ``affine``. With it, predictions are mapped back to the video.

Pixel centres lie at integers, so the edge of a frame is at -0.5. For a crop that begins at the column ``left`` and is
resized by the factor ``scale``::

    x_clip + 0.5 = scale * (x_source - left + 0.5)
"""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.box import Box


def make_resize_affine(source: tuple[int, int], size: Sequence[int]) -> Tensor:
    """Return the [3,3] map from source to resized pixel coordinates (x, y, 1), pixel centres at integers."""
    return make_crop_affine(Box(0, 0, *source), size)


def make_crop_affine(box: Box, size: Sequence[int]) -> Tensor:
    """Return the [3,3] map from source to model pixel coordinates (x, y, 1) for a crop that is resized to ``size``."""
    scale_y = size[0] / box.height
    scale_x = size[1] / box.width
    shift_y = (scale_y - 1) / 2 - scale_y * box.top
    shift_x = (scale_x - 1) / 2 - scale_x * box.left
    return torch.tensor([[scale_x, 0, shift_x], [0, scale_y, shift_y], [0, 0, 1]], dtype=torch.float32)


def recover_crop_box(affine: Tensor, size: Sequence[int], source_size: tuple[int, int]) -> Box | None:
    """Invert `make_crop_affine`: return the rectangle of the source that a clip of this ``size`` shows.

    The result is None if the map is anything but a crop within the source, followed by a resize.
    """
    (scale_x, _, shift_x), (_, scale_y, shift_y), _ = affine.double().tolist()
    if scale_x <= 0 or scale_y <= 0:
        return None
    height = round(size[0] / scale_y)
    width = round(size[1] / scale_x)
    top = round(((scale_y - 1) / 2 - shift_y) / scale_y)
    left = round(((scale_x - 1) / 2 - shift_x) / scale_x)
    is_inside = min(top, left) >= 0 and top + height <= source_size[0] and left + width <= source_size[1]
    if not is_inside or height < 1 or width < 1:
        return None
    box = Box(top, left, height, width)
    return box if torch.allclose(affine.cpu(), make_crop_affine(box, size)) else None


def resample_to_source(maps: Tensor, affine: Tensor, source_size: tuple[int, int]) -> Tensor:
    """Resample maps [T,K,h,w] in model pixels to source pixels [T,K,H,W], bilinear, by inverting the geometry.

    If the model saw only a crop, the rest is background: 1 in the first of several maps, and otherwise 0.

    Args:
        maps: values in model pixel coordinates.
        affine: [3,3], source → model pixel coordinates.
        source_size: (H, W).
    """
    height, width = source_size
    box = recover_crop_box(affine, maps.shape[-2:], source_size)
    if box is not None:
        resized = F.interpolate(maps, size=(box.height, box.width), mode="bilinear", align_corners=False)
        if box == (0, 0, height, width):
            return resized
        full_frame = maps.new_zeros(*maps.shape[:2], height, width)
        has_background_map = maps.shape[1] > 1
        full_frame[:, 0].fill_(1.0 if has_background_map else 0.0)
        box.cut(full_frame)[:] = resized
        return full_frame
    # Any other map, such as a rotation or a mirror image, needs general resampling.
    grid = make_grid(affine.to(maps), source_size, maps.shape[-2:])
    return F.grid_sample(
        maps, grid.expand(len(maps), -1, -1, -1), mode="bilinear", padding_mode="border", align_corners=False
    )


def make_grid(affine: Tensor, size: Sequence[int], sampled_size: Sequence[int]) -> Tensor:
    """Return the grid [H,W,2] for ``grid_sample``; ``affine`` maps the pixels of the result to the sampled ones."""
    y, x = torch.meshgrid(torch.arange(size[0]), torch.arange(size[1]), indexing="ij")
    points = torch.stack([x, y, torch.ones_like(x)], -1).to(affine) @ affine.T
    return (2 * points[..., :2] + 1) / affine.new_tensor([sampled_size[1], sampled_size[0]]) - 1
