"""Test-time normalisation of geometry, brightness and frame rate, to match the statistics of the training videos.

`match_video` measures a video and returns a `NormalisationCandidate`, whose ``adaptation`` is the result. Each property
is compared with its range in training (`AppearanceStatistics.spans`), and is left unchanged if it lies within that
range:

    property                          correction                                     computed by
    direction of the sector           rotate or flip                                 _straightening
    position of the image area        crop to it, with the margins of training       _needs_reframing, _crop_box
    field of view in mm               crop or pad, or change the input size          _zoom_out, _input_size
    colour                            convert to grey                                warp
    brightness                        multiply by a gain                             _tone_correction
    frame rate                        change the stride                              stride

The *image area* (``appearance.picture``) is the region of the screen that shows the patient, such as an ultrasound
sector. A sector's *flanks* are its two straight edges. *Lettering* is burnt-in text around the image area.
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

STRIDE_STEP = "read at the pace of the training videos"
"""The entry of `Adaptation.steps` for a changed stride."""

UPRIGHT = np.eye(2)
TURNS = {"mirror": np.diag([-1.0, 1.0]), "invert": np.diag([1.0, -1.0]), "transpose": UPRIGHT[::-1]}
"""The maps of (x, y) from which all eight orientations of a frame are made."""

_QUICK_CHECK_FRAMES = (0, 3)
"""The frames of a quick first check. If they need no normalisation, no others are read."""

_NUM_SPREAD_FRAMES = 12
"""The number of frames on which any other video is measured."""

# How far a video may exceed the training range before it is normalised.
_TILT_MARGIN_DEG = 6.0
_TONE_FACTOR = 1.15

_MAX_GAIN = 4.0
"""The largest brightness gain. A darker image holds mostly noise."""

# The outline of a sector is widened by these factors, since its faint rim is easily missed.
_INPUT_OUTLINE_FACTOR = 1.02  # outside it, the network's input is black
_MASK_OUTLINE_FACTOR = 1.04  # outside it, the masks are background

_MIN_FLIP_TILT_DEG = 135
"""A sector that is tilted by more than this is taken to be flipped."""

_MAX_FIELD_RATIO = 4
"""A field of view that is off by this factor or more is taken as a wrong spacing in the header, and left as it is."""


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
    is_inconclusive = match.adaptation.streams or match.appearance.is_blank  # the frames need a change, or show nothing
    if not is_inconclusive:
        return match
    spread_frames = choose_spread_frames(video, _NUM_SPREAD_FRAMES, frames)
    return NormalisationCandidate(info, video, measure_video(video, spread_frames, info.clip_config()))


def match_stride(info: ModelInfo, fps: float) -> int:
    """Return the stride at which a clip spans the time that it did in training, as nearly as whole frames allow."""
    rates = get_appearance_statistics(info).spans.get("fps")
    # A model with ``clip.rate`` is subsampled to that rate already.
    if info.rate or info.frames == 1 or not rates or rates.holds(fps, SCALE_FACTOR):
        return info.stride
    return max(1, round(info.stride * fps / rates.usual))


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
        """The model's appearance statistics. If its file has none, a video with a sector implies a model of sectors."""
        statistics = get_appearance_statistics(self.info)
        has_stored_statistics = bool(self.info.form.scanner)
        shows_sector = self.appearance.picture.direction_deg is not None
        return assume_sectors(statistics) if shows_sector and not has_stored_statistics else statistics

    @cached_property
    def adaptation(self) -> Adaptation:
        """The complete normalisation of the video."""
        warp = self.warp
        steps = self._step_descriptions
        clip: dict[str, int | tuple[int, int]] = {}
        if self.stride != self.info.stride:
            clip["stride"] = self.stride
            steps = (*steps, STRIDE_STEP)
        if warp is None:
            return Adaptation(steps=steps, clip=clip)
        if self._input_size != self.info.size:
            clip["size"] = self._input_size
        return Adaptation(
            steps=steps,
            streams=warp.wrap_streams(self.video, self.info.clip.streams),
            matrix=to_rows(warp.matrix),
            source_size=self.appearance.size,
            outline=self._widen_outline(_MASK_OUTLINE_FACTOR),
            clip=clip,
        )

    @cached_property
    def warp(self) -> Warp | None:
        """The transform of its frames; None if they stay as they are."""
        if not self._step_descriptions:
            return None
        corner = self._crop_box.corner
        extent = self._crop_box.extent
        scaled = extent * self._zoom_out
        # A crop that is resized keeps its centre. For a sector that opens downwards, 80 % of the change in height is at
        # the bottom instead, since that is where a greater depth adds to the image.
        opens_downwards = self.training_statistics.sector_deg == 0
        anchor = (0.5, 0.2) if opens_downwards else (0.5, 0.5)
        corner = corner + (extent - scaled) * anchor
        width, height = np.rint(scaled).clip(1).astype(int).tolist()
        return Warp(
            source_size=self.appearance.size,
            rows=to_rows(np.column_stack([self._rotation, -np.rint(corner + 0.5)])),
            canvas=(height, width),
            size=(height, width) if self.info.spec.framing else self._input_size,
            outline=self._widen_outline(_INPUT_OUTLINE_FACTOR),
            to_grey=self.training_statistics.is_grey and not self.appearance.is_grey,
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
        axis = self._rotation @ (math.sin(math.radians(direction)), math.cos(math.radians(direction)))
        return wrap_angle(math.degrees(math.atan2(*axis)) - training_direction)

    @cached_property
    def _step_descriptions(self) -> tuple[str, ...]:
        """The description of each operation on the frames, for `Adaptation.steps`."""
        if self.appearance.is_blank:
            return ()
        is_sector = self.training_statistics.sector_deg is not None
        is_scaled = self._input_size != self.info.size or bool((self._zoom_out != 1).any())
        has_other_spacing = is_scaled and bool((self._field_of_view_ratio != 1).any())
        steps = {
            "cut to its ultrasound sector" if is_sector else "cut to its image area": self._needs_reframing,
            "made grey": self.training_statistics.is_grey and not self.appearance.is_grey,
            "matched in brightness": bool(self._tone_correction),
            "cropped": bool((self._zoom_out < 1).any()),
            "matched in pixel spacing" if has_other_spacing else "matched in scale": is_scaled,
        }
        return (*(step for step, is_taken in steps.items() if is_taken), *_describe_rotation(self._rotation))

    @cached_property
    def _straightening(self) -> Floats:
        """The map [2,2] that points a sector with sharp edges in the direction of the training videos."""
        image_area = self.appearance.picture
        training_direction = self.training_statistics.sector_deg
        if training_direction is None or image_area.direction_deg is None:
            return UPRIGHT
        if not image_area.has_sharp_flanks or self.info.preprocess:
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

    @cached_property
    def _needs_reframing(self) -> bool:
        """Whether to crop to the image area: it lies elsewhere than in training, or among more lettering."""
        appearance = self.appearance
        training = self.training_statistics
        has_recorded_edges = EDGE_KEYS[0] in training.spans
        if not has_recorded_edges or self.info.preprocess:  # a preprocessor chooses the crop itself
            return False
        has_lettering = has_extra_lettering(appearance, training)
        if self.keeps_framing_and_brightness and not has_lettering:
            return False
        is_trained_on_sectors = training.sector_deg is not None
        if not is_trained_on_sectors:
            is_smaller = is_smaller_than_in_training(appearance, training)
            return is_smaller and is_screen_capture(appearance, training, self.video.shown_aspect)
        fills_frame = appearance.picture.inside.all()
        if fills_frame:
            return False
        return bool(not has_usual_edges(appearance, training) or has_lettering or _is_oblique(self._straightening))

    @cached_property
    def _crop_box(self) -> CropBox:
        """The network's crop of the rotated video."""
        if self._needs_reframing:
            image_area = self._find_bounding_box(self.appearance.outline)
            pixel_shape = np.abs(self._rotation) @ (self.video.shown_aspect, 1)
            return add_training_margins(image_area, self.appearance, self.training_statistics, pixel_shape)
        frame = self.appearance.frame
        frame_corners = np.add([(0, 0), (frame.width, frame.height)], (frame.left - 0.5, frame.top - 0.5))
        return self._find_bounding_box(frame_corners)

    def _find_bounding_box(self, points: Floats) -> CropBox:
        """Return the bounding box of points [N,2] after the rotation."""
        rotated = points @ self._rotation.T
        return CropBox(corner=rotated.min(0), extent=np.ptp(rotated, axis=0))

    @cached_property
    def _field_of_view_ratio(self) -> Floats:
        """The ratio of the crop's width and height in mm to those of training; 1 if they are within their range."""
        spacing = self.video.spacing
        spans = self.training_statistics.spans
        if not spacing or FIELD_OF_VIEW_KEYS[0] not in spans:
            return np.ones(2)
        pixel_size_mm = np.linalg.norm(self._rotation * spacing[::-1], axis=1)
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

    @cached_property
    def _input_size(self) -> tuple[int, int]:
        """The input size of the network. It is changed to keep a segmenter's pixel spacing without cropping."""
        info = self.info
        # A sector is not scaled: its operator sets the depth so that the organ fills it, whatever its size in mm.
        factors = self._field_of_view_ratio if self.training_statistics.sector_deg is None else np.ones(2)
        if (factors == 1).all():
            return info.size
        needs_fixed_size = info.clip.fixed_size or info.spec.framing or list_non_mask_outputs(info.outputs)
        if needs_fixed_size:
            return info.size
        # Scale each side by 0.5 to 2.5, and round it to a multiple of ``step``, at least twice that.
        step = math.lcm(16, info.clip.multiple)
        height, width = step * np.rint(factors[::-1].clip(0.5, 2.5) * info.size / step).clip(2)
        return int(height), int(width)

    @cached_property
    def _tone_correction(self) -> tuple[float, ...]:
        """The `Warp.tone` that restores the brightness of training; empty for no change.

        It applies only to grey models of masks and points, since a class or a number may depend on the brightness.

        A scanner's gain moves both the median and the brightest values, whereas a lesion or fluid moves only one of
        them. So the smaller of the two corrections is applied.
        """
        spans = self.training_statistics.spans
        has_only_masks_and_points = all(task_of(output).located for output in list_non_mask_outputs(self.info.outputs))
        if BRIGHTNESS_KEYS[0] not in spans or not self.training_statistics.is_grey or not has_only_masks_and_points:
            return ()
        tones = [(spans[name], value) for name, value in zip(BRIGHTNESS_KEYS, self.appearance.tone, strict=True)]
        lower_gain, higher_gain = sorted(max(span.usual, 1 / 255) / max(value, 1 / 255) for span, value in tones)
        # Of the two gains, take the one nearer to 1. If one would brighten and the other darken, take 1.
        gain = lower_gain if lower_gain > 1 else min(higher_gain, 1)
        is_within_training_range = all(span.holds(value, _TONE_FACTOR, margin=0.01) for span, value in tones)
        is_negligible = 1 / _TONE_FACTOR < gain < _TONE_FACTOR
        if is_within_training_range or is_negligible or self.keeps_framing_and_brightness:
            return ()
        return round(min(gain, _MAX_GAIN), 3), 1.0

    def _widen_outline(self, factor: float) -> tuple[tuple[float, float], ...]:
        """Return the outline of the image area, enlarged about its centre; empty if the frame is not cropped to it."""
        if not self._needs_reframing:
            return ()
        outline = self.appearance.outline
        centre = (outline.min(0) + outline.max(0)) / 2
        return to_rows((centre + factor * (outline - centre)).round(1))


def _undo_tilt(tilt_deg: float, training_direction_deg: float) -> Floats:
    """Return the rotation or flip [2,2] that removes a sector's tilt: 30° → a rotation, 180° → a flip."""
    flip = UPRIGHT
    if abs(tilt_deg) > _MIN_FLIP_TILT_DEG:  # a scanner's up/down switch flips the image, and does not rotate it
        flip = TURNS["mirror" if training_direction_deg % 180 else "invert"]
        tilt_deg = wrap_angle(180 - tilt_deg)
    # A tilt close to a right angle is rounded to it, so that the frame is turned exactly.
    right_angle_deg = 90 * round(tilt_deg / 90)
    angle = math.radians(right_angle_deg if abs(tilt_deg - right_angle_deg) <= _TILT_MARGIN_DEG else tilt_deg)
    rotation: Floats = np.round([[math.cos(angle), -math.sin(angle)], [math.sin(angle), math.cos(angle)]], 9)
    return rotation @ flip


def _depends_on_size(output: OutputSpec) -> bool:
    """Return whether an output has a number that is not known to be a ratio, and so may depend on the scale."""
    quantities = (find_quantity(name) or find_quantity(output.name) for name in output.classes)
    return task_of(output).numeric and any(entry is None or entry.unit != "%" for entry in quantities)


def _is_oblique(rotation: Floats) -> bool:
    """Return whether a map [2,2] rotates by other than a multiple of 90 degrees."""
    return bool(np.count_nonzero(rotation) > 2)


def _describe_rotation(rotation: Floats) -> list[str]:
    """Describe a rotation or flip [2,2], for `Adaptation.steps`."""
    if abs(rotation[0, 1]) > abs(rotation[0, 0]):
        steps = {"turned by a quarter": True, "mirrored": np.linalg.det(rotation) < 0}
    else:
        steps = {"turned upside down": rotation[1, 1] < 0, "mirrored": rotation[0, 0] < 0}
    steps["straightened"] = _is_oblique(rotation)
    return [step for step, is_taken in steps.items() if is_taken]
