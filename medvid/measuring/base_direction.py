"""Score the directions in which the *base* of the left ventricle may lie, given the class map of one frame.

The base is the end at the mitral valve, opposite the apex. Directions in steps of 5 degrees are scored by five cues,
from the strongest to the weakest:

1. The atrium touches that end of the cavity.
2. The cavity is long in that direction.
3. That end is straight.
4. That end lies away from the probe.
5. The myocardium (the *wall*) has a gap there.

Directions and points are (row, column) vectors in square pixels. Lengths are relative to the cavity's *side*, the
square root of its area.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from medvid.measuring.shapes import dilate_mask, fill_holes, find_box, keep_largest_component, list_rim, measure_moments
from medvid.measuring.ventricle import MAX_AXIS_DEVIATION
from medvid_core.arrays import Array, Bools, Floats

_MIN_VALVE_WIDTH = 0.35
"""A shorter opening does not show the direction of the mitral plane."""

_CONTACT_DISTANCE = 3
"""The atrium counts as touching the cavity within this many pixels, and the wall within one less."""

_END_DEPTH = 0.2
_STRAIGHT_DEPTH = 0.04
"""An outline point belongs to an end of the cavity, or to a straight end, if it lies at most this far behind it."""

_MIN_ATRIUM_AREA = 0.1
_MIN_SECTOR_AREA = 1.5
"""The smallest areas of an atrium and of a sector, as multiples of the cavity's area."""

_ANGLES = np.radians(np.arange(0, 360, 5))
_DIRECTIONS = np.column_stack([np.cos(_ANGLES), np.sin(_ANGLES)])
"""The candidates for the direction of the base, as unit vectors [directions,2]."""


class HeartLabels(NamedTuple):
    """The mask values of the left heart's structures; None for one that the masks lack."""

    cavity: int | None
    wall: int | None
    atrium: int | None


@dataclass(frozen=True)
class ImagingSector:
    """The part of the frames that shows echoes.

    Attributes:
        area: the number of its pixels.
        edge: the outermost of them, [H,W].
        direction: away from the probe, as rows and columns.
    """

    area: int
    edge: Bools
    direction: Floats


@dataclass(frozen=True)
class BaseEvidence:
    """The evidence on the base's direction in one frame.

    Attributes:
        points: the outline of the cavity, relative to its centre, [N,2].
        at_atrium: which of the points touch the atrium, [N].
        at_wall_gap: which of them touch no wall, [N]. All are False if the frame shows no wall at the cavity.
        side: the square root of the cavity's area, in pixels.
        covariance: of the cavity's pixels, [2,2].
        sector: None if the frame shows none.
    """

    points: Floats
    at_atrium: Bools
    at_wall_gap: Bools
    side: float
    covariance: Floats
    sector: ImagingSector | None

    def score_directions(self) -> Floats:
        """Return a score with zero mean for each of `_DIRECTIONS`; the highest is the likeliest for the base."""
        # For each direction and outline point [directions, N]: how far the point lies behind the cavity's end there.
        heights = _DIRECTIONS @ self.points.T
        depths = heights.max(1, keepdims=True) - heights
        is_at_end = depths < _END_DEPTH
        atrium = self._measure_extent(is_at_end & self.at_atrium)
        straightness = self._measure_extent(depths < _STRAIGHT_DEPTH)
        gap = self._measure_extent(is_at_end & self.at_wall_gap)
        variances = ((_DIRECTIONS @ self.covariance) * _DIRECTIONS).sum(1)  # of the cavity along each direction
        length = np.log(variances) / 2  # the logarithm of the standard deviation
        away_from_probe = _DIRECTIONS @ self.sector.direction if self.sector else 0
        # The wall often drops out, so a gap weighs least: it can choose between the ends, but not turn the axis.
        scores: Floats = 8 * atrium + 6 * length + 3 * straightness + 2 * away_from_probe + 1.5 * gap
        return scores - np.mean(scores)

    def _measure_extent(self, is_selected: Bools) -> Floats:
        """Return the length, at most 1, of the outline points [directions,N] that are selected for each direction."""
        extents: Floats = np.minimum(is_selected.sum(1) / self.side, 1)
        return extents

    def fit_mitral_plane(self, towards_base: Floats) -> Floats | None:
        """Return the direction of the cavity's opening at its base; None unless that is a long line across the axis."""
        # The opening is where the cavity meets the atrium or, without an atrium, where it has no wall.
        opening = self.points[self.at_atrium if self.at_atrium.any() else self.at_wall_gap]
        # Keep the points within about 53 degrees of the direction of the base.
        basal = opening[opening @ towards_base > 0.6 * np.linalg.norm(opening, axis=1)]
        if not len(basal):
            return None
        variances, axes = np.linalg.eigh(np.cov(basal.T, bias=True))
        # A uniform line of length L has the variance L² / 12.
        thickness, length = np.sqrt(12 * variances.clip(min=0))
        direction = axes[:, 1]  # of the larger variance
        is_long_line = length > max(3 * thickness, _MIN_VALVE_WIDTH)
        is_across_axis = abs(direction @ towards_base) < math.sin(MAX_AXIS_DEVIATION)
        return direction if is_long_line and is_across_axis else None


def choose_base_direction(evidence_of_frames: Iterable[BaseEvidence]) -> Floats:
    """Return the direction [2] with the highest median score over some frames."""
    median_scores = np.median([evidence.score_directions() for evidence in evidence_of_frames], axis=0)
    direction: Floats = _DIRECTIONS[median_scores.argmax()]
    return direction


def collect_evidence(
    classes: Array, labels: HeartLabels, sector: ImagingSector | None, pixel: Floats
) -> BaseEvidence | None:
    """Return the evidence in a class map [H,W], given a pixel's height and width; None without a cavity."""
    cavity = keep_largest_component(classes == labels.cavity)
    if not cavity.any():
        return None
    box = find_box(cavity, _CONTACT_DISTANCE)
    cavity = fill_holes(box.cut(cavity))
    rim = list_rim(cavity)
    rows, columns = rim.T
    area = np.count_nonzero(cavity)
    side = math.sqrt(area)

    at_wall = dilate_mask(box.cut(classes) == labels.wall, _CONTACT_DISTANCE - 1)[rows, columns]
    at_wall_gap = ~at_wall & at_wall.any()
    is_atrium = classes == labels.atrium
    at_atrium = dilate_mask(box.cut(is_atrium), _CONTACT_DISTANCE)[rows, columns]
    has_wide_contact = at_atrium.sum() > _MIN_VALVE_WIDTH * side
    is_large_atrium = np.count_nonzero(is_atrium) > _MIN_ATRIUM_AREA * area
    at_atrium &= has_wide_contact and is_large_atrium  # a mere speck is no atrium
    if sector and sector.area < _MIN_SECTOR_AREA * area:  # a lone bright shape is no sector
        sector = None

    centre, covariance = measure_moments(cavity, (pixel[0], pixel[1]))
    points = (rim * pixel - centre) / (side * math.sqrt(pixel.prod()))
    # The variance within a pixel, its size² / 12, keeps the covariance of a thin mask from being singular.
    covariance = covariance + np.diag(pixel**2) / 12
    return BaseEvidence(
        points=points, at_atrium=at_atrium, at_wall_gap=at_wall_gap, side=side, covariance=covariance, sector=sector
    )
