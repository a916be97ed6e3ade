"""``augment.backend=opencv``: the changes that plans choose, computed on bytes without a copy in floating point."""

from __future__ import annotations

from typing import Any

import cv2
import numpy as np
import torch
from torch import Tensor, nn
from torchvision import tv_tensors
from torchvision.transforms import v2

from medvid_core.arrays import Array, Floats
from medvid_core.config import AugmentConfig
from medvid_core.data import UNLABELLED
from medvid_core.errors import ConfigError

_PLANES = 4
"""OpenCV moves this many planes fastest, as the channels of one picture."""


def build_augmentation(config: AugmentConfig) -> nn.Module:
    """Return the random rotation, zoom and shift of a clip, followed by its random change of tone.

    Raises:
        ConfigError: the tone is to change from frame to frame.
    """
    if config.colour_per_frame:
        raise ConfigError("augment.colour_per_frame=true needs augment.backend=torchvision. Set that too.")
    steps: list[nn.Module] = []
    if config.affine and (config.rotation_deg or config.scale or config.translate):
        affine = RandomAffine(
            degrees=config.rotation_deg,
            scale=(1 - config.scale, 1 + config.scale),
            translate=(config.translate, config.translate),
            interpolation=v2.InterpolationMode.BILINEAR,
        )
        steps.append(v2.RandomApply([affine], config.affine))
    module: nn.Module = v2.Compose([*steps, RandomTone(config)])
    return module


class RandomAffine(v2.RandomAffine):  # type: ignore[misc]
    """Rotation, zoom and shift.

    Masks get `UNLABELLED` from outside. Videos repeat their border, since a black one would be their strongest edge.
    Torchvision moves the other streams.
    """

    def transform(self, inpt: Any, params: dict[str, Any]) -> Any:
        """Return one of the inputs, changed as drawn."""
        if not isinstance(inpt, tv_tensors.Video | tv_tensors.Mask):
            return super().transform(inpt, params)
        pixels, matrix = inpt.as_subclass(Tensor).contiguous().numpy(), _compute_matrix(inpt.shape[-2:], params)
        if isinstance(inpt, tv_tensors.Mask):
            if (pixels == UNLABELLED).all():
                return inpt
            return tv_tensors.Mask(torch.from_numpy(_move(pixels, matrix, cv2.INTER_NEAREST, cv2.BORDER_CONSTANT)))
        is_grey = all((frame[1:] == frame[0]).all() for frame in pixels)
        moved = _move(pixels[:, :1] if is_grey else pixels, matrix, cv2.INTER_LINEAR, cv2.BORDER_REPLICATE)
        return tv_tensors.Video(torch.from_numpy(moved.repeat(pixels.shape[1], axis=1) if is_grey else moved))


def _compute_matrix(size: tuple[int, int], params: dict[str, Any]) -> Floats:
    """Return the map [2,3] from the pixels of a picture to those of the moved one; angles turn clockwise."""
    centre = ((size[1] - 1) / 2, (size[0] - 1) / 2)
    matrix = np.asarray(cv2.getRotationMatrix2D(centre, -params["angle"], params["scale"]), np.float64)
    matrix[:, 2] += params["translate"]
    return matrix


def _move(pictures: Array, matrix: Floats, interpolation: int, border: int) -> Array:
    """Apply one map to all planes of an array [...,H,W]."""
    planes = pictures.reshape(-1, *pictures.shape[-2:])
    moved, size = np.empty(planes.shape, planes.dtype), planes.shape[:0:-1]
    last = max(0, len(planes) - _PLANES)  # the last group overlaps: a smaller one would be rounded differently
    for first in (*range(0, last, _PLANES), last):
        picture = cv2.merge(list(planes[first : first + _PLANES]))
        picture = cv2.warpAffine(picture, matrix, size, None, interpolation, border, (UNLABELLED,) * _PLANES)
        cv2.split(picture, list(moved[first : first + _PLANES]))
    return moved.reshape(pictures.shape)


class RandomTone(nn.Module):
    """Brightness, contrast and gamma, as one table of 256 values for the whole clip."""

    def __init__(self, config: AugmentConfig) -> None:
        super().__init__()
        self.config = config

    def forward(self, *inputs: Tensor) -> tuple[Tensor, ...]:
        """Return the inputs, with the pictures changed."""
        config, (light, steep, chance, curve) = self.config, torch.rand(4).tolist()
        brightness, contrast = 1 + config.brightness * (2 * light - 1), 1 + config.contrast * (2 * steep - 1)
        gamma = float(np.interp(curve, (0, 1), config.gamma_range)) if chance < config.gamma else 1.0
        return tuple(
            _change_tone(each, brightness, contrast, gamma) if isinstance(each, tv_tensors.Video) else each
            for each in inputs
        )


def _change_tone(video: Tensor, brightness: float, contrast: float, gamma: float) -> Tensor:
    pixels = video.as_subclass(Tensor).contiguous().numpy()
    levels = np.clip(brightness * np.arange(256) / 255, 0, 1)
    mean = levels[pixels[..., ::8, ::8]].mean()
    table = np.rint(255 * np.clip(mean + contrast * (levels - mean), 0, 1) ** gamma).astype(np.uint8)
    changed = np.empty_like(pixels)
    for frame, out in zip(pixels, changed, strict=True):  # one by one, so that OpenCV starts no threads for small ones
        cv2.LUT(frame.reshape(-1, frame.shape[-1]), table, out.reshape(-1, frame.shape[-1]))
    result: Tensor = tv_tensors.Video(torch.from_numpy(changed))
    return result
