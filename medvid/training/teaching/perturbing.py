"""Augment the clips for which the teacher has drawn masks.

The loader cannot do this, because the masks do not exist yet when it makes a clip. So the main changes of
``augment.…`` are made here, for all clips at once on their device: with OpenCV, a GPU would stand idle while the
training process changes them one by one. Random numbers are drawn on the host.
"""

import math

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.media.augmenting.settings import WIDE, AugmentConfig
from medvid_core import send
from medvid_core.data.cases import UNLABELLED

_BEND, _UNEVEN_GAIN = 0.06, 0.25
"""The standard deviations of a bend, as a share of half the frame's side, and of the logarithm of an uneven gain."""

_PASTING = 0.5
"""The probability that an unlabelled clip gets a box from a labelled one."""

_BOX_SIDES = (1 / 3, 3 / 4)
"""The shortest and the longest side of that box, as shares of the clip's."""


def move_clips(video: Tensor, masks: Tensor, config: AugmentConfig) -> tuple[Tensor, Tensor]:
    """Mirror, turn, zoom, shift and bend clips [N,T,C,H,W] with their masks [N,T,H,W]. New pixels are unlabelled."""
    count, (height, width) = len(video), video.shape[-2:]
    grid = F.affine_grid(send(_draw_movements(count, width / height, config), video.device), [*masks.shape], False)
    grid = grid + _draw_fields(video, 2, _BEND * _draw_flags(count, config.deform)).permute(0, 2, 3, 1)
    border = 1 - 1 / max(height, width)
    moved = F.grid_sample(video.flatten(1, 2), grid.clamp(-border, border), align_corners=False)
    moved_masks = F.grid_sample(masks.float() - UNLABELLED, grid, "nearest", align_corners=False)
    return moved.view_as(video), moved_masks.long() + UNLABELLED


def _draw_movements(count: int, aspect: float, config: AugmentConfig) -> Tensor:
    """Return affine maps [N,2,3] from the places of a moved frame to those of the original, both from -1 to 1."""
    strength = _draw_flags(count, config.affine) * (1 + (WIDE - 1) * _draw_flags(count, config.wide))
    turn, zoom, *shifts = strength * torch.empty(4, count).uniform_(-1, 1)
    angle = math.radians(config.rotation_deg) * turn
    rotation = torch.stack([angle.cos(), -angle.sin() / aspect, angle.sin() * aspect, angle.cos()], 1).view(-1, 2, 2)
    flips = torch.stack([_draw_flags(count, config.horizontal_flip), _draw_flags(count, config.vertical_flip)], 1)
    factors = (1 + config.scale) ** zoom[:, None] * (1 - 2 * flips)
    return torch.cat([rotation * factors[:, None], 2 * config.translate * torch.stack(shifts, 1)[..., None]], 2)


def change_tone(pixels: Tensor, config: AugmentConfig) -> Tensor:
    """Change the sharpness, gain, contrast and gamma of clips [N,T,C,H,W] with values from 0 to 1."""
    count = len(pixels)
    brightness, contrast = torch.empty(2, count).uniform_(-1, 1)
    has_curve = torch.maximum(_draw_flags(count, config.gamma), _draw_flags(count, config.scanner))
    gamma = torch.empty(count).uniform_(*config.gamma_range) ** has_curve
    drawn = [1 + config.brightness * brightness, 1 + config.contrast * contrast, gamma]
    drawn.append(_draw_flags(count, config.scanner))
    brightness, contrast, gamma, blur = send(torch.stack(drawn), pixels.device).view(4, count, 1, 1, 1, 1)

    blurred = F.avg_pool2d(pixels.flatten(1, 2), 3, 1, 1, count_include_pad=False).view_as(pixels)
    gain = _draw_fields(pixels, 1, _UNEVEN_GAIN * _draw_flags(count, config.scanner)).exp()[:, None]
    pixels = pixels.lerp(blurred, blur) * brightness * gain
    mean = pixels.mean((1, 2, 3, 4), keepdim=True)
    return torch.pow((mean + contrast * (pixels - mean)).clamp(0, 1), gamma)


def draw_boxes(count: int, size: tuple[int, ...], device: torch.device) -> Tensor:
    """Return where each of N clips gets a rectangle of another one, [N,1,H,W]. Some get none."""
    sides = torch.empty(2, count, 1).uniform_(*_BOX_SIDES) * _draw_flags(count, _PASTING)[:, None]
    starts = torch.rand(2, count, 1) * (1 - sides)
    offsets = ((torch.arange(side) + 0.5) / side - start for side, start in zip(size, starts, strict=True))
    rows, columns = (send((each > 0) & (each < side), device) for each, side in zip(offsets, sides, strict=True))
    return rows[:, None, :, None] & columns[:, None, None, :]


def _draw_flags(count: int, probability: float) -> Tensor:
    return (torch.rand(count) < probability).float()


def _draw_fields(video: Tensor, channels: int, deviations: Tensor) -> Tensor:
    """Return smooth random values [N,channels,H,W] for clips [N,T,C,H,W], with a standard deviation for each clip."""
    coarse = deviations.view(-1, 1, 1, 1) * torch.randn(len(video), channels, 4, 4)
    return F.interpolate(send(coarse, video.device), video.shape[-2:], mode="bilinear", align_corners=True)
