"""The geometry of a beating left ventricle in the apical four-chamber view, and its timing over the cardiac cycle.

The left ventricle is a truncated half-ellipsoid (bullet), apex up. Coordinates of the heart, in mm: the apex of
the cavity at (0, 0), y down the long axis to the mitral plane, x to the right of the image (septum at x < 0,
lateral wall at x > 0). Volumes follow Simpson's method of discs (Lang et al. 2015, chamber quantification):
V = sum over discs of pi/4 * D(y)^2 * dy. The wall keeps its volume while it moves, so it thickens in systole.

| term | meaning |
| --- | --- |
| activation | the state of contraction: 0 at end-diastole, 1 at end-systole |
| level | a position along the long axis: 0 at the apex, 1 at the mitral plane |
| rest | at end-diastole |
| right | on the right of the image (x > 0), which is the side of the lateral wall |
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.floating[Any]]
Doubles = npt.NDArray[np.float64]

WIDEST_LEVEL = 0.72  # level of the largest diameter, as a fraction of the long axis from the apex
BASE_WIDTH = math.sqrt(1.0 - (1.0 / WIDEST_LEVEL - 1.0) ** 2)  # width of the mitral plane over the largest one
WALLS = ("septal", "lateral", "apical")
ISOVOLUMIC_CONTRACTION_S = 0.05
ISOVOLUMIC_RELAXATION_S = 0.07


def smoothstep(u: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Smoothstep of ``u`` clipped to [0, 1]."""
    u = np.clip(u, 0.0, 1.0)
    return np.asarray(u * u * (3.0 - 2.0 * u))


def systole_s(heart_rate_bpm: float) -> float:
    """From the R peak to the end of ejection: Weissler (1968), ejection = 413 - 1.7 * rate in ms."""
    return ISOVOLUMIC_CONTRACTION_S + 0.413 - 0.0017 * heart_rate_bpm


def volume_curve(time_s: Doubles, heart_rate_bpm: float) -> Doubles:
    """Fraction of the stroke volume in the ventricle at times after the R peak: 1 = end-diastole, 0 = end-systole.

    Isovolumic contraction, ejection, isovolumic relaxation, rapid filling (three quarters of the stroke volume),
    diastasis, atrial kick.
    """
    time_s = np.mod(time_s, 60.0 / heart_rate_bpm)
    ejection_end_s = systole_s(heart_rate_bpm)
    filling_start_s = ejection_end_s + ISOVOLUMIC_RELAXATION_S
    diastole_s = 60.0 / heart_rate_bpm - filling_start_s
    ejected = smoothstep((time_s - ISOVOLUMIC_CONTRACTION_S) / (ejection_end_s - ISOVOLUMIC_CONTRACTION_S))
    early_filling = smoothstep((time_s - filling_start_s) / (0.42 * diastole_s))
    atrial_kick = smoothstep((time_s - filling_start_s - 0.65 * diastole_s) / (0.35 * diastole_s))
    return np.asarray(1.0 - ejected + 0.74 * early_filling + 0.26 * atrial_kick, dtype=np.float64)


def valve_opening(time_s: Doubles, heart_rate_bpm: float) -> Doubles:
    """How far the mitral valve is open, 0 to 1: follows the inflow (E wave, A wave), partly open in diastasis."""
    step_s = 0.01
    volume_before = volume_curve(time_s - step_s, heart_rate_bpm)
    volume_after = volume_curve(time_s + step_s, heart_rate_bpm)
    filling_rate = (volume_after - volume_before) / (2 * step_s)
    inflow = np.clip(filling_rate / 4.0, 0.0, 1.0) ** 0.6
    beat_s = 60.0 / heart_rate_bpm
    time_s = np.mod(time_s, beat_s)
    opening_s = systole_s(heart_rate_bpm) + ISOVOLUMIC_RELAXATION_S
    diastole_window = smoothstep((time_s - opening_s) / 0.04) * smoothstep((beat_s - time_s) / 0.04)
    diastolic_opening = np.maximum(inflow, 0.35) * diastole_window
    return np.asarray(np.where(time_s < opening_s, 0.0, diastolic_opening), dtype=np.float64)


@dataclass(frozen=True, kw_only=True)
class WallCoordinates:
    """Positions of points relative to the left ventricle; every array is [T, ...].

    Attributes:
        x: distance from the long axis in mm, negative on the septal side.
        above_widest_mm: height in mm above the level of the largest diameter.
        endocardial_radius: elliptical radius relative to the endocardium: below 1 in the cavity, 1 on its border.
        epicardial_radius: elliptical radius relative to the epicardium: above 1 outside the heart.
        radius_mm: half-axis of the cavity at this level and side.
        length_mm: from apex to mitral plane, one value per frame.
        rest_thickness_mm: thickness of the wall on this side at end-diastole.
    """

    x: Floats
    above_widest_mm: Floats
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
        septum_mm: thickness of the septum; ``lateral_mm``: of the lateral wall.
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

    def motion(self, level: Floats, right: npt.NDArray[np.bool_]) -> Floats:
        """Return the fraction of healthy motion at a level (0 apex, 1 base) of the septal or lateral (right) side."""
        if self.wall == "apical":
            involvement = smoothstep((0.5 - level) / 0.2)
        elif self.wall == "none":
            involvement = np.zeros_like(level)
        else:
            bump = smoothstep(2.0 - 2.0 * ((level - 0.55) / 0.42) ** 2)
            involvement = bump * (right if self.wall == "lateral" else ~right)
        return np.asarray(1.0 - self.severity * involvement, dtype=np.float32)

    def radius(self, level: Floats, right: npt.NDArray[np.bool_], activation: Floats) -> Floats:
        """Half-axis of the cavity's ellipse in mm at this level and side."""
        shortened = 1.0 - self.contraction * activation * self.motion(level, right)
        return np.asarray(self.radius_mm * shortened, dtype=np.float32)

    def rest(self, level: Floats, right: npt.NDArray[np.bool_]) -> tuple[Floats | float, Floats]:
        """Half-axis of the cavity's ellipse, and thickness of the wall, at end-diastole, in mm."""
        return self.radius_mm, np.where(right, np.float32(self.lateral_mm), np.float32(self.septum_mm))

    def apex(self, activation: Floats) -> Floats:
        """Thickness of the wall at the apex in mm."""
        motion = self.motion(np.zeros(1, np.float32), np.ones(1, np.bool_))
        return np.asarray(self.apex_mm * (1.0 + self.contraction * activation * motion))

    def hinges(self, activation: Floats) -> tuple[Floats, Floats]:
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

    def locate_points(self, x: Floats, y: Floats, activation: Floats) -> WallCoordinates:
        """Locate points x, y [T, ...] relative to the wall. ``activation`` is [T, 1, 1], or has the shape of x."""
        right = x > 0
        length = self.length(activation)
        level = np.clip(y / length, 0.0, 1.0)
        radius = self.radius(level, right, activation)
        rest_radius, rest_thickness = self.rest(level, right)
        # The ring between radius r and r + h keeps its volume while the long axis shortens: h follows from r.
        ring_area = (2 * rest_radius + rest_thickness) * rest_thickness * (self.length_mm / length)
        outer_radius = np.sqrt(radius * radius + ring_area)
        apex = self.apex(activation)
        widest_y = WIDEST_LEVEL * length
        up = widest_y - y
        inner = np.sqrt((x / radius) ** 2 + (up / widest_y) ** 2) + np.float32(1e-4)
        outer = np.sqrt((x / outer_radius) ** 2 + (up / (widest_y + apex)) ** 2) + np.float32(0.5e-4)
        return WallCoordinates(
            x=x,
            above_widest_mm=up,
            endocardial_radius=inner,
            epicardial_radius=outer,
            radius_mm=radius,
            length_mm=length,
            rest_thickness_mm=rest_thickness,
        )

    def compute_rest_positions(self, points: WallCoordinates) -> tuple[Floats, Floats]:
        """Return where the tissue at each point lies at end-diastole: x_mm and y_mm, each [T, ...].

        These are the material coordinates that make the speckle move with the tissue. A point keeps its direction from
        the centre, and its relative depth in the wall.
        """
        inner = points.endocardial_radius
        outer = points.epicardial_radius
        widest_y = WIDEST_LEVEL * points.length_mm
        widest_y_rest = WIDEST_LEVEL * self.length_mm
        # Inside the epicardium, the cavity and the wall are each scaled back to their size at end-diastole.
        cavity_fraction = np.minimum(inner, 1.0)  # 0 at the centre, 1 from the endocardium on
        # The depth in the wall is 0 up to the endocardium, and 1 from the epicardium on.
        wall_depth = np.clip((inner - 1.0) * outer / np.maximum(inner - outer, np.float32(1e-4)), 0.0, 1.0)
        half_width_rest = self.radius_mm * cavity_fraction + wall_depth * points.rest_thickness_mm
        half_height_rest = widest_y_rest * cavity_fraction + wall_depth * self.apex_mm
        x_rest = half_width_rest * points.x / (points.radius_mm * inner)
        up_rest = half_height_rest * points.above_widest_mm / (widest_y * inner)

        # Outside the wall, the motion of the epicardium continues and fades with distance: distant tissue is static.
        is_outside = outer > 1.0
        outer_distance = np.maximum(outer, 1.0)
        fade = np.where(is_outside, np.exp(2.0 - 2.0 * outer_distance), 1.0)
        static_weight = np.where(is_outside, 1.0 - fade / outer_distance, np.float32(0.0))
        x_rest = np.where(is_outside, points.x * static_weight + x_rest * fade, x_rest)
        up_rest = np.where(is_outside, points.above_widest_mm * static_weight + up_rest * fade, up_rest)
        y_rest = widest_y_rest * fade + widest_y * (1.0 - fade) - up_rest
        return x_rest, y_rest

    def mask(self, x: Floats, y: Floats, activation: Floats) -> npt.NDArray[np.uint8]:
        """Exact classes of points: 0 background, 1 cavity, 2 myocardium; both end at the mitral plane."""
        points = self.locate_points(x, y, activation)
        is_above_mitral_plane = y <= points.length_mm
        classes = np.where(points.endocardial_radius <= 1.0, 1, np.where(points.epicardial_radius <= 1.0, 2, 0))
        return np.where(is_above_mitral_plane, classes, 0).astype(np.uint8)


def landmarks(lv: LeftVentricle, activation: Floats) -> tuple[Floats, Floats]:
    """Return x and y in mm [T,3] of the apex of the cavity and of the hinges of the mitral valve, septal and lateral.

    ``activation`` is [T,1].
    """
    septal, lateral = lv.hinges(activation)
    length = lv.length(activation)
    x = np.concatenate([np.zeros_like(septal), -septal, lateral], -1)
    return x, np.concatenate([np.zeros_like(length), length, length], -1)
