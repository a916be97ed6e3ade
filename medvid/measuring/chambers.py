"""The length of the ventricle's wall, which gives its strain, and the volume of the left atrium."""

import math

import cv2
import numpy as np

from medvid.measuring.beat import is_cut_off
from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import fill_holes, largest_piece, list_pixels
from medvid.measuring.surroundings import find_class
from medvid.measuring.ventricle import Surroundings, cut_into_discs, find_landmarks, summed_discs
from medvid_core.arrays import Array, Bools
from medvid_core.specs import OutputSpec

_SEGMENTS = 16
"""The wall is measured in so many straight pieces, so that neither pixels nor trabeculae lengthen it."""


def measure_wall(cavity: Bools, pixel: tuple[float, float], around: Surroundings) -> float:
    """Return the length of a cavity's outline from one end of the mitral plane over the apex to the other."""
    piece = largest_piece(cavity)
    if np.count_nonzero(piece) < _SEGMENTS:
        return math.nan
    corners, apex = find_landmarks(piece, pixel, around)
    (contour,), _ = cv2.findContours(piece.astype(np.uint8), cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_NONE)
    points = contour[:, 0, ::-1] * np.array(pixel)
    first, last, top = (int(np.linalg.norm(points - each, axis=1).argmin()) for each in (*corners, apex))
    if (top - first) % len(points) > (last - first) % len(points):
        first, last = last, first
    wall = np.roll(points, -first, axis=0)[: (last - first - 1) % len(points) + 2]
    chosen = wall[np.linspace(0, len(wall) - 1, _SEGMENTS + 1).round().astype(int)]
    return float(np.linalg.norm(np.diff(chosen, axis=0), axis=1).sum())


def measure_atrium(
    classes: Array, output: OutputSpec, pixel: tuple[float, float], around: Surroundings
) -> tuple[float, str]:
    """Return the atrium's volume in the classes [H,W] of a frame, and why it cannot be measured, or nothing.

    Its axis runs from the middle of the mitral plane through its centre, since an atrium may be round.
    """
    atrium = fill_holes(largest_piece(classes == find_class(output, "la")))
    cavity = largest_piece(classes == find_class(output, "lv"))
    if not (atrium.any() and cavity.any()):
        return math.nan, Reason.NO_ATRIUM
    points = list_pixels(atrium) * np.array(pixel)
    base = find_landmarks(cavity, pixel, around)[0].mean(0)
    axis = points.mean(0) - base
    depths = (points - base) @ axis / max(axis @ axis, 1e-9)
    discs = cut_into_discs(atrium, base + depths.min() * axis, base + depths.max() * axis, pixel)
    return summed_discs(discs, discs), Reason.ATRIUM_CUT if is_cut_off(atrium, around) else ""
