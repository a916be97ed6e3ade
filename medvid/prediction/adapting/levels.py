"""Which values of a video become black and white, whatever its number type and its extreme values."""

import functools
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from medvid.media.files import FileVersion
from medvid.media.recorded import has_deep_values, read_values
from medvid_core.arrays import Array, Floats
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import image_size, read_images

_RARE, _FENCE = 0.005, 0.25
"""The share of the values at each end that may be outliers, and how far beyond the others they lie, in their range."""

_SPECK = 9
"""Up to this many outliers in a frame, on average, have no effect on the scale."""

_MOST_FRAMES, _MOST_PIXELS = 64, 2**22
"""A longer or larger video is measured on evenly spread frames."""


class Levels(NamedTuple):
    """The values of one video.

    Attributes:
        low: the lower end of their range, without outliers.
        high: its upper end.
        white: if they are bytes that were saved as another type, the value that stands for 255; else 0.
    """

    low: float
    high: float
    white: float


@dataclass(frozen=True)
class Scaling:
    """How one video becomes bytes. It is the ``options`` of a source that `read_scaled` reads.

    Attributes:
        source: the video as it is stored.
        frames: its length.
        is_deep: whether its own values are read, and not the bytes that its reader makes of them.
        stretches: whether its values are spread from black to white even if they are bytes.
        known: its levels, if they are measured already. Those of files are measured when they are first read.
    """

    source: Source
    frames: int
    is_deep: bool
    stretches: bool = False
    known: Levels | None = None

    def read_values(self, frames: Sequence[int]) -> Floats:
        """Return some frames before they are scaled, [T,H,W,C]."""
        return read_values(self.source, frames) if self.is_deep else read_images(self.source, frames).astype(float)

    def choose_frames(self) -> list[int]:
        """Return the frames on which the levels are measured."""
        count = np.clip(_MOST_PIXELS // math.prod(image_size(self.source)), 3, _MOST_FRAMES)
        return sorted(set(np.linspace(0, self.frames - 1, count).round().astype(int).tolist()))

    def measure(self) -> Levels:
        """Return the levels. DataError: the video cannot be read."""
        frames = self.choose_frames()
        values = self.read_values(frames)
        is_grey = np.array_equal(values[..., 0], values[..., -1], equal_nan=True)
        values = values[..., 0] if is_grey else values
        values = values[np.isfinite(values)]
        if self.is_deep and (not values.size or values.min() == values.max()):
            read_images(self.source, [0])  # the reader refuses a blank file, but not a blank slice of a stack
            return Levels(0.0, 0.0, 255.0)
        levels = measure_levels(values, len(frames))
        return levels if self.is_deep else levels._replace(white=255.0)

    def find_limits(self) -> tuple[float, float]:
        """Return the values that become black and white."""
        low, high, white = self.known or _recall_levels(self)
        if white and (not self.stretches or high - low < white / 32):  # a black video must not be turned into noise
            return 0.0, white
        return (low if self.stretches or not 0 < low < high / 2 else 0.0), high  # as in bytes, 0 is black


def measure_levels(values: Floats, frames: int = 1) -> Levels:
    """Return the levels of the finite values of some frames. Without outliers, these are the smallest and largest."""
    low, high = np.quantile(values, (_RARE, 1 - _RARE), method="nearest")
    margin = (_FENCE + 1e-4) * (high - low) or math.inf  # no whole number lies on a fence, where rounding would decide
    fences = float(low - margin), float(high + margin)
    below, above = values < fences[0], values > fences[1]
    values = values[~below & ~above]
    low, high = float(values.min()), float(values.max())
    white = 1.0 if high <= 1.001 else 255.0 if high <= 255.1 else 65535.0
    as_bytes = values[:: 1 + len(values) // 10_000] * (255 / white)
    are_bytes = low > -0.001 * white and np.allclose(as_bytes, np.rint(as_bytes).clip(0, 255), atol=0.1)
    # Many outliers may be a small lesion. The scale then reaches to the fence, so that they stand out from the rest.
    low = fences[0] if below.sum() > _SPECK * frames else low
    high = fences[1] if above.sum() > _SPECK * frames else high
    return Levels(low, high, white if are_bytes and as_bytes.max() > 0.5 else 0.0)


def _recall_levels(scaling: Scaling) -> Levels:
    paths = scaling.source.paths
    files = FileVersion.of_frames(paths, scaling.frames, scaling.choose_frames() if len(paths) > 1 else [0])
    with suppress(TypeError):  # a plugin's options may not be hashable
        return _measure_once(scaling, files)
    return scaling.measure()


@functools.lru_cache(maxsize=32768)
def _measure_once(scaling: Scaling, files: tuple[FileVersion, ...]) -> Levels:
    return scaling.measure()


def scale_video(video: Case, stretches: bool) -> Case:
    """Return a video with robustly scaled values; see `Scaling.stretches`. DataError: it cannot be read."""
    source, is_deep = video.streams["video"], has_deep_values(video, ignore_windows=stretches)
    if not is_deep and not stretches:
        return video
    scaling = Scaling(source, video.frames, is_deep, stretches)
    scaling = scaling if source.paths else replace(scaling, known=scaling.measure())
    scaled = replace(source, reader=f"{__name__}:read_scaled", options=scaling)
    return replace(video, streams={**video.streams, "video": scaled})


def read_scaled(source: Source, frames: Sequence[int]) -> Array:
    """Read a source from `scale_video`. What is not a finite number becomes black."""
    scaling: Scaling = replace(source.options, source=replace(source.options.source, as_recorded=source.as_recorded))
    black, white = scaling.find_limits()
    shares = np.nan_to_num((scaling.read_values(frames) - black) / (white - black), posinf=0)
    images: Array = (255 * shares + 0.501).clip(0, 255).astype(np.uint8)  # halves round up in every number type
    return images[..., 0] if images.shape[-1] == 1 else images
