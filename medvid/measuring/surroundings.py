"""What lies around the left ventricle: where its base is, and where the sector may cut it off."""

import functools
import math
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import cv2
import numpy as np

from medvid.measuring.sector import find_picture
from medvid.measuring.shapes import fill_holes, find_box, grow, largest_piece, list_rim, measure_spread
from medvid.measuring.ventricle import MOST_ASKEW, UNKNOWN, Surroundings
from medvid.measuring.vocabulary import term
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import Case
from medvid_core.data.readers import each_image
from medvid_core.specs import OutputSpec

_SIDE = 192
"""The sector is sought in frames of this size."""

_NARROWEST_VALVE = 0.35
"""A shorter opening, relative to the square root of the cavity's area, does not show the mitral plane's direction."""

_VOTERS = 15
"""At most so many frames, spread evenly, decide where the base of a cine lies."""

_REACH = 3
"""The atrium touches a cavity from so many pixels away, and the wall from one less."""

_ANGLES = np.radians(np.arange(0, 360, 5))
_DIRECTIONS = np.column_stack([np.cos(_ANGLES), np.sin(_ANGLES)])
"""The candidates for the direction of the base, as rows and columns of square pixels."""


@dataclass(frozen=True)
class _Clues:
    """What one frame says about the base. Lengths are relative to the square root of the cavity's area.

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
    sector: Sector | None

    def score_directions(self) -> Floats:
        """Return how much speaks for each of `_DIRECTIONS`."""
        heights = _DIRECTIONS @ self.points.T
        depths = heights.max(1, keepdims=True) - heights
        is_at_end = depths < 0.2
        clues = np.array([is_at_end & self.at_atrium, depths < 0.04, is_at_end & self.is_open])
        atrium, straightness, gap = np.minimum(clues.sum(2) / self.side, 1)
        length = np.log(((_DIRECTIONS @ self.covariance) * _DIRECTIONS).sum(1)) / 2
        away_from_probe = _DIRECTIONS @ self.sector.direction if self.sector else 0
        # A wall often drops out, so a gap weighs least: it tells the two ends apart, but cannot turn the axis sideways.
        scores: Floats = 8 * atrium + 6 * length + 3 * straightness + 2 * away_from_probe + 1.5 * gap
        return scores - np.mean(scores)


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
    brightest = (functools.reduce(cv2.max, cv2.split(image)) for _, image in each_image(case.streams["video"], numbers))
    picture = find_picture(np.stack([cv2.resize(grey, size, interpolation=cv2.INTER_AREA) for grey in brightest]))
    if picture.direction_deg is None:
        return None
    outside = cv2.resize((~picture.inside).view(np.uint8), shape[::-1], interpolation=cv2.INTER_NEAREST) > 0
    edge = grow(outside, math.ceil(2 / zoom)) & ~outside
    angle = math.radians(picture.direction_deg)
    return Sector(int(np.count_nonzero(~outside)), edge, np.array([math.cos(angle), math.sin(angle)]))


def survey_frame(classes: Array, output: OutputSpec, sector: Sector | None, aspect: float = 1.0) -> Surroundings:
    """Find the base in the classes [H,W] of a frame that stands alone; see `survey_cine`."""
    return survey_cine(lambda frame: classes, range(1), output, sector, aspect)(0)


def survey_cine(
    read_mask: Callable[[int], Array], frames: range, output: OutputSpec, sector: Sector | None, aspect: float
) -> Callable[[int], Surroundings]:
    """Return a function that finds what lies around the cavity in one of some frames, which show the same view.

    The frames decide together in which direction the base lies. An opening in a single frame only sets the tilt of the
    mitral plane, and only if it faces that way. ``aspect`` is the width of a pixel over its height.
    """
    pixel = np.array([1.0, aspect])
    labels = [find_class(output, name) for name in ("lv", "myo", "la")]

    polling = threading.Lock()  # several threads may survey frames, and one poll is enough

    @functools.cache
    def poll_voters() -> dict[int, _Clues]:
        voters = frames[:: math.ceil(len(frames) / _VOTERS)]
        return {frame: clues for frame in voters if (clues := _find_clues(read_mask(frame), labels, sector, pixel))}

    @functools.cache
    def elect_axis() -> Floats:
        return _choose_axis(poll_voters().values())

    def survey(frame: int) -> Surroundings:
        with polling:
            voters = poll_voters()
        clues = voters.get(frame) or _find_clues(read_mask(frame), labels, sector, pixel)
        if clues is None:
            return UNKNOWN
        axis = elect_axis() if voters else _choose_axis([clues])
        plane = _fit_plane(clues.points[clues.at_atrium if clues.at_atrium.any() else clues.is_open], axis)
        edge = clues.sector.edge if clues.sector else None
        return Surroundings(axis / pixel, None if plane is None else plane / pixel, edge)

    return survey


def _choose_axis(voters: Iterable[_Clues]) -> Floats:
    axis: Floats = _DIRECTIONS[np.median([clues.score_directions() for clues in voters], axis=0).argmax()]
    return axis


def _find_clues(classes: Array, labels: Sequence[int | None], sector: Sector | None, pixel: Floats) -> _Clues | None:
    """Return a frame's clues to the base, given the labels of cavity, wall and atrium; None without a cavity."""
    of_cavity, of_wall, of_atrium = labels
    cavity = largest_piece(classes == of_cavity)
    if not cavity.any():
        return None
    box = find_box(cavity, _REACH)
    cavity = fill_holes(box.cut(cavity))
    rim = list_rim(cavity)
    rows, columns = rim.T
    area = np.count_nonzero(cavity)
    side = math.sqrt(area)
    at_wall = grow(box.cut(classes) == of_wall, _REACH - 1)[rows, columns]
    is_open = ~at_wall & at_wall.any()
    is_atrium = classes == of_atrium
    at_atrium = grow(box.cut(is_atrium), _REACH)[rows, columns]
    at_atrium &= at_atrium.sum() > _NARROWEST_VALVE * side and np.count_nonzero(is_atrium) > 0.1 * area  # no mere speck
    sector = sector if sector and sector.area >= 1.5 * area else None  # a lone bright shape is no sector

    centre, covariance = measure_spread(cavity, (pixel[0], pixel[1]))
    points = (rim * pixel - centre) / (side * math.sqrt(pixel.prod()))
    return _Clues(points, at_atrium, is_open, side, covariance + np.diag(pixel**2) / 12, sector)


def _fit_plane(opening: Floats, axis: Floats) -> Floats | None:
    """Return the direction of an opening [N,2] at the basal end; None unless it is a long line across the axis."""
    basal = opening[opening @ axis > 0.6 * np.linalg.norm(opening, axis=1)]
    if not len(basal):
        return None
    variances, axes = np.linalg.eigh(np.cov(basal.T, bias=True))
    thickness, length = np.sqrt(12 * variances.clip(min=0))
    is_plane = length > max(3 * thickness, _NARROWEST_VALVE) and abs(axes[:, 1] @ axis) < math.sin(MOST_ASKEW)
    return axes[:, 1] if is_plane else None
