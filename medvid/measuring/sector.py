"""Find the imaging area on a scanner's screen, and the direction in which an ultrasound sector opens.

A frame from an ultrasound scanner shows a fan-shaped *sector* of echoes on a dark *screen*, among text, scales and an
ECG trace. The sector's two straight sides are its *flanks*, which meet at the probe. The search has three steps:

1. Estimate the brightness and the noise of the empty screen from the border of the frames (`_find_on_screen`).
2. Keep the solid regions that are brighter than that, and prefer those that change over time (`_find_echoes`).
3. Take their convex hull. If it has two long slanted edges, it is a sector, whose axis bisects them (`_find_axis`).

`medvid.media.fan_estimate` finds only a rectangle, and cannot change, because stored models are cropped with it.
"""

import math
from dataclasses import dataclass, replace

import cv2
import numpy as np

from medvid_core.arrays import Array, Bools, Floats

_MAX_SCREEN_LEVEL = 64
"""A border that is brighter than this belongs to the image: the screen around an imaging area is dark."""

_MIN_ECHO_CONTRAST = 3
_MIN_TEXT_CONTRAST = 40
"""By how many grey values the faintest echo, and text, exceed the empty screen."""

_OPENING_SIZE = 0.045
"""Kernel of the morphological opening, as a fraction of the longer side. Letters, scales and traces are thinner."""

_CLOSING_SIZE = 0.02
"""Kernel of the morphological closing, likewise. Gaps in speckle are narrower."""

_MIN_AREA_FRACTION = 0.02
"""Minimum size of an imaging area, as a fraction of the frame."""

_MIN_FRAGMENT_FRACTION = 0.04
"""Minimum size of a fragment that an acoustic shadow cuts off, as a fraction of the largest component."""

_MIN_SIDE = 20
"""An imaging area with fewer pixels on a side is too coarse to show flanks."""

_SECTOR_ANGLE_RANGE_DEG = (25, 115)
"""The narrowest and the widest angle between the flanks of a sector."""

_MAX_UPRIGHT_DEG = 15
"""A sector is upright if its axis is within this angle of straight down."""

_MIN_FLANK_LENGTH = 0.4
_MIN_SHARP_FLANK_LENGTH = 0.6
"""The minimum length of a flank, and of a sharp one, relative to the square root of the hull's area."""


@dataclass(frozen=True)
class ImagingArea:
    """The part of a screen that shows the patient.

    Attributes:
        outline: the corners (x, y) of its convex hull, [N,2], in pixels.
        inside: its pixels, [H,W].
        lettering: the fraction of the frame that is bright although it lies outside, as text is.
        direction_deg: for a sector, the angle from straight down to its axis, towards the right; else None.
        has_sharp_flanks: whether echoes reach both flanks all along, so that this angle is exact.
    """

    outline: Floats
    inside: Bools
    lettering: float = 0.0
    direction_deg: float | None = None
    has_sharp_flanks: bool = False


def find_imaging_area(frames: Array) -> ImagingArea:
    """Return the imaging area in small grey frames, uint8 [T,H,W]. Without dark surroundings, it is the whole frame."""
    area = _find_on_screen(frames)
    is_rectangle = area.inside.sum() > 0.97 * np.prod(np.ptp(area.outline, axis=0) + 1)
    if not is_rectangle:
        return area
    # A rectangle may be the whole screen, inside margins that a slide or a video editor has added. So look for a sector
    # within it. The top left pixel gives the colour of the margins.
    brightest = frames.max(0)
    differs_from_margins = abs(brightest - float(brightest[0, 0])) > 2 * _MIN_ECHO_CONTRAST
    left, top, width, height = cv2.boundingRect(differs_from_margins.view(np.uint8))
    rows = slice(top + 2, top + height - 2)
    columns = slice(left + 2, left + width - 2)
    if min(width, height) < _MIN_SIDE:
        return area
    inner = _find_on_screen(frames[:, rows, columns])
    if inner.direction_deg is None:
        return area
    inside = np.zeros_like(area.inside)
    inside[rows, columns] = inner.inside
    return replace(inner, inside=inside, outline=np.add(inner.outline, (columns.start, rows.start)))


def _find_on_screen(frames: Array) -> ImagingArea:
    """Return the imaging area in frames whose border is the scanner's empty screen."""
    brightest = frames.max(0)
    border = np.concatenate([frames[:, 0], frames[:, -1], frames[:, :, 0], frames[:, :, -1]], axis=1)
    counts = np.bincount(border.max(0), minlength=256)[:_MAX_SCREEN_LEVEL]
    # The screen's level is the darkest common value of the border. A title bar may be even more common.
    screen_level = int(np.argmax(counts >= counts.max() / 3))
    # A recording of a screen has noise all over, which the border's range over time reveals.
    noise_level = _MIN_ECHO_CONTRAST + 3 * int(np.quantile(np.ptp(border, axis=0), 0.2))
    # Unless a tenth of the border is as dark as the screen, the image fills the frame.
    is_framed = counts[: screen_level + _MIN_ECHO_CONTRAST + 1].sum() >= 0.1 * border.shape[1]
    echoes = _find_echoes(frames, screen_level, noise_level) if is_framed else np.zeros_like(brightest)
    if echoes.mean() < _MIN_AREA_FRACTION:
        echoes = np.ones_like(brightest)
    hull = _find_hull(echoes)
    inside = cv2.fillConvexPoly(np.zeros_like(echoes), hull, (1,))
    outside = cv2.dilate(inside, _make_disc(_OPENING_SIZE, inside)) == 0
    lettering = float(np.mean(outside & (brightest > screen_level + _MIN_TEXT_CONTRAST)))
    direction_deg, has_sharp_flanks = _find_axis(hull, echoes)
    return ImagingArea(hull[:, 0].astype(float), inside > 0, lettering, direction_deg, has_sharp_flanks)


def _find_echoes(frames: Array, screen_level: int, noise_level: int) -> Array:
    """Return a 0/1 mask of the solid regions that are brighter than the screen, without static panels and bars."""
    # Require brightness in over a quarter of the frames, since a moving ECG trace lights a pixel only briefly.
    num_lit_frames = (frames > screen_level + noise_level).sum(0, np.uint8)
    lit: Array = (num_lit_frames > len(frames) // 4).astype(np.uint8)
    changing: Array = (np.ptp(frames, axis=0) > noise_level).astype(np.uint8) & lit
    changing = cv2.morphologyEx(changing, cv2.MORPH_CLOSE, _make_disc(_CLOSING_SIZE, lit))
    changing = cv2.morphologyEx(changing, cv2.MORPH_OPEN, _make_disc(_OPENING_SIZE, lit))
    solid = cv2.morphologyEx(lit | changing, cv2.MORPH_OPEN, _make_disc(_OPENING_SIZE, lit))

    has_motion = changing.mean() >= _MIN_AREA_FRACTION
    if has_motion:  # only the changing pixels of a component count, which rules out static panels
        kept = _keep_large_components(solid, counted=changing, min_fraction=_MIN_FRAGMENT_FRACTION)
        kept = _cut_off_static_panels(kept, changing)
    else:
        kept = _keep_large_components(solid, counted=solid, min_fraction=0.3)

    # The opening has rounded off the corners, such as the apex, so grow the mask back into the bright pixels.
    for _ in range(round(_OPENING_SIZE * max(lit.shape) / 2)):
        kept |= cv2.dilate(kept, np.ones((3, 3), np.uint8)) & lit
    return np.asarray(kept)


def _keep_large_components(mask: Array, counted: Array, min_fraction: float) -> Array:
    """Return the connected components of a 0/1 mask whose ``counted`` area is at least a fraction of the largest."""
    components: Array = cv2.connectedComponents(mask)[1]
    areas = np.bincount(components[counted > 0], minlength=int(components.max()) + 1)
    areas[0] = 0  # the background
    min_area = max(1, min_fraction * areas.max())
    kept: Array = (areas >= min_area)[components].astype(np.uint8)
    return kept


def _cut_off_static_panels(echoes: Array, changing: Array) -> Array:
    """Keep only the echoes near changing pixels, if a static panel seems to touch the area and distort its shape."""
    if _is_upright_sector(echoes):
        return echoes
    near_motion: Array = echoes & cv2.dilate(changing, _make_disc(_OPENING_SIZE, changing))
    changing_fraction = changing[echoes > 0].mean()
    is_motion_reliable = changing_fraction > 0.6 or (changing_fraction > 0.3 and _is_upright_sector(near_motion))
    return near_motion if is_motion_reliable else echoes


def _find_hull(echoes: Array) -> Array:
    return cv2.convexHull(np.concatenate(cv2.findContours(echoes, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)[0]))


def _is_upright_sector(echoes: Array) -> bool:
    direction, _ = _find_axis(_find_hull(echoes), echoes)
    return direction is not None and abs(direction) < _MAX_UPRIGHT_DEG


def _make_disc(side_fraction: float, frame: Array) -> Array:
    diameter = 2 * max(1, round(side_fraction * max(frame.shape) / 2)) + 1
    return cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (diameter, diameter))


def _find_axis(hull: Array, echoes: Array) -> tuple[float | None, bool]:
    """Return a sector's direction in degrees (None if the hull is no sector), and whether its flanks are sharp.

    The flanks are taken to be the two longest slanted edges of the hull.
    """
    side = math.sqrt(cv2.contourArea(hull))
    starts = cv2.approxPolyDP(hull, epsilon=max(1.5, 0.015 * side), closed=True)[:, 0].astype(float)
    edges = np.roll(starts, -1, 0) - starts
    is_slanted = np.abs(edges).min(1) > 0.04 * np.abs(edges).max(1)  # other edges are where the screen crops it
    lengths = np.hypot(*edges.T) * is_slanted
    flanks = np.argsort(-lengths)[:2]
    if side < _MIN_SIDE or len(flanks) < 2 or lengths[flanks[1]] < _MIN_FLANK_LENGTH * side:
        return None, False
    # Unit vectors, of which one runs towards the apex, and the other away from it.
    first_flank, second_flank = edges[flanks] / lengths[flanks, None]
    opening_deg = math.degrees(math.acos(np.clip(-first_flank @ second_flank, -1, 1)))
    if not _SECTOR_ANGLE_RANGE_DEG[0] < opening_deg < _SECTOR_ANGLE_RANGE_DEG[1]:
        return None, False
    middles = starts[flanks] + edges[flanks] / 2
    # The difference of the unit vectors bisects the flanks. Its sign is chosen so that it points away from the apex.
    axis = (first_flank - second_flank) * np.sign((middles[0] - middles[1]) @ (first_flank + second_flank))
    # The flanks are sharp if they are long, and echoes touch them at over 90 % of 32 points along each.
    flank_points = np.rint(starts[flanks] + np.linspace(0, 1, 32)[:, None, None] * edges[flanks]).astype(int)
    reached = cv2.dilate(echoes, np.ones((3, 3), np.uint8))[flank_points[..., 1], flank_points[..., 0]]
    is_sharp = reached.mean(0).min() > 0.9 and lengths[flanks[1]] > _MIN_SHARP_FLANK_LENGTH * side
    return math.degrees(math.atan2(*axis)), bool(is_sharp)
