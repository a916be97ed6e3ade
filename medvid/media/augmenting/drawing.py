"""Draw the changes that ``augment.…`` asks for: once for a clip, so that its frames stay consistent."""

import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np
from torch import Tensor

from medvid.media.augmenting import anatomy, movements
from medvid.media.augmenting.changes import Change, Random
from medvid.media.augmenting.colours import COLOUR_CHANGES, draw_colour_changes
from medvid.media.augmenting.scanners import SCANNER_CHANGES, Shape
from medvid.media.augmenting.settings import WIDE, AugmentConfig
from medvid_core.box import Box

ORDER: tuple[type[Change], ...] = (
    anatomy.MarkRegion,
    movements.Mirroring,
    movements.Enlargement,
    anatomy.Deformation,
    anatomy.Contraction,
    anatomy.FindSector,
    movements.Warp,
    anatomy.RefillSector,
    anatomy.Effusion,
    *SCANNER_CHANGES,
    *COLOUR_CHANGES,
)
"""The order in which a clip gets its changes, each at most once."""

_FLUID = 0.3
"""The fraction of the movements within a sector that also get an effusion."""


def make_generator(seed: int) -> Random:
    """Return the source of a clip's changes. `RandomChanges.shift` gets other numbers from the same seed."""
    return np.random.default_rng((seed, 1))


def drop_equal_channels(video: Tensor) -> Tensor:
    """Return a video [T,3,H,W] with a single channel if it is grey."""
    is_grey = all((frame[1:] == frame[0]).all() for frame in video.numpy())
    return video[:, :1] if is_grey else video


def draw_changes(
    shape: Shape, list_labels: Callable[[], Sequence[int]], config: AugmentConfig, random: Random
) -> Iterator[Change]:
    """Yield changes of the view, the anatomy, its position, the scanner and the colours.

    Args:
        shape: that of the frames, [T,C,H,W], with C 1 if they are grey.
        list_labels: returns the classes that the masks show. It is called when a change of the anatomy is drawn.
        config: the settings.
        random: the source of all numbers.
    """
    size = shape[-2], shape[-1]
    flips = random.random() < config.horizontal_flip, random.random() < config.vertical_flip
    if any(flips):
        yield movements.Mirroring(*flips)
    if random.random() < config.crop:
        yield movements.Enlargement.of_box(_choose_crop(size, config.crop_side, random), size)
    if random.random() < config.deform:
        if config.contraction:
            yield anatomy.Contraction.draw(list_labels(), config.contraction, random)
        else:
            yield anatomy.Deformation.draw(list_labels(), random)
    if config.moves_clips and random.random() < config.affine:
        yield from _draw_movement(size, list_labels, config, random)
    for kind in SCANNER_CHANGES:
        if random.random() < config.scanner and (change := kind.draw(shape, random)) is not None:
            yield change
    yield from draw_colour_changes(config, shape[0], random)


def _choose_crop(size: tuple[int, int], sides: tuple[float, float], random: Random) -> Box:
    """Return a rectangle with the proportions of the frames, whose side is a fraction of theirs within ``sides``."""
    fraction = random.uniform(*sides)
    height, width = (max(1, round(fraction * side)) for side in size)
    top, left = random.integers((size[0] - height + 1, size[1] - width + 1)).tolist()
    return Box(top, left, height, width)


def _draw_movement(
    size: tuple[int, int], list_labels: Callable[[], Sequence[int]], config: AugmentConfig, random: Random
) -> Iterator[Change]:
    """Rotate, zoom and shift the clip. Some wide movements leave the ultrasound sector in its place."""
    is_wide = random.random() < config.wide
    movement = _draw_affine(config, size, is_wide, random)
    if not (is_wide and random.random() < config.sector):
        # Unless the border is black anyway, a black one would be the strongest edge.
        yield movements.Warp(*movement, repeats_border=not config.sector)
        return
    yield anatomy.FindSector.draw(random)
    yield movements.Warp(*movement, repeats_border=False)
    yield anatomy.RefillSector.draw(size, random)
    if random.random() < _FLUID and list_labels():
        yield anatomy.Effusion.draw(random)


def _draw_affine(config: AugmentConfig, size: tuple[int, int], is_wide: bool, random: Random) -> movements.Movement:
    factor = WIDE if is_wide else 1
    angle = math.radians(factor * config.rotation_deg * random.uniform(-1, 1))
    if is_wide:  # zooming in cuts the structures off, so the range grows more on the other side
        zoom = random.uniform((1 + config.scale) ** -(WIDE + 1), (1 + config.scale) ** (WIDE - 1))
    else:
        zoom = random.uniform(1 - config.scale, 1 + config.scale)
    cos, sin = zoom * math.cos(angle), zoom * math.sin(angle)
    reach = min(1.0, factor * config.translate)
    shift = [round(reach * random.uniform(-1, 1) * side) for side in size[::-1]]  # by whole pixels, it blurs nothing
    return movements.Movement(np.array([[cos, -sin], [sin, cos]]), np.array(shift, float))
