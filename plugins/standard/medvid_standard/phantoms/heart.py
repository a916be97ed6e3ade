"""A beating heart in the apical four-chamber view: its geometry and its echogenicity.

The left ventricle is a truncated half-ellipsoid (bullet), apex up. Coordinates of the heart, in mm: the apex of
the cavity at (0, 0), y down the long axis to the mitral plane, x to the right of the image (septum at x < 0,
lateral wall at x > 0). Volumes follow Simpson's method of discs (Lang et al. 2015, chamber quantification):
V = sum over discs of pi/4 * D(y)^2 * dy. The wall keeps its volume while it moves, so it thickens in systole.

"Activation" is the state of contraction: 0 at end-diastole, 1 at end-systole. A "level" is a position along the long
axis: 0 at the apex, 1 at the mitral plane. A "rest" size is that at end-diastole.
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
    before, after = (volume_curve(time_s + offset, heart_rate_bpm) for offset in (-step_s, step_s))
    inflow = np.clip((after - before) / (2 * step_s) / 4.0, 0.0, 1.0) ** 0.6
    time_s = np.mod(time_s, 60.0 / heart_rate_bpm)
    opening_s = systole_s(heart_rate_bpm) + ISOVOLUMIC_RELAXATION_S
    diastole_window = smoothstep((time_s - opening_s) / 0.04) * smoothstep((60.0 / heart_rate_bpm - time_s) / 0.04)
    return np.asarray(np.where(time_s < opening_s, 0.0, np.maximum(inflow, 0.35) * diastole_window), dtype=np.float64)


@dataclass(frozen=True, kw_only=True)
class WallCoordinates:
    """Positions of points relative to the left ventricle; every array is [T, ...].

    Attributes:
        x: distance from the long axis in mm, negative on the septal side.
        up: height in mm above the level of the largest diameter.
        inner: elliptical radius relative to the endocardium: below 1 in the cavity, 1 on its border.
        outer: elliptical radius relative to the epicardium: above 1 outside the heart.
        radius_mm: half-axis of the cavity at this level and side.
        length_mm: from apex to mitral plane, one value per frame.
        rest_mm: thickness of the wall on this side at end-diastole.
    """

    x: Floats
    up: Floats
    inner: Floats
    outer: Floats
    radius_mm: Floats
    length_mm: Floats
    rest_mm: Floats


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
        left, right = (self.radius(level, np.full(discs, side), activation) for side in (False, True))
        diameter = np.asarray((left + right) * profile, dtype=np.float64)
        return np.asarray(np.pi / 4 * (diameter**2).mean(-1) * self.length(activation)[..., 0] / 1000.0)

    def walls(self, x: Floats, y: Floats, activation: Floats) -> WallCoordinates:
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
            x=x, up=up, inner=inner, outer=outer, radius_mm=radius, length_mm=length, rest_mm=rest_thickness
        )

    def material(self, points: WallCoordinates) -> tuple[Floats, Floats]:
        """Return where the tissue at each point lies at end-diastole: x_mm and y_mm, each [T, ...].

        These are the material coordinates that make the speckle move with the tissue. A point keeps its direction from
        the centre, and its relative depth in the wall.
        """
        inner = points.inner
        outer = points.outer
        widest = WIDEST_LEVEL * points.length_mm
        wall_depth = np.clip((inner - 1.0) * outer / np.maximum(inner - outer, np.float32(1e-4)), 0.0, 1.0)
        # Inside the epicardium, the cavity and the wall are each scaled back to their size at end-diastole.
        cavity_fraction = np.minimum(inner, 1.0)
        x_rest = (
            (self.radius_mm * cavity_fraction + wall_depth * points.rest_mm) * points.x / (points.radius_mm * inner)
        )
        up_rest = (
            (WIDEST_LEVEL * self.length_mm * cavity_fraction + wall_depth * self.apex_mm) * points.up / (widest * inner)
        )
        # Outside the wall, the motion of the epicardium continues and fades with distance.
        is_outside = outer > 1.0
        outer_distance = np.maximum(outer, 1.0)
        fade = np.where(is_outside, np.exp(2.0 - 2.0 * outer_distance), 1.0)
        static_weight = np.where(is_outside, 1.0 - fade / outer_distance, np.float32(0.0))
        x_rest = np.where(is_outside, points.x * static_weight + x_rest * fade, x_rest)
        up_rest = np.where(is_outside, points.up * static_weight + up_rest * fade, up_rest)
        y_rest = WIDEST_LEVEL * self.length_mm * fade + widest * (1.0 - fade) - up_rest
        return x_rest, y_rest

    def mask(self, x: Floats, y: Floats, activation: Floats) -> npt.NDArray[np.uint8]:
        """Exact classes of points: 0 background, 1 cavity, 2 myocardium; both end at the mitral plane."""
        points = self.walls(x, y, activation)
        is_above_mitral_plane = y <= points.length_mm
        classes = np.where(points.inner <= 1.0, 1, np.where(points.outer <= 1.0, 2, 0))
        return np.where(is_above_mitral_plane, classes, 0).astype(np.uint8)


def _soft_step(distance_mm: Floats, width_mm: float = 1.5) -> Floats:
    """1 inside (distance > 0), 0 outside, a linear ramp of ``width_mm`` between."""
    ramp: Floats = np.clip(distance_mm / np.float32(width_mm) + np.float32(0.5), 0.0, 1.0)
    return ramp


def _ellipse_distance(
    x: Floats,
    y: Floats,
    centre_x: Floats | float,
    centre_y: Floats | float,
    radius_x: Floats | float,
    radius_y: Floats | float,
) -> Floats:
    """Distance inside an ellipse in mm, near its border: positive inside."""
    relative_radius = np.sqrt(((x - centre_x) / radius_x) ** 2 + ((y - centre_y) / radius_y) ** 2)
    return np.asarray((1.0 - relative_radius) * np.minimum(radius_x, radius_y), dtype=np.float32)


def _blend(background: Floats, inside: Floats, value: Floats | float) -> Floats:
    """Blend ``value`` over what is there, fully where ``inside`` is 1."""
    return np.asarray(background + (value - background) * inside, dtype=np.float32)


def _draw_line(
    x: Floats, y: Floats, start: tuple[Floats, Floats], end: tuple[Floats, Floats], width_mm: float
) -> Floats:
    """A soft line between two points (each [T, 1, 1]): Gaussian across, ``width_mm`` its standard deviation."""
    dx = end[0] - start[0]
    dy = end[1] - start[1]
    px = x - start[0]
    py = y - start[1]
    along = np.clip((px * dx + py * dy) / (dx * dx + dy * dy), 0.0, 1.0)
    squared_distance = (px - along * dx) ** 2 + (py - along * dy) ** 2
    return np.asarray(np.exp(squared_distance * np.float32(-0.5 / width_mm**2)), dtype=np.float32)


def _draw_leaflet(
    x: Floats, y: Floats, hinge: tuple[Floats, Floats], length_mm: float, x_direction: float, opening: Floats
) -> Floats:
    """One valve leaflet, brightness 0 to 1: flat towards the axis when shut, swung towards the apex when open."""
    shut_angle = math.radians(14.0)
    open_angle = math.radians(64.0)
    root_angle = shut_angle + (open_angle - shut_angle) * opening
    tip_angle = shut_angle + (open_angle + 0.25 - shut_angle) * opening
    # It consists of two straight halves, from the hinge to the bend and on to the tip.
    hinge_x, hinge_y = hinge
    bend_x = hinge_x + x_direction * 0.5 * length_mm * np.cos(root_angle)
    bend_y = hinge_y - 0.5 * length_mm * np.sin(root_angle)
    tip_x = bend_x + x_direction * 0.5 * length_mm * np.cos(tip_angle)
    tip_y = bend_y - 0.5 * length_mm * np.sin(tip_angle)
    root_half = _draw_line(x, y, hinge, (bend_x, bend_y), width_mm=0.9)
    tip_half = _draw_line(x, y, (bend_x, bend_y), (tip_x, tip_y), width_mm=1.1)
    return np.maximum(root_half, tip_half)


def echogenicity(
    lv: LeftVentricle, points: WallCoordinates, y: Floats, activation: Floats, opening: Floats, blood: float
) -> tuple[Floats, Floats]:
    """How strongly each point scatters and reflects, both [T, ...]; 1 is septal myocardium, ``blood`` the pools.

    Returns the amplitude of the diffuse scattering (speckle) and of the smooth reflectors (valves, pericardium).
    """
    epicardium_distance_mm = (points.outer - 1.0) * (
        lv.radius_mm + lv.septum_mm
    )  # roughly: distance outside the epicardium
    lateral_weight = smoothstep((points.x + 5.0) / 15.0)  # 0 at the septum, 1 at the lateral wall
    # Outside the heart: fat and lung, hazy near the epicardium, fading with distance.
    scatter = np.float32(0.05) + np.float32(0.3) * np.exp(-np.maximum(epicardium_distance_mm, 0.0) / np.float32(14.0))
    scatter = _paint_right_heart(scatter, lv, points, y, activation, blood)
    scatter = _paint_left_heart(scatter, lv, points, y, activation, blood, epicardium_distance_mm, lateral_weight)
    pericardial_line = np.exp(-(((epicardium_distance_mm - 1.2) / 1.3) ** 2)) * _soft_step(
        points.length_mm + 6.0 - y, 8.0
    )
    pericardium = pericardial_line * lateral_weight * (0.5 + 1.6 * smoothstep((y / points.length_mm - 0.1) / 0.5))
    specular = pericardium + _draw_annuli_and_valves(lv, points, y, activation, opening)
    return np.asarray(scatter + 0.8 * specular, dtype=np.float32), np.asarray(specular, dtype=np.float32)


def _locate_right_ventricle(lv: LeftVentricle, activation: Floats) -> tuple[float, Floats]:
    """Return the x of its axis, and its half-width, in mm. The free wall moves inward during systole."""
    return -(lv.radius_mm + lv.septum_mm), 29.0 * (1.0 - 0.22 * activation)


def _paint_right_heart(
    scatter: Floats, lv: LeftVentricle, points: WallCoordinates, y: Floats, activation: Floats, blood: float
) -> Floats:
    """Paint right ventricle and atrium; the tricuspid plane moves with the mitral plane, 3 mm nearer the apex.

    Each chamber is an ellipse of blood, painted over a slightly larger ellipse of wall.
    """
    x = points.x
    length = points.length_mm
    axis_x, half_width = _locate_right_ventricle(lv, activation)
    above_valve = _soft_step(length - 3.0 - y)
    ventricle_distance = _ellipse_distance(
        x, y, centre_x=axis_x, centre_y=length - 3.0, radius_x=half_width, radius_y=0.74 * length
    )
    scatter = _blend(scatter, _soft_step(ventricle_distance + 4.5) * above_valve, 0.5)
    scatter = _blend(scatter, _soft_step(ventricle_distance) * above_valve, blood)
    below_valve = _soft_step(y - length)
    radius = 21.0 * (0.88 + 0.12 * activation)
    atrium_y = 0.3 * length + 0.7 * lv.length_mm + 17.0
    atrium_distance = _ellipse_distance(
        x, y, centre_x=axis_x - 6.0, centre_y=atrium_y, radius_x=radius, radius_y=1.05 * radius
    )
    scatter = _blend(scatter, _soft_step(atrium_distance + 3.0) * below_valve, 0.38)
    return _blend(scatter, _soft_step(atrium_distance) * below_valve, blood)


def _paint_left_heart(
    scatter: Floats,
    lv: LeftVentricle,
    points: WallCoordinates,
    y: Floats,
    activation: Floats,
    blood: float,
    epicardium_distance_mm: Floats,
    lateral_weight: Floats,
) -> Floats:
    """Paint left atrium, then left ventricle."""
    length = points.length_mm
    # The roof of the atrium stays while the mitral plane moves, so it fills in systole.
    height = lv.length_mm + 44.0 - length
    atrium_distance = _ellipse_distance(
        points.x,
        y,
        centre_x=2.0,
        centre_y=length + 0.4 * height,
        radius_x=0.92 * lv.radius_mm + 3.0 * activation,
        radius_y=0.6 * height,
    )
    below_valve = _soft_step(y - length + 2.0)
    scatter = _blend(scatter, _soft_step(atrium_distance + 3.5) * below_valve, 0.45)
    scatter = _blend(scatter, _soft_step(atrium_distance) * below_valve, blood)
    # The lateral wall lies along the beams and returns less than the septum.
    above_valve = _soft_step(length + 1.5 - y, 3.0)
    cavity = _soft_step((1.0 - points.inner) * lv.radius_mm)
    scatter = _blend(
        scatter, _soft_step(-epicardium_distance_mm) * (1.0 - cavity) * above_valve, 1.0 - 0.42 * lateral_weight
    )
    return _blend(scatter, cavity * above_valve, blood)


def landmarks(lv: LeftVentricle, activation: Floats) -> tuple[Floats, Floats]:
    """Return x and y in mm [T,3] of the apex of the cavity and of the hinges of the mitral valve, septal and lateral.

    ``activation`` is [T,1].
    """
    septal, lateral = lv.hinges(activation)
    length = lv.length(activation)
    x = np.concatenate([np.zeros_like(septal), -septal, lateral], -1)
    return x, np.concatenate([np.zeros_like(length), length, length], -1)


def _draw_annuli_and_valves(
    lv: LeftVentricle, points: WallCoordinates, y: Floats, activation: Floats, opening: Floats
) -> Floats:
    """Bright fibrous rings where the leaflets hinge, and the leaflets of both valves."""
    x = points.x
    length = points.length_mm
    septal, lateral = lv.hinges(activation)
    axis_x, half_width = _locate_right_ventricle(lv, activation)
    rings = np.zeros_like(x)
    for centre_x, sigma_mm, amplitude in (
        (-septal - 0.5 * lv.septum_mm, 3.0, 1.8),  # septal mitral annulus
        (lateral + 0.5 * lv.lateral_mm, 3.2, 2.2),  # lateral mitral annulus
        (axis_x - half_width, 2.6, 1.4),  # tricuspid annulus
    ):
        rings += np.exp(((x - centre_x) ** 2 + (y - length) ** 2) * (-0.5 / sigma_mm**2)) * amplitude
    anterior = _draw_leaflet(x, y, (-septal, length), 1.12 * lv.radius_mm, x_direction=1.0, opening=opening)
    posterior = _draw_leaflet(x, y, (lateral, length), 0.82 * lv.radius_mm, x_direction=-1.0, opening=opening)
    tricuspid_hinge = (axis_x - half_width + 2.0, length)
    tricuspid = 0.7 * _draw_leaflet(x, y, tricuspid_hinge, length_mm=17.0, x_direction=1.0, opening=opening)
    return np.asarray(rings + np.maximum(anterior, np.maximum(posterior, tricuspid)), dtype=np.float32)
