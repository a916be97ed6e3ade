"""Robust intensity scaling to uint8: which values become black and white, whatever the dtype and the outliers.

`scale_video` returns a video whose frames are scaled as they are read. Its range is measured once, on a few frames.
*Deep* values are raw values that are not stored as bytes. `Scaling.stretches` turns on contrast stretching.

    values                              black                         white
    bytes, also in another dtype        0                             the value that stands for 255
    deep                                0 if it is near, else low     high
    any, with ``stretches``             low                           high

``low`` and ``high`` are the extremes without outliers. An outlier lies beyond a *fence*: the central 99 % of the
values, widened on each side by a quarter of their range. Bytes with almost no contrast are never stretched.
A video's *levels* are its `IntensityRange`.
"""

import functools
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from medvid.media.files import FileVersion
from medvid.media.recorded import has_deep_values
from medvid_core.arrays import Array, Floats
from medvid_core.cases import Case, Source
from medvid_core.data.readers import image_size, read_images

_OUTLIER_FRACTION = 0.005
"""The fraction of the values at each end that may be outliers."""

_FENCE_FACTOR = 0.25
"""A value is an outlier if it lies beyond the other values by more than this fraction of their range."""

_MAX_IGNORED_OUTLIERS = 9
"""Up to this many outliers in a frame, on average, have no effect on the scale."""

# A longer or larger video is measured on evenly spaced frames, within these two limits.
_MAX_FRAMES = 64
_MAX_PIXELS = 2**22


class IntensityRange(NamedTuple):
    """The intensity range of one video.

    Attributes:
        low: the lower end of its values, without outliers.
        high: their upper end.
        white: if its values are bytes that were saved as another type, the value that stands for 255; else 0.
    """

    low: float
    high: float
    white: float

    @property
    def are_bytes(self) -> bool:
        """Whether the values are bytes, in whichever type they were saved."""
        return bool(self.white)


@dataclass(frozen=True)
class Scaling:
    """How one video is scaled to uint8. It is the ``options`` of a source that `read_scaled` reads.

    Attributes:
        source: the video as it is stored.
        frames: its length.
        is_deep: whether its raw values of more than 8 bits are read, rather than its reader's conversion to uint8.
        stretches: whether its contrast is stretched from black to white even if its values are bytes.
        known: its levels, if they are measured already. Those of files are measured when they are first read.
    """

    source: Source
    frames: int
    is_deep: bool
    stretches: bool = False
    known: IntensityRange | None = None

    def read_values(self, frames: Sequence[int]) -> Floats:
        """Return some frames before they are scaled, [T,H,W,C]."""
        if not self.is_deep:
            return read_images(self.source, frames).astype(float)
        from medvid.media.recorded import read_values  # the exported script has no such reader

        return read_values(self.source, frames)

    def choose_frames(self) -> list[int]:
        """Return the frames on which the levels are measured."""
        num_frames = np.clip(_MAX_PIXELS // math.prod(image_size(self.source)), 3, _MAX_FRAMES)
        return sorted(set(np.linspace(0, self.frames - 1, num_frames).round().astype(int).tolist()))

    def measure(self) -> IntensityRange:
        """Measure the levels. Raises `DataError` if the video cannot be read."""
        frames = self.choose_frames()
        values = self.read_values(frames)
        is_grey = np.array_equal(values[..., 0], values[..., -1], equal_nan=True)
        values = values[..., 0] if is_grey else values
        values = values[np.isfinite(values)]
        if self.is_deep and (not values.size or values.min() == values.max()):
            read_images(self.source, [0])  # the reader raises for a blank file, but not for a blank slice of a stack
            return IntensityRange(low=0.0, high=0.0, white=255.0)
        levels = measure_intensity_range(values, len(frames))
        return levels if self.is_deep else levels._replace(white=255.0)

    def find_limits(self) -> tuple[float, float]:
        """Return the values that become black and white."""
        levels = self.known or _get_cached_levels(self)
        if levels.are_bytes:
            lacks_contrast = levels.high - levels.low < levels.white / 32  # stretching would turn black into noise
            if not self.stretches or lacks_contrast:
                return 0.0, levels.white
        starts_near_zero = 0 < levels.low < levels.high / 2
        if starts_near_zero and not self.stretches:
            return 0.0, levels.high  # as in bytes, 0 is black
        return levels.low, levels.high


def measure_intensity_range(values: Floats, num_frames: int = 1) -> IntensityRange:
    """Return the levels of the finite values of some frames. Without outliers, these are the smallest and largest."""
    central_low, central_high = np.quantile(values, (_OUTLIER_FRACTION, 1 - _OUTLIER_FRACTION), method="nearest")
    # The 1e-4 keeps integer values off the fences, where rounding would decide on which side they lie.
    margin = (_FENCE_FACTOR + 1e-4) * (central_high - central_low)
    if margin == 0:  # the central values are all equal, so nothing counts as an outlier
        margin = math.inf
    lower_fence = float(central_low - margin)
    upper_fence = float(central_high + margin)
    is_below = values < lower_fence
    is_above = values > upper_fence
    values = values[~is_below & ~is_above]
    low = float(values.min())
    high = float(values.max())

    white = _detect_byte_scale(values, low, high)

    # Many outliers may be a small lesion. The scale then reaches to the fence, so that they stand out from the rest.
    if is_below.sum() > _MAX_IGNORED_OUTLIERS * num_frames:
        low = lower_fence
    if is_above.sum() > _MAX_IGNORED_OUTLIERS * num_frames:
        high = upper_fence
    return IntensityRange(low, high, white)


def _detect_byte_scale(values: Floats, low: float, high: float) -> float:
    """Return the value that stands for 255 (1, 255 or 65,535) if these are bytes saved as another type; else 0."""
    if high <= 1.001:
        white = 1.0
    elif high <= 255.1:
        white = 255.0
    else:
        white = 65535.0
    sample = values[:: 1 + len(values) // 10_000]
    as_bytes = sample * (255 / white)
    is_non_negative = low > -0.001 * white
    are_bytes = is_non_negative and np.allclose(as_bytes, np.rint(as_bytes).clip(0, 255), atol=0.1)
    is_not_all_zero = as_bytes.max() > 0.5
    return white if are_bytes and is_not_all_zero else 0.0


def _get_cached_levels(scaling: Scaling) -> IntensityRange:
    paths = scaling.source.paths
    measured_frames = scaling.choose_frames() if len(paths) > 1 else [0]  # a single file holds all frames
    files = FileVersion.of_frames(paths, scaling.frames, measured_frames)
    with suppress(TypeError):  # a plugin's options may not be hashable
        return _measure_once(scaling, files)
    return scaling.measure()


@functools.lru_cache(maxsize=32768)
def _measure_once(scaling: Scaling, files: tuple[FileVersion, ...]) -> IntensityRange:
    """Measure the levels. ``files`` is only a cache key, so that a changed file is measured again."""
    return scaling.measure()


def scale_video(video: Case, stretch_contrast: bool) -> Case:
    """Return a video with robustly scaled values; see `Scaling.stretches`. Raises `DataError` if it is unreadable."""
    source = video.streams["video"]
    is_deep = has_deep_values(video, ignore_windows=stretch_contrast)
    if not is_deep and not stretch_contrast:
        return video
    scaling = Scaling(source, video.frames, is_deep, stretch_contrast)
    if not source.paths:  # only the levels of files can be cached
        scaling = replace(scaling, known=scaling.measure())
    scaled = replace(source, reader=f"{__name__}:read_scaled", options=scaling)
    return replace(video, streams={**video.streams, "video": scaled})


def read_scaled(source: Source, frames: Sequence[int]) -> Array:
    """Read a source from `scale_video`. What is not a finite number becomes black."""
    scaling: Scaling = source.options
    scaling = replace(scaling, source=replace(scaling.source, as_recorded=source.as_recorded))
    black, white = scaling.find_limits()
    unit_values = np.nan_to_num((scaling.read_values(frames) - black) / (white - black), posinf=0)
    images: Array = (255 * unit_values + 0.501).clip(0, 255).astype(np.uint8)  # halves round up in every number type
    return images[..., 0] if images.shape[-1] == 1 else images
