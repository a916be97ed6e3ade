"""Rotate or flip an ultrasound sector, so that it points in the direction of the training videos.

A sector's *direction* is the angle from straight down to its axis, towards the right. Its *tilt* is its direction minus
that of the training sectors (``sector_deg``, which is None if the training videos show no sectors). Its *flanks* are
its two straight edges. Rotations and flips are matrices [2,2] that map (x, y), with y downwards.
"""

import math

import numpy as np

from medvid.prediction.adapting.appearance import Appearance
from medvid.prediction.adapting.form import wrap_angle
from medvid_core.arrays import Floats
from medvid_core.models.training_videos import AppearanceStatistics

UPRIGHT = np.eye(2)
TURNS = {"mirror": np.diag([-1.0, 1.0]), "invert": np.diag([1.0, -1.0]), "transpose": UPRIGHT[::-1]}
"""Matrices [2,2] that flip x, flip y, and swap x and y. Their products give all eight orientations of a frame."""

_TILT_MARGIN_DEG = 6.0
"""How far a tilt may exceed the training range before it is corrected."""

_MIN_FLIP_TILT_DEG = 135
"""A sector that is tilted by more than this is taken to be flipped."""


def find_straightening(appearance: Appearance, training: AppearanceStatistics) -> Floats:
    """Return the map that removes a sector's tilt; `UPRIGHT` if the tilt is unknown, inexact, small or usual."""
    image_area = appearance.picture
    if training.sector_deg is None or image_area.direction_deg is None or not image_area.has_sharp_flanks:
        return UPRIGHT
    tilt_deg = wrap_angle(image_area.direction_deg - training.sector_deg)
    training_tilts = training.spans.get("tilt")
    was_seen_in_training = training_tilts and training_tilts.holds(tilt_deg, margin=_TILT_MARGIN_DEG)
    if abs(tilt_deg) <= _TILT_MARGIN_DEG or was_seen_in_training:
        return UPRIGHT
    return _undo_tilt(tilt_deg, training.sector_deg)


def _undo_tilt(tilt_deg: float, training_direction_deg: float) -> Floats:
    """Return the rotation or flip [2,2] that removes a sector's tilt: 30° → a rotation, 180° → a flip."""
    flip = UPRIGHT
    if abs(tilt_deg) > _MIN_FLIP_TILT_DEG:  # a scanner's up/down switch flips the image, and does not rotate it
        opens_sideways = training_direction_deg % 180 != 0
        flip = TURNS["mirror" if opens_sideways else "invert"]
        tilt_deg = wrap_angle(180 - tilt_deg)
    # A tilt close to a right angle is rounded to it, so that the frame is turned exactly.
    right_angle_deg = 90 * round(tilt_deg / 90)
    if abs(tilt_deg - right_angle_deg) <= _TILT_MARGIN_DEG:
        tilt_deg = right_angle_deg
    angle = math.radians(tilt_deg)
    rotation: Floats = np.round([[math.cos(angle), -math.sin(angle)], [math.sin(angle), math.cos(angle)]], 9)
    return rotation @ flip


def measure_tilt(appearance: Appearance, training: AppearanceStatistics, rotation: Floats) -> float | None:
    """Return a sector's tilt after a rotation, in degrees; None if the video or the training videos show no sector."""
    direction_deg = appearance.picture.direction_deg
    if direction_deg is None or training.sector_deg is None:
        return None
    angle = math.radians(direction_deg)
    axis_x, axis_y = rotation @ (math.sin(angle), math.cos(angle))
    rotated_direction_deg = math.degrees(math.atan2(axis_x, axis_y))
    return wrap_angle(rotated_direction_deg - training.sector_deg)


def swaps_axes(turn: Floats) -> bool:
    """Return whether one of the eight orientations of a frame exchanges x and y, as a quarter turn does."""
    return not turn[0, 0]


def is_oblique(rotation: Floats) -> bool:
    """Return whether a map [2,2] rotates by other than a multiple of 90 degrees."""
    return bool(np.count_nonzero(rotation) > 2)


def describe_rotation(rotation: Floats) -> list[str]:
    """Describe a rotation or flip [2,2], for `Adaptation.steps`."""
    (x_from_x, x_from_y), (_, y_from_y) = rotation
    steps = []
    is_sideways = abs(x_from_y) > abs(x_from_x)
    if is_sideways:
        steps.append("rotated by 90 degrees")
    elif y_from_y < 0:
        steps.append("flipped vertically")
    is_mirrored = np.linalg.det(rotation) < 0 if is_sideways else x_from_x < 0
    if is_mirrored:
        steps.append("mirrored")
    if is_oblique(rotation):
        steps.append("straightened")
    return steps
