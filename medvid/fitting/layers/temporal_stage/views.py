"""Test-time augmentation that warps even and odd frames in opposite directions, giving two "views".

Only the stages of release 0.5.0 use this: they were trained to cancel the errors that the network makes in each view.
"""

from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

VIEW = "view"
"""The key under which a batch may give `Views.signs`, [B,T]."""

_SHIFT = 0.07
_ROTATION = 0.25
"""The shift of a frame's centre, as a fraction of half its side, and its rotation in radians."""


class Views(NamedTuple):
    """The warps of N frames. The border of a frame stays fixed, so nothing leaves the image.

    Attributes:
        signs: 1 and -1 for the two views, and 0 for a frame as it is, [N]. None leaves all frames as they are.
    """

    signs: Tensor | None = None

    def warp(self, maps: Tensor) -> Tensor:
        """Return frames or their features [N,C,H,W] in these views."""
        return maps if self.signs is None else _warp(maps, self.signs, "bicubic")  # which keeps fine textures

    def unwarp(self, maps: Tensor) -> Tensor:
        """Undo `warp` for logits [N,K,H,W]."""
        return maps if self.signs is None else _warp(maps, -self.signs, "bilinear")


def alternate_signs(frames: Tensor) -> Tensor:
    """Return `Views.signs` for these frame numbers."""
    return 1.0 - 2.0 * (frames % 2).float()


def _warp(maps: Tensor, signs: Tensor, mode: str) -> Tensor:
    """Shift, turn and shift again. Since this is symmetric, the opposite signs undo it."""
    device = torch.device("cpu") if maps.device.type == "mps" else maps.device  # older PyTorch lacks the padding there
    signs = signs.to(device, torch.float32).view(-1, 1, 1)
    rows, columns = ((torch.arange(side, device=device) + 0.5) * 2 / side - 1 for side in maps.shape[2:])
    shift = _SHIFT / 2 * signs
    x = _shift_inside(columns, shift)
    y = _shift_inside(rows[:, None], -shift)
    angle = _ROTATION * signs * (1 - x * x - y * y).clamp(min=0)
    x, y = x * angle.cos() - y * angle.sin(), x * angle.sin() + y * angle.cos()
    grid = torch.stack([_shift_inside(x, shift), _shift_inside(y, -shift)], -1)
    return F.grid_sample(maps.to(grid), grid, mode, padding_mode="border", align_corners=False).to(maps)


def _shift_inside(coordinates: Tensor, shift: Tensor) -> Tensor:
    """Shift coordinates between -1 and 1, keeping these two ends fixed. The opposite shift is the inverse."""
    return (coordinates + shift) / (1 + shift * coordinates)
