"""Photometric augmentations: brightness, contrast, gamma, saturation, sharpness, blur and Gaussian noise."""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.media.augmenting.changes import (
    CLIP_AXES,
    ClipAugmentation,
    ImageOperations,
    Pixels,
    Random,
    Values,
    make_blur_kernel,
)
from medvid.media.augmenting.settings import AugmentConfig
from medvid_core.data.transforms import LUMA

_SMOOTHING = np.array([[1, 1, 1], [1, 5, 1], [1, 1, 1]]) / 13
"""The filter that a sharpness of 0 applies, as in Pillow."""

_IDENTITY = np.pad([[1.0]], 1)


def sample_colour_changes(config: AugmentConfig, num_frames: int, random: Random) -> Iterator[ClipAugmentation]:
    """Sample the photometric augmentations of a clip. A factor of 1 changes nothing."""
    ranges = np.array([config.brightness, config.contrast, config.saturation, config.sharpness])
    # Each factor is uniform from 1 - range (but at least 0) to 1 + range.
    lowest = np.maximum(0, 1 - ranges)
    num_draws = num_frames if config.colour_per_frame else 1
    factors = lowest + (1 + ranges - lowest) * random.random((num_draws, len(ranges)))
    brightness, contrast, saturation, sharpness = factors.T.reshape(4, -1, 1, 1, 1)
    gamma = random.uniform(*config.gamma_range) if random.random() < config.gamma else 1.0
    if config.brightness or config.contrast or gamma != 1:
        yield Tone(brightness, contrast, gamma)
    if config.saturation:
        yield Saturation.from_factors(saturation)
    if config.sharpness:
        yield Sharpness.from_factors(sharpness)
    if random.random() < config.blur:
        yield Blur(make_blur_kernel(random.uniform(*config.blur_sigma), config.blur_sigma[1]))


class Tone(NamedTuple):
    """Factors on brightness and contrast, for the clip or each frame [1 or T,1,1,1], and the exponent of the levels."""

    brightness: Values
    contrast: Values
    gamma: Values

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips. The contrast changes around the mean of the frames that share a factor."""
        frames = pixels.frames
        # All three changes are combined into one lookup table of the 256 levels. The mean is taken from a subsample.
        scale = self.brightness / 255
        axes = CLIP_AXES if self.brightness.shape[1] == 1 else CLIP_AXES[1:]
        mean = (scale * frames[..., ::8, ::8]).clip(0, 1).mean(axis=axes, keepdims=True)
        levels = (scale * ops.arange(256, frames)).clip(0, 1)
        tables = ops.to_bytes(255 * (mean + self.contrast * (levels - mean)).clip(0, 1) ** self.gamma)
        return pixels._replace(frames=ops.look_up(frames, tables))


class Saturation(NamedTuple):
    """Mixes red, green and blue by a matrix for the clip or each frame, [1 or T,1,3,3]."""

    matrices: Values

    @staticmethod
    def from_factors(factors: Values) -> Saturation:
        """Return the change for factors [1 or T,1,1,1], of which 0 turns a frame grey."""
        return Saturation(factors * np.eye(3) + (1 - factors) * np.array(LUMA))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        is_grey = pixels.frames.shape[2] == 1
        return pixels if is_grey else pixels._replace(frames=ops.mix_channels(pixels.frames, self.matrices))


class Sharpness(NamedTuple):
    """Filters with a kernel for the clip or each frame, [1 or T,1,3,3]."""

    kernels: Values

    @staticmethod
    def from_factors(factors: Values) -> Sharpness:
        """Return the change for factors [1 or T,1,1,1], of which 0 smooths a frame."""
        return Sharpness(factors * _IDENTITY + (1 - factors) * _SMOOTHING)

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        return pixels._replace(frames=ops.convolve(pixels.frames, self.kernels))


class Blur(NamedTuple):
    """A Gaussian blur."""

    kernel: Values

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        return pixels._replace(frames=ops.blur(pixels.frames, self.kernel))


COLOUR_CHANGES = (Tone, Saturation, Sharpness, Blur)


def add_noise(images: Tensor, deviation: float, generator: torch.Generator) -> Tensor:
    """Return uint8 images with Gaussian noise, as floats from 0 to 1."""
    noise = torch.empty(images.shape).normal_(std=deviation, generator=generator)
    return noise.add_(images, alpha=1 / 255).clamp_(0, 1)
