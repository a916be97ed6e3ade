"""Sample the augmentations that ``augment.…`` configures. They are sampled once per clip, for all of its frames."""

import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np
from torch import Tensor

from medvid.media.augmenting import anatomy, movements, sectors
from medvid.media.augmenting.changes import ClipAugmentation, Random
from medvid.media.augmenting.colours import COLOUR_CHANGES, sample_colour_changes
from medvid.media.augmenting.scanners import SCANNER_CHANGES, Shape
from medvid.media.augmenting.settings import WIDE_RANGE_FACTOR, AugmentConfig
from medvid_core.box import Box

ORDER: tuple[type[ClipAugmentation], ...] = (
    sectors.MarkRegion,
    movements.Mirroring,
    movements.ResizedCrop,
    anatomy.Deformation,
    anatomy.Contraction,
    sectors.FindSector,
    movements.AffineWarp,
    sectors.RefillSector,
    anatomy.Effusion,
    *SCANNER_CHANGES,
    *COLOUR_CHANGES,
)
"""The order in which augmentations are applied to a clip, each at most once."""

_EFFUSION_PROBABILITY = 0.3
"""The probability that a clip whose anatomy is moved within its sector also gets an effusion."""


def make_generator(seed: int) -> Random:
    """Return the generator of a clip's augmentations. Its stream differs from that of `RandomAugmentation.shift`."""
    return np.random.default_rng((seed, 1))


def drop_equal_channels(video: Tensor) -> Tensor:
    """Return a video [T,3,H,W] with a single channel if it is grey."""
    is_grey = all((frame[1:] == frame[0]).all() for frame in video.numpy())
    return video[:, :1] if is_grey else video


def sample_changes(
    shape: Shape, list_labels: Callable[[], Sequence[int]], config: AugmentConfig, random: Random
) -> Iterator[ClipAugmentation]:
    """Yield a clip's augmentations: flips and crop, deformation, affine movement, scanner artefacts, and colour.

    Args:
        shape: the shape of the frames, [T,C,H,W], with C = 1 if they are grey.
        list_labels: returns the classes in the masks. It is called only if an anatomical augmentation is sampled.
        config: the settings.
        random: the random number generator.
    """
    size = shape[-2], shape[-1]
    flips = random.random() < config.horizontal_flip, random.random() < config.vertical_flip
    if any(flips):
        yield movements.Mirroring(*flips)
    if random.random() < config.crop:
        yield movements.ResizedCrop.from_box(_sample_crop(size, config.crop_side, random), size)
    if random.random() < config.deform:
        if config.contraction:
            yield anatomy.Contraction.sample(list_labels(), config.contraction, random)
        else:
            yield anatomy.Deformation.sample(list_labels(), random)
    if config.moves_clips and random.random() < config.affine:
        yield from _sample_movement(size, list_labels, config, random)
    for change_class in SCANNER_CHANGES:
        if random.random() < config.scanner:
            change = change_class.sample(shape, random)
            if change is not None:
                yield change
    yield from sample_colour_changes(config, shape[0], random)


def _sample_crop(size: tuple[int, int], sides: tuple[float, float], random: Random) -> Box:
    """Return a rectangle with the proportions of the frames, whose side is a fraction of theirs within ``sides``."""
    fraction = random.uniform(*sides)
    height, width = (max(1, round(fraction * side)) for side in size)
    top, left = random.integers((size[0] - height + 1, size[1] - width + 1)).tolist()
    return Box(top, left, height, width)


def _sample_movement(
    size: tuple[int, int], list_labels: Callable[[], Sequence[int]], config: AugmentConfig, random: Random
) -> Iterator[ClipAugmentation]:
    """Yield a rotation, zoom and shift. A "wide" one has larger ranges, and may move the anatomy in a fixed sector."""
    is_wide = random.random() < config.wide
    movement = _sample_affine(config, size, is_wide, random)
    keeps_sector_fixed = is_wide and random.random() < config.sector
    if not keeps_sector_fixed:
        # ``augment.sector`` implies ultrasound, whose frames are black at the edge. In other videos a black border
        # would be the strongest edge in the image, so their border pixels are repeated instead.
        yield movements.AffineWarp(*movement, repeats_border=not config.sector)
        return
    yield sectors.FindSector.sample(random)
    yield movements.AffineWarp(*movement, repeats_border=False)
    yield sectors.RefillSector.sample(size, random)
    if random.random() < _EFFUSION_PROBABILITY and list_labels():
        yield anatomy.Effusion.sample(random)


def _sample_affine(config: AugmentConfig, size: tuple[int, int], is_wide: bool, random: Random) -> movements.AffineMap:
    factor = WIDE_RANGE_FACTOR if is_wide else 1
    angle = math.radians(factor * config.rotation_deg * random.uniform(-1, 1))
    if is_wide:  # zooming in cuts the structures off, so the range grows more on the other side
        min_zoom = (1 + config.scale) ** -(WIDE_RANGE_FACTOR + 1)
        max_zoom = (1 + config.scale) ** (WIDE_RANGE_FACTOR - 1)
        zoom = random.uniform(min_zoom, max_zoom)
    else:
        zoom = random.uniform(1 - config.scale, 1 + config.scale)
    cos = zoom * math.cos(angle)
    sin = zoom * math.sin(angle)
    max_shift = min(1.0, factor * config.translate)
    # Shifts are whole pixels, which need no interpolation.
    shift = [round(max_shift * random.uniform(-1, 1) * side) for side in size[::-1]]
    return movements.AffineMap(np.array([[cos, -sin], [sin, cos]]), np.array(shift, float))
