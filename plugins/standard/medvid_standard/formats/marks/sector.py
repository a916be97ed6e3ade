"""Estimate, generously, the *sector* of an ultrasound clip: the fan that shows tissue.

Tissue is any large region that moves or, as in a frozen image, has the texture of echoes. The sector is the convex hull
of each such region. It is found on a coarse grid of *cells*, and then enlarged to the size of the frames.
"""

import math
from collections.abc import Sequence

import cv2
import numpy as np
import scipy
from PIL import Image, ImageDraw

from medvid.media.fan_estimate import iterate_components, keep_solid_regions
from medvid_core.arrays import Array, Bools
from medvid_standard.formats.marks.filters import (
    JPEG_FLICKER_DIVISOR,
    MAX_STATIC_CHANGE,
    MIN_LETTER_BRIGHTNESS,
    MIN_MARK_CONTRAST,
    dilate,
    local_contrast,
    open_mask,
)

_MAX_CELLS = 200
"""The sector is found on a subsampled grid with at most this many cells along the longer side."""

_MAX_PROTRUSION_FRACTION = 0.04
"""How far thin tissue may protrude from the sector, as a fraction of the longer side."""

_MAX_BAR_WIDTH = 0.15
"""The largest width of a grey scale bar in its narrow direction, as a fraction of the image."""

_MAX_PANEL_WIDTH = 0.3
"""The same for a banner or side panel."""

_MIN_COMPONENT_FRACTION = 0.01
"""The smallest fraction of the image that a connected component of the sector covers."""

_MIN_GRAPHIC_FRACTION = 0.6
"""A component is a graphic if two grey levels make up at least this fraction of it."""

_MIN_TISSUE_CHANGE = MAX_STATIC_CHANGE // 2
"""Moving tissue changes over time by more than this, in grey levels."""

_BACKGROUND_PERCENTILE = 10
"""The percentile of the cells' grey levels that is taken as the level of the background."""

_MAX_FLAT_CONTRAST = 2
"""The largest contrast along a row of a uniform area, such as a banner, in grey levels."""


def find_sector(grey: Array, declared_sector: Bools) -> tuple[Bools, bool]:
    """Return a mask [H,W] of possible tissue, and whether any of it moves.

    Args:
        grey: frames, uint8 [T,H,W].
        declared_sector: [H,W], true where the DICOM header declares a sector, or everywhere if it declares none.
    """
    _, height, width = grey.shape
    stride = math.ceil(max(height, width) / _MAX_CELLS)
    cells = grey[:, ::stride, ::stride]  # subsampled, since averaging would blur letters into tissue
    brightest = cells.max(0)
    temporal_range = np.ptp(cells, axis=0)

    # Static tissue is recognised by its texture.
    background_level = float(np.percentile(brightest, _BACKGROUND_PERCENTILE))
    echoes = _find_echo_texture(grey.max(0), background_level)[::stride, ::stride]
    echoes = _restrict_to_declared(echoes, declared_sector[::stride, ::stride], brightest)
    echo_components = [component for component in _list_large_components(echoes) if _is_tissue(component, brightest)]

    # Moving tissue changes more than compression explains.
    flicker = local_contrast(cells.min(0), (3, 3)) // JPEG_FLICKER_DIVISOR
    moving_components = _list_large_components(temporal_range > np.maximum(_MIN_TISSUE_CHANGE, flicker))

    is_bright_and_moving = (temporal_range > _MIN_TISSUE_CHANGE) & (brightest > MIN_MARK_CONTRAST)
    sector = _enclose_tissue(moving_components + echo_components, may_be_tissue=echoes | is_bright_and_moving)
    full_size_sector: Bools = sector.repeat(stride, axis=0).repeat(stride, axis=1)[:height, :width]
    return full_size_sector, bool(moving_components)


def _find_echo_texture(image: Array, background_level: float) -> Bools:
    """Return what is brighter than the background, but neither thin or steep like a letter nor flat like a banner."""
    longer_side = max(image.shape)
    row_window = (1, max(9, longer_side // 25))
    is_flat = dilate(local_contrast(image, row_window) <= _MAX_FLAT_CONTRAST, row_window)
    is_steep = local_contrast(image, (3, 3)) > 2 * MIN_LETTER_BRIGHTNESS
    is_bright = image > background_level + MAX_STATIC_CHANGE
    letter_stroke_width = max(3, longer_side // 100)
    return open_mask(is_bright & ~is_flat & ~is_steep, (letter_stroke_width, letter_stroke_width))


def _restrict_to_declared(echoes: Bools, declared: Bools, image: Array) -> Bools:
    """Keep only the echoes in the declared sector, unless much tissue lies outside, as around a colour Doppler box."""
    outside_components = _list_large_components(echoes & ~declared)
    has_tissue_outside = any(_is_tissue(component, image, _MAX_PANEL_WIDTH) for component in outside_components)
    return echoes if has_tissue_outside else echoes & declared


def _list_large_components(mask: Bools) -> list[Bools]:
    """Return the large, solid connected components of a mask."""
    components = iterate_components(keep_solid_regions(mask, mask.shape))
    return [component for component in components if component.mean() >= _MIN_COMPONENT_FRACTION]


def _is_tissue(component: Bools, image: Array, min_extent: float = _MAX_BAR_WIDTH) -> bool:
    """Whether a static component is neither a narrow bar nor a graphic, which consists mostly of two grey levels."""
    histogram = np.bincount(image[component] // 4)  # bins of 4 grey levels
    two_largest_bins = np.sort(histogram)[-2:]
    is_graphic = two_largest_bins.sum() >= _MIN_GRAPHIC_FRACTION * component.sum()
    narrow_extent = min(component.any(0).mean(), component.any(1).mean())  # as a fraction of the image
    return bool(narrow_extent > min_extent and not is_graphic)


def _enclose_tissue(components: Sequence[Bools], may_be_tissue: Bools) -> Bools:
    """Return the convex hulls of the tissue's components, with adjoining thin tissue and a margin of one cell."""
    tissue = np.zeros(may_be_tissue.shape, bool)
    for component in components:
        tissue |= component

    # Grow the tissue into thin parts that the large components miss, such as the apex.
    max_protrusion = max(1, round(_MAX_PROTRUSION_FRACTION * max(tissue.shape)))
    sector = scipy.ndimage.binary_dilation(tissue, np.ones((3, 3)), iterations=max_protrusion, mask=may_be_tissue)
    for component in iterate_components(tissue):
        sector |= _fill_convex_hull(component)  # includes dark chambers and shadows
    return dilate(sector, (3, 3))


def _fill_convex_hull(component: Bools) -> Bools:
    """Return the convex hull of a connected component, as a mask."""
    outline = component & ~scipy.ndimage.binary_erosion(component)
    points_xy = np.argwhere(outline)[:, ::-1]
    is_single_row_or_column = not np.ptp(points_xy, axis=0).all()
    if is_single_row_or_column:
        return component
    corners = cv2.convexHull(points_xy.astype(np.int32))
    height, width = component.shape
    canvas = Image.new("1", (width, height))
    ImageDraw.Draw(canvas).polygon(corners.ravel().tolist(), fill=1)
    return np.asarray(canvas)
