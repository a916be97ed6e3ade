"""What lies around the left ventricle: atrium and wall tell where its base is, and the sector may cut it off."""

from __future__ import annotations

import math
from dataclasses import dataclass

import cv2
import numpy as np
from scipy import ndimage

from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data import Case, read_images
from medvid_core.specs import OutputSpec
from medvid_standard.measuring._sector import find_picture
from medvid_standard.measuring.ventricle import UNKNOWN, Surroundings, largest_piece
from medvid_standard.vocabulary import term

_SIDE = 192
"""The sector is sought in frames of this size."""

_NARROWEST_VALVE = 0.35
"""A shorter opening, relative to the square root of the cavity's area, does not show the mitral plane's direction."""


@dataclass(frozen=True)
class Sector:
    """The part of the frames that shows echoes.

    Attributes:
        area: the number of its pixels.
        edge: the outermost of them, [H,W].
        direction: away from the probe, as rows and columns.
    """

    area: int
    edge: Bools
    direction: Floats


def find_class(output: OutputSpec, name: str) -> int | None:
    """Return the mask value of a structure of the vocabulary; None unless exactly one class has a name for it."""
    values = [value for value, own in enumerate(output.mask_classes) if value and term(own) == term(name)]
    return values[0] if len(values) == 1 else None


def find_sector(case: Case, shape: tuple[int, ...]) -> Sector | None:
    """Return the sector of a video, for masks of this shape that cover its whole frames."""
    if "video" not in case.streams:
        return None
    zoom = min(1.0, _SIDE / max(shape))
    size = max(1, round(shape[1] * zoom)), max(1, round(shape[0] * zoom))
    numbers = np.unique(np.linspace(0, case.frames - 1, 8).round().astype(int)).tolist()
    images = (read_images(case.streams["video"], [number])[0].max(2) for number in numbers)
    picture = find_picture(np.stack([cv2.resize(image, size, interpolation=cv2.INTER_AREA) for image in images]))
    if picture.direction_deg is None:
        return None
    outside = cv2.resize((~picture.inside).view(np.uint8), shape[::-1], interpolation=cv2.INTER_NEAREST) > 0
    edge = ndimage.binary_dilation(outside, iterations=math.ceil(2 / zoom)) & ~outside
    angle = math.radians(picture.direction_deg)
    return Sector(int(np.count_nonzero(~outside)), edge, np.array([math.cos(angle), math.sin(angle)]))


def survey_frame(classes: Array, output: OutputSpec, sector: Sector | None) -> Surroundings:
    """Find the base in the classes [H,W] of a frame: at the atrium, where the wall is open, or far from the probe."""
    cavity = largest_piece(classes == find_class(output, "lv"))
    if not cavity.any():
        return UNKNOWN
    around = UNKNOWN
    if sector and sector.area >= 1.5 * cavity.sum():  # a lone bright shape is no sector
        around = Surroundings(towards_base=sector.direction, sector_edge=sector.edge)
    rim = cavity & ~ndimage.binary_erosion(ndimage.binary_fill_holes(cavity))
    atrium = largest_piece(classes == find_class(output, "la"))
    opening = rim & ndimage.binary_dilation(atrium, iterations=3)
    if not opening.any() and (wall := classes == find_class(output, "myo")).any():
        opening = rim & ~ndimage.binary_dilation(wall, iterations=2)
    if not opening.any():
        return around
    points = np.argwhere(opening)
    return Surroundings(points.mean(0) - np.argwhere(cavity).mean(0), _fit_plane(points, cavity), around.sector_edge)


def _fit_plane(opening: Array, cavity: Bools) -> Floats | None:
    """Return the direction of the pixels [N,2] at which a cavity opens; None unless they form a long, straight line."""
    variances, axes = np.linalg.eigh(np.cov(opening.T, bias=True))
    thickness, length = np.sqrt(12 * variances.clip(min=0))
    is_plane = length > max(3 * thickness, _NARROWEST_VALVE * math.sqrt(cavity.sum()))
    return axes[:, 1] if is_plane else None
