"""Find text that is burned into ultrasound pictures, outside the sector. No OCR is used.

Letters, logos and scales are sharp and stand still; tissue is neither. A pixel is hidden only if it lies near such a
mark *and* outside a generous estimate of the sector, so a mistake in one of the two costs no anatomy.
"""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import cv2
import numpy as np
import scipy
from PIL import Image, ImageDraw

from medvid.media.fan import parts_of, solid_part
from medvid_core.arrays import Array, Bools
from medvid_core.box import Box
from medvid_core.errors import DataError

_CELLS = 200
"""Most cells along the longer side of the picture in which the sector is found."""

_STILL, _SHARP, _BRIGHT = 8, 32, 60
"""In grey values: most change of a still pixel; least contrast of a mark with its neighbours; least of a letter."""

_FLICKER = 6
"""JPEG makes a still edge change by up to its contrast divided by this."""

_MARGIN, _TIP = 0.015, 0.04
"""As shares of the longer side: what is hidden around a mark, and how far thin tissue may stick out of the sector."""

_UPRIGHT = 0.6
"""Around a mark, grey values change along rows by more than this share of their change along columns."""

_BAR, _PANEL = 0.15, 0.3
"""Most that a grey bar, and a banner or side panel, span of the picture in their narrow direction."""

_LEAST = 0.01
"""Smallest share of the picture that a piece of the sector covers."""


@dataclass(frozen=True)
class Marks:
    """What is burned into a clip.

    Attributes:
        packed: the pixels to black out, compressed.
        share: of the picture that they cover, from 0 to 1.
        text_outside: whether some of what is hidden looks like a line of letters.
    """

    UNSAFE: ClassVar[str] = (
        "names in it cannot be blacked out. To use it, check it yourself and save it as PNG, or a cine as a video."
    )

    packed: bytes
    share: float
    text_outside: bool

    @staticmethod
    def find(images: Array, regions: Sequence[Box] = (), strips: Sequence[Box] = ()) -> Marks:
        """Find the marks in some frames of one clip.

        Args:
            images: uint8 [T,H,W,3], spread over the clip.
            regions: where the header says that the sector is. Empty if unknown.
            strips: where it says that M-mode or a Doppler spectrum is; these are never hidden.

        Raises:
            DataError: there are marks, but neither movement nor regions to tell them from tissue.
        """
        grey = np.stack([_brightest_channel(image) for image in images])  # blue letters are as bright as white
        size, brightest, darkest = grey.shape[1:], grey.max(0), grey.min(0)
        contrast = _contrast(darkest, (3, 3) if max(size) < 1000 else (5, 5))
        still = brightest - darkest <= np.maximum(_STILL, contrast // _FLICKER)
        declared = _inside(regions, size) if regions else np.ones(size, bool)
        marks = still & (contrast > _SHARP) & (darkest > _SHARP)
        marks &= _grow(marks & _upright(darkest), (9, 9))  # with the rest of each letter
        sector, moves = _sector(grey, declared)
        sector |= _inside(strips, size)
        lines = _lines(still & (darkest > 2 * _BRIGHT))
        hidden = _blocks(marks, sector)
        if not moves:  # tissue stands still too: within the regions, only what looks like letters is hidden
            if not regions and not strips and (hidden.any() or lines.any()):
                cause = "Nothing moves in the picture, and its header does not say where the sector is"
                raise DataError(f"{cause}: {Marks.UNSAFE}")
            hidden = _blocks(marks, sector | _inside(regions, size)) | _blocks(lines, sector)
        return Marks(
            packed=zlib.compress(np.packbits(hidden).tobytes()),
            share=float(hidden.mean()),
            text_outside=bool(((lines | _lines(hidden & (darkest > _BRIGHT))) & hidden).any()),
        )

    def black_out(self, images: Array) -> Array:
        """Black out the marks in frames of the clip, uint8 [T,H,W,3], in place; return the frames."""
        height, width = images.shape[1:3]
        hidden = np.unpackbits(np.frombuffer(zlib.decompress(self.packed), np.uint8), count=height * width)
        images *= np.stack([1 - hidden.reshape(height, width)] * 3, axis=-1)
        return images


def _brightest_channel(image: Array) -> Array:
    """Return the largest of each pixel's values, [H,W]. NumPy compares whole rows much faster than every third byte."""
    row = image.reshape(-1)
    found: Array = np.maximum(np.maximum(row[:-2], row[1:-1]), row[2:])[::3].reshape(image.shape[:2])
    return found


def _contrast(picture: Array, size: tuple[int, int]) -> Array:
    """Return the range of the grey values in a rectangle (height, width) around each pixel."""
    kernel = np.ones(size, np.uint8)
    return cv2.subtract(cv2.dilate(picture, kernel, anchor=_mirrored_anchor(kernel)), cv2.erode(picture, kernel))


def _mirrored_anchor(kernel: Array) -> tuple[int, int]:
    """Return the anchor with which a dilation undoes the shift that an erosion makes if a side is even."""
    return (kernel.shape[1] - 1) // 2, (kernel.shape[0] - 1) // 2


def _grow(found: Bools, size: tuple[int, int]) -> Bools:
    """Dilate a map by a rectangle (height, width)."""
    return cv2.dilate(found.view(np.uint8), np.ones(size, np.uint8)).view(bool)


def _upright(picture: Array) -> Bools:
    """Return the upright strokes of a picture, as of letters. Echoes are wider than deep: skin and fascia have none."""
    down = _contrast(picture, (3, 1))
    across = _contrast(picture, (1, 3))
    found: Bools = (across > _SHARP // 2) & (scipy.ndimage.uniform_filter(across - _UPRIGHT * down, 7) > 0)
    return found


def _blocks(marks: Bools, kept: Bools) -> Bools:
    """Return blocks around marks, except where kept: black letters would be readable on a grey banner."""
    side = 2 * max(4, round(_MARGIN * max(marks.shape))) + 1
    return _grow(marks & ~kept, (side, side)) & ~kept


def _inside(boxes: Sequence[Box], size: tuple[int, ...]) -> Bools:
    found = np.zeros(size, bool)
    for box in boxes:
        box.cut(found)[:] = True
    return found


def _sector(grey: Array, regions: Bools) -> tuple[Bools, bool]:
    """Return all that may be tissue in frames [T,H,W], a frozen sector beside a live one too; and if any moves."""
    step = -(-max(grey.shape[1:]) // _CELLS)
    cells = grey[:, ::step, ::step]  # no means: they would blur letters into tissue
    size, brightest = cells.shape[1:], cells.max(0)
    echoes = _echoes(grey.max(0), float(np.percentile(brightest, 10)))[::step, ::step]
    declared = regions[::step, ::step]  # not believed if much tissue lies beyond, as around a colour box
    if not any(_is_tissue(piece, brightest, _PANEL) for piece in _pieces(echoes & ~declared)):
        echoes &= declared
    flicker = _contrast(cells.min(0), (3, 3)) // _FLICKER
    change = np.ptp(cells, axis=0)
    moving = _pieces(change > np.maximum(_STILL // 2, flicker))
    tissue = np.zeros(size, bool)
    for piece in (*moving, *(piece for piece in _pieces(echoes) if _is_tissue(piece, brightest))):
        tissue |= piece
    thin = echoes | ((change > _STILL // 2) & (brightest > _SHARP))  # such as the apex
    sector = scipy.ndimage.binary_dilation(tissue, np.ones((3, 3)), max(1, round(_TIP * max(size))), mask=thin)
    for piece in parts_of(tissue):
        sector |= _hull(piece)  # with its dark chambers and shadows
    sector = _grow(sector, (3, 3))
    found: Bools = sector.repeat(step, 0).repeat(step, 1)[: grey.shape[1], : grey.shape[2]]
    return found, bool(moving)


def _pieces(found: Bools) -> list[Bools]:
    """Return the large, solid parts of a map."""
    return [part for part in parts_of(solid_part(found, found.shape)) if part.mean() >= _LEAST]


def _echoes(picture: Array, background: float) -> Bools:
    """Return what is brighter than the background, but neither thin or steep like a letter nor flat like a banner."""
    side = max(picture.shape)
    run = (1, max(9, side // 25))
    flat = _grow(_contrast(picture, run) <= 2, run)
    steep = _contrast(picture, (3, 3)) > 2 * _BRIGHT
    bright = (picture > background + _STILL) & ~flat & ~steep
    stroke = np.ones((max(3, side // 100),) * 2, np.uint8)
    return cv2.dilate(cv2.erode(bright.view(np.uint8), stroke), stroke, anchor=_mirrored_anchor(stroke)).view(bool)


def _is_tissue(piece: Bools, picture: Array, narrow: float = _BAR) -> bool:
    """Whether a still piece is neither a narrow bar nor a drawing, of which two grey values cover most."""
    commonest = np.sort(np.bincount(picture[piece] // 4))[-2:]
    return bool(min(piece.any(0).mean(), piece.any(1).mean()) > narrow and commonest.sum() < 0.6 * piece.sum())


def _hull(piece: Bools) -> Bools:
    """Return the convex hull of a part of a map."""
    points = np.argwhere(piece & ~scipy.ndimage.binary_erosion(piece))[:, ::-1]
    if not np.ptp(points, axis=0).all():  # a line
        return piece
    canvas = Image.new("1", piece.shape[::-1])
    ImageDraw.Draw(canvas).polygon(cv2.convexHull(points.astype(np.int32)).ravel().tolist(), fill=1)
    return np.asarray(canvas)


def _lines(bright: Bools) -> Bools:
    """Return the shapes of a map [H,W] that stand in lines: three or more of like height, 6 to 40 pixels."""
    labels = scipy.ndimage.label(bright, np.ones((3, 3)))[0]
    shapes = enumerate(scipy.ndimage.find_objects(labels), 1)
    boxes = [(label, y.start, y.stop, x.start, x.stop) for label, (y, x) in shapes if 6 <= y.stop - y.start <= 40]
    label, top, bottom, left, right = np.array(boxes, np.int32).reshape(-1, 5).T[..., None]
    height, gap = bottom - top, left.T - right
    beside = (abs(top - top.T) + abs(bottom - bottom.T) <= height / 5) & (gap >= 0) & (gap <= height)
    middle = beside.any(0) & beside.any(1)
    return np.isin(labels, label[middle | (beside | beside.T)[middle].any(0)])
