"""The image operations of ``on_host.py`` for many clips at once, in PyTorch.

No operation waits for the GPU or copies anything from the host, so they can be replayed as a CUDA graph. That rules out
branches on tensor values and results of variable size. So convex hulls and distance transforms, which OpenCV provides
on the CPU, are computed here with fixed-size tensor operations.

Tensors have the axes [N,T,C,H,W]: clips, frames, channels, height and width. A "plane" is one image [H,W] of such a
tensor, and a pixel is "lit" if it is not black. This module implements the protocol `changes.ImageOperations`.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.media.augmenting.changes import MAX_BLACK_LEVEL, Pixels
from medvid_core.data.cases import UNLABELLED

xp = torch  # the array library, for augmentations that run on both NumPy arrays and tensors

_STRAIGHT_STEP = 0.955
_DIAGONAL_STEP = 1.3693
"""The lengths of a step in OpenCV's chamfer distance (Borgefors, 1986)."""

_FAR = 1e5
"""A finite substitute for infinity: more pixels than any distance within a frame."""


def to_float(values: Tensor) -> Tensor:
    """Return the values as float32."""
    return values.float()


def to_bytes(values: Tensor) -> Tensor:
    """Round the values, and clip them to uint8."""
    return (values + 0.5).clamp_(0, 255).byte()


def count_to(end: int, like: Tensor) -> Tensor:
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
    offsets = count_to(2 * radius + 1, like) - radius
    return (-0.5 / sigma**2 * offsets.square()).softmax(0).view(1, 1, 1, 1, -1)


def erode(planes: Tensor) -> Tensor:
    """Return where a pixel and its eight neighbours are all true."""
    has_false_neighbour = F.max_pool2d((~planes).flatten(1, 2).float(), kernel_size=3, stride=1, padding=1)
    return (has_false_neighbour == 0).view(planes.shape)


def measure_distance(is_outside: Tensor) -> Tensor:
    """Return the chamfer distance to the nearest false pixel.

    A shortest path has one straight and one diagonal leg, so one pass along each of the four lines finds it.
    """
    distance = _spread_down_columns(_FAR * is_outside, _STRAIGHT_STEP)
    distance = _spread_down_columns(distance.mT, _STRAIGHT_STEP).mT
    for _ in range(2):  # one pass for each diagonal direction: each pass mirrors the image, so two restore it
        distance = _spread_along_diagonals(distance.flip(-1))
    return distance


def _spread_along_diagonals(distance: Tensor) -> Tensor:
    """Run the 1-D distance transform along the diagonals from top right to bottom left."""
    height, width = distance.shape[-2:]
    # Shear the image, so that diagonals become columns: read with rows that are one shorter, each row moves one pixel
    # further to the right. The padding keeps the rows from wrapping around.
    padded = F.pad(distance, (0, height), value=_FAR).flatten(-2)
    sheared = torch.unflatten(padded[..., :-height], -1, (height, -1))
    spread = _spread_down_columns(sheared, _DIAGONAL_STEP).flatten(-2)
    unsheared = torch.unflatten(F.pad(spread, (0, height)), -1, (height, -1))
    return unsheared[..., :width]


def find_lit_pixels(pixels: Pixels) -> Tensor:
    """Return the convex hull of the non-black pixels within ``pixels.region``, the largest connected component."""
    is_lit = (pixels.frames.amax((1, 2), keepdim=True) > MAX_BLACK_LEVEL) & (pixels.region > 0)
    columns = count_to(is_lit.shape[-1], is_lit)
    # The right edge of the hull is the left edge for negated columns. Both are computed at once, along the axis C.
    signed_columns = torch.stack([columns, -columns]).view(2, 1, -1)
    first_lit = torch.where(is_lit, signed_columns, _FAR).amin(-1)  # [N,1,2,H]
    is_inside_edge = signed_columns >= _find_left_edge(first_lit)[..., None]
    return is_inside_edge.all(2, keepdim=True)


def squeeze_columns(planes: Tensor, factors: Tensor) -> Tensor:
    """Scale the width of uint8 planes about their middle, by the factor of their clip."""
    width = planes.shape[-1]
    source_columns = ((count_to(width, planes) - width / 2) / factors + width / 2).round()
    clamped_columns = source_columns.clamp(0, width - 1)
    is_inside = clamped_columns == source_columns
    return planes.gather(-1, clamped_columns.long().expand(planes.shape)) * is_inside


def remap(pixels: Pixels, rows: Tensor, columns: Tensor) -> Pixels:
    """Resample frames and masks at the source coordinates ``rows`` and ``columns``."""
    height, width = pixels.size
    # ``grid_sample`` takes (x, y) coordinates in which the frame spans -1 to 1.
    grid = torch.stack([(2 * columns + 1) / width - 1, (2 * rows + 1) / height - 1], -1)[:, 0, 0]
    return _sample(pixels, grid, grid, padding="border")


def warp(pixels: Pixels, matrices: Tensor, shifts: Tensor, repeats_border: Tensor) -> Pixels:
    """Apply the `movements.Movement` of each clip, given as matrices [N,1,1,2,2] and shifts [N,1,1,1,2].

    From outside the frames, masks get `UNLABELLED`. Frames get 0, or their border where ``repeats_border`` is 1.
    """
    height, width = pixels.size
    sides = width + (height - width) * count_to(2, shifts)  # the tensor [width, height], without a copy from the host
    half_sides = sides / 2
    a, b, c, d = matrices.flatten(-2).unbind(-1)  # the inverse of [[a, b], [c, d]] is [[d, -b], [-c, a]] / (ad - bc)
    scale = half_sides * (a * d - b * c)[..., None]  # inverts the matrix, and maps the frame to -1 … 1
    columns = count_to(width, shifts)[:, None] - (width - 1) / 2 - shifts[..., 0]
    rows = count_to(height, shifts)[:, None, None] - (height - 1) / 2 - shifts[..., 1]
    grid = torch.stack([d, -c], -1) / scale * columns + torch.stack([-b, a], -1) / scale * rows
    # Clamping the coordinates to the centres of the outermost pixels repeats the border.
    limit = torch.where(repeats_border[..., 0] > 0, 1 - 0.5 / half_sides, _FAR)
    return _sample(pixels, grid.clamp(-limit, limit), grid)


def _sample(pixels: Pixels, frame_grid: Tensor, mask_grid: Tensor, padding: str = "zeros") -> Pixels:
    """Sample the frames bilinearly, and the masks and the region at the nearest pixel. Grids are [N,H,W,2]."""
    frames = F.grid_sample(pixels.frames.flatten(1, 2).float(), frame_grid, "bilinear", padding, align_corners=False)
    # The masks are inverted for sampling, so that the zeros from outside the frame become UNLABELLED afterwards. The
    # region is sampled with them, as one more plane.
    planes = torch.cat([UNLABELLED - pixels.masks, pixels.region], 1).flatten(1, 2).float()
    planes = F.grid_sample(planes, mask_grid, "nearest", align_corners=False).byte()[:, :, None]
    return pixels._replace(
        frames=to_bytes(frames).view(pixels.frames.shape), masks=UNLABELLED - planes[:, :-1], region=planes[:, -1:]
    )


def _filter_planes(planes: Tensor, kernels: Tensor) -> Tensor:
    """Correlate float planes with kernels that broadcast to [N,T,C,h,w]. The border is mirrored."""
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


def _spread_down_columns(distance: Tensor, step: float) -> Tensor:
    """Run a 1-D distance transform: lower each value to that of any pixel in its column plus ``step`` per row."""
    ramp = step * count_to(distance.shape[-2], distance)[:, None]
    both_ways = torch.stack([distance, distance.flip(-2)])
    down, up = (both_ways - ramp).cummin(-2).values + ramp
    return torch.minimum(down, up.flip(-2))


def _find_left_edge(first_lit: Tensor) -> Tensor:
    """Return the first column of the convex hull in each row, [...,H]; `_FAR` in rows outside the hull.

    A convex shape is the intersection of the half planes that its sides bound. So each row proposes one line that
    touches the lit pixels from the left, and in every row, the edge is the rightmost of all these lines.

    Args:
        first_lit: the column of the first lit pixel in each row, [...,H]; `_FAR` in rows that have none.
    """
    rows = count_to(first_lit.shape[-1], first_lit)
    has_pixels = first_lit < _FAR
    line_columns = _fit_tangent_lines(first_lit, has_pixels, rows)
    leftmost_lit = first_lit.amin(-1, keepdim=True)
    edge = torch.maximum(line_columns.amax(-2), leftmost_lit)

    top_row = torch.where(has_pixels, rows, _FAR).amin(-1, keepdim=True)
    bottom_row = torch.where(has_pixels, rows, -_FAR).amax(-1, keepdim=True)
    return torch.where((rows >= top_row) & (rows <= bottom_row), edge, _FAR)


def _fit_tangent_lines(first_lit: Tensor, has_pixels: Tensor, rows: Tensor) -> Tensor:
    """Return one line per row that has no lit pixel to its left, [...,H,H]: [i, j] is line i's column in row j.

    Line i has the least slope from the first lit pixel of row i to that of any later row. If that pixel is a corner of
    the hull, the line is therefore the side that begins there.
    """
    row_gaps = rows - rows[:, None]  # [i, j] is j - i
    target_columns = first_lit[..., None, :]
    is_target_lit = has_pixels[..., None, :]
    pair_slopes = (target_columns - first_lit[..., None]) / row_gaps
    slopes = torch.where((row_gaps > 0) & is_target_lit, pair_slopes, _FAR).amin(-1, keepdim=True)
    # Rows without pixels, and the last one with any, get a vertical line.
    slopes = torch.where((slopes < _FAR) & has_pixels[..., None], slopes, 0)

    # Move each line sideways until it just touches the lit pixels.
    column_shifts = slopes * row_gaps
    intercepts = torch.where(is_target_lit, target_columns - column_shifts, _FAR).amin(-1, keepdim=True)
    # As in OpenCV, the hull includes the pixels through which the line is drawn.
    half_thickness = 0.5 * slopes.abs().clamp(min=1)
    return intercepts - half_thickness + column_shifts
