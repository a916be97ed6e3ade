"""Test-time normalisation of geometry, brightness and frame rate, to match the statistics of the training videos.

`match_video` measures a video and returns a `NormalisationCandidate`, whose ``adaptation`` is the result. Each property
is compared with its range in training, and is left unchanged if it lies within that range. The ranges are in
`AppearanceStatistics.spans`: each has a ``low``, ``usual`` (median) and ``high`` value, and ``holds`` tests a value.

    property                          correction                                     computed by
    direction of the sector           rotate or flip                                 _straightening
    position of the image area        crop to it, with the margins of training       _needs_reframing, _crop_box
    field of view in mm               crop or pad, or change the input size          _zoom_out, _input_size
    colour                            convert to grey                                warp
    brightness                        multiply by a gain                             _tone_correction
    frame rate                        change the stride                              stride

The *image area* (``appearance.picture``) is the region of the screen that shows the patient, such as an ultrasound
sector. A sector's *flanks* are its two straight edges. *Lettering* is burnt-in text around the image area.

Points, extents and factors in arrays are (x, y), with y downwards; ``size`` tuples are (height, width). A sector's
*direction* is the angle from straight down to its axis, towards the right. Its *tilt* is its direction minus that of
the training sectors (``sector_deg``, which is None if the training videos show no sectors).
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from medvid.measuring.quantities import find_quantity
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.appearance import Appearance, choose_spread_frames, measure_video
from medvid.prediction.adapting.form import (
    BRIGHTNESS_KEYS,
    EDGE_KEYS,
    FIELD_OF_VIEW_KEYS,
    assume_sectors,
    get_appearance_statistics,
    wrap_angle,
)
from medvid.prediction.adapting.framing import (
    SCALE_FACTOR,
    CropBox,
    add_training_margins,
    has_extra_lettering,
    has_usual_edges,
    is_screen_capture,
    is_smaller_than_in_training,
)
from medvid.prediction.adapting.warp import Warp, to_rows
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.models.training_videos import AppearanceStatistics
from medvid_core.tasks import list_non_mask_outputs, task_of

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo
    from medvid_core.specs import OutputSpec

STRIDE_STEP = "resampled to the frame rate of the training videos"
"""The entry of `Adaptation.steps` for a changed stride."""

UPRIGHT = np.eye(2)
TURNS = {"mirror": np.diag([-1.0, 1.0]), "invert": np.diag([1.0, -1.0]), "transpose": UPRIGHT[::-1]}
"""Matrices [2,2] that flip x, flip y, and swap x and y. Their products give all eight orientations of a frame."""

_QUICK_CHECK_FRAMES = (0, 3)
"""The frames of a quick first check. If they need no normalisation, no others are read."""

_NUM_SPREAD_FRAMES = 12
"""The number of frames on which any other video is measured."""

# How far a video may exceed the training range before it is normalised.
_TILT_MARGIN_DEG = 6.0
_TONE_FACTOR = 1.15
_TONE_MARGIN = 0.01

_MIN_GREY = 1 / 255
"""Darker grey values are raised to this one, so that their ratio is defined."""

_MAX_GAIN = 4.0
"""The largest brightness gain. A darker image holds mostly noise."""

# The outline of a sector is widened by these factors, since its faint rim is easily missed.
_INPUT_OUTLINE_FACTOR = 1.02  # outside it, the network's input is black
_MASK_OUTLINE_FACTOR = 1.04  # outside it, the masks are background

_MIN_FLIP_TILT_DEG = 135
"""A sector that is tilted by more than this is taken to be flipped."""

_MAX_FIELD_RATIO = 4
"""A field of view that is off by this factor or more is taken as a wrong spacing in the header, and left as it is."""

# A changed input size is the model's own times a factor in this range, and each side is a multiple of the step.
_INPUT_SCALE_RANGE = (0.5, 2.5)
_INPUT_SIZE_STEP = 16


def match_video(info: ModelInfo, video: Case, segment: range | None = None) -> NormalisationCandidate:
    """Measure a video or a segment, and compare it with the training videos. Raises `DataError` if unreadable.

    If its first frames match the training statistics, it is not examined further. Its masks are then not clipped to the
    sector, since some data sets annotate a wall beyond it.
    """
    frames = segment or range(video.frames)
    first_frames = sorted({frames[min(offset, len(frames) - 1)] for offset in _QUICK_CHECK_FRAMES})
    match = NormalisationCandidate(info, video, measure_video(video, first_frames, info.clip_config()))
    has_seen_all_frames = len(first_frames) == len(frames)
    if has_seen_all_frames:
        return match
    changes_frames = bool(match.adaptation.streams)
    if not changes_frames and not match.appearance.is_blank:
        return match
    spread_frames = choose_spread_frames(video, _NUM_SPREAD_FRAMES, frames)
    return NormalisationCandidate(info, video, measure_video(video, spread_frames, info.clip_config()))


def match_stride(info: ModelInfo, fps: float) -> int:
    """Return the stride at which a clip spans the time that it did in training, as nearly as whole frames allow."""
    training_fps = get_appearance_statistics(info).spans.get("fps")
    is_resampled_already = bool(info.rate)  # the setting ``clip.rate`` subsamples every video to one frame rate
    is_single_frame_model = info.frames == 1
    if is_resampled_already or is_single_frame_model:
        return info.stride
    if training_fps is None or training_fps.holds(fps, SCALE_FACTOR):
        return info.stride
    return max(1, round(info.stride * fps / training_fps.usual))


@dataclass(frozen=True)
class NormalisationCandidate:
    """One candidate normalisation of a video for a model. Its properties compute the steps lazily.

    Attributes:
        info: the model.
        video: the video.
        appearance: its appearance statistics.
        turn: a flip or quarter turn [2,2] of (x, y), applied after the sector is set upright; None for none.
        padding: the factor by which the frame is padded, so that the network sees the structures smaller.
        keeps_framing_and_brightness: whether to skip these two corrections. Lettering is still cropped off.
    """

    info: ModelInfo
    video: Case
    appearance: Appearance
    turn: Floats | None = None
    padding: float = 1.0
    keeps_framing_and_brightness: bool = False

    @cached_property
    def training_statistics(self) -> AppearanceStatistics:
        """The appearance statistics of the training videos.

        If the model file stores none and this video shows a sector, the training videos are assumed to show sectors.
        """
        statistics = get_appearance_statistics(self.info)
        has_stored_statistics = bool(self.info.form.scanner)
        shows_sector = self.appearance.picture.direction_deg is not None
        return assume_sectors(statistics) if shows_sector and not has_stored_statistics else statistics

    @cached_property
    def adaptation(self) -> Adaptation:
        """The complete normalisation of the video."""
        warp = self.warp
        steps = self._step_descriptions
        clip_overrides: dict[str, int | tuple[int, int]] = {}
        if self.stride != self.info.stride:
            clip_overrides["stride"] = self.stride
            steps = (*steps, STRIDE_STEP)
        if warp is None:
            return Adaptation(steps=steps, clip=clip_overrides)
        if self._input_size != self.info.size:
            clip_overrides["size"] = self._input_size
        return Adaptation(
            steps=steps,
            streams=warp.wrap_streams(self.video, self.info.clip.streams),
            matrix=to_rows(warp.matrix),
            source_size=self.appearance.size,
            outline=self._widen_outline(_MASK_OUTLINE_FACTOR),
            clip=clip_overrides,
        )

    @cached_property
    def warp(self) -> Warp | None:
        """The transform of the frames: rotate, crop, and resize to the input size. None if they stay as they are."""
        changes_frames = bool(self._step_descriptions)
        if not changes_frames:
            return None
        crop = self._zoom_crop_box()
        width, height = np.rint(crop.extent).clip(min=1).astype(int).tolist()
        # The crop's corner is a pixel's outer edge. The centre of that pixel, 0.5 further on, is moved to (0, 0).
        translation = -np.rint(crop.corner + 0.5)
        affine = np.column_stack([self._rotation, translation])
        model_resizes_itself = bool(self.info.spec.framing)
        return Warp(
            source_size=self.appearance.size,
            rows=to_rows(affine),
            canvas=(height, width),
            size=(height, width) if model_resizes_itself else self._input_size,
            outline=self._widen_outline(_INPUT_OUTLINE_FACTOR),
            to_grey=self._needs_grey,
            tone=self._tone_correction,
        )

    @property
    def stride(self) -> int:
        """The stride at which the video is read."""
        # The model's stride is kept for vector streams, such as stored optical flow, which link neighbouring frames;
        # for a series of visits (``history``); and if the frame rate is unknown.
        links_neighbours = any(source.kind == "vector" for source in self.video.streams.values())
        if links_neighbours or self.video.history or not self.video.fps:
            return self.info.stride
        return match_stride(self.info, self.video.fps)

    @property
    def remaining_tilt_deg(self) -> float | None:
        """The angle between the sector, after rotation, and those of the training videos; None if unknown."""
        direction = self.appearance.picture.direction_deg
        training_direction = self.training_statistics.sector_deg
        if direction is None or training_direction is None:
            return None
        angle = math.radians(direction)
        axis_x, axis_y = self._rotation @ (math.sin(angle), math.cos(angle))
        rotated_direction = math.degrees(math.atan2(axis_x, axis_y))
        return wrap_angle(rotated_direction - training_direction)

    @cached_property
    def _step_descriptions(self) -> tuple[str, ...]:
        """The description of each operation on the frames, for `Adaptation.steps`."""
        if self.appearance.is_blank:
            return ()
        steps = []
        if self._needs_reframing:
            steps.append("cropped to the imaging area")
        if self._needs_grey:
            steps.append("converted to greyscale")
        if self._tone_correction:
            steps.append("matched in brightness")
        if (self._zoom_out < 1).any():
            steps.append("cropped to a smaller field of view")
        is_scaled = self._input_size != self.info.size or (self._zoom_out != 1).any()
        if is_scaled:
            has_other_spacing = (self._field_of_view_ratio != 1).any()
            steps.append("matched in pixel spacing" if has_other_spacing else "matched in scale")
        return (*steps, *_describe_rotation(self._rotation))

    @property
    def _is_trained_on_sectors(self) -> bool:
        return self.training_statistics.sector_deg is not None

    @property
    def _has_preprocessor(self) -> bool:
        """Whether the model has a preprocessor for whole videos, which chooses the crop itself."""
        return bool(self.info.preprocess)

    # -- Orientation ---------------------------------------------------------------------------------------------------

    @cached_property
    def _straightening(self) -> Floats:
        """The map [2,2] that points a sector with sharp edges in the direction of the training videos."""
        image_area = self.appearance.picture
        training_direction = self.training_statistics.sector_deg
        if training_direction is None or image_area.direction_deg is None:
            return UPRIGHT
        if not image_area.has_sharp_flanks or self._has_preprocessor:
            return UPRIGHT
        tilt_deg = wrap_angle(image_area.direction_deg - training_direction)
        training_tilts = self.training_statistics.spans.get("tilt")
        was_seen_in_training = training_tilts and training_tilts.holds(tilt_deg, margin=_TILT_MARGIN_DEG)
        if abs(tilt_deg) <= _TILT_MARGIN_DEG or was_seen_in_training:
            return UPRIGHT
        return _undo_tilt(tilt_deg, training_direction)

    @cached_property
    def _rotation(self) -> Floats:
        """The map [2,2] that straightens the sector, and then applies ``turn``."""
        return self._straightening if self.turn is None else self.turn @ self._straightening

    # -- Cropping ------------------------------------------------------------------------------------------------------

    @cached_property
    def _needs_reframing(self) -> bool:
        """Whether to crop to the image area. The first rule that applies decides:

        1. No, if the image area's position in training is unknown, or if a preprocessor crops.
        2. No, if this candidate keeps the framing and there is no more lettering than in training.
        3. For a model that was not trained on sectors: only if the video is a screen capture with a small image area.
        4. No, if the image area fills the frame.
        5. Yes, if the sector lies elsewhere than in training, among more lettering, or is rotated obliquely.
        """
        appearance = self.appearance
        training = self.training_statistics
        has_recorded_edges = EDGE_KEYS[0] in training.spans
        if not has_recorded_edges or self._has_preprocessor:
            return False
        has_lettering = has_extra_lettering(appearance, training)
        if self.keeps_framing_and_brightness and not has_lettering:
            return False
        if not self._is_trained_on_sectors:
            is_smaller = is_smaller_than_in_training(appearance, training)
            return is_smaller and is_screen_capture(appearance, training, self.video.shown_aspect)
        fills_frame = appearance.picture.inside.all()
        if fills_frame:
            return False
        return bool(not has_usual_edges(appearance, training) or has_lettering or _is_oblique(self._straightening))

    @cached_property
    def _crop_box(self) -> CropBox:
        """The region of the rotated frame that the network sees, before `_zoom_out` is applied."""
        if self._needs_reframing:
            image_area = self._find_bounding_box(self.appearance.outline)
            # The displayed (width, height) of one pixel; a quarter turn swaps the two.
            pixel_shape = np.abs(self._rotation) @ (self.video.shown_aspect, 1)
            return add_training_margins(image_area, self.appearance, self.training_statistics, pixel_shape)
        default_crop = self.appearance.frame  # what the model would see without normalisation
        top_left = np.array([default_crop.left, default_crop.top]) - 0.5  # the outer edge of the first pixel
        bottom_right = np.add(top_left, (default_crop.width, default_crop.height))
        return self._find_bounding_box(np.stack([top_left, bottom_right]))

    def _find_bounding_box(self, points: Floats) -> CropBox:
        """Return the bounding box of points [N,2] after the rotation."""
        rotated = points @ self._rotation.T
        return CropBox(corner=rotated.min(0), extent=np.ptp(rotated, axis=0))

    def _widen_outline(self, factor: float) -> tuple[tuple[float, float], ...]:
        """Return the outline of the image area, enlarged about its centre; empty if the frame is not cropped to it."""
        if not self._needs_reframing:
            return ()
        outline = self.appearance.outline
        centre = (outline.min(0) + outline.max(0)) / 2
        return to_rows((centre + factor * (outline - centre)).round(1))

    # -- Scale ---------------------------------------------------------------------------------------------------------

    @cached_property
    def _field_of_view_ratio(self) -> Floats:
        """The crop's (width, height) in mm, divided by the usual ones in training: 2 if the video shows twice as much.

        It is (1, 1) if either field of view is unknown, if the crop's is within the training range, or if the ratio is
        implausible.
        """
        spacing = self.video.spacing
        spans = self.training_statistics.spans
        has_recorded_field_of_view = FIELD_OF_VIEW_KEYS[0] in spans
        if not spacing or not has_recorded_field_of_view:
            return np.ones(2)
        spacing_xy = spacing[::-1]
        pixel_size_mm = np.linalg.norm(self._rotation * spacing_xy, axis=1)  # along x and y of the rotated frame
        extent_mm = self._crop_box.extent * pixel_size_mm
        named_lengths = zip(FIELD_OF_VIEW_KEYS, extent_mm, strict=True)
        if all(spans[name].holds(length_mm, SCALE_FACTOR) for name, length_mm in named_lengths):
            return np.ones(2)
        ratio: Floats = extent_mm / [spans[name].usual for name in FIELD_OF_VIEW_KEYS]
        is_plausible = np.abs(np.log(ratio)).max() < math.log(_MAX_FIELD_RATIO)
        return ratio if is_plausible else np.ones(2)

    @property
    def _zoom_out(self) -> Floats:
        """The factors on the crop's width and height; above 1, structures appear smaller.

        A model that predicts sizes, such as volumes, always gets the field of view in mm that it had in training.
        """
        if any(map(_depends_on_size, self.info.outputs)):
            return 1 / self._field_of_view_ratio
        return np.full(2, self.padding)

    def _zoom_crop_box(self) -> CropBox:
        """Return the crop box, enlarged or shrunk by `_zoom_out`."""
        box = self._crop_box
        zoomed_extent = box.extent * self._zoom_out
        # The box keeps its centre. For a sector that opens downwards, 80 % of the change in height is at the bottom
        # instead, since that is where a greater depth adds to the image.
        opens_downwards = self.training_statistics.sector_deg == 0
        fixed_point = (0.5, 0.2) if opens_downwards else (0.5, 0.5)  # as fractions of the box's width and height
        return CropBox(corner=box.corner + (box.extent - zoomed_extent) * fixed_point, extent=zoomed_extent)

    @cached_property
    def _input_size(self) -> tuple[int, int]:
        """The network's input size. For a segmenter, it grows with the field of view, to keep the pixel spacing."""
        info = self.info
        # A sector is not scaled: its operator sets the depth so that the organ fills it, whatever its size in mm.
        if self._is_trained_on_sectors or (self._field_of_view_ratio == 1).all():
            return info.size
        model_resizes_itself = bool(info.spec.framing)
        if info.clip.fixed_size or model_resizes_itself or list_non_mask_outputs(info.outputs):
            return info.size
        width_factor, height_factor = self._field_of_view_ratio.clip(*_INPUT_SCALE_RANGE)
        scaled_size = np.multiply((height_factor, width_factor), info.size)
        step = math.lcm(_INPUT_SIZE_STEP, info.clip.multiple)
        num_steps = np.rint(scaled_size / step).clip(min=2)
        height, width = step * num_steps
        return int(height), int(width)

    # -- Colour and brightness -----------------------------------------------------------------------------------------

    @property
    def _needs_grey(self) -> bool:
        return self.training_statistics.is_grey and not self.appearance.is_grey

    @cached_property
    def _tone_correction(self) -> tuple[float, ...]:
        """The (gain, gamma) that restores the brightness of training; empty for no change. The gamma is always 1.

        It applies only to grey models of masks and points, since a class or a number may depend on the brightness.
        """
        training = self.training_statistics
        has_recorded_brightness = BRIGHTNESS_KEYS[0] in training.spans
        has_only_masks_and_points = all(task_of(output).located for output in list_non_mask_outputs(self.info.outputs))
        if not (has_recorded_brightness and training.is_grey and has_only_masks_and_points):
            return ()
        if self.keeps_framing_and_brightness:
            return ()

        # Brightness is measured twice: as the median and as the 99th percentile of the grey values, from 0 to 1.
        median, peak = self.appearance.tone
        median_range, peak_range = (training.spans[name] for name in BRIGHTNESS_KEYS)
        is_median_usual = median_range.holds(median, _TONE_FACTOR, margin=_TONE_MARGIN)
        is_peak_usual = peak_range.holds(peak, _TONE_FACTOR, margin=_TONE_MARGIN)
        if is_median_usual and is_peak_usual:
            return ()

        gain = _choose_gain(_compute_gain(median, median_range.usual), _compute_gain(peak, peak_range.usual))
        is_negligible = 1 / _TONE_FACTOR < gain < _TONE_FACTOR
        if is_negligible:
            return ()
        return round(min(gain, _MAX_GAIN), 3), 1.0


def _compute_gain(grey: float, target_grey: float) -> float:
    return max(target_grey, _MIN_GREY) / max(grey, _MIN_GREY)


def _choose_gain(median_gain: float, peak_gain: float) -> float:
    """Return the gain that is nearer to 1; or 1 if one of them would brighten and the other darken.

    A scanner's gain moves both the median and the brightest values, whereas a lesion or fluid moves only one of them.
    """
    lower_gain, higher_gain = sorted((median_gain, peak_gain))
    if lower_gain > 1:
        return lower_gain
    if higher_gain > 1:
        return 1
    return higher_gain


def _undo_tilt(tilt_deg: float, training_direction_deg: float) -> Floats:
    """Return the rotation or flip [2,2] that removes a sector's tilt: 30° → a rotation, 180° → a flip."""
    flip = UPRIGHT
    if abs(tilt_deg) > _MIN_FLIP_TILT_DEG:  # a scanner's up/down switch flips the image, and does not rotate it
        opens_sideways = training_direction_deg % 180 != 0
        flip = TURNS["mirror" if opens_sideways else "invert"]
        tilt_deg = wrap_angle(180 - tilt_deg)
    # A tilt close to a right angle is rounded to it, so that the frame is turned exactly.
    right_angle_deg = 90 * round(tilt_deg / 90)
    if abs(tilt_deg - right_angle_deg) <= _TILT_MARGIN_DEG:
        tilt_deg = right_angle_deg
    angle = math.radians(tilt_deg)
    rotation: Floats = np.round([[math.cos(angle), -math.sin(angle)], [math.sin(angle), math.cos(angle)]], 9)
    return rotation @ flip


def _depends_on_size(output: OutputSpec) -> bool:
    """Return whether an output may depend on the scale: a volume or an unknown quantity does, a percentage does not."""
    quantities = (find_quantity(name) or find_quantity(output.name) for name in output.classes)
    return task_of(output).numeric and any(quantity is None or quantity.unit != "%" for quantity in quantities)


def _is_oblique(rotation: Floats) -> bool:
    """Return whether a map [2,2] rotates by other than a multiple of 90 degrees."""
    return bool(np.count_nonzero(rotation) > 2)


def _describe_rotation(rotation: Floats) -> list[str]:
    """Describe a rotation or flip [2,2], for `Adaptation.steps`."""
    (x_from_x, x_from_y), (_, y_from_y) = rotation
    steps = []
    swaps_axes = abs(x_from_y) > abs(x_from_x)
    if swaps_axes:
        steps.append("rotated by 90 degrees")
    elif y_from_y < 0:
        steps.append("flipped vertically")
    is_mirrored = np.linalg.det(rotation) < 0 if swaps_axes else x_from_x < 0
    if is_mirrored:
        steps.append("mirrored")
    if _is_oblique(rotation):
        steps.append("straightened")
    return steps
