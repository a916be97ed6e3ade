"""Left-ventricular volumes from a mask by the method of discs (Simpson's rule), and the landmarks that it needs.

The long axis runs from the middle of the mitral plane to the apex, the point of the cavity farthest from it (Lang et
al., Journal of the American Society of Echocardiography 2015). A mask does not mark these; they are found as follows,
in mm:

1. If there are several connected components, the largest is the ventricle.
2. Base and apex lie on its first principal axis, and the base is the straighter end. The caller may override both with
   `Surroundings`.
3. The mitral plane ends in two corners, the pixels farthest towards the base and to either side: those for which height
   + `_LATERAL_WEIGHT` · width, and height - `_LATERAL_WEIGHT` · width, is largest, in coordinates of that axis.
   The plane may be tilted by 26 degrees. Its middle is the middle of the two corners.

The discs stand at right angles to the long axis and are equally thick. The diameter of a disc is the area of the mask
within it divided by its thickness; a pixel on the border of two discs is shared between them. Area beyond either end of
the axis belongs to the first or last disc: at a tilted mitral plane it compensates for what is missing on the opposite
side. In the code, *discs* [DISCS+1] holds the 20 diameters from base to apex, and then the length of the long axis.
"""

import math
from typing import NamedTuple

import numpy as np

from medvid.measuring.shapes import find_box, keep_largest_component, list_pixels, list_rim, measure_moments
from medvid.measuring.vocabulary import find_term
from medvid_core.arrays import Bools, Floats
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec

NUM_DISCS = 20
_LATERAL_WEIGHT = 0.5
"""How much a pixel's distance from the axis counts, beside its height, when the mitral plane's corners are sought."""
MAX_AXIS_DEVIATION = math.radians(25)
"""The largest angle between the long axis in one frame and the known direction of the base."""


class Surroundings(NamedTuple):
    """Anatomical context of a cavity. Directions are (row, column) vectors; without them, the cavity's shape decides.

    Attributes:
        towards_base: the direction from the apex to the base, roughly.
        along_base: that of the mitral plane.
        sector_edge: the outermost pixels that show echoes, [H,W].
    """

    towards_base: Floats | None = None
    along_base: Floats | None = None
    sector_edge: Bools | None = None


NO_SURROUNDINGS = Surroundings()


def find_left_ventricle_class(output: OutputSpec) -> int:
    """Return the mask value of the cavity of the left ventricle.

    Raises:
        ConfigError: no foreground class, or more than one, has such a name; the text names the classes.
    """
    lv = find_term("lv")
    assert lv is not None
    first_foreground = 0 if len(output.classes) == 1 else 1
    labels = [label for label, name in enumerate(output.classes[first_foreground:], 1) if find_term(name) is lv]
    if len(labels) != 1:
        problem = "more than one class has" if labels else "no class has"
        raise ConfigError(
            f"The left ventricle is to be measured, but {problem} a name for it: {', '.join(output.classes)}. "
            f"Known names: lv, {', '.join(lv.aliases)}. Name the class so (dataset.classes=[…] where the data set has "
            "that setting), or leave out metrics such as ejection-fraction and temporal-consistency."
        )
    return labels[0]


def measure_discs(mask: Bools, spacing: tuple[float, float], surroundings: Surroundings = NO_SURROUNDINGS) -> Floats:
    """Return the diameters of `NUM_DISCS` discs from base to apex, then the length of the long axis, [DISCS+1].

    Args:
        mask: the cavity, [H,W].
        spacing: size of a pixel (row, column), in the unit of the result.
        surroundings: the direction of the base, if it is known.

    Returns:
        All NaN if the mask is empty.
    """
    cavity = keep_largest_component(mask)
    if not cavity.any():
        return np.full(NUM_DISCS + 1, math.nan)
    corners, apex = find_landmarks(cavity, spacing, surroundings)
    return cut_into_discs(cavity, corners.mean(0), apex, spacing)


def cut_into_discs(chamber: Bools, base: Floats, apex: Floats, spacing: tuple[float, float]) -> Floats:
    """Return the disc diameters and the axis length [DISCS+1] of a chamber [H,W], along the axis from base to apex.

    Both points and the result are in the unit of the spacing.
    """
    axis = apex - base
    length = float(np.hypot(*axis))
    direction = axis / length if length else np.array([1.0, 0.0])
    half_pixel = float(np.hypot(*(direction * spacing))) / 2  # outlines pass half a pixel beyond the outermost centres
    length += 2 * half_pixel
    box = find_box(chamber)
    row_depths = (np.arange(box.top, box.top + box.height) * spacing[0] - base[0]) * direction[0] + half_pixel
    column_depths = (np.arange(box.left, box.left + box.width) * spacing[1] - base[1]) * direction[1]
    # The position of each pixel's centre along the axis, in rising order.
    depths = np.sort(np.add.outer(row_depths, column_depths)[box.cut(chamber)])
    pixel_depth = float(np.abs(direction) @ spacing)  # the extent of a pixel along the axis
    disc_areas = _count_pixels_per_disc(depths, pixel_depth, length) * spacing[0] * spacing[1]
    diameters = disc_areas * NUM_DISCS / length  # a disc's area over its thickness
    return np.append(diameters, length)


def _count_pixels_per_disc(sorted_depths: Floats, pixel_depth: float, length: float) -> Floats:
    """Return the number of pixels in each disc [DISCS]. A pixel that straddles two discs is shared between them."""
    borders = np.linspace(0, length, NUM_DISCS + 1)[1:-1]
    # The pixels `first:stop` straddle a border, and count with the fraction before it. Earlier ones count in full.
    firsts, stops = np.searchsorted(sorted_depths, (borders - pixel_depth / 2, borders + pixel_depth / 2)).tolist()
    cumulative_pixels = [0.0]
    for border, first, stop in zip(borders.tolist(), firsts, stops, strict=True):
        fractions_before = (border - sorted_depths[first:stop]) / pixel_depth + 0.5
        cumulative_pixels.append(first + fractions_before.sum())
    cumulative_pixels.append(len(sorted_depths))
    return np.diff(cumulative_pixels)


def compute_volume_ml(first_view: Floats, second_view: Floats) -> float:
    """Return the biplane volume in ml from the discs [DISCS+1] of two views in mm. For one plane, pass a view twice."""
    length = max(first_view[NUM_DISCS], second_view[NUM_DISCS])
    return float(math.pi / 4 * length / NUM_DISCS * (first_view[:NUM_DISCS] @ second_view[:NUM_DISCS])) / 1000


def average_discs(beats: Floats) -> Floats:
    """Return discs [2,DISCS+1] with the mean volumes and long axes of those of some beats [N,2,DISCS+1]."""
    lengths = beats[..., NUM_DISCS:]
    diameters = np.sqrt((beats[..., :NUM_DISCS] ** 2 * lengths).sum(0) / lengths.sum(0))
    return np.concatenate([diameters, lengths.mean(0)], axis=1)


def compute_ejection_fraction[Volume: (float, Floats)](edv: Volume, esv: Volume) -> Volume:
    """Return the ejection fraction in percent from the volumes at end diastole and end systole."""
    return 100 * (edv - esv) / edv


def measure_elongation(mask: Bools, spacing: tuple[float, float]) -> float:
    """Return the ratio of the principal axes of a cavity [H,W]: 1 for a disc, NaN if the mask is empty."""
    if not mask.any():
        return math.nan
    _, covariance = measure_moments(keep_largest_component(mask), spacing)
    short, long = np.linalg.eigvalsh(covariance + np.diag(np.square(spacing)) / 12)
    return math.sqrt(long / short)


def find_landmarks(cavity: Bools, spacing: tuple[float, float], surroundings: Surroundings) -> tuple[Floats, Floats]:
    """Return both ends of the mitral plane [2,2] and the apex [2] of a cavity [H,W], in the unit of the spacing."""
    centre, covariance = measure_moments(cavity, spacing)
    base_direction = None if surroundings.towards_base is None else surroundings.towards_base * spacing
    mitral_direction = None if surroundings.along_base is None else surroundings.along_base * spacing
    up = _estimate_long_axis(covariance, base_direction, mitral_direction)
    # Every landmark lies on the rim. The inner pixels are needed only if the shape must decide which end is the base.
    pixels = list_pixels(cavity) if base_direction is None else list_rim(cavity)
    points = pixels.astype(np.float64) * spacing
    centred = points - centre
    height = centred @ up
    width = centred @ _turn_by_right_angle(up)
    if base_direction is None:
        is_upside_down = _count_flat(height, width) < _count_flat(-height, width)
    else:
        is_upside_down = bool(up @ base_direction < 0)
    if is_upside_down:
        height = -height  # so that it grows towards the base
    corner_indices = [(height + _LATERAL_WEIGHT * width).argmax(), (height - _LATERAL_WEIGHT * width).argmax()]
    corners = points[corner_indices]
    squared_distances_from_base = ((points - corners.mean(0)) ** 2).sum(1)
    return corners, points[squared_distances_from_base.argmax()]


def _estimate_long_axis(covariance: Floats, base_direction: Floats | None, mitral_direction: Floats | None) -> Floats:
    """Return a unit vector along the long axis of a cavity. It may point to either end."""
    axis: Floats
    if mitral_direction is None:
        _, principal_axes = np.linalg.eigh(covariance)
        axis = principal_axes[:, 1]  # that of the larger variance
    else:
        axis = _turn_by_right_angle(mitral_direction) / np.hypot(*mitral_direction)
    if base_direction is not None and _deviates_from(axis, base_direction):
        axis = base_direction / np.hypot(*base_direction)  # the principal axis of a round cavity may point anywhere
    return axis


def _turn_by_right_angle(vector: Floats) -> Floats:
    return np.array([-vector[1], vector[0]])


def _deviates_from(unit_axis: Floats, direction: Floats) -> bool:
    """Return whether an axis, taken either way, differs from a direction by more than `MAX_AXIS_DEVIATION`."""
    return bool(abs(unit_axis @ direction) < math.cos(MAX_AXIS_DEVIATION) * np.hypot(*direction))


def _count_flat(height: Floats, width: Floats) -> int:
    """Return how many pixels lie in a thin slab at the upper end, at the tilt at which that end is straightest."""
    tilts = np.linspace(-0.55, 0.55, 13)[:, None]  # in radians
    tilted_heights = height * np.cos(tilts) + width * np.sin(tilts)
    slab_thickness = 0.04 * np.ptp(height)
    is_in_slab = tilted_heights > tilted_heights.max(1, keepdims=True) - slab_thickness
    return int(is_in_slab.sum(1).max())
