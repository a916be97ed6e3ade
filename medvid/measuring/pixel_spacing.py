"""Decide which pixel spacing holds for a mask, and until which frame.

A DICOM file may have several *ultrasound regions*, rectangles with a spacing each, so the location of a mask matters.
The scale may also change at a *scene cut*, as when the operator zooms, while the file states only one spacing.
"""

from collections.abc import Iterable

import numpy as np

from medvid.measuring.mask_quality import ClassQuality
from medvid.measuring.reasons import Reason
from medvid_core.arrays import Bools
from medvid_core.data.cases import Case


def find_pixel_spacing(case: Case, masks: Iterable[Bools]) -> tuple[tuple[float, float] | None, str]:
    """Return the mm per pixel (row, column) at the location of some masks [H,W]; or None, and the reason."""
    if case.has_changing_scale:
        return None, Reason.RESCALED
    if case.unexpected_mode and not case.regions:
        return None, Reason.MODE
    union = np.zeros((1, 1), bool)  # broadcasts to the shape of the masks
    if case.regions:
        for mask in masks:
            union = union | mask
    spacing = case.spacing_at(np.argwhere(union))
    if spacing:
        return spacing, ""
    return spacing, Reason.REGIONS if union.any() else Reason.NO_SCALE


def list_scale_changes(estimate: ClassQuality) -> list[int]:
    """Return the scene cuts at which the scale may change.

    A cut counts only if a trusted mask of this class comes before it.
    """
    is_trusted = np.isfinite(estimate.dice) & (np.array(estimate.doubts) == "")
    return [cut for cut in estimate.cuts if is_trusted[:cut].any()]
