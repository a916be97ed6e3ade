"""Give a video the pixel spacing of the training videos, if its field of view in mm differs from theirs.

The *field ratio* is the video's (width, height) in mm, divided by the usual ones in training: (2, 2) if it shows twice
as much. It is compensated in one of two ways:

- For a model that predicts sizes, such as volumes, the frame is cropped or padded (`choose_zoom`, `zoom_crop`).
- For a model that predicts only masks, the network's input grows or shrinks (`choose_input_size`).
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from medvid.measuring.quantities import find_quantity
from medvid.prediction.adapting.form import FIELD_OF_VIEW_KEYS
from medvid.prediction.adapting.framing import SCALE_FACTOR, CropBox
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.models.training_videos import AppearanceStatistics
from medvid_core.tasks import list_non_mask_outputs, task_of

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo
    from medvid_core.specs import OutputSpec

_MAX_FIELD_RATIO = 4
"""A field of view that is off by this factor or more is taken as a wrong spacing in the header, and left as it is."""

# A changed input size is the model's own times a factor in this range, and each side is a multiple of the step.
_INPUT_SCALE_RANGE = (0.5, 2.5)
_INPUT_SIZE_STEP = 16


def compare_field_of_view(crop: CropBox, video: Case, training: AppearanceStatistics, rotation: Floats) -> Floats:
    """Return the field ratio of a crop of the video, after a rotation [2,2].

    It is (1, 1) if either field of view is unknown, if the crop's is within the training range, or if the ratio is
    implausible.
    """
    spans = training.spans
    has_recorded_field_of_view = FIELD_OF_VIEW_KEYS[0] in spans
    if not video.spacing or not has_recorded_field_of_view:
        return np.ones(2)
    spacing_xy = video.spacing[::-1]
    pixel_size_mm = np.linalg.norm(rotation * spacing_xy, axis=1)  # along x and y of the rotated frame
    extent_mm = crop.extent * pixel_size_mm
    named_lengths = zip(FIELD_OF_VIEW_KEYS, extent_mm, strict=True)
    if all(spans[name].holds(length_mm, SCALE_FACTOR) for name, length_mm in named_lengths):
        return np.ones(2)
    ratio: Floats = extent_mm / [spans[name].usual for name in FIELD_OF_VIEW_KEYS]
    is_plausible = np.abs(np.log(ratio)).max() < math.log(_MAX_FIELD_RATIO)
    return ratio if is_plausible else np.ones(2)


def choose_zoom(outputs: Sequence[OutputSpec], field_ratio: Floats, padding: float) -> Floats:
    """Return the factors on the crop's width and height; above 1, structures appear smaller.

    A model that predicts sizes always gets the field of view in mm that it had in training, whatever the ``padding``.
    """
    if any(map(_depends_on_size, outputs)):
        return 1 / field_ratio
    return np.full(2, padding)


def _depends_on_size(output: OutputSpec) -> bool:
    """Return whether an output may depend on the scale: a volume or an unknown quantity does, a percentage does not."""
    quantities = (find_quantity(name) or find_quantity(output.name) for name in output.classes)
    return task_of(output).numeric and any(quantity is None or quantity.unit != "%" for quantity in quantities)


def zoom_crop(crop: CropBox, zoom_out: Floats, training: AppearanceStatistics) -> CropBox:
    """Return a crop, enlarged or shrunk by the factors of `choose_zoom`."""
    zoomed_extent = crop.extent * zoom_out
    # The crop keeps its centre. For a sector that opens downwards, 80 % of the change in height is at the bottom
    # instead, since that is where a greater depth adds to the image.
    opens_downwards = training.sector_deg == 0
    fixed_point = (0.5, 0.2) if opens_downwards else (0.5, 0.5)  # as fractions of the crop's width and height
    return CropBox(corner=crop.corner + (crop.extent - zoomed_extent) * fixed_point, extent=zoomed_extent)


def choose_input_size(info: ModelInfo, training: AppearanceStatistics, field_ratio: Floats) -> tuple[int, int]:
    """Return the network's input (height, width). For a segmenter, it grows with the field ratio."""
    # A sector is not scaled: its operator sets the depth so that the organ fills it, whatever its size in mm.
    is_trained_on_sectors = training.sector_deg is not None
    if is_trained_on_sectors or (field_ratio == 1).all():
        return info.size
    model_resizes_itself = bool(info.spec.framing)
    if info.clip.fixed_size or model_resizes_itself or list_non_mask_outputs(info.outputs):
        return info.size
    width_factor, height_factor = field_ratio.clip(*_INPUT_SCALE_RANGE)
    scaled_size = np.multiply((height_factor, width_factor), info.size)
    step = math.lcm(_INPUT_SIZE_STEP, info.clip.multiple)
    num_steps = np.rint(scaled_size / step).clip(min=2)
    height, width = step * num_steps
    return int(height), int(width)
