"""Find the imaging area on a scanner's screen, and the direction in which an ultrasound sector opens.

A frame from an ultrasound scanner shows a fan-shaped *sector* of echoes on a dark *screen*, among text, scales and an
ECG trace. The sector's two straight sides are its *flanks*, which meet at the probe. The search has three steps:

1. Estimate the brightness and the noise of the empty screen from the border of the frames (`_measure_screen`).
2. Keep the solid regions that are brighter than that, and prefer those that change over time (`_find_echoes`).
3. Take their convex hull. If it has two long slanted edges, it is a sector, whose axis bisects them (`_find_axis`).

Points and vectors are (x, y), as in OpenCV. Masks are uint8 arrays of 0 and 1, unless they are `Bools`.
`medvid.media.fan_estimate` finds only a rectangle, and cannot change, because stored models are cropped with it.
"""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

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

_MIN_STILL_FRAGMENT_FRACTION = 0.3
"""The same in frames without motion."""

_MIN_RECTANGLE_FILL = 0.97
"""An area that fills more than this fraction of its bounding box is a rectangle."""

_MARGIN_INSET = 2
"""This many further pixels are cut off with the margins around a screen."""

_MIN_SIDE = 20
"""An imaging area with fewer pixels on a side is too coarse to show flanks."""

_SECTOR_ANGLE_RANGE_DEG = (25, 115)
"""The narrowest and the widest angle between the flanks of a sector."""

_MAX_UPRIGHT_DEG = 15
"""A sector is upright if its axis is within this angle of straight down."""

_MIN_FLANK_LENGTH = 0.4
_MIN_SHARP_FLANK_LENGTH = 0.6
"""The minimum length of a flank, and of a sharp one, relative to the square root of the hull's area."""

_NUM_FLANK_POINTS = 32
_MIN_SHARP_FRACTION = 0.9
"""A sharp flank is touched by echoes at more than this fraction of so many points along it."""

_MIN_FLANK_SLOPE = 0.04
"""An edge that is nearer to horizontal or vertical is no flank, but lies where the screen crops the area."""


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


class _Screen(NamedTuple):
    """The empty screen, as the border of the frames shows it.

    Attributes:
        level: its grey value.
        noise: by how many grey values a pixel must differ to be more than noise.
        is_visible: False if the image fills the frame.
    """

    level: int
    noise: int
    is_visible: bool


class _Axis(NamedTuple):
    """The axis of a sector; see `ImagingArea`."""

    direction_deg: float | None
    has_sharp_flanks: bool


_NO_SECTOR = _Axis(direction_deg=None, has_sharp_flanks=False)


def find_imaging_area(frames: Array) -> ImagingArea:
    """Return the imaging area in small grey frames, uint8 [T,H,W]. Without dark surroundings, it is the whole frame."""
    area = _find_on_screen(frames)
    bounding_box_area = np.prod(np.ptp(area.outline, axis=0) + 1)
    is_rectangle = area.inside.sum() > _MIN_RECTANGLE_FILL * bounding_box_area
    if not is_rectangle:
        return area
    # A rectangle may be the whole screen, inside margins that a slide or a video editor has added.
    return _find_sector_within_margins(frames) or area


def _find_sector_within_margins(frames: Array) -> ImagingArea | None:
    """Cut off margins in the colour of the top left pixel, and return the sector in the rest; None if there is none."""
    brightest = frames.max(0)
    differs_from_margins = abs(brightest - float(brightest[0, 0])) > 2 * _MIN_ECHO_CONTRAST
    left, top, width, height = cv2.boundingRect(differs_from_margins.view(np.uint8))
    if min(width, height) < _MIN_SIDE:
        return None
    rows = slice(top + _MARGIN_INSET, top + height - _MARGIN_INSET)
    columns = slice(left + _MARGIN_INSET, left + width - _MARGIN_INSET)
    inner = _find_on_screen(frames[:, rows, columns])
    if inner.direction_deg is None:
        return None
    inside = np.zeros(brightest.shape, bool)
    inside[rows, columns] = inner.inside
    return replace(inner, inside=inside, outline=np.add(inner.outline, (columns.start, rows.start)))


def _find_on_screen(frames: Array) -> ImagingArea:
    """Return the imaging area in frames whose border is the scanner's empty screen."""
    brightest = frames.max(0)
    screen = _measure_screen(frames)
    echoes = _find_echoes(frames, screen) if screen.is_visible else np.zeros_like(brightest)
    if echoes.mean() < _MIN_AREA_FRACTION:  # nothing was found, so take the whole frame
        echoes = np.ones_like(brightest)
    hull = _find_hull(echoes)
    inside = cv2.fillConvexPoly(np.zeros_like(echoes), hull, (1,))
    outside = cv2.dilate(inside, _make_disc(_OPENING_SIZE, inside)) == 0
    lettering = float(np.mean(outside & (brightest > screen.level + _MIN_TEXT_CONTRAST)))
    axis = _find_axis(hull, echoes)
    return ImagingArea(
        outline=hull[:, 0].astype(float),
        inside=inside > 0,
        lettering=lettering,
        direction_deg=axis.direction_deg,
        has_sharp_flanks=axis.has_sharp_flanks,
    )


def _measure_screen(frames: Array) -> _Screen:
    """Estimate the empty screen from the outermost pixels of the frames."""
    border = np.concatenate([frames[:, 0], frames[:, -1], frames[:, :, 0], frames[:, :, -1]], axis=1)  # [T,pixels]
    dark_histogram = np.bincount(border.max(0), minlength=256)[:_MAX_SCREEN_LEVEL]
    # The screen's level is the darkest common value of the border. A title bar may be even more common.
    is_common = dark_histogram >= dark_histogram.max() / 3
    level = int(np.argmax(is_common))
    # A recording of a screen has noise all over, which shows even in the quietest fifth of the border.
    quiet_range = int(np.quantile(np.ptp(border, axis=0), 0.2))
    # Unless a tenth of the border is as dark as the screen, the image fills the frame.
    num_screen_pixels = dark_histogram[: level + _MIN_ECHO_CONTRAST + 1].sum()
    is_visible = bool(num_screen_pixels >= 0.1 * border.shape[1])
    return _Screen(level=level, noise=_MIN_ECHO_CONTRAST + 3 * quiet_range, is_visible=is_visible)


def _find_echoes(frames: Array, screen: _Screen) -> Array:
    """Return a 0/1 mask of the solid regions that are brighter than the screen, without static panels and bars."""
    # Require brightness in over a quarter of the frames, since a moving ECG trace lights a pixel only briefly.
    num_lit_frames = (frames > screen.level + screen.noise).sum(0, np.uint8)
    lit: Array = (num_lit_frames > len(frames) // 4).astype(np.uint8)
    changing: Array = (np.ptp(frames, axis=0) > screen.noise).astype(np.uint8) & lit
    changing = cv2.morphologyEx(changing, cv2.MORPH_CLOSE, _make_disc(_CLOSING_SIZE, lit))
    changing = cv2.morphologyEx(changing, cv2.MORPH_OPEN, _make_disc(_OPENING_SIZE, lit))
    solid = cv2.morphologyEx(lit | changing, cv2.MORPH_OPEN, _make_disc(_OPENING_SIZE, lit))

    has_motion = changing.mean() >= _MIN_AREA_FRACTION
    if has_motion:  # only the changing pixels of a component count, which rules out static panels
        kept = _keep_large_components(solid, counted=changing, min_fraction=_MIN_FRAGMENT_FRACTION)
        kept = _cut_off_static_panels(kept, changing)
    else:
        kept = _keep_large_components(solid, counted=solid, min_fraction=_MIN_STILL_FRAGMENT_FRACTION)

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
    if changing_fraction > 0.6:  # most of the area changes, so the rest is taken for a panel
        return near_motion
    if changing_fraction > 0.3 and _is_upright_sector(near_motion):  # less changes, but the shape confirms the cut
        return near_motion
    return echoes


def _find_hull(echoes: Array) -> Array:
    return cv2.convexHull(np.concatenate(cv2.findContours(echoes, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)[0]))


def _is_upright_sector(echoes: Array) -> bool:
    direction = _find_axis(_find_hull(echoes), echoes).direction_deg
    return direction is not None and abs(direction) < _MAX_UPRIGHT_DEG


def _make_disc(side_fraction: float, frame: Array) -> Array:
    """Return a round kernel whose diameter is about this fraction of the frame's longer side."""
    diameter = 2 * max(1, round(side_fraction * max(frame.shape) / 2)) + 1
    return cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (diameter, diameter))


class _Flanks(NamedTuple):
    """Two edges of a hull, the longer one first: their starts [2,2], vectors to their ends [2,2], and lengths [2].

    Both follow the hull the same way round, so that one runs towards the apex, and the other away from it.
    """

    starts: Floats
    vectors: Floats
    lengths: Floats


def _find_axis(hull: Array, echoes: Array) -> _Axis:
    """Return the axis of the sector that a hull outlines; `_NO_SECTOR` if it outlines none."""
    side = math.sqrt(cv2.contourArea(hull))
    flanks = _find_flanks(hull, side)
    if flanks is None:
        return _NO_SECTOR
    first_direction, second_direction = flanks.vectors / flanks.lengths[:, None]
    opening_deg = math.degrees(math.acos(np.clip(-first_direction @ second_direction, -1, 1)))
    min_opening_deg, max_opening_deg = _SECTOR_ANGLE_RANGE_DEG
    if not min_opening_deg < opening_deg < max_opening_deg:
        return _NO_SECTOR

    # The flanks run in opposite senses, so the difference of their directions lies along the axis, and the sum across.
    along_axis = first_direction - second_direction
    across_axis = first_direction + second_direction
    first_middle, second_middle = flanks.starts + flanks.vectors / 2
    first_leaves_apex = np.sign((first_middle - second_middle) @ across_axis)  # 1 if so, and -1 if it runs towards it
    rightwards, downwards = along_axis * first_leaves_apex

    are_long = flanks.lengths.min() > _MIN_SHARP_FLANK_LENGTH * side
    is_sharp = _measure_echo_contact(flanks, echoes).min() > _MIN_SHARP_FRACTION and are_long
    return _Axis(direction_deg=math.degrees(math.atan2(rightwards, downwards)), has_sharp_flanks=bool(is_sharp))


def _find_flanks(hull: Array, side: float) -> _Flanks | None:
    """Return the two longest slanted edges of a hull with the area ``side``²; None if they are too short for flanks."""
    corners = cv2.approxPolyDP(hull, epsilon=max(1.5, 0.015 * side), closed=True)[:, 0].astype(float)
    edges = np.roll(corners, -1, axis=0) - corners
    is_slanted = np.abs(edges).min(1) > _MIN_FLANK_SLOPE * np.abs(edges).max(1)
    slanted_lengths = np.where(is_slanted, np.hypot(*edges.T), 0.0)
    longest = np.argsort(-slanted_lengths)[:2]
    if side < _MIN_SIDE or len(longest) < 2 or slanted_lengths[longest].min() < _MIN_FLANK_LENGTH * side:
        return None
    return _Flanks(starts=corners[longest], vectors=edges[longest], lengths=slanted_lengths[longest])


def _measure_echo_contact(flanks: _Flanks, echoes: Array) -> Floats:
    """Return the fraction of each flank [2] that lies within a pixel of an echo."""
    steps = np.linspace(0, 1, _NUM_FLANK_POINTS)[:, None, None]
    points = np.rint(flanks.starts + steps * flanks.vectors).astype(int)  # [points,flanks,2]
    is_near_echo = cv2.dilate(echoes, np.ones((3, 3), np.uint8))
    fractions: Floats = is_near_echo[points[..., 1], points[..., 0]].mean(0)
    return fractions
