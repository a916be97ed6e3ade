"""Measure the left ventricle in the mask of a single frame, and check that the mask shows all of it.

The *discs* of a frame, [DISCS+1], are the 20 diameters of the method of discs, followed by the length of the long axis
(`medvid.measuring.ventricle`). ``pixel`` is the height and the width of a pixel, in the unit of the discs.
"""

from typing import NamedTuple

import numpy as np

from medvid.measuring.reasons import Reason
from medvid.measuring.shapes import fill_holes, find_box, keep_largest_component, list_rim
from medvid.measuring.ventricle import (
    NO_SURROUNDINGS,
    NUM_DISCS,
    Surroundings,
    compute_ejection_fraction,
    compute_volume_ml,
    measure_discs,
)
from medvid_core.arrays import Bools, Floats

_MIN_COMPONENT_FRACTION = 0.75
"""Only the largest connected component of a mask is measured. It must hold this fraction of the area."""
_MAX_BORDER_CONTACT = 0.4
"""A mask is cut off if it lies along a border for this fraction of the square root of its area."""
_EF_AREA_TOLERANCE = 6
"""By this many points, changes of shape can take an ejection fraction beyond the range that the areas allow."""


class Outline(NamedTuple):
    """The discs of a cavity, and the `Reason` why they are not those of a whole ventricle; empty if they are."""

    discs: Floats
    problem: str = ""

    @property
    def volume(self) -> float:
        """The single-plane volume, which is in ml if the discs are in mm."""
        return compute_volume_ml(self.discs, self.discs)


def measure_outline(mask: Bools, pixel: tuple[float, float], surroundings: Surroundings = NO_SURROUNDINGS) -> Outline:
    """Measure and check the mask [H,W] of a cavity."""
    cavity = keep_largest_component(mask)
    area = np.count_nonzero(cavity)
    if not area:
        return Outline(measure_discs(cavity, pixel), Reason.MISSING)
    # Holes are filled, since papillary muscles count as cavity.
    discs = measure_discs(fill_holes(find_box(cavity).cut(cavity)), pixel, surroundings)
    if area < _MIN_COMPONENT_FRACTION * np.count_nonzero(mask):
        return Outline(discs, Reason.PIECES)
    if is_cut_off(cavity, surroundings):
        return Outline(discs, Reason.CUT)
    return Outline(discs)


def is_cut_off(chamber: Bools, surroundings: Surroundings) -> bool:
    """Return whether the outline of a chamber [H,W] runs along the border of the image or of the sector."""
    contact_lengths = [side.sum() for side in (chamber[0], chamber[-1], chamber[:, 0], chamber[:, -1])]
    if surroundings.sector_edge is not None and (surroundings.sector_edge & chamber).any():
        rows, columns = list_rim(chamber).T
        contact_lengths.append(surroundings.sector_edge[rows, columns].sum())
    return bool(max(contact_lengths) > _MAX_BORDER_CONTACT * np.count_nonzero(chamber) ** 0.5)


def explain_area_mismatch(ends: Floats) -> str:
    """Return why the discs [2,DISCS+1] at end diastole and end systole contradict their areas; empty if they do not.

    The volume falls like the area if a ventricle only shortens, and like its square if it only narrows.
    """
    ed_area, es_area = ends[:, :NUM_DISCS].sum(1) * ends[:, NUM_DISCS]
    ed_volume, es_volume = (compute_volume_ml(frame_discs, frame_discs) for frame_discs in ends)
    ef = compute_ejection_fraction(ed_volume, es_volume)
    ef_if_shortening = compute_ejection_fraction(ed_area, es_area)
    ef_if_narrowing = compute_ejection_fraction(ed_area**2, es_area**2)
    min_ef, max_ef = sorted([ef_if_shortening, ef_if_narrowing])
    is_contradictory = ef < min_ef - _EF_AREA_TOLERANCE or ef > max_ef + _EF_AREA_TOLERANCE
    return Reason.AREAS if is_contradictory else ""
