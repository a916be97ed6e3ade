"""The echogenicity of the phantom's heart: how strongly each point of the four-chamber view returns ultrasound.

It is painted in layers, each over the last: fat and lung, the right heart, the left heart, and then the bright
reflectors (pericardium and valves). Coordinates are in mm, with the apex at (0, 0), y down the long axis and x towards
the lateral wall. *Activation* is 0 at end-diastole and 1 at end-systole. Bare numbers are sizes in mm, or amplitudes
relative to the septum.
"""

import math

import numpy as np

from medvid_standard.phantoms.heart import smoothstep
from medvid_standard.phantoms.ventricle import Floats, LeftVentricle, WallCoordinates


def compute_echogenicity(
    lv: LeftVentricle, points: WallCoordinates, y: Floats, activation: Floats, opening: Floats, blood: float
) -> tuple[Floats, Floats]:
    """Return the amplitudes of diffuse scattering (speckle) and of specular reflection, each [T, ...].

    Args:
        lv: the left ventricle.
        points: the points, located relative to its wall.
        y: their position along the long axis, in mm.
        activation: the state of contraction in each frame, [T, 1, 1].
        opening: how far the valves are open in each frame, 0 to 1, [T, 1, 1].
        blood: the amplitude of blood; that of the septum is 1.
    """
    epicardium_radius_mm = lv.radius_mm + lv.septum_mm
    # The approximate distance from the epicardium, positive outside the heart.
    epicardium_distance_mm = (points.epicardial_radius - 1.0) * epicardium_radius_mm
    lateral_weight = smoothstep((points.x + 5.0) / 15.0)  # 0 at the septum, 1 at the lateral wall
    # Outside the heart: fat and lung, hazy near the epicardium, fading with distance.
    scatter = np.float32(0.05) + np.float32(0.3) * np.exp(-np.maximum(epicardium_distance_mm, 0.0) / np.float32(14.0))
    scatter = _paint_right_heart(scatter, lv, points, y, activation, blood)
    scatter = _paint_left_heart(scatter, lv, points, y, activation, blood, epicardium_distance_mm, lateral_weight)
    above_atria = _soft_step(points.length_mm + 6.0 - y, width_mm=8.0)
    pericardial_line = np.exp(-(((epicardium_distance_mm - 1.2) / 1.3) ** 2)) * above_atria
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
    cavity = _soft_step((1.0 - points.endocardial_radius) * lv.radius_mm)
    myocardium = _soft_step(-epicardium_distance_mm) * (1.0 - cavity)
    scatter = _blend(scatter, myocardium * above_valve, 1.0 - 0.42 * lateral_weight)
    return _blend(scatter, cavity * above_valve, blood)


def _draw_annuli_and_valves(
    lv: LeftVentricle, points: WallCoordinates, y: Floats, activation: Floats, opening: Floats
) -> Floats:
    """Bright fibrous rings where the leaflets hinge, and the leaflets of both valves."""
    x = points.x
    length = points.length_mm
    septal, lateral = lv.locate_hinges(activation)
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
