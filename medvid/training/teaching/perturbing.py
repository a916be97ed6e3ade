"""Augmentation on the device, for clips that the mean teacher has pseudo-labelled.

The data loader cannot do this, because the pseudo-labels do not exist yet when it makes a clip. So the main
augmentations of ``augment.…`` are reimplemented here, batched in PyTorch: with OpenCV, a GPU would stand idle while
the training process augments the clips one by one. Random numbers are sampled on the host.
"""

import math

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.media.augmenting.settings import WIDE_RANGE_FACTOR, AugmentConfig
from medvid_core import send
from medvid_core.data.cases import UNLABELLED

_DEFORMATION_STD = 0.06
"""The standard deviation of the elastic deformation, as a fraction of half the frame's side."""

_LOG_GAIN_STD = 0.25
"""The standard deviation of the logarithm of the gain field, which varies smoothly across the frame."""

_PASTE_PROBABILITY = 0.5
"""The probability that an unlabelled clip gets a box from a labelled one."""

_BOX_SIDES = (1 / 3, 3 / 4)
"""The shortest and the longest side of that box, as fractions of the clip's."""


def augment_geometry(video: Tensor, masks: Tensor, config: AugmentConfig) -> tuple[Tensor, Tensor]:
    """Flip, rotate, zoom, shift and deform clips [N,T,C,H,W] with their masks [N,T,H,W]. New pixels are unlabelled."""
    count = len(video)
    height, width = video.shape[-2:]
    affine_maps = send(_sample_affine_maps(count, width / height, config), video.device)
    grid = F.affine_grid(affine_maps, [*masks.shape], align_corners=False)
    deformation_stds = _DEFORMATION_STD * _sample_flags(count, config.deform)
    deformation = _sample_smooth_fields(video, channels=2, deviations=deformation_stds)
    grid = grid + deformation.permute(0, 2, 3, 1)
    border = 1 - 1 / max(height, width)  # clamping to this repeats the edge pixels of the image, instead of zeros
    moved = F.grid_sample(video.flatten(1, 2), grid.clamp(-border, border), align_corners=False)
    # The offset makes the zero padding of `grid_sample` come out as UNLABELLED.
    moved_masks = F.grid_sample(masks.float() - UNLABELLED, grid, "nearest", align_corners=False)
    return moved.view_as(video), moved_masks.long() + UNLABELLED


def _sample_affine_maps(count: int, aspect: float, config: AugmentConfig) -> Tensor:
    """Return affine maps [N,2,3] from coordinates in the augmented frame to those in the original, both in [-1, 1]."""
    is_changed = _sample_flags(count, config.affine)
    is_wide = _sample_flags(count, config.wide)
    # For each clip: 0 for no affine change, 1 for the usual range, or `WIDE_RANGE_FACTOR` for the wide one.
    strength = is_changed * (1 + (WIDE_RANGE_FACTOR - 1) * is_wide)
    rotation_factor, zoom_exponent, shift_x, shift_y = strength * torch.empty(4, count).uniform_(-1, 1)
    angle = math.radians(config.rotation_deg) * rotation_factor
    rotation = torch.stack([angle.cos(), -angle.sin() / aspect, angle.sin() * aspect, angle.cos()], 1).view(-1, 2, 2)
    flips = torch.stack([_sample_flags(count, config.horizontal_flip), _sample_flags(count, config.vertical_flip)], 1)
    signs = 1 - 2 * flips  # [N,2]: -1 where x or y is flipped, and otherwise 1
    zoom = (1 + config.scale) ** zoom_exponent[:, None] * signs
    translation = 2 * config.translate * torch.stack([shift_x, shift_y], 1)  # a side of the frame has the length 2
    return torch.cat([rotation * zoom[:, None], translation[..., None]], 2)


def augment_intensity(pixels: Tensor, config: AugmentConfig) -> Tensor:
    """Change the sharpness, gain, contrast and gamma of clips [N,T,C,H,W] with values from 0 to 1."""
    count = len(pixels)
    brightness_change, contrast_change = torch.empty(2, count).uniform_(-1, 1)
    brightness = 1 + config.brightness * brightness_change
    contrast = 1 + config.contrast * contrast_change
    # `config.scanner` is the probability of each effect that imitates another scanner: gamma, blur and uneven gain.
    has_curve = torch.maximum(_sample_flags(count, config.gamma), _sample_flags(count, config.scanner))
    gamma = torch.empty(count).uniform_(*config.gamma_range) ** has_curve  # 1 for the clips that get no gamma curve
    is_blurred = _sample_flags(count, config.scanner)
    parameters = send(torch.stack([brightness, contrast, gamma, is_blurred]), pixels.device)  # in a single transfer
    brightness, contrast, gamma, is_blurred = parameters.view(4, count, 1, 1, 1, 1)

    blurred = F.avg_pool2d(pixels.flatten(1, 2), 3, stride=1, padding=1, count_include_pad=False).view_as(pixels)
    log_gain_stds = _LOG_GAIN_STD * _sample_flags(count, config.scanner)
    gain = _sample_smooth_fields(pixels, channels=1, deviations=log_gain_stds).exp()[:, None]
    pixels = pixels.lerp(blurred, is_blurred) * brightness * gain
    mean = pixels.mean((1, 2, 3, 4), keepdim=True)
    return torch.pow((mean + contrast * (pixels - mean)).clamp(0, 1), gamma)


def sample_boxes(count: int, size: tuple[int, ...], device: torch.device) -> Tensor:
    """Return masks [N,1,H,W] of the random box that each clip gets from another, as in CutMix. Some are empty."""
    sides = torch.empty(2, count, 1).uniform_(*_BOX_SIDES) * _sample_flags(count, _PASTE_PROBABILITY)[:, None]
    starts = torch.rand(2, count, 1) * (1 - sides)
    inside = []
    for length, start, side in zip(size, starts, sides, strict=True):
        offsets = (torch.arange(length) + 0.5) / length - start
        inside.append(send((offsets > 0) & (offsets < side), device))
    rows, columns = inside
    return rows[:, None, :, None] & columns[:, None, None, :]


def _sample_flags(count: int, probability: float) -> Tensor:
    """Return ``count`` Bernoulli samples, as 0.0 or 1.0."""
    return (torch.rand(count) < probability).float()


def _sample_smooth_fields(video: Tensor, channels: int, deviations: Tensor) -> Tensor:
    """Return smooth random values [N,channels,H,W] for clips [N,T,C,H,W], with a standard deviation for each clip."""
    coarse = deviations.view(-1, 1, 1, 1) * torch.randn(len(video), channels, 4, 4)
    return F.interpolate(send(coarse, video.device), video.shape[-2:], mode="bilinear", align_corners=True)
