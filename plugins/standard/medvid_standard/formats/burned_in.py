"""Find text that is burned into ultrasound pictures, outside the sector. No OCR is used.

Letters, logos and scales are sharp and stand still; tissue is neither. A pixel is hidden only if it lies near such a
mark *and* outside a generous estimate of the sector, so a mistake in one of the two costs no anatomy.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from PIL import Image, ImageDraw
from scipy import ndimage
from scipy.spatial import ConvexHull

from medvid_core.data import fan
from medvid_core.data.cases import Array
from medvid_core.data.fan import Bools
from medvid_core.data.geometry import Box

_CELLS = 200
"""Most cells along the longer side of the picture in which the sector is found."""

_STILL, _SHARP, _BRIGHT = 8, 32, 60
"""In grey values: most change of a still pixel; least contrast of a mark with its neighbours; least of a letter."""

_MARGIN, _TIP = 0.015, 0.04
"""As shares of the longer side: what is hidden around a mark, and how far thin tissue may stick out of the sector."""

_LEAST = 0.01
"""Smallest share of the picture that a piece of the sector covers."""


@dataclass(frozen=True)
class Marks:
    """What is burned into a clip.

    Attributes:
        hidden: the pixels to black out, [H,W].
        scan: whether anything in the picture looks like ultrasound.
        text_outside: whether some of what is hidden looks like a line of letters.
        text_left: whether such a line stays visible, because it lies over the sector. Never true of still pictures.
    """

    hidden: Bools
    scan: bool
    text_outside: bool
    text_left: bool


def find_marks(images: Array, regions: Sequence[Box] = (), strips: Sequence[Box] = ()) -> Marks:
    """Find the marks in some frames of one clip.

    Args:
        images: uint8 [T,H,W,3], spread over the clip.
        regions: where the header says that the sector is; nothing still beyond them is tissue. Empty if unknown.
        strips: where it says that M-mode or a Doppler spectrum is; these are never hidden.
    """
    grey = np.maximum(np.maximum(images[..., 0], images[..., 1]), images[..., 2])  # blue letters are as bright as white
    size, brightest, darkest = grey.shape[1:], grey.max(0), grey.min(0)
    sector = _sector(grey, _inside(regions, size) if regions else np.ones(size, bool)) | _inside(strips, size)
    contrast = ndimage.morphological_gradient(darkest, size=3 if max(size) < 1000 else 5)
    still = brightest - darkest <= np.maximum(_STILL, contrast // 6)  # JPEG makes strong edges flicker
    marks = still & (contrast > _SHARP) & (darkest > _SHARP) & ~sector
    # whole blocks: blacking out the letters alone would leave them readable on a grey banner
    hidden = ndimage.maximum_filter(marks, 2 * max(4, round(_MARGIN * max(size))) + 1) & ~sector
    letters = still & (darkest > _BRIGHT)
    left = not still.all() and has_line(letters & (contrast > 2 * _BRIGHT) & ~hidden)
    return Marks(hidden, bool(sector.any()), has_line(letters & hidden), left)


def _inside(boxes: Sequence[Box], size: tuple[int, ...]) -> Bools:
    found = np.zeros(size, bool)
    for box in boxes:
        box.cut(found)[:] = True
    return found


def _sector(grey: Array, regions: Bools) -> Bools:
    """Return all that may be tissue in frames [T,H,W]: several sectors too, and a frozen one beside a live one."""
    step = -(-max(grey.shape[1:]) // _CELLS)
    cells, allowed = grey[:, ::step, ::step], regions[::step, ::step]  # no means: they would blur letters into tissue
    size, brightest = cells.shape[1:], cells.max(0)
    lit = (brightest > fan.background_of(cells) + _STILL) & allowed
    change = np.ptp(cells, axis=0)
    moving = _pieces(change > np.maximum(_STILL // 2, ndimage.morphological_gradient(cells.min(0), size=3) // 6))
    tissue = np.zeros(size, bool)
    for piece in (*moving, *(piece for piece in _pieces(lit) if _is_speckled(brightest[piece]))):
        tissue |= piece
    sector = ndimage.binary_dilation(tissue, np.ones((3, 3)), max(1, round(_TIP * max(size))), mask=lit)
    for piece in fan.parts_of(tissue):
        sector |= _hull(piece)  # with its dark chambers and shadows
    sector = ndimage.maximum_filter(sector, 3)
    found: Bools = sector.repeat(step, 0).repeat(step, 1)[: grey.shape[1], : grey.shape[2]]
    return found


def _pieces(found: Bools) -> list[Bools]:
    """Return the large, solid parts of a map."""
    return [part for part in fan.parts_of(fan.solid_part(found, found.shape)) if part.mean() >= _LEAST]


def _is_speckled(values: Array) -> bool:
    """Whether grey values vary as those of tissue do: in a banner or a block of text, two cover most of the area."""
    return bool(np.sort(np.bincount(values // 4))[-2:].sum() < 0.6 * len(values))


def _hull(piece: Bools) -> Bools:
    """Return the convex hull of a part of a map."""
    points = np.argwhere(piece & ~ndimage.binary_erosion(piece))[:, ::-1]
    if not np.ptp(points, axis=0).all():  # a line
        return piece
    canvas = Image.new("1", piece.shape[::-1])
    ImageDraw.Draw(canvas).polygon(points[ConvexHull(points).vertices].ravel().tolist(), fill=1)
    return np.asarray(canvas)


def has_line(letters: Bools) -> bool:
    """Whether a map [H,W] holds three shapes of like height, 6 to 40 pixels, side by side."""
    shapes = ndimage.find_objects(ndimage.label(letters, np.ones((3, 3)))[0])
    boxes = [(y.start, y.stop, x.start, x.stop) for y, x in shapes if 6 <= y.stop - y.start <= 40]
    top, bottom, left, right = np.array(boxes, np.int32).reshape(-1, 4).T[..., None]
    height, gap = bottom - top, left.T - right
    beside = (abs(top - top.T) + abs(bottom - bottom.T) <= height / 5) & (gap >= 0) & (gap <= height)
    return bool((beside.any(0) & beside.any(1)).any())
