"""Test-time normalisation of geometry, brightness and frame rate, to match the statistics of the training videos.

`match_video` measures a video and returns a `NormalisationCandidate`, whose ``adaptation`` is the result. Each property
of the video is corrected only if it lies outside its range in training (`AppearanceStatistics.spans`).

    property                          correction                                     decided by
    direction of the sector           rotate or flip                                 orientation.py
    position of the image area        crop to it, with the margins of training       framing.py
    field of view in mm               crop or pad, or change the input size          field_of_view.py
    brightness                        multiply by a gain                             brightness.py
    colour                            convert to grey                                _choose_corrections
    frame rate                        change the stride                              match_stride

The *image area* (``appearance.picture``) is the region of the screen that shows the patient, such as an ultrasound
sector. Points, extents and factors in arrays are (x, y), with y downwards; ``size`` tuples are (height, width).
"""

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.appearance import Appearance, choose_spread_frames, measure_video
from medvid.prediction.adapting.brightness import choose_tone_correction
from medvid.prediction.adapting.field_of_view import choose_input_size, choose_zoom, compare_field_of_view, zoom_crop
from medvid.prediction.adapting.form import assume_sectors, get_appearance_statistics
from medvid.prediction.adapting.framing import (
    SCALE_FACTOR,
    CropBox,
    find_default_crop,
    find_image_area_crop,
    needs_reframing,
)
from medvid.prediction.adapting.orientation import UPRIGHT, describe_rotation, find_straightening, measure_tilt
from medvid.prediction.adapting.warp import Warp, to_rows
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.models.training_videos import AppearanceStatistics

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo

STRIDE_STEP = "resampled to the frame rate of the training videos"
"""The entry of `Adaptation.steps` for a changed stride."""

_QUICK_CHECK_FRAMES = (0, 3)
"""The frames of a quick first check. If they need no normalisation, no others are read."""

_NUM_SPREAD_FRAMES = 12
"""The number of frames on which any other video is measured."""

# The outline of a sector is widened by these factors, since its faint rim is easily missed.
_INPUT_OUTLINE_FACTOR = 1.02  # outside it, the network's input is black
_MASK_OUTLINE_FACTOR = 1.04  # outside it, the masks are background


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
    """One way to normalise a video for a model. ``choosing.py`` tries others by varying the last three attributes.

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
        corrections = self._corrections
        steps = corrections.steps if corrections else ()
        clip_overrides: dict[str, int | tuple[int, int]] = {}
        if self.stride != self.info.stride:
            clip_overrides["stride"] = self.stride
            steps = (*steps, STRIDE_STEP)
        if corrections is None:
            return Adaptation(steps=steps, clip=clip_overrides)
        if corrections.input_size != self.info.size:
            clip_overrides["size"] = corrections.input_size
        warp = _build_warp(self.info, self.appearance, corrections)
        return Adaptation(
            steps=steps,
            streams=warp.wrap_streams(self.video, self.info.clip.streams),
            matrix=to_rows(warp.matrix),
            source_size=self.appearance.size,
            outline=_widen_outline(corrections.outline, _MASK_OUTLINE_FACTOR),
            clip=clip_overrides,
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
        return measure_tilt(self.appearance, self.training_statistics, self.rotation)

    @cached_property
    def straightening(self) -> Floats:
        """The map [2,2] that points the sector in the direction of the training videos."""
        has_preprocessor = bool(self.info.preprocess)
        return UPRIGHT if has_preprocessor else find_straightening(self.appearance, self.training_statistics)

    @property
    def rotation(self) -> Floats:
        """The map [2,2] that straightens the sector, and then applies ``turn``."""
        return self.straightening if self.turn is None else self.turn @ self.straightening

    @cached_property
    def _corrections(self) -> _FrameCorrections | None:
        return _choose_corrections(self)


@dataclass(frozen=True, kw_only=True)
class _FrameCorrections:
    """What is done to each frame.

    Attributes:
        rotation: the rotation or flip, [2,2].
        crop: the region of the rotated frame that the network sees.
        input_size: the size to which that region is resized.
        outline: the corners [N,2] of the image area, if the frame is cropped to it; else None.
        to_grey: whether colour is removed.
        tone: the gain and the gamma for the grey values; empty for no change.
        steps: the description of each correction, for `Adaptation.steps`.
    """

    rotation: Floats
    crop: CropBox
    input_size: tuple[int, int]
    outline: Floats | None
    to_grey: bool
    tone: tuple[float, ...]
    steps: tuple[str, ...]


def _choose_corrections(candidate: NormalisationCandidate) -> _FrameCorrections | None:
    """Return the corrections of a candidate's frames; None if they are blank, or need none."""
    appearance = candidate.appearance
    if appearance.is_blank:
        return None
    info = candidate.info
    training = candidate.training_statistics
    rotation = candidate.rotation
    steps = []

    crops_to_image_area = _crops_to_image_area(candidate)
    if crops_to_image_area:
        crop = find_image_area_crop(appearance, training, rotation, candidate.video.shown_aspect)
        steps.append("cropped to the imaging area")
    else:
        crop = find_default_crop(appearance, rotation)

    to_grey = training.is_grey and not appearance.is_grey
    if to_grey:
        steps.append("converted to greyscale")
    tone = () if candidate.keeps_framing_and_brightness else choose_tone_correction(appearance, training, info.outputs)
    if tone:
        steps.append("matched in brightness")

    field_ratio = compare_field_of_view(crop, candidate.video, training, rotation)
    zoom_out = choose_zoom(info.outputs, field_ratio, candidate.padding)
    input_size = choose_input_size(info, training, field_ratio)
    if (zoom_out < 1).any():
        steps.append("cropped to a smaller field of view")
    if input_size != info.size or (zoom_out != 1).any():
        has_other_spacing = (field_ratio != 1).any()
        steps.append("matched in pixel spacing" if has_other_spacing else "matched in scale")

    steps += describe_rotation(rotation)
    if not steps:
        return None
    return _FrameCorrections(
        rotation=rotation,
        crop=zoom_crop(crop, zoom_out, training),
        input_size=input_size,
        outline=appearance.outline if crops_to_image_area else None,
        to_grey=to_grey,
        tone=tone,
        steps=tuple(steps),
    )


def _crops_to_image_area(candidate: NormalisationCandidate) -> bool:
    if candidate.info.preprocess:  # a preprocessor for whole videos chooses the crop itself
        return False
    return needs_reframing(
        candidate.appearance,
        candidate.training_statistics,
        candidate.straightening,
        pixel_aspect=candidate.video.shown_aspect,
        only_with_lettering=candidate.keeps_framing_and_brightness,
    )


def _build_warp(info: ModelInfo, appearance: Appearance, corrections: _FrameCorrections) -> Warp:
    """Return the transform that applies the corrections to a frame: rotate, crop, and resize to the input size."""
    width, height = np.rint(corrections.crop.extent).clip(min=1).astype(int).tolist()
    # The crop's corner is a pixel's outer edge. The centre of that pixel, 0.5 further on, is moved to (0, 0).
    translation = -np.rint(corrections.crop.corner + 0.5)
    affine = np.column_stack([corrections.rotation, translation])
    model_resizes_itself = bool(info.spec.framing)
    return Warp(
        source_size=appearance.size,
        rows=to_rows(affine),
        canvas=(height, width),
        size=(height, width) if model_resizes_itself else corrections.input_size,
        outline=_widen_outline(corrections.outline, _INPUT_OUTLINE_FACTOR),
        to_grey=corrections.to_grey,
        tone=corrections.tone,
    )


def _widen_outline(outline: Floats | None, factor: float) -> tuple[tuple[float, float], ...]:
    """Return the corners [N,2] of an outline, enlarged about its centre; empty without an outline."""
    if outline is None:
        return ()
    centre = (outline.min(0) + outline.max(0)) / 2
    return to_rows((centre + factor * (outline - centre)).round(1))
