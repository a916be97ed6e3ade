"""The shape of a contracting left ventricle in the apical four-chamber view.

The cavity is an ellipse, apex up, that the mitral plane cuts off. The epicardium is a second ellipse around the same
centre. The wall between them keeps its volume while the cavity shrinks, so it thickens in systole.

Coordinates are in mm, with the apex of the cavity at (0, 0). y runs down the long axis to the mitral plane. The septum
lies at x < 0, and the lateral wall at x > 0. A *level* is y as a fraction of the long axis: 0 at the apex, 1 at the
mitral plane, and `WIDEST_LEVEL` at the centre of the ellipses.

*Activation* is the state of contraction: 0 at end-diastole, 1 at end-systole. *Rest* means at end-diastole. Volumes
follow Simpson's method of discs (Lang et al. 2015, chamber quantification).
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Bools
from medvid_standard.phantoms.heart import Doubles, smoothstep

Floats = npt.NDArray[np.floating[Any]]

WIDEST_LEVEL = 0.72  # level of the largest diameter, as a fraction of the long axis from the apex
BASE_WIDTH = math.sqrt(1.0 - (1.0 / WIDEST_LEVEL - 1.0) ** 2)  # width of the mitral plane over the largest one
WALLS = ("septal", "lateral", "apical")

# The classes of a mask.
BACKGROUND = 0
CAVITY = 1
MYOCARDIUM = 2

_FILLED_FRACTION_OF_CYLINDER = 0.746  # the volume of the cavity over that of its enclosing cylinder


@dataclass(frozen=True, kw_only=True)
class WallCoordinates:
    """Positions of points relative to the left ventricle; every array is [T, ...].

    Attributes:
        x: distance from the long axis in mm, negative on the septal side.
        above_centre_mm: height in mm above the centre of the ellipses.
        endocardial_radius: distance from the centre, in units of the cavity's ellipse: below 1 in the cavity.
        epicardial_radius: the same in units of the epicardium's ellipse: above 1 outside the heart.
        radius_mm: half-axis of the cavity at this level and side.
        length_mm: from apex to mitral plane, one value per frame.
        rest_thickness_mm: thickness of the wall on this side at end-diastole.
    """

    x: Floats
    above_centre_mm: Floats
    endocardial_radius: Floats
    epicardial_radius: Floats
    radius_mm: Floats
    length_mm: Floats
    rest_thickness_mm: Floats


@dataclass(frozen=True, kw_only=True)
class LeftVentricle:
    """Shape at end-diastole and how it contracts.

    Attributes:
        length_mm: long axis of the cavity.
        radius_mm: largest half-width of the cavity.
        septum_mm: thickness of the septum.
        lateral_mm: thickness of the lateral wall.
        contraction: fraction of the radius lost at end-systole where the wall is healthy.
        longitudinal: shortening of the long axis as a fraction of ``contraction``.
        wall: the abnormal wall, one of `WALLS`, or "none".
        severity: fraction of motion lost there: 1 akinetic, 0.5 hypokinetic, 0 healthy.
    """

    length_mm: float
    radius_mm: float
    septum_mm: float
    lateral_mm: float
    contraction: float
    longitudinal: float
    wall: str
    severity: float

    @property
    def apex_mm(self) -> float:
        """Thickness of the wall at the apex, at end-diastole: thinner than elsewhere."""
        return 0.75 * self.septum_mm

    def length(self, activation: Floats) -> Floats:
        """Apex to mitral plane in mm."""
        shortening = self.longitudinal * self.contraction * (1.0 - 0.3 * self.severity)
        return np.asarray(self.length_mm * (1.0 - shortening * activation), dtype=np.float32)

    def compute_motion_fraction(self, level: Floats, is_lateral: Bools) -> Floats:
        """Return the fraction of healthy motion at a level (0 apex, 1 base) of the septal or lateral side."""
        # The involvement is 1 within the abnormal region, and falls smoothly to 0 at its border.
        if self.wall == "apical":
            involvement = smoothstep((0.5 - level) / 0.2)
        elif self.wall == "none":
            involvement = np.zeros_like(level)
        else:
            bump = smoothstep(2.0 - 2.0 * ((level - 0.55) / 0.42) ** 2)  # 1 around level 0.55, 0 from 0.42 away
            is_abnormal_side = is_lateral if self.wall == "lateral" else ~is_lateral
            involvement = bump * is_abnormal_side
        return np.asarray(1.0 - self.severity * involvement, dtype=np.float32)

    def radius(self, level: Floats, is_lateral: Bools, activation: Floats) -> Floats:
        """Half-axis of the cavity's ellipse in mm at this level and side."""
        shortened = 1.0 - self.contraction * activation * self.compute_motion_fraction(level, is_lateral)
        return np.asarray(self.radius_mm * shortened, dtype=np.float32)

    def compute_rest_shape(self, level: Floats, is_lateral: Bools) -> tuple[Floats | float, Floats]:
        """Half-axis of the cavity's ellipse, and thickness of the wall, at end-diastole, in mm."""
        return self.radius_mm, np.where(is_lateral, np.float32(self.lateral_mm), np.float32(self.septum_mm))

    def compute_apex_thickness(self, activation: Floats) -> Floats:
        """Thickness of the wall at the apex in mm."""
        motion = self.compute_motion_fraction(level=np.zeros(1, np.float32), is_lateral=np.ones(1, np.bool_))
        return np.asarray(self.apex_mm * (1.0 + self.contraction * activation * motion))

    def locate_hinges(self, activation: Floats) -> tuple[Floats, Floats]:
        """Distance of the mitral valve's septal and lateral hinge from the long axis, in mm."""
        base = np.asarray(BASE_WIDTH * self.radius_mm * (1.0 - self.contraction * activation))
        return base, base

    def volume_ml(self, activation: Floats, discs: int = 200) -> Doubles:
        """Simpson's summation over discs whose diameter is the septal plus the lateral half-width; [T] → [T]."""
        activation = np.asarray(activation, dtype=np.float32)[..., None]
        level = ((np.arange(discs) + 0.5) / discs).astype(np.float32)
        profile = np.sqrt(1.0 - ((WIDEST_LEVEL - level) / WIDEST_LEVEL) ** 2)
        septal_radius = self.radius(level, np.full(discs, False), activation)
        lateral_radius = self.radius(level, np.full(discs, True), activation)
        diameter = np.asarray((septal_radius + lateral_radius) * profile, dtype=np.float64)
        return np.asarray(np.pi / 4 * (diameter**2).mean(-1) * self.length(activation)[..., 0] / 1000.0)

    def compute_edv_and_esv_ml(self) -> Doubles:
        """Return the end-diastolic and the end-systolic volume [2]."""
        return self.volume_ml(activation=np.array([0.0, 1.0], np.float32))

    def locate_points(self, x: Floats, y: Floats, activation: Floats) -> WallCoordinates:
        """Locate points x, y [T, ...] relative to the wall. ``activation`` is [T, 1, 1], or has the shape of x."""
        is_lateral = x > 0
        length = self.length(activation)
        level = np.clip(y / length, 0.0, 1.0)
        radius = self.radius(level, is_lateral, activation)
        rest_radius, rest_thickness = self.compute_rest_shape(level, is_lateral)
        outer_radius = compute_outer_radius(radius, rest_radius, rest_thickness, self.length_mm / length)
        centre_y = WIDEST_LEVEL * length  # also the vertical half-axis of the cavity
        outer_half_height = centre_y + self.compute_apex_thickness(activation)
        above_centre = centre_y - y
        # The small offsets keep both radii above 0 at the centre, because `compute_rest_positions` divides by them.
        inner = np.sqrt((x / radius) ** 2 + (above_centre / centre_y) ** 2)
        outer = np.sqrt((x / outer_radius) ** 2 + (above_centre / outer_half_height) ** 2)
        return WallCoordinates(
            x=x,
            above_centre_mm=above_centre,
            endocardial_radius=inner + np.float32(1e-4),
            epicardial_radius=outer + np.float32(0.5e-4),
            radius_mm=radius,
            length_mm=length,
            rest_thickness_mm=rest_thickness,
        )

    def compute_rest_positions(self, points: WallCoordinates) -> tuple[Floats, Floats]:
        """Return where the tissue at each point lies at end-diastole: x_mm and y_mm, each [T, ...].

        These are the material coordinates that make the speckle move with the tissue. A point keeps its direction from
        the centre, and its relative depth in the wall.
        """
        x_rest, above_centre_rest = self._scale_to_rest(points)

        # Outside the wall, the motion of the epicardium continues and fades with distance: distant tissue is static.
        is_outside = points.epicardial_radius > 1.0
        outside_radius = np.maximum(points.epicardial_radius, 1.0)
        moving_weight = np.where(is_outside, np.exp(2.0 - 2.0 * outside_radius), 1.0)
        static_weight = np.where(is_outside, 1.0 - moving_weight / outside_radius, np.float32(0.0))

        def blend_outside(current: Floats, at_rest: Floats) -> Floats:
            return np.where(is_outside, current * static_weight + at_rest * moving_weight, at_rest)

        centre_y = WIDEST_LEVEL * points.length_mm
        centre_y_rest = WIDEST_LEVEL * self.length_mm
        blended_centre_y = centre_y_rest * moving_weight + centre_y * (1.0 - moving_weight)
        y_rest = blended_centre_y - blend_outside(points.above_centre_mm, above_centre_rest)
        return blend_outside(points.x, x_rest), y_rest

    def _scale_to_rest(self, points: WallCoordinates) -> tuple[Floats, Floats]:
        """Scale cavity and wall back to their sizes at end-diastole; return x and the height above the centre, in mm.

        A point outside the heart is put on the epicardium.
        """
        inner = points.endocardial_radius
        outer = points.epicardial_radius
        cavity_fraction = np.minimum(inner, 1.0)  # 0 at the centre, 1 from the endocardium on
        # A point at distance d from the centre sees the endocardium at d / inner and the epicardium at d / outer. Its
        # depth in the wall, 0 to 1, is therefore (d - d / inner) / (d / outer - d / inner), which simplifies to this.
        wall_depth = np.clip((inner - 1.0) * outer / np.maximum(inner - outer, np.float32(1e-4)), 0.0, 1.0)

        # The half-axes of the ellipse through the point: now, and at rest.
        half_width = points.radius_mm * inner
        half_height = WIDEST_LEVEL * points.length_mm * inner
        half_width_rest = self.radius_mm * cavity_fraction + wall_depth * points.rest_thickness_mm
        half_height_rest = WIDEST_LEVEL * self.length_mm * cavity_fraction + wall_depth * self.apex_mm
        return half_width_rest * points.x / half_width, half_height_rest * points.above_centre_mm / half_height

    def mask(self, x: Floats, y: Floats, activation: Floats) -> npt.NDArray[np.uint8]:
        """Exact classes of points: 0 background, 1 cavity, 2 myocardium; both end at the mitral plane."""
        points = self.locate_points(x, y, activation)
        is_above_mitral_plane = y <= points.length_mm
        wall_or_background = np.where(points.epicardial_radius <= 1.0, MYOCARDIUM, BACKGROUND)
        classes = np.where(points.endocardial_radius <= 1.0, CAVITY, wall_or_background)
        return np.where(is_above_mitral_plane, classes, BACKGROUND).astype(np.uint8)


def compute_outer_radius(
    radius: Floats, rest_radius: Floats | float, rest_thickness: Floats, rest_length_ratio: Floats
) -> Floats:
    """Return the radius of the epicardium around a cavity of this ``radius``, such that the wall keeps its volume.

    That volume is the area of the wall's ring times the length of the cavity. ``rest_length_ratio`` is the length at
    rest over the present length.
    """
    rest_ring_area = (2 * rest_radius + rest_thickness) * rest_thickness  # (r + h)² - r², without the factor π
    return np.asarray(np.sqrt(radius * radius + rest_ring_area * rest_length_ratio))


def compute_cavity_radius_mm(volume_ml: float, aspect_ratio: float) -> float:
    """Return the largest half-width of a cavity with this volume and this ratio of length to diameter."""
    return float((volume_ml * 1000.0 / (_FILLED_FRACTION_OF_CYLINDER * math.pi * 2.0 * aspect_ratio)) ** (1 / 3))


def locate_landmarks(lv: LeftVentricle, activation: Floats) -> tuple[Floats, Floats]:
    """Return x and y in mm [T,3] of the apex of the cavity and of the hinges of the mitral valve, septal and lateral.

    ``activation`` is [T,1].
    """
    septal, lateral = lv.locate_hinges(activation)
    length = lv.length(activation)
    x = np.concatenate([np.zeros_like(septal), -septal, lateral], -1)
    return x, np.concatenate([np.zeros_like(length), length, length], -1)
