"""Intensity augmentations that imitate other scanners: clutter, smoothing, gain, tint and overlays.

Each class holds the parameters of one augmentation, and follows the protocol `changes.ClipAugmentation`.
"""

import math
from typing import NamedTuple

import cv2
import numpy as np

from medvid.media.augmenting import on_host
from medvid.media.augmenting.changes import (
    CLIP_AXES,
    MAX_BLACK_LEVEL,
    ImageOperations,
    Pixels,
    Random,
    Values,
    make_blur_kernel,
    sample_grid,
)
from medvid_core.arrays import Array

Shape = tuple[int, ...]
"""The shape of a clip's frames, [T,C,H,W], with C 1 or 3."""

_SIGMA_RANGE = (0.003, 0.01)
"""The range of a smoothing's standard deviation, as fractions of the longer side."""

_LINE_PROBABILITY = 0.6
"""The probability that an overlay is a line rather than text."""


class Clutter(NamedTuple):
    """Ultrasound artefacts: static haze, an acoustic shadow, and multiplicative grain that differs between frames.

    ``haze``, ``shadow`` and ``grain`` are strengths. The grids are coarse random fields that set their spatial pattern.
    """

    haze: Values
    haze_grid: Values
    shadow: Values
    shadow_grid: Values
    grain_field: Values
    grain: Values

    @staticmethod
    def sample(shape: Shape, random: Random) -> Clutter:
        """Sample the parameters. The grain is upsampled here: its grid varies in size, and so cannot be stacked."""
        num_frames, _, height, width = shape
        haze = random.uniform(0, 0.4)
        haze_grid = sample_grid(6, random)
        shadow = random.uniform(0, 0.8)
        shadow_grid = sample_grid(5, random)
        grain_cells = round(max(height, width) * random.uniform(0.4, 1))
        grain_grids = sample_grid(grain_cells, random, num_frames)
        grain_field = on_host.enlarge(grain_grids[:, None], (height, width))
        return Clutter(haze, haze_grid, shadow, shadow_grid, grain_field, grain=random.uniform(0, 0.2))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        frames = pixels.frames
        is_foreground = ops.xp.amax(frames, axis=(1, 2), keepdims=True) > MAX_BLACK_LEVEL
        haze_pattern = ops.enlarge(self.haze_grid, pixels.size).clip(0)
        haze = self.haze * _estimate_mean(frames, ops) * haze_pattern * is_foreground
        shadow_pattern = (ops.enlarge(self.shadow_grid, pixels.size) - 0.5).clip(0, 1)
        transmission = 1 - self.shadow * shadow_pattern
        grain_factor = 1 + self.grain * self.grain_field
        return pixels._replace(frames=ops.to_bytes((frames * transmission + haze) * grain_factor))


class Smoothing(NamedTuple):
    """Smooths the frames, as speckle reduction and low resolution do. An ``amount`` of -1 sharpens them."""

    kernel: Values
    amount: Values

    @staticmethod
    def sample(shape: Shape, random: Random) -> Smoothing:
        """Sample the parameters."""
        side = max(shape[-2:])
        kernel = make_blur_kernel(random.uniform(*_SIGMA_RANGE) * side, _SIGMA_RANGE[1] * side)
        return Smoothing(kernel, amount=(1.0, 1.0, -1.0)[random.integers(3)])  # a third of the clips are sharpened

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        frames = pixels.frames
        smooth = ops.to_float(ops.blur(frames, self.kernel))
        return pixels._replace(frames=ops.to_bytes(frames + self.amount * (smooth - frames)))


class GainChange(NamedTuple):
    """A spatially varying gain, and a grey-level curve with a ``gamma`` and a ``floor`` below which pixels go black."""

    log_gain: Values
    grid: Values
    floor: Values
    gamma: Values

    @staticmethod
    def sample(shape: Shape, random: Random) -> GainChange:
        """Sample the parameters."""
        return GainChange(
            log_gain=random.uniform(-0.4, 0.3),
            grid=sample_grid(3, random),
            floor=max(0.0, random.uniform(-0.6, 0.6)),
            gamma=math.exp(random.uniform(-0.5, 0.6)),
        )

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        frames = pixels.frames
        gain = ops.xp.exp(self.log_gain + 0.25 * ops.enlarge(self.grid, pixels.size))
        floor = self.floor * _estimate_mean(frames, ops)  # ``self.floor`` is a fraction of the clip's mean intensity
        levels = ((ops.arange(256, frames) - floor) / (255 - floor)).clip(0, 1)
        return pixels._replace(frames=ops.to_bytes(ops.look_up(frames, 255 * levels**self.gamma) * gain))


class Tint(NamedTuple):
    """Changes the white balance and the saturation of frames in colour."""

    balance: Values
    saturation: Values

    @staticmethod
    def sample(shape: Shape, random: Random) -> Tint | None:
        """Sample the parameters; None for grey frames, which stay grey."""
        if shape[1] == 1:
            return None
        return Tint(balance=np.exp(random.uniform(-0.15, 0.15, (3, 1, 1))), saturation=random.uniform(0.7, 1.3))

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        frames = ops.to_float(pixels.frames)
        grey = frames.mean(axis=2, keepdims=True)
        return pixels._replace(frames=ops.to_bytes((grey + self.saturation * (frames - grey)) * self.balance))


class Overlays(NamedTuple):
    """Up to two thin white overlays, like a scanner's cursors, traces and labels. ``ink`` is their image, [H,W]."""

    ink: Values
    opacity: Values

    @staticmethod
    def sample(shape: Shape, random: Random) -> Overlays | None:
        """Sample the marks; None if there are none."""
        height, width = (2 * side for side in shape[-2:])  # render at twice the size: screens are finer than clips
        ink = np.zeros((height, width), np.uint8)
        num_marks = random.integers(3)
        for _ in range(num_marks):
            _draw_random_mark(ink, random)
        opacity = random.uniform(0.5, 1)
        if not num_marks:
            return None
        return Overlays(cv2.resize(ink, None, fx=0.5, fy=0.5, interpolation=cv2.INTER_AREA), opacity)

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the changed clips."""
        alpha = self.ink * (self.opacity / 255)
        return pixels._replace(frames=ops.to_bytes(pixels.frames + alpha * (255 - pixels.frames)))


SCANNER_CHANGES = (Clutter, Smoothing, GainChange, Tint, Overlays)


def _draw_random_mark(ink: Array, random: Random) -> None:
    """Draw a line of one or two segments, or else a short text, into a uint8 image [H,W]."""
    height, width = ink.shape
    num_corners = random.integers(2, 4)
    corners = (random.random((num_corners, 2)) * (width, height)).astype(np.int32)
    if random.random() < _LINE_PROBABILITY:
        cv2.polylines(ink, [corners], isClosed=False, color=(255,), thickness=1, lineType=cv2.LINE_AA)
        return
    text = "".join(map(chr, random.integers(ord("+"), ord("z") + 1, size=8)))
    font_scale = width * random.uniform(0.001, 0.002)
    origin = (corners[0] * 3 // 4).tolist()
    cv2.putText(ink, text, origin, cv2.FONT_HERSHEY_SIMPLEX, font_scale, color=(255,))


def _estimate_mean(frames: Values, ops: ImageOperations) -> Values:
    """Return the mean intensity of each clip, from every fourth row and column."""
    return ops.to_float(frames[..., ::4, ::4]).mean(axis=CLIP_AXES, keepdims=True)
