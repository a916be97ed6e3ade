"""Heuristics on the pixels of a few sample images, for folders whose file names are ambiguous.

They detect scene cuts, stored optical flow, depth maps and colour Doppler.
"""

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

_NUM_SAMPLES = 5
_THUMBNAIL_SIDE = 32
_CUT_RATIO = 3
"""At a scene cut, the image changes by more than this multiple of the typical change between adjacent frames."""
_CONTINUITY_RATIO = 2
"""There is no cut if distant frames differ by more than this multiple of the change between adjacent frames."""
_MIN_CHANGE = 1.0
"""A smaller mean difference of grey values is noise."""
_GREY_TOLERANCE = 12
"""The largest difference between the channels of a grey pixel after lossy compression."""
_NO_MOTION = range(96, 161)
"""The grey values around 128, which stands for no motion in a stored component of optical flow."""
_TISSUE_RANGE = (16, 232)
"""The grey values between the black of a background and the white of a colour wheel."""
_MIN_TISSUE_FRACTION = 0.1


def find_cuts(segments: Sequence[Sequence[Path]]) -> list[bool | None]:
    """Return whether there is a scene cut between each pair of consecutive segments.

    An entry is None if it is undecidable: the images are unreadable, or adjacent ones are no more alike than distant
    ones.
    """
    cuts: list[bool | None] = []
    for earlier, later in itertools.pairwise(segments):
        try:
            cuts.append(_is_cut(earlier, later))
        except DataError:
            cuts.append(None)
    return cuts


def _is_cut(earlier: Sequence[Path], later: Sequence[Path]) -> bool | None:
    """Return True for a cut between two segments, False if the second continues the first, and None if unclear."""
    before = [_read_thumbnail(path) for path in earlier[-_NUM_SAMPLES:]]
    after = [_read_thumbnail(path) for path in later[:_NUM_SAMPLES]]
    changes = [_measure_change(*pair) for images in (before, after) for pair in itertools.pairwise(images)]
    if not changes:
        return None
    typical_change = max(statistics.median(changes), _MIN_CHANGE)
    boundary_change = _measure_change(before[-1], after[0])
    if boundary_change > _CUT_RATIO * typical_change and boundary_change > max(changes):
        return True
    distant_change = statistics.median(_measure_change(_read_thumbnail(path), after[0]) for path in _sample(earlier))
    is_continuous = distant_change > _CONTINUITY_RATIO * max(boundary_change, typical_change)
    return False if is_continuous else None


def _read_thumbnail(path: Path) -> Array:
    image = Image.fromarray(read_image(str(path))).convert("L")
    return np.asarray(image.resize((_THUMBNAIL_SIDE, _THUMBNAIL_SIDE), Image.Resampling.BOX), np.float32)


def _measure_change(first: Array, second: Array) -> float:
    return float(np.abs(first - second).mean())


def _sample(paths: Sequence[Path]) -> Sequence[Path]:
    return paths[:: 1 + len(paths) // _NUM_SAMPLES]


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
    """Return whether the first image is greyscale, as a stored component of optical flow is."""
    return all(_find_grey_pixels(image).all() for image in _read_samples(paths[:1]))


def are_mid_grey(paths: Sequence[Path]) -> bool:
    """Return whether the images are mostly of the grey that stands for no motion."""
    images = _read_samples(paths)
    return bool(images) and all(int(np.median(image)) in _NO_MOTION for image in images)


def have_high_bit_depth(paths: Sequence[Path]) -> bool:
    """Return whether the images hold measurements of 16 bits or more, and so cannot be frames."""
    with suppress(OSError), Image.open(paths[0]) as image:
        return image.mode.startswith(("I", "F"))
    return False


def are_colour_doppler(paths: Sequence[Path]) -> bool:
    """Whether the images show colour on grey tissue, as Doppler does. Optical flow is all colour, or all grey."""
    has_colour = False
    tissue_fractions = []
    min_tissue_grey, max_tissue_grey = _TISSUE_RANGE
    for image in _read_samples(paths):
        is_grey = _find_grey_pixels(image)
        red = image[..., 0]  # any channel gives the brightness of a grey pixel
        is_tissue = is_grey & (red > min_tissue_grey) & (red < max_tissue_grey)
        has_colour |= not is_grey.all()
        tissue_fractions.append(is_tissue.mean())
    return has_colour and bool(np.median(tissue_fractions) >= _MIN_TISSUE_FRACTION)
