"""The image operations of ``on_host.py`` for many clips at once, in PyTorch.

No operation waits for the GPU or copies anything from the host, so they can be replayed as a CUDA graph. That rules out
branches on tensor values and results of variable size.

Tensors have the axes [N,T,C,H,W]: clips, frames, channels, height and width. A "plane" is one image [H,W] of such a
tensor, and a pixel is "lit" if it is not black. This module implements the protocol `changes.ImageOperations`.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.media.augmenting.changes import MAX_BLACK_LEVEL, Pixels
from medvid.media.augmenting.device_distance import measure_chamfer_distance
from medvid.media.augmenting.device_hull import fill_convex_hull
from medvid_core.data.cases import UNLABELLED

xp = torch  # the array library, for augmentations that run on both NumPy arrays and tensors

_NO_LIMIT = 1e5
"""A finite substitute for infinity: a coordinate far outside any frame."""


def to_float(values: Tensor) -> Tensor:
    """Return the values as float32."""
    return values.float()


def to_bytes(values: Tensor) -> Tensor:
    """Round the values, and clip them to uint8."""
    return (values + 0.5).clamp_(0, 255).byte()


def arange(end: int, like: Tensor) -> Tensor:
    """Return 0 to ``end - 1`` as float32, on the device of another tensor."""
    return torch.arange(end, dtype=torch.float32, device=like.device)


def enlarge(grids: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize float planes bicubically."""
    enlarged: Tensor = F.interpolate(grids.flatten(1, 2), size, mode="bicubic")
    return enlarged.view(*grids.shape[:3], *size)


def look_up(frames: Tensor, tables: Tensor) -> Tensor:
    """Replace each level by its entry in the table of its clip or frame."""
    return tables.expand(*frames.shape[:-1], -1).gather(-1, frames.long())


def mix_channels(frames: Tensor, matrices: Tensor) -> Tensor:
    """Multiply the colour of each pixel by the matrix of its clip or frame."""
    weights = matrices[:, :, 0, :, :, None, None]  # [N,T,output channel,input channel,1,1]
    mixed = frames[:, :, :1] * weights[:, :, :, 0]
    for channel in (1, 2):
        mixed += frames[:, :, channel : channel + 1] * weights[:, :, :, channel]
    return to_bytes(mixed)


def convolve(frames: Tensor, kernels: Tensor) -> Tensor:
    """Filter frames with the kernel of their clip or their own."""
    return to_bytes(_filter_planes(frames.float(), kernels))


def blur(planes: Tensor, kernels: Tensor) -> Tensor:
    """Filter rows and columns with the kernel of their clip."""
    blurred = _filter_planes(_filter_planes(planes.float(), kernels), kernels.mT)
    return blurred if planes.is_floating_point() else to_bytes(blurred)


def make_gaussian(sigma: float, radius: int, like: Tensor) -> Tensor:
    """Return a kernel for `blur` that all clips share."""
    offsets = arange(2 * radius + 1, like) - radius
    return (-0.5 / sigma**2 * offsets.square()).softmax(0).view(1, 1, 1, 1, -1)


def erode(planes: Tensor) -> Tensor:
    """Return where a pixel and its eight neighbours are all true."""
    has_false_neighbour = F.max_pool2d((~planes).flatten(1, 2).float(), kernel_size=3, stride=1, padding=1)
    return (has_false_neighbour == 0).view(planes.shape)


def measure_distance(is_outside: Tensor) -> Tensor:
    """Return the chamfer distance to the nearest false pixel, in pixels."""
    return measure_chamfer_distance(is_outside)


def find_lit_pixels(pixels: Pixels) -> Tensor:
    """Return the convex hull of the non-black pixels within ``pixels.region``, the largest connected component."""
    is_lit = (pixels.frames.amax((1, 2), keepdim=True) > MAX_BLACK_LEVEL) & (pixels.region > 0)
    return fill_convex_hull(is_lit)


def squeeze_columns(planes: Tensor, factors: Tensor) -> Tensor:
    """Scale the width of uint8 planes about their middle, by the factor of their clip."""
    width = planes.shape[-1]
    source_columns = ((arange(width, planes) - width / 2) / factors + width / 2).round()
    clamped_columns = source_columns.clamp(0, width - 1)
    is_inside = clamped_columns == source_columns
    return planes.gather(-1, clamped_columns.long().expand(planes.shape)) * is_inside


def remap(pixels: Pixels, rows: Tensor, columns: Tensor) -> Pixels:
    """Resample frames and masks at the source coordinates ``rows`` and ``columns``."""
    height, width = pixels.size
    # ``grid_sample`` takes (x, y) coordinates in which the frame spans -1 to 1.
    grid = torch.stack([(2 * columns + 1) / width - 1, (2 * rows + 1) / height - 1], -1)[:, 0, 0]
    return _sample(pixels, frame_grid=grid, mask_grid=grid, padding="border")


def warp(pixels: Pixels, matrices: Tensor, shifts: Tensor, repeats_border: Tensor) -> Pixels:
    """Apply the `movements.AffineMap` of each clip, given as matrices [N,1,1,2,2] and shifts [N,1,1,1,2].

    From outside the frames, masks get `UNLABELLED`. Frames get 0, or their border where ``repeats_border`` is 1.
    """
    height, width = pixels.size
    sides = width + (height - width) * arange(2, shifts)  # the tensor [width, height], without a copy from the host
    half_sides = sides / 2
    grid = _make_inverse_grid(matrices, shifts, pixels.size, half_sides)
    # Clamping the coordinates to the centres of the outermost pixels repeats the border.
    outermost_centres = 1 - 0.5 / half_sides
    limit = torch.where(repeats_border[..., 0] > 0, outermost_centres, _NO_LIMIT)
    return _sample(pixels, frame_grid=grid.clamp(-limit, limit), mask_grid=grid)


def _make_inverse_grid(matrices: Tensor, shifts: Tensor, size: tuple[int, int], half_sides: Tensor) -> Tensor:
    """Return where each pixel comes from, [N,H,W,2], in the (x, y) coordinates from -1 to 1 of ``grid_sample``.

    A pixel p, counted from the centre of the frame, comes from ``inverse(matrix) @ (p - shift) / half_sides``.
    """
    height, width = size
    x = arange(width, shifts)[:, None] - (width - 1) / 2 - shifts[..., 0]  # [N,1,W,1]
    y = arange(height, shifts)[:, None, None] - (height - 1) / 2 - shifts[..., 1]  # [N,H,1,1]
    # The inverse of [[a, b], [c, d]] is [[d, -b], [-c, a]] / determinant.
    a, b, c, d = matrices.flatten(-2).unbind(-1)
    determinant = a * d - b * c
    divisor = half_sides * determinant[..., None]
    step_per_x = torch.stack([d, -c], -1) / divisor  # [N,1,1,2]
    step_per_y = torch.stack([-b, a], -1) / divisor
    return step_per_x * x + step_per_y * y


def _sample(pixels: Pixels, frame_grid: Tensor, mask_grid: Tensor, padding: str = "zeros") -> Pixels:
    """Sample the frames bilinearly, and the masks and the region at the nearest pixel. Grids are [N,H,W,2]."""
    frames = F.grid_sample(pixels.frames.flatten(1, 2).float(), frame_grid, "bilinear", padding, align_corners=False)
    # The masks are inverted for sampling, so that the zeros from outside the frame become UNLABELLED afterwards. The
    # region is sampled with them, as one more plane.
    planes = torch.cat([UNLABELLED - pixels.masks, pixels.region], 1).flatten(1, 2).float()
    planes = F.grid_sample(planes, mask_grid, "nearest", align_corners=False).byte()[:, :, None]
    inverted_masks = planes[:, :-1]
    region = planes[:, -1:]
    return pixels._replace(
        frames=to_bytes(frames).view(pixels.frames.shape), masks=UNLABELLED - inverted_masks, region=region
    )


def _filter_planes(planes: Tensor, kernels: Tensor) -> Tensor:
    """Correlate float planes with kernels that broadcast to [N,T,C,h,w]. The border is mirrored."""
    # All planes become the channels of one image, so that a depthwise convolution gives each its own kernel.
    padded = planes.flatten(0, 2)[None]
    for axis in (-2, -1):
        padded = _pad_by_mirroring(padded, axis, kernels.shape[axis] // 2)
    weights = kernels.expand(*planes.shape[:3], -1, -1).flatten(0, 2)[:, None]
    return F.conv2d(padded.contiguous(), weights.contiguous(), groups=len(weights)).view(planes.shape)


def _pad_by_mirroring(images: Tensor, axis: int, radius: int) -> Tensor:
    """Pad both ends of the last or the last but one axis, even by more than its length."""
    while radius:
        step = min(radius, max(1, images.shape[axis] - 1))
        padding = (step, step, 0, 0) if axis == -1 else (0, 0, step, step)
        images = F.pad(images, padding, "reflect" if images.shape[axis] > 1 else "replicate")
        radius -= step
    return images
