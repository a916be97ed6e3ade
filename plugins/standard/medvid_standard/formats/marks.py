"""Detect burned-in annotations ("marks") outside the sector of ultrasound images. No OCR is used.

Scanners print the patient's name, logos and scales into the image, around the *sector* (the fan that shows tissue).
`medvid_standard.formats.dicom` calls `BurnedInMarks.find` once for a clip, and `BurnedInMarks.black_out` on the frames
that it reads.

Letters, logos and scales are sharp and static; tissue is neither. A pixel is hidden only if it lies near such a
mark *and* outside a generous estimate of the sector, so an error in one of the two tests hides no anatomy.

1. Candidates for marks are pixels that are static, bright and of high contrast, near a vertical stroke.
2. The sector is the convex hull of each large region that moves, or that has the texture of echoes (`_find_sector`).
3. Candidates outside the sector are covered with blocks (`_cover_marks`).
"""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import cv2
import numpy as np
import scipy
from PIL import Image, ImageDraw

from medvid.media.fan_estimate import iterate_components, keep_solid_regions
from medvid_core.arrays import Array, Bools
from medvid_core.box import Box
from medvid_core.errors import DataError

_MAX_CELLS = 200
"""The sector is found on a subsampled grid with at most this many cells along the longer side."""

_MAX_STATIC_CHANGE = 8
"""The largest change over time of a static pixel, in grey levels."""

_MIN_MARK_CONTRAST = 32
"""The smallest contrast of a mark with its neighbours, in grey levels."""

_MIN_LETTER_BRIGHTNESS = 60
"""The smallest grey level of a letter."""

_JPEG_FLICKER_DIVISOR = 6
"""JPEG compression makes a static edge change by up to its contrast divided by this."""

_MARGIN_FRACTION = 0.015
"""The margin that is hidden around a mark, as a fraction of the longer side."""

_MAX_PROTRUSION_FRACTION = 0.04
"""How far thin tissue may protrude from the sector, as a fraction of the longer side."""

_MIN_HORIZONTAL_CONTRAST_RATIO = 0.6
"""Around a mark, the horizontal contrast exceeds this fraction of the vertical contrast."""

_MAX_BAR_WIDTH = 0.15
"""The largest width of a grey scale bar in its narrow direction, as a fraction of the image."""

_MAX_PANEL_WIDTH = 0.3
"""The same for a banner or side panel."""

_MIN_COMPONENT_FRACTION = 0.01
"""The smallest fraction of the image that a connected component of the sector covers."""

_MIN_GRAPHIC_FRACTION = 0.6
"""A component is a graphic if two grey levels make up at least this fraction of it."""


@dataclass(frozen=True)
class BurnedInMarks:
    """The burned-in annotations of a clip.

    Attributes:
        packed: the pixels to black out, compressed.
        fraction: the fraction of the image that they cover, from 0 to 1.
        text_outside: whether any hidden region looks like a line of text.
    """

    UNSAFE: ClassVar[str] = (
        "names in it cannot be blacked out. To use it, check it yourself and save it as PNG, or a cine as a video."
    )

    packed: bytes
    fraction: float
    text_outside: bool

    @staticmethod
    def find(images: Array, regions: Sequence[Box] = (), strips: Sequence[Box] = ()) -> BurnedInMarks:
        """Find the marks in some frames of one clip.

        Args:
            images: uint8 [T,H,W,3], spread over the clip.
            regions: the sector's boxes according to the header. Empty if unknown.
            strips: the boxes of M-mode or Doppler spectra; these are never hidden.

        Raises:
            DataError: there are marks, but neither movement nor regions to tell them from tissue.
        """
        grey = np.stack([_brightest_channel(image) for image in images])  # blue letters are as bright as white
        size = grey.shape[1:]
        darkest = grey.min(0)
        marks, is_static = _find_candidates(darkest, brightest=grey.max(0))
        declared_sector = _boxes_to_mask(regions, size) if regions else np.ones(size, bool)
        sector, has_motion = _find_sector(grey, declared_sector)
        sector |= _boxes_to_mask(strips, size)
        text_lines = _find_text_lines(is_static & (darkest > 2 * _MIN_LETTER_BRIGHTNESS))
        hidden = _cover_marks(marks, protected=sector)
        if not has_motion:
            if not regions and not strips and (hidden.any() or text_lines.any()):
                cause = "Nothing moves in the image, and its header does not say where the sector is"
                raise DataError(f"{cause}: {BurnedInMarks.UNSAFE}")
            # Tissue is static too, so within the declared regions only what looks like text is hidden.
            hidden = _cover_marks(marks, protected=sector | _boxes_to_mask(regions, size))
            hidden |= _cover_marks(text_lines, protected=sector)
        text = text_lines | _find_text_lines(hidden & (darkest > _MIN_LETTER_BRIGHTNESS))
        return BurnedInMarks(
            packed=zlib.compress(np.packbits(hidden).tobytes()),
            fraction=float(hidden.mean()),
            text_outside=bool((text & hidden).any()),
        )

    def black_out(self, images: Array) -> Array:
        """Black out the marks in frames of the clip, uint8 [T,H,W,3], in place; return the frames."""
        height, width = images.shape[1:3]
        hidden = np.unpackbits(np.frombuffer(zlib.decompress(self.packed), np.uint8), count=height * width)
        images *= np.stack([1 - hidden.reshape(height, width)] * 3, axis=-1)
        return images


def _find_candidates(darkest: Array, brightest: Array) -> tuple[Bools, Bools]:
    """Return the pixels that may be marks, and all static pixels, from each pixel's extremes over time [H,W]."""
    neighbourhood = (3, 3) if max(darkest.shape) < 1000 else (5, 5)
    contrast = _local_contrast(darkest, neighbourhood)
    is_static = brightest - darkest <= np.maximum(_MAX_STATIC_CHANGE, contrast // _JPEG_FLICKER_DIVISOR)
    candidates = is_static & (contrast > _MIN_MARK_CONTRAST) & (darkest > _MIN_MARK_CONTRAST)
    # Keep the candidates that are vertical strokes or lie near one, as the rest of a letter does.
    candidates &= _dilate(candidates & _find_vertical_strokes(darkest), (9, 9))
    return candidates, is_static


def _brightest_channel(image: Array) -> Array:
    """Return the largest of each pixel's values, [H,W]. NumPy compares whole rows much faster than every third byte."""
    row = image.reshape(-1)
    maximum: Array = np.maximum(np.maximum(row[:-2], row[1:-1]), row[2:])[::3].reshape(image.shape[:2])
    return maximum


def _local_contrast(image: Array, size: tuple[int, int]) -> Array:
    """Return the range of the grey values in a rectangle (height, width) around each pixel."""
    kernel = np.ones(size, np.uint8)
    return cv2.subtract(cv2.dilate(image, kernel, anchor=_mirrored_anchor(kernel)), cv2.erode(image, kernel))


def _mirrored_anchor(kernel: Array) -> tuple[int, int]:
    """Return the anchor with which a dilation undoes the shift that an erosion makes if a side is even."""
    return (kernel.shape[1] - 1) // 2, (kernel.shape[0] - 1) // 2


def _dilate(mask: Bools, size: tuple[int, int]) -> Bools:
    """Dilate a map by a rectangle (height, width)."""
    return cv2.dilate(mask.view(np.uint8), np.ones(size, np.uint8)).view(bool)


def _find_vertical_strokes(image: Array) -> Bools:
    """Return a mask of vertical strokes, as in letters. Echoes are wider than deep, so skin and fascia have none."""
    vertical = _local_contrast(image, (3, 1))
    horizontal = _local_contrast(image, (1, 3))
    is_mostly_horizontal = scipy.ndimage.uniform_filter(horizontal - _MIN_HORIZONTAL_CONTRAST_RATIO * vertical, 7) > 0
    strokes: Bools = (horizontal > _MIN_MARK_CONTRAST // 2) & is_mostly_horizontal
    return strokes


def _cover_marks(marks: Bools, protected: Bools) -> Bools:
    """Cover marks with blocks, except in protected pixels. Blackened letters alone would be legible on grey."""
    side = 2 * max(4, round(_MARGIN_FRACTION * max(marks.shape))) + 1
    return _dilate(marks & ~protected, (side, side)) & ~protected


def _boxes_to_mask(boxes: Sequence[Box], size: tuple[int, ...]) -> Bools:
    mask = np.zeros(size, bool)
    for box in boxes:
        box.cut(mask)[:] = True
    return mask


def _find_sector(grey: Array, declared_sector: Bools) -> tuple[Bools, bool]:
    """Return a mask of possible tissue in frames [T,H,W], including frozen sectors, and whether any of it moves.

    ``declared_sector`` [H,W] is true where the header declares a sector, or everywhere if it declares none.
    """
    stride = -(-max(grey.shape[1:]) // _MAX_CELLS)  # division that rounds up
    subsampled = grey[:, ::stride, ::stride]  # subsampled, since averaging would blur letters into tissue
    size = subsampled.shape[1:]
    brightest = subsampled.max(0)

    # Static tissue is recognised by its texture.
    background_level = float(np.percentile(brightest, 10))
    echoes = _find_echo_texture(grey.max(0), background_level)[::stride, ::stride]
    echoes = _restrict_to_declared(echoes, declared_sector[::stride, ::stride], brightest)
    echo_components = [component for component in _large_components(echoes) if _is_tissue(component, brightest)]

    # Moving tissue changes more than compression explains.
    flicker = _local_contrast(subsampled.min(0), (3, 3)) // _JPEG_FLICKER_DIVISOR
    temporal_range = np.ptp(subsampled, axis=0)
    moving_components = _large_components(temporal_range > np.maximum(_MAX_STATIC_CHANGE // 2, flicker))

    tissue = np.zeros(size, bool)
    for component in (*moving_components, *echo_components):
        tissue |= component

    # Grow the tissue into thin parts that the large components miss, such as the apex.
    is_bright_and_moving = (temporal_range > _MAX_STATIC_CHANGE // 2) & (brightest > _MIN_MARK_CONTRAST)
    iterations = max(1, round(_MAX_PROTRUSION_FRACTION * max(size)))
    sector = scipy.ndimage.binary_dilation(tissue, np.ones((3, 3)), iterations, mask=echoes | is_bright_and_moving)
    for component in iterate_components(tissue):
        sector |= _convex_hull(component)  # includes dark chambers and shadows
    sector = _dilate(sector, (3, 3))
    full_size_sector: Bools = sector.repeat(stride, 0).repeat(stride, 1)[: grey.shape[1], : grey.shape[2]]
    return full_size_sector, bool(moving_components)


def _restrict_to_declared(echoes: Bools, declared: Bools, image: Array) -> Bools:
    """Keep only the echoes in the declared sector, unless much tissue lies outside, as around a colour Doppler box."""
    outside_components = _large_components(echoes & ~declared)
    has_tissue_outside = any(_is_tissue(component, image, _MAX_PANEL_WIDTH) for component in outside_components)
    return echoes if has_tissue_outside else echoes & declared


def _large_components(mask: Bools) -> list[Bools]:
    """Return the large, solid connected components of a mask."""
    components = iterate_components(keep_solid_regions(mask, mask.shape))
    return [component for component in components if component.mean() >= _MIN_COMPONENT_FRACTION]


def _find_echo_texture(image: Array, background: float) -> Bools:
    """Return what is brighter than the background, but neither thin or steep like a letter nor flat like a banner."""
    side = max(image.shape)
    row_window = (1, max(9, side // 25))
    flat = _dilate(_local_contrast(image, row_window) <= 2, row_window)
    steep = _local_contrast(image, (3, 3)) > 2 * _MIN_LETTER_BRIGHTNESS
    bright = (image > background + _MAX_STATIC_CHANGE) & ~flat & ~steep
    stroke_kernel = np.ones((max(3, side // 100),) * 2, np.uint8)
    # A morphological opening, which removes whatever is thinner than the stroke of a letter.
    eroded = cv2.erode(bright.view(np.uint8), stroke_kernel)
    return cv2.dilate(eroded, stroke_kernel, anchor=_mirrored_anchor(stroke_kernel)).view(bool)


def _is_tissue(component: Bools, image: Array, min_extent: float = _MAX_BAR_WIDTH) -> bool:
    """Whether a static component is neither a narrow bar nor a graphic, which consists mostly of two grey levels."""
    histogram = np.bincount(image[component] // 4)  # bins of 4 grey levels
    two_largest_bins = np.sort(histogram)[-2:]
    is_graphic = two_largest_bins.sum() >= _MIN_GRAPHIC_FRACTION * component.sum()
    narrow_extent = min(component.any(0).mean(), component.any(1).mean())  # as a fraction of the image
    return bool(narrow_extent > min_extent and not is_graphic)


def _convex_hull(component: Bools) -> Bools:
    """Return the convex hull of a connected component, as a mask."""
    points = np.argwhere(component & ~scipy.ndimage.binary_erosion(component))[:, ::-1]
    if not np.ptp(points, axis=0).all():  # a line
        return component
    canvas = Image.new("1", component.shape[::-1])
    ImageDraw.Draw(canvas).polygon(cv2.convexHull(points.astype(np.int32)).ravel().tolist(), fill=1)
    return np.asarray(canvas)


def _find_text_lines(bright: Bools) -> Bools:
    """Return the components of a mask [H,W] that form lines of text: three or more of like height, 6 to 40 pixels."""
    labels = scipy.ndimage.label(bright, np.ones((3, 3)))[0]
    shapes = enumerate(scipy.ndimage.find_objects(labels), 1)
    boxes = [(label, y.start, y.stop, x.start, x.stop) for label, (y, x) in shapes if 6 <= y.stop - y.start <= 40]
    # Each of these is a column [N,1], so that an expression with a transposed one compares all pairs of components.
    label, top, bottom, left, right = np.array(boxes, np.int32).reshape(-1, 5).T[..., None]
    height = bottom - top
    gap = left.T - right
    is_on_same_line = abs(top - top.T) + abs(bottom - bottom.T) <= height / 5
    # follows[i, j]: component j is the next letter to the right of component i.
    follows = is_on_same_line & (gap >= 0) & (gap <= height)
    has_both_neighbours = follows.any(0) & follows.any(1)
    is_neighbour = (follows | follows.T)[has_both_neighbours].any(0)
    return np.isin(labels, label[has_both_neighbours | is_neighbour])
