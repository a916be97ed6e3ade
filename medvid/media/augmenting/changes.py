"""The interfaces shared by all augmentations: `ClipAugmentation`, the `Pixels` that it transforms, and its
`ImageOperations`.

Each augmentation is written once against `ImageOperations`, and so runs both on NumPy arrays and on PyTorch tensors.

An augmentation has two steps. Its random parameters are sampled on the CPU, as a named tuple. Its ``apply`` method, the
"formula", then transforms the pixels: one clip at a time with ``on_host.py``, or many at once with ``on_device.py``.

The axes are N clips, T frames, C channels, height H and width W. A "plane" is one image [H,W] of such an array, and a
pixel is "lit" if it is brighter than `MAX_BLACK_LEVEL`.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

import numpy as np

from medvid_core.arrays import Array

Random = np.random.Generator

Values = Any
"""A NumPy array or a tensor. Within a formula, each has five axes that broadcast to [N,T,C,H,W]."""

CLIP_AXES = (1, 2, 3, 4)
"""The axes of one clip."""

MAX_BLACK_LEVEL = 4
"""Pixels up to this value count as the empty screen around the image, which no scanner setting changes."""


class Pixels(NamedTuple):
    """The pixels of N clips, as uint8.

    Attributes:
        frames: [N,T,C,H,W], with C 1 or 3.
        masks: [N,T,1,H,W].
        sector: 1 in the imaged area before the clip was moved, [N,1,1,H,W]; see `sectors.FindSector`.
        region: on a GPU, 1 where the imaged area may lie, [N,1,1,H,W]; see `sectors.MarkRegion`.
    """

    frames: Values
    masks: Values = None
    sector: Values = None
    region: Values = None

    @property
    def size(self) -> tuple[int, int]:
        """The height and width of the frames."""
        return self.frames.shape[-2], self.frames.shape[-1]


class ImageOperations(Protocol):
    """The image operations of the formulas; ``on_host.py`` documents them. ``xp`` is ``numpy`` or ``torch``."""

    xp: Any

    def to_float(self, values: Values) -> Values: ...  # noqa: D102
    def to_bytes(self, values: Values) -> Values: ...  # noqa: D102
    def arange(self, end: int, like: Values) -> Values: ...  # noqa: D102
    def enlarge(self, grids: Values, size: tuple[int, int]) -> Values: ...  # noqa: D102
    def look_up(self, frames: Values, tables: Values) -> Values: ...  # noqa: D102
    def mix_channels(self, frames: Values, matrices: Values) -> Values: ...  # noqa: D102
    def convolve(self, frames: Values, kernels: Values) -> Values: ...  # noqa: D102
    def blur(self, planes: Values, kernels: Values) -> Values: ...  # noqa: D102
    def make_gaussian(self, sigma: float, radius: int, like: Values) -> Values: ...  # noqa: D102
    def erode(self, planes: Values) -> Values: ...  # noqa: D102
    def measure_distance(self, is_outside: Values) -> Values: ...  # noqa: D102
    def find_lit_pixels(self, pixels: Pixels) -> Values: ...  # noqa: D102
    def squeeze_columns(self, planes: Values, factors: Values) -> Values: ...  # noqa: D102
    def remap(self, pixels: Pixels, rows: Values, columns: Values) -> Pixels: ...  # noqa: D102


class ClipAugmentation(Protocol):
    """One augmentation: a named tuple of the parameters that were sampled for one clip.

    Their shapes depend only on the settings, so that those of several clips can be stacked. `apply` is called on the
    stacked form, in which each parameter has a leading axis for the N clips, followed by the shape `pad_shape`.
    """

    def __iter__(self) -> Iterator[Any]:
        """Yield the parameters."""

    def apply(self, pixels: Pixels, ops: ImageOperations) -> Pixels:
        """Return the augmented clips, without modifying the given arrays."""


def pad_shape(parameter: Array | float) -> tuple[int, ...]:
    """Return the shape of a parameter with as many leading axes of length 1 as make it broadcast to [T,C,H,W]."""
    return (1, 1, 1, 1, *np.shape(parameter))[-4:]


def choose_dtype(parameter: Array | float) -> type[np.uint8 | np.float32]:
    """Return the type in which a formula gets a parameter."""
    return np.uint8 if getattr(parameter, "dtype", None) == np.uint8 else np.float32


def sample_grid(side: int, random: Random, num_grids: int = 1) -> Array:
    """Return ``num_grids`` square grids of standard normal values, to be upsampled into smooth fields.

    Each has ``side`` values per side. The fewer they are, the smoother the field is.
    """
    return random.standard_normal((num_grids, max(1, side), max(1, side)), np.float32)


def make_blur_kernel(sigma: float, largest_sigma: float) -> Array:
    """Return a Gaussian that reaches three standard deviations, padded with zeros to the length of the widest one."""
    radius, largest_radius = (round(6 * value + 1) // 2 for value in (sigma, largest_sigma))
    offsets = np.arange(-largest_radius, largest_radius + 1)
    weights = np.exp(-0.5 * (offsets / sigma) ** 2) * (abs(offsets) <= radius)
    return np.asarray(weights / weights.sum())
