"""The ultrasound geometry of scored frames: where the sector lies, and whether one pixel spacing holds for a mask.

Masks are scored on a grid of their own. It shows ``frames.window``, a box of the original image, perhaps resized.
"""

import numpy as np

from medvid.measuring.base_direction import ImagingSector
from medvid.measuring.echo_views import view_obstacle
from medvid.measuring.shapes import keep_largest_component
from medvid.measuring.surroundings import find_sector
from medvid.media.sizes import frame_size
from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.data.cases import is_same_scale
from medvid_core.metrics import ScoredFrames


def has_assumed_spacing(ventricle: Array, frames: ScoredFrames) -> bool:
    """Whether ``frames.spacing`` holds where a mask [H,W] lies: the regions of an ultrasound image differ in scale."""
    case = frames.case
    if not case or not case.regions:
        return True
    height, width = frames.mask.shape[1:]
    window = frames.window or Box(0, 0, height, width)
    row_zoom = window.height / height
    column_zoom = window.width / width
    original_pixels = np.argwhere(keep_largest_component(ventricle)) * (row_zoom, column_zoom) + window[:2]
    region_spacing = case.spacing_at(original_pixels)
    if not region_spacing or not frames.spacing:
        return False
    return is_same_scale((region_spacing[0] * row_zoom, region_spacing[1] * column_zoom), frames.spacing)


def find_scored_sector(frames: ScoredFrames) -> ImagingSector | None:
    """Return the ultrasound sector (the fan); None if the view is unsuitable or the frames are cropped."""
    case = frames.case
    if case is None or "video" not in case.streams or view_obstacle(case):
        return None
    is_whole = frames.window in (None, Box(0, 0, *frame_size(case)))
    return find_sector(case, frames.mask_array.shape[1:]) if is_whole else None
