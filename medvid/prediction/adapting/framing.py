"""Compare where the image area lies in a video's frames with where it lay in the training videos.

The *image area* (``appearance.picture``) is the region of the screen that shows the patient, such as an ultrasound
sector. Its *edges* are left, top, right and bottom, as fractions of the frame: (0, 0, 1, 1) fills the frame.
"""

from dataclasses import dataclass

import numpy as np

from medvid.prediction.adapting.appearance import Appearance
from medvid.prediction.adapting.form import EDGE_KEYS
from medvid_core.arrays import Floats
from medvid_core.models.training_videos import AppearanceStatistics

# How far a video may exceed the training range before it is normalised.
SCALE_FACTOR = 1.15  # for field of view, aspect ratio and frame rate
_EDGE_MARGIN = 0.07  # a fraction of the frame
_LETTERING_MARGIN = 0.002


@dataclass(frozen=True)
class CropBox:
    """A rectangle in pixels: its top left corner (x, y), and its (width, height)."""

    corner: Floats
    extent: Floats


def has_extra_lettering(appearance: Appearance, training: AppearanceStatistics) -> bool:
    """Whether there is more burnt-in text around the image area than in training."""
    return appearance.picture.lettering > training.spans["lettering"].high + _LETTERING_MARGIN


def has_usual_edges(appearance: Appearance, training: AppearanceStatistics) -> bool:
    """Whether all four edges of the image area lie about where they did in training."""
    named_edges = zip(EDGE_KEYS, appearance.edges, strict=True)
    return all(training.spans[name].holds(edge, margin=_EDGE_MARGIN) for name, edge in named_edges)


def is_smaller_than_in_training(appearance: Appearance, training: AppearanceStatistics) -> bool:
    """Whether the training images all covered over half of the frame, and this one is at least a fifth smaller."""
    left, top, right, bottom = (training.spans[name] for name in EDGE_KEYS)
    min_training_area = max(0, right.low - left.high) * max(0, bottom.low - top.high)
    top_left, bottom_right = np.reshape(appearance.edges, (2, 2))
    area = np.prod(bottom_right - top_left)
    return bool(min_training_area > 0.5 and area < 0.8 * min_training_area)


def is_screen_capture(appearance: Appearance, training: AppearanceStatistics, pixel_aspect: float) -> bool:
    """Whether the dark margins around the image area are the background of a screen.

    Fluid, a shadow or a lifted probe can darken one side of an image too. So the margins must be plain, and must either
    lie on at least three sides, or give the frame an unusual aspect ratio, as the bars beside a 4:3 image in 16:9 do.
    """
    top_left, bottom_right = np.reshape(appearance.edges, (2, 2))
    margins = np.append(top_left, 1 - bottom_right)
    is_surrounded = np.count_nonzero(margins > _EDGE_MARGIN / 2) >= 3

    width, height = bottom_right - top_left
    frame_aspect = appearance.frame.width * pixel_aspect / appearance.frame.height
    image_aspect = frame_aspect * width / height
    aspects = training.spans["aspect"]
    is_widened = aspects.holds(image_aspect, SCALE_FACTOR) and not aspects.holds(frame_aspect, SCALE_FACTOR)
    return appearance.has_plain_background and bool(is_surrounded or is_widened)


def add_training_margins(
    image_area: CropBox, appearance: Appearance, training: AppearanceStatistics, pixel_shape: Floats
) -> CropBox:
    """Enlarge the box of the image area by its usual margins in training, and pad it to a usual aspect ratio.

    ``pixel_shape`` is the (width, height) at which one pixel is shown.
    """
    usual_top_left, usual_bottom_right = np.reshape([training.spans[name].usual for name in EDGE_KEYS], (2, 2))
    extent = image_area.extent / np.maximum(usual_bottom_right - usual_top_left, 0.05)
    corner = image_area.corner - usual_top_left * extent

    # A narrow or partly dark sector is padded, because stretching it would distort the anatomy.
    shown_width, shown_height = extent * pixel_shape
    aspect = shown_width / shown_height
    aspects = training.spans["aspect"]
    min_aspect = aspects.low if appearance.picture.has_sharp_flanks else aspects.usual
    padded_extent = extent * np.maximum(1, (min_aspect / aspect, aspect / aspects.high))
    return CropBox(corner=corner - (padded_extent - extent) / 2, extent=padded_extent)
