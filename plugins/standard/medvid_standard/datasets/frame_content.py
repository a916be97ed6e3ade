"""What a few images of a folder show, where their names do not say what they are."""

import itertools
import statistics
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import Image

from medvid.media.frames import read_image
from medvid_core.arrays import Array
from medvid_core.errors import DataError

_SAMPLES = 5
_SIDE = 32
_CUT = 3
"""At a cut, the image changes by more than so many times as much as between other neighbours."""
_LEAST_CHANGE = 1.0
"""A smaller mean difference of grey values is noise."""
_GREY_TOLERANCE = 12
"""The channels of a grey pixel differ by at most so much after compression."""
_NO_MOTION = range(96, 161)
"""The grey values around 128, which stands for no motion in a stored component of optical flow."""
_TISSUE = (16, 232)
"""The grey values between the black of a background and the white of a colour wheel."""
_LEAST_TISSUE_FRACTION = 0.1


def find_cuts(parts: Sequence[Sequence[Path]]) -> list[bool | None]:
    """Return whether there is a cut after each part of a sequence but the last.

    None if the images cannot tell: they are unreadable, or neighbours are no more alike than distant ones.
    """
    cuts: list[bool | None] = []
    for earlier, later in itertools.pairwise(parts):
        try:
            cuts.append(_is_cut(earlier, later))
        except DataError:
            cuts.append(None)
    return cuts


def _is_cut(earlier: Sequence[Path], later: Sequence[Path]) -> bool | None:
    before = [_read_small(path) for path in earlier[-_SAMPLES:]]
    after = [_read_small(path) for path in later[:_SAMPLES]]
    steps = [_measure_change(*pair) for images in (before, after) for pair in itertools.pairwise(images)]
    if not steps:
        return None
    usual = max(statistics.median(steps), _LEAST_CHANGE)
    across = _measure_change(before[-1], after[0])
    if across > _CUT * usual and across > max(steps):
        return True
    distant = statistics.median(_measure_change(_read_small(path), after[0]) for path in _sample(earlier))
    return False if distant > 2 * max(across, usual) else None


def _read_small(path: Path) -> Array:
    image = Image.fromarray(read_image(str(path))).convert("L")
    return np.asarray(image.resize((_SIDE, _SIDE), Image.Resampling.BOX), np.float32)


def _measure_change(first: Array, second: Array) -> float:
    return float(np.abs(first - second).mean())


def _sample(paths: Sequence[Path]) -> Sequence[Path]:
    return paths[:: 1 + len(paths) // _SAMPLES]


def _read_samples(paths: Sequence[Path]) -> list[Array]:
    """Return a few of the images, uint8 [H,W,3], without those that cannot be read."""
    images = []
    for path in _sample(paths):
        with suppress(DataError):
            images.append(read_image(str(path)))
    return images


def _find_grey_pixels(image: Array) -> Array:
    is_grey: Array = np.ptp(image, axis=2) <= _GREY_TOLERANCE
    return is_grey


def are_grey(paths: Sequence[Path]) -> bool:
    """Whether the images have no colour, as one component of optical flow has none."""
    return all(_find_grey_pixels(image).all() for image in _read_samples(paths[:1]))


def are_mid_grey(paths: Sequence[Path]) -> bool:
    """Whether the images are mostly of the grey that stands for no motion."""
    images = _read_samples(paths)
    return bool(images) and all(int(np.median(image)) in _NO_MOTION for image in images)


def are_deep(paths: Sequence[Path]) -> bool:
    """Whether the images hold measurements of 16 bits or more, and so cannot be frames."""
    with suppress(OSError), Image.open(paths[0]) as image:
        return image.mode.startswith(("I", "F"))
    return False


def show_colour_flow(paths: Sequence[Path]) -> bool:
    """Whether the images show colour on grey tissue, as Doppler does. Optical flow is all colour, or all grey."""
    has_colour = False
    tissue_fractions = []
    for image in _read_samples(paths):
        is_grey = _find_grey_pixels(image)
        is_tissue = is_grey & (image[..., 0] > _TISSUE[0]) & (image[..., 0] < _TISSUE[1])
        has_colour |= not is_grey.all()
        tissue_fractions.append(is_tissue.mean())
    return has_colour and bool(np.median(tissue_fractions) >= _LEAST_TISSUE_FRACTION)
