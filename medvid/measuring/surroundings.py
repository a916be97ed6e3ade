"""Find the anatomical context of the left ventricle: the direction of its base, its mitral plane, and the sector edge.

The method of discs needs to know which end of the ventricle is its *base* (at the mitral valve, opposite the apex). The
shape of the cavity alone can mislead, so the other classes of the mask and the ultrasound sector are used as well.

Directions in steps of 5 degrees are scored by five cues, from the strongest to the weakest: the atrium touches that
end, the cavity is long in that direction, the end is straight, it lies away from the probe, and the myocardium (the
*wall*) has a gap there. The median score over several frames decides. The result is a `Surroundings` for each frame.
"""

import functools
import math
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import cv2
import numpy as np

from medvid.measuring.sector import find_imaging_area
from medvid.measuring.shapes import dilate_mask, fill_holes, find_box, keep_largest_component, list_rim, measure_moments
from medvid.measuring.ventricle import MAX_AXIS_DEVIATION, NO_SURROUNDINGS, Surroundings
from medvid.measuring.vocabulary import find_term
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import Case
from medvid_core.data.readers import iterate_images
from medvid_core.specs import OutputSpec

_SECTOR_SEARCH_SIDE = 192
"""The sector is sought in frames of this size."""

_MIN_VALVE_WIDTH = 0.35
"""A shorter opening, relative to the square root of the cavity's area, does not show the mitral plane's direction."""

_MAX_VOTING_FRAMES = 15
"""At most this many evenly spaced frames vote on the direction of the base."""

_CONTACT_DISTANCE = 3
"""The atrium counts as touching the cavity within this many pixels, and the wall within one less."""

_END_DEPTH = 0.2
_STRAIGHT_DEPTH = 0.04
"""An outline point belongs to an end of the cavity, or to a straight end, if it lies at most this far behind it."""

_MIN_ATRIUM_AREA = 0.1
_MIN_SECTOR_AREA = 1.5
"""The smallest areas of an atrium and of a sector, as multiples of the cavity's area."""

_SECTOR_SEARCH_FRAMES = 8

_ANGLES = np.radians(np.arange(0, 360, 5))
_DIRECTIONS = np.column_stack([np.cos(_ANGLES), np.sin(_ANGLES)])
"""The candidates for the direction of the base, as rows and columns of square pixels."""


@dataclass(frozen=True)
class _BaseEvidence:
    """The evidence on the base's direction in one frame. Lengths are relative to the square root of the cavity's area.

    Attributes:
        points: the outline, from the cavity's centre, [N,2].
        at_atrium: which of them meet the atrium, [N].
        is_open: which of them lack a wall that others have, [N].
        side: the square root of the cavity's area, in pixels.
        covariance: of the cavity's area, [2,2].
        sector: None if the frame shows none.
    """

    points: Floats
    at_atrium: Bools
    is_open: Bools
    side: float
    covariance: Floats
    sector: ImagingSector | None

    def score_directions(self) -> Floats:
        """Return a score with zero mean for each of `_DIRECTIONS`; the highest is the likeliest for the base."""
        # For each direction and outline point [directions, N]: how far the point lies behind the cavity's end there.
        heights = _DIRECTIONS @ self.points.T
        depths = heights.max(1, keepdims=True) - heights
        is_at_end = depths < _END_DEPTH
        cues = np.array([is_at_end & self.at_atrium, depths < _STRAIGHT_DEPTH, is_at_end & self.is_open])
        atrium, straightness, gap = np.minimum(cues.sum(2) / self.side, 1)
        length = np.log(((_DIRECTIONS @ self.covariance) * _DIRECTIONS).sum(1)) / 2
        away_from_probe = _DIRECTIONS @ self.sector.direction if self.sector else 0
        # The wall often drops out, so a gap weighs least: it can choose between the ends, but not turn the axis.
        scores: Floats = 8 * atrium + 6 * length + 3 * straightness + 2 * away_from_probe + 1.5 * gap
        return scores - np.mean(scores)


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


def find_class(output: OutputSpec, name: str) -> int | None:
    """Return the mask value of a structure of the vocabulary; None unless exactly one class has a name for it."""
    values = [
        value
        for value, class_name in enumerate(output.mask_classes)
        if value and find_term(class_name) == find_term(name)
    ]
    return values[0] if len(values) == 1 else None


def find_sector(case: Case, shape: tuple[int, ...]) -> ImagingSector | None:
    """Return the sector of a video, for masks of this shape that cover its whole frames."""
    if "video" not in case.streams:
        return None
    zoom = min(1.0, _SECTOR_SEARCH_SIDE / max(shape))
    size = max(1, round(shape[1] * zoom)), max(1, round(shape[0] * zoom))
    indices = np.unique(np.linspace(0, case.frames - 1, _SECTOR_SEARCH_FRAMES).round().astype(int)).tolist()
    small_frames = []
    for _, image in iterate_images(case.streams["video"], indices):
        brightest_channel = functools.reduce(cv2.max, cv2.split(image))
        small_frames.append(cv2.resize(brightest_channel, size, interpolation=cv2.INTER_AREA))
    imaging_area = find_imaging_area(np.stack(small_frames))
    if imaging_area.direction_deg is None:
        return None
    outside = cv2.resize((~imaging_area.inside).view(np.uint8), shape[::-1], interpolation=cv2.INTER_NEAREST) > 0
    edge = dilate_mask(outside, math.ceil(2 / zoom)) & ~outside
    angle = math.radians(imaging_area.direction_deg)
    return ImagingSector(int(np.count_nonzero(~outside)), edge, np.array([math.cos(angle), math.sin(angle)]))


def find_frame_surroundings(
    classes: Array, output: OutputSpec, sector: ImagingSector | None, aspect: float = 1.0
) -> Surroundings:
    """Return the surroundings in the class map [H,W] of a single frame; see `make_surroundings_finder`."""
    return make_surroundings_finder(lambda frame: classes, range(1), output, sector, aspect)(0)


def make_surroundings_finder(
    read_mask: Callable[[int], Array], frames: range, output: OutputSpec, sector: ImagingSector | None, aspect: float
) -> Callable[[int], Surroundings]:
    """Return a function from a frame's index to the cavity's `Surroundings`, for frames that show the same view.

    The frames decide together in which direction the base lies. An opening in a single frame only sets the tilt of the
    mitral plane, and only if it faces that way. ``aspect`` is the width of a pixel over its height.
    """
    pixel = np.array([1.0, aspect])
    labels = [find_class(output, name) for name in ("lv", "myo", "la")]

    voting_lock = threading.Lock()  # several threads may call the function, but the votes are collected only once

    @functools.cache
    def collect_votes() -> dict[int, _BaseEvidence]:
        voters = frames[:: math.ceil(len(frames) / _MAX_VOTING_FRAMES)]
        evidence_by_frame = {frame: _collect_evidence(read_mask(frame), labels, sector, pixel) for frame in voters}
        return {frame: evidence for frame, evidence in evidence_by_frame.items() if evidence}

    @functools.cache
    def get_voted_axis() -> Floats:
        return _choose_axis(collect_votes().values())

    def find_surroundings(frame: int) -> Surroundings:
        with voting_lock:
            voters = collect_votes()
        evidence = voters.get(frame) or _collect_evidence(read_mask(frame), labels, sector, pixel)
        if evidence is None:
            return NO_SURROUNDINGS
        axis = get_voted_axis() if voters else _choose_axis([evidence])
        # The mitral plane lies where the cavity meets the atrium or, without an atrium, where it has no wall.
        is_opening = evidence.at_atrium if evidence.at_atrium.any() else evidence.is_open
        plane = _fit_plane(evidence.points[is_opening], axis)
        edge = evidence.sector.edge if evidence.sector else None
        return Surroundings(axis / pixel, None if plane is None else plane / pixel, edge)

    return find_surroundings


def _choose_axis(voters: Iterable[_BaseEvidence]) -> Floats:
    axis: Floats = _DIRECTIONS[np.median([evidence.score_directions() for evidence in voters], axis=0).argmax()]
    return axis


def _collect_evidence(
    classes: Array, labels: Sequence[int | None], sector: ImagingSector | None, pixel: Floats
) -> _BaseEvidence | None:
    """Return a frame's evidence on the base, given the labels of cavity, wall and atrium; None without a cavity."""
    cavity_label, wall_label, atrium_label = labels
    cavity = keep_largest_component(classes == cavity_label)
    if not cavity.any():
        return None
    box = find_box(cavity, _CONTACT_DISTANCE)
    cavity = fill_holes(box.cut(cavity))
    rim = list_rim(cavity)
    rows, columns = rim.T
    area = np.count_nonzero(cavity)
    side = math.sqrt(area)
    at_wall = dilate_mask(box.cut(classes) == wall_label, _CONTACT_DISTANCE - 1)[rows, columns]
    is_open = ~at_wall & at_wall.any()
    is_atrium = classes == atrium_label
    at_atrium = dilate_mask(box.cut(is_atrium), _CONTACT_DISTANCE)[rows, columns]
    has_wide_contact = at_atrium.sum() > _MIN_VALVE_WIDTH * side
    is_large_atrium = np.count_nonzero(is_atrium) > _MIN_ATRIUM_AREA * area
    at_atrium &= has_wide_contact and is_large_atrium  # a mere speck is no atrium
    if sector and sector.area < _MIN_SECTOR_AREA * area:  # a lone bright shape is no sector
        sector = None

    centre, covariance = measure_moments(cavity, (pixel[0], pixel[1]))
    points = (rim * pixel - centre) / (side * math.sqrt(pixel.prod()))
    # A pixel's own variance, side² / 12, keeps the covariance of a thin mask from being singular.
    covariance = covariance + np.diag(pixel**2) / 12
    return _BaseEvidence(
        points=points, at_atrium=at_atrium, is_open=is_open, side=side, covariance=covariance, sector=sector
    )


def _fit_plane(opening: Floats, axis: Floats) -> Floats | None:
    """Return the direction of an opening [N,2] at the basal end; None unless it is a long line across the axis."""
    # Keep the points within about 53 degrees of the direction of the base.
    basal = opening[opening @ axis > 0.6 * np.linalg.norm(opening, axis=1)]
    if not len(basal):
        return None
    variances, axes = np.linalg.eigh(np.cov(basal.T, bias=True))
    # A uniform line of length L has the variance L² / 12.
    thickness, length = np.sqrt(12 * variances.clip(min=0))
    direction = axes[:, 1]  # of the larger variance
    is_long_line = length > max(3 * thickness, _MIN_VALVE_WIDTH)
    is_across_axis = abs(direction @ axis) < math.sin(MAX_AXIS_DEVIATION)
    return direction if is_long_line and is_across_axis else None
