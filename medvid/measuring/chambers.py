"""The endocardial length of the left ventricle, which gives its strain, and the volume of the left atrium."""

import math

import cv2
import numpy as np

from medvid.measuring.outlines import is_cut_off
from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import fill_holes, keep_largest_component, list_pixels
from medvid.measuring.surroundings import find_class
from medvid.measuring.ventricle import Surroundings, compute_volume_ml, cut_into_discs, find_landmarks
from medvid_core.arrays import Array, Bools
from medvid_core.specs import OutputSpec

_NUM_SEGMENTS = 16
"""The outline is measured as this many straight segments, so that neither pixels nor trabeculae lengthen it."""


def measure_wall(cavity: Bools, pixel: tuple[float, float], surroundings: Surroundings) -> float:
    """Return the length of a cavity's outline from one end of the mitral plane over the apex to the other."""
    component = keep_largest_component(cavity)
    if np.count_nonzero(component) < _NUM_SEGMENTS:
        return math.nan
    corners, apex = find_landmarks(component, pixel, surroundings)
    (contour,), _ = cv2.findContours(component.astype(np.uint8), cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_NONE)
    points = contour[:, 0, ::-1] * np.array(pixel)
    first, last, apex_index = (int(np.linalg.norm(points - landmark, axis=1).argmin()) for landmark in (*corners, apex))
    # Order the corners so that the contour from the first to the last passes over the apex.
    if (apex_index - first) % len(points) > (last - first) % len(points):
        first, last = last, first
    wall = np.roll(points, -first, axis=0)[: (last - first - 1) % len(points) + 2]
    vertices = wall[np.linspace(0, len(wall) - 1, _NUM_SEGMENTS + 1).round().astype(int)]
    return float(np.linalg.norm(np.diff(vertices, axis=0), axis=1).sum())


def measure_atrium(
    classes: Array, output: OutputSpec, pixel: tuple[float, float], surroundings: Surroundings
) -> tuple[float, str]:
    """Return the atrium's volume in a frame's class map [H,W], and why it is unusable (empty if it is usable).

    Its axis runs from the middle of the mitral plane through its centre, since an atrium may be round.
    """
    atrium = fill_holes(keep_largest_component(classes == find_class(output, "la")))
    cavity = keep_largest_component(classes == find_class(output, "lv"))
    if not (atrium.any() and cavity.any()):
        return math.nan, Reason.NO_ATRIUM
    points = list_pixels(atrium) * np.array(pixel)
    base = find_landmarks(cavity, pixel, surroundings)[0].mean(0)
    axis = points.mean(0) - base
    depths = (points - base) @ axis / max(axis @ axis, 1e-9)
    discs = cut_into_discs(atrium, base + depths.min() * axis, base + depths.max() * axis, pixel)
    return compute_volume_ml(discs, discs), Reason.ATRIUM_CUT if is_cut_off(atrium, surroundings) else ""
