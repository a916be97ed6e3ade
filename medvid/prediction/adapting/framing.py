"""Crop a video to its image area, if that lies elsewhere in the frames than it did in the training videos.

The *image area* (``appearance.picture``) is the region of the screen that shows the patient, such as an ultrasound
sector. Its *edges* are left, top, right and bottom, as fractions of the frame: (0, 0, 1, 1) fills the frame.
*Lettering* is burnt-in text around the image area. A rotation is a matrix [2,2] that maps (x, y).
"""

from dataclasses import dataclass

import numpy as np

from medvid.prediction.adapting.appearance import Appearance
from medvid.prediction.adapting.form import EDGE_KEYS
from medvid.prediction.adapting.orientation import is_oblique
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


def needs_reframing(
    appearance: Appearance,
    training: AppearanceStatistics,
    straightening: Floats,
    *,
    pixel_aspect: float,
    only_with_lettering: bool,
) -> bool:
    """Whether to crop to the image area. The first rule that applies decides:

    1. No, if the image area's position in training is unknown.
    2. No, if ``only_with_lettering`` is set and there is no more lettering than in training.
    3. For a model that was not trained on sectors: only if the video is a screen capture with a small image area.
    4. No, if the image area fills the frame.
    5. Yes, if the sector lies elsewhere than in training, among more lettering, or is straightened by an oblique angle.
    """
    has_recorded_edges = EDGE_KEYS[0] in training.spans
    if not has_recorded_edges:
        return False
    has_lettering = _has_extra_lettering(appearance, training)
    if only_with_lettering and not has_lettering:
        return False
    is_trained_on_sectors = training.sector_deg is not None
    if not is_trained_on_sectors:
        is_smaller = _is_smaller_than_in_training(appearance, training)
        return is_smaller and _is_screen_capture(appearance, training, pixel_aspect)
    fills_frame = appearance.picture.inside.all()
    if fills_frame:
        return False
    return bool(not _has_usual_edges(appearance, training) or has_lettering or is_oblique(straightening))


def _has_extra_lettering(appearance: Appearance, training: AppearanceStatistics) -> bool:
    """Whether there is more burnt-in text around the image area than in training."""
    return appearance.picture.lettering > training.spans["lettering"].high + _LETTERING_MARGIN


def _has_usual_edges(appearance: Appearance, training: AppearanceStatistics) -> bool:
    """Whether all four edges of the image area lie about where they did in training."""
    named_edges = zip(EDGE_KEYS, appearance.edges, strict=True)
    return all(training.spans[name].holds(edge, margin=_EDGE_MARGIN) for name, edge in named_edges)


def _is_smaller_than_in_training(appearance: Appearance, training: AppearanceStatistics) -> bool:
    """Whether the training images all covered over half of the frame, and this one is at least a fifth smaller."""
    left, top, right, bottom = (training.spans[name] for name in EDGE_KEYS)
    min_training_area = max(0, right.low - left.high) * max(0, bottom.low - top.high)
    top_left, bottom_right = np.reshape(appearance.edges, (2, 2))
    area = np.prod(bottom_right - top_left)
    return bool(min_training_area > 0.5 and area < 0.8 * min_training_area)


def _is_screen_capture(appearance: Appearance, training: AppearanceStatistics, pixel_aspect: float) -> bool:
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


def find_default_crop(appearance: Appearance, rotation: Floats) -> CropBox:
    """Return the region of the rotated frame that the model would see without any normalisation."""
    box = appearance.frame
    top_left = np.array([box.left, box.top]) - 0.5  # the outer edge of the first pixel
    bottom_right = np.add(top_left, (box.width, box.height))
    return _find_bounding_box(np.stack([top_left, bottom_right]), rotation)


def find_image_area_crop(
    appearance: Appearance, training: AppearanceStatistics, rotation: Floats, pixel_aspect: float
) -> CropBox:
    """Return the region of the rotated frame that holds the image area, with the margins that it had in training."""
    image_area = _find_bounding_box(appearance.outline, rotation)
    pixel_shape = np.abs(rotation) @ (pixel_aspect, 1)  # a quarter turn swaps a pixel's width and height
    return _add_training_margins(image_area, appearance, training, pixel_shape)


def _find_bounding_box(points: Floats, rotation: Floats) -> CropBox:
    """Return the bounding box of points [N,2] after a rotation."""
    rotated = points @ rotation.T
    return CropBox(corner=rotated.min(0), extent=np.ptp(rotated, axis=0))


def _add_training_margins(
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
