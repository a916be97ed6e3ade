"""Changes that imitate other scanners."""

import math
from typing import NamedTuple

import cv2
import numpy as np

from medvid.media.augmenting import on_host
from medvid.media.augmenting.changes import (
    BLACK,
    CLIP_AXES,
    Operations,
    Pixels,
    Random,
    Values,
    draw_grid,
    make_blur_kernel,
)

Shape = tuple[int, ...]
"""The shape of a clip's frames, [T,C,H,W], with C 1 or 3."""

_SIGMAS = (0.003, 0.01)
"""The range of a smoothing's standard deviation, as fractions of the longer side."""


class Clutter(NamedTuple):
    """A haze that stands still, a shadow, and grain that differs from frame to frame."""

    haze: Values
    haze_grid: Values
    shadow: Values
    shadow_grid: Values
    grain_field: Values
    grain: Values

    @staticmethod
    def draw(shape: Shape, random: Random) -> Clutter:
        """Draw the change. The grain is enlarged at once, because the size of its grid varies."""
        frames, _, height, width = shape
        haze = random.uniform(0, 0.4), draw_grid(6, random)
        shadow = random.uniform(0, 0.8), draw_grid(5, random)
        grain_grids = draw_grid(round(max(height, width) * random.uniform(0.4, 1)), random, frames)
        return Clutter(*haze, *shadow, on_host.enlarge(grain_grids[:, None], (height, width)), random.uniform(0, 0.2))

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""
        frames = pixels.frames
        is_lit = ops.xp.amax(frames, axis=(1, 2), keepdims=True) > BLACK
        haze = self.haze * _estimate_mean(frames, ops) * ops.enlarge(self.haze_grid, pixels.size).clip(0) * is_lit
        light = 1 - self.shadow * (ops.enlarge(self.shadow_grid, pixels.size) - 0.5).clip(0, 1)
        return pixels._replace(frames=ops.to_bytes((frames * light + haze) * (1 + self.grain * self.grain_field)))


class Smoothing(NamedTuple):
    """Smooths the frames, as speckle reduction and low resolution do. An ``amount`` of -1 sharpens them."""

    kernel: Values
    amount: Values

    @staticmethod
    def draw(shape: Shape, random: Random) -> Smoothing:
        """Draw the change."""
        side = max(shape[-2:])
        kernel = make_blur_kernel(random.uniform(*_SIGMAS) * side, _SIGMAS[1] * side)
        return Smoothing(kernel, amount=(1.0, 1.0, -1.0)[random.integers(3)])

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""
        frames = pixels.frames
        smooth = ops.to_float(ops.blur(frames, self.kernel))
        return pixels._replace(frames=ops.to_bytes(frames + self.amount * (smooth - frames)))


class Gain(NamedTuple):
    """Changes the gain, unevenly over the picture, and the curve of grey values, which may cut off the darkest ones."""

    log_gain: Values
    grid: Values
    floor: Values
    gamma: Values

    @staticmethod
    def draw(shape: Shape, random: Random) -> Gain:
        """Draw the change."""
        return Gain(
            log_gain=random.uniform(-0.4, 0.3),
            grid=draw_grid(3, random),
            floor=max(0.0, random.uniform(-0.6, 0.6)),
            gamma=math.exp(random.uniform(-0.5, 0.6)),
        )

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""
        frames = pixels.frames
        gain = ops.xp.exp(self.log_gain + 0.25 * ops.enlarge(self.grid, pixels.size))
        floor = self.floor * _estimate_mean(frames, ops)
        levels = ((ops.count_to(256, frames) - floor) / (255 - floor)).clip(0, 1)
        return pixels._replace(frames=ops.to_bytes(ops.look_up(frames, 255 * levels**self.gamma) * gain))


class Tint(NamedTuple):
    """Changes the white balance and the saturation of frames in colour."""

    balance: Values
    saturation: Values

    @staticmethod
    def draw(shape: Shape, random: Random) -> Tint | None:
        """Draw the change. Grey frames stay grey."""
        if shape[1] == 1:
            return None
        return Tint(balance=np.exp(random.uniform(-0.15, 0.15, (3, 1, 1))), saturation=random.uniform(0.7, 1.3))

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""
        frames = ops.to_float(pixels.frames)
        grey = frames.mean(axis=2, keepdims=True)
        return pixels._replace(frames=ops.to_bytes((grey + self.saturation * (frames - grey)) * self.balance))


class Marks(NamedTuple):
    """Up to two thin marks over the picture, such as scanners draw for cursors, traces and labels."""

    ink: Values
    opacity: Values

    @staticmethod
    def draw(shape: Shape, random: Random) -> Marks | None:
        """Draw the change; None for no marks."""
        height, width = (2 * side for side in shape[-2:])  # screens are finer than clips
        ink = np.zeros((height, width), np.uint8)
        count = random.integers(3)
        for _ in range(count):
            corners = (random.random((random.integers(2, 4), 2)) * (width, height)).astype(np.int32)
            if random.random() < 0.6:
                cv2.polylines(ink, [corners], False, (255,), 1, cv2.LINE_AA)
            else:
                text, scale = "".join(map(chr, random.integers(43, 123, 8))), width * random.uniform(0.001, 0.002)
                cv2.putText(ink, text, (corners[0] * 3 // 4).tolist(), cv2.FONT_HERSHEY_SIMPLEX, scale, (255,))
        opacity = random.uniform(0.5, 1)
        return Marks(cv2.resize(ink, None, fx=0.5, fy=0.5, interpolation=cv2.INTER_AREA), opacity) if count else None

    def apply(self, pixels: Pixels, ops: Operations) -> Pixels:
        """Return the changed clips."""
        cover = self.ink * (self.opacity / 255)
        return pixels._replace(frames=ops.to_bytes(pixels.frames + cover * (255 - pixels.frames)))


SCANNER_CHANGES = (Clutter, Smoothing, Gain, Tint, Marks)


def _estimate_mean(frames: Values, ops: Operations) -> Values:
    return ops.to_float(frames[..., ::4, ::4]).mean(axis=CLIP_AXES, keepdims=True)
