"""OpenCV's distance transform in PyTorch, with only fixed-size operations, so that a CUDA graph can replay it."""

import torch
import torch.nn.functional as F
from torch import Tensor

_STRAIGHT_STEP = 0.955
_DIAGONAL_STEP = 1.3693
"""The lengths of a step in OpenCV's chamfer distance (Borgefors, 1986)."""

_FAR = 1e5
"""A finite substitute for infinity: more pixels than any distance within a frame."""


def measure_chamfer_distance(is_outside: Tensor) -> Tensor:
    """Return the chamfer distance to the nearest false pixel, for masks [...,H,W].

    A shortest path has one straight and one diagonal leg, so one pass along each of the four lines finds it.
    """
    distance = _spread_down_columns(_FAR * is_outside, _STRAIGHT_STEP)
    distance = _spread_down_columns(distance.mT, _STRAIGHT_STEP).mT
    for _ in range(2):  # one pass for each diagonal direction: each pass mirrors the image, so two restore it
        distance = _spread_along_diagonals(distance.flip(-1))
    return distance


def _spread_down_columns(distance: Tensor, step: float) -> Tensor:
    """Run a 1-D distance transform: lower each value to that of any pixel in its column plus ``step`` per row."""
    # The minimum over j <= i of distance[j] + step * (i - j) is the running minimum of distance - ramp, plus ramp[i].
    ramp = step * torch.arange(distance.shape[-2], dtype=torch.float32, device=distance.device)[:, None]
    both_ways = torch.stack([distance, distance.flip(-2)])
    down, up = (both_ways - ramp).cummin(-2).values + ramp
    return torch.minimum(down, up.flip(-2))


def _spread_along_diagonals(distance: Tensor) -> Tensor:
    """Run the 1-D distance transform along the diagonals from top right to bottom left."""
    height, width = distance.shape[-2:]
    # Shear the image, so that diagonals become columns: read with rows that are one shorter, each row moves one pixel
    # further to the right. The padding keeps the rows from wrapping around.
    #
    #     a b c      a b c .
    #     d e f  ->  . d e f
    padded = F.pad(distance, (0, height), value=_FAR).flatten(-2)
    sheared = torch.unflatten(padded[..., :-height], -1, (height, -1))
    spread = _spread_down_columns(sheared, _DIAGONAL_STEP).flatten(-2)
    unsheared = torch.unflatten(F.pad(spread, (0, height)), -1, (height, -1))
    return unsheared[..., :width]
