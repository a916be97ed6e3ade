"""Turn some frames of a video into a sample, the dict of tensors that a network receives.

`load_sample` is the outline:

1. Decode the frames and their masks, and crop and resize them.
2. Augment them, in training. With ``clip.patch``, that includes cropping a random patch of the frames.
3. Normalise the pixels.
4. Attach the targets, and what else is known about the clip.

Training, evaluation and prediction all come through here, with the settings in a `ClipPlan`. `Batch`, in
`medvid_core.cases`, lists the entries of the result.

Two arrays of the clip's length T select the frames. ``indices`` holds their indices in the video. ``real`` is false
for *padding*: frames that lie past an end of the video. Padding repeats the nearest real frame or, with
``clip.padding=zero``, is 0 after normalisation.

For example, a clip of 4 frames that starts at frame 8 of a video of 10 frames has ``indices`` [8, 9, 9, 9] and
``real`` [True, True, False, False].

A network with a frozen encoder may have that encoder's features cached. They are added to the sample as ``features``.
If the network needs nothing else, steps 1 to 3 are skipped.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Array, Bools, Integers
from medvid_core.box import Box
from medvid_core.cases import HISTORY_LENGTH, UNLABELLED, Case, Sample
from medvid_core.config.settings import ClipConfig
from medvid_core.data import geometry, transforms
from medvid_core.data.extra_streams import read_extra_streams
from medvid_core.data.readers import image_size, iterate_images, read_case_masks, read_numbers, split_into_chunks
from medvid_core.data.sampling import get_window_indices
from medvid_core.errors import ConfigError
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ClipSpec

_SECONDS_PER_DAY = 86_400


def load_sample(
    case: Case,
    indices: Integers,
    real: Bools,
    clip_plan: ClipPlan,
    augment: tuple[Augmentation, int] | None = None,
    masks: bool = True,
    compact: bool = False,
) -> Sample:
    """Read one clip as a sample.

    Args:
        case: the video with its labels.
        indices: the index of each of the clip's frames in the video, [T].
        real: false for frames that are padding, [T].
        clip_plan: how frames become the network's input.
        augment: the augmentation and the seed of its random choices; None for no augmentation.
        masks: whether to read the masks. Without them, every pixel is unlabelled.
        compact: leave video and mask as uint8 where possible, which takes a fifth of the memory. The caller then
            finishes step 3 with `medvid_core.data.batches.expand_batch`, on the device.

    Raises:
        DataError: a file cannot be read; the message names it.
    """
    test_time_normalisation = clip_plan.adaptation
    if test_time_normalisation is not None:
        case = test_time_normalisation.apply(case)

    needs_pixels = clip_plan.pixels
    if needs_pixels:
        case_to_read = case if masks else replace(case, labelled=())
        clip = _decode(case_to_read, indices, real, clip_plan)
        stays_compact = compact and not clip_plan.has_preprocessors
        _augment_and_normalise(clip, clip_plan.spec, augment, compact=stays_compact)
        sample, target_points = _collect_entries(clip, clip_plan.config)
    else:  # the network needs only its cached features
        empty_video = torch.empty(len(indices), clip_plan.spec.channels, 0, 0)
        sample = {"video": empty_video, "frame_real": torch.from_numpy(real)}
        target_points = {}

    # Features of an augmented clip are looked up by its pixels, and those of any other by its case and frames.
    if augment and clip_plan.augmented_features is not None:
        sample |= clip_plan.augmented_features(sample)
    elif clip_plan.features is not None:
        sample |= clip_plan.features(case, indices, real)
    sample |= _read_covariates(case, indices, clip_plan.spec)
    sample |= _collect_targets(case, indices, real, target_points)
    sample |= _describe_clip(case, indices)
    for preprocessor in clip_plan.steps:
        sample = preprocessor(sample)

    if test_time_normalisation is not None:  # map the sample's geometry from the corrected video back to the original
        sample = test_time_normalisation.locate(sample)
    return sample


# -- How clips are made ------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ClipPlan:
    """The preprocessing pipeline that turns the frames of a video into a model's input.

    Cropping, resizing and normalisation are the same in training, evaluation and prediction. Only the caches differ.

    Attributes:
        config: the settings ``clip.…``: length, stride, size, crop and padding.
        spec: the channels, normalisation and streams that the model expects.
        steps: preprocessors that add entries to each finished sample, such as optical flow.

    Attributes: for reading frames
        framing: the model's own way to crop and resize frames; None for the usual one.
        find_crop: returns the rectangle to which all frames of a video are cropped; needed for ``clip.fan_crop``.
        adaptation: the test-time normalisation of the one video for which this plan is made; None if not chosen yet.
        frame_cache: a cache of decoded frames; None if they are decoded whenever they are read.
        map_images: the ``map`` function with which frames are resized, such as that of a thread pool.

    Attributes: for the cached features of a frozen encoder
        features: returns a clip's cached features as entries of its sample, given ``(case, indices, real)``. Its
            ``str`` says where they are cached. None unless `adapt_to` has set it.
        augmented_features: with ``augment.variants``, returns the cached features of a sample's augmented ``video``.
        pixels: whether the network needs the frames too. If not, the sample's ``video`` is empty, [T,C,0,0].
        cache: the folder in which features are cached; empty for the user's default folder.
        feature_precision: ``bf16`` if the cached features are computed in bfloat16; otherwise ``no``.
    """

    config: ClipConfig
    spec: ClipSpec
    steps: Sequence[Callable[[Sample], Sample]] = ()
    framing: Framing | None = None
    cache: str = ""
    features: Callable[[Case, Array, Array], Sample] | None = None
    pixels: bool = True
    frame_cache: FrameCache | None = None
    augmented_features: Callable[[Sample], Sample] | None = None
    adaptation: VideoAdaptation | None = None
    feature_precision: str = "no"
    find_crop: Callable[[Case, ClipConfig], Box | None] | None = None
    map_images: Callable[..., Any] = map

    @property
    def has_preprocessors(self) -> bool:
        """Whether preprocessors work on each sample. They need it normalised, so it cannot stay compact."""
        return bool(self.steps)

    def adapt_to(self, network: object) -> ClipPlan:
        """Return the plan with a network's cached features, if it has any. It suits only clips without augmentation.

        A network with a frozen encoder may have a method ``cached_clips(plan) -> plan``, which sets `features` and
        `pixels`. For any other network, the plan stays as it is.
        """
        cached_clips = find_optional_methods(network).cached_clips
        return self if cached_clips is None else cached_clips(self)

    def window(self, case: Case, start: int = 0) -> tuple[Integers, Bools]:
        """Return ``indices`` and ``real`` for the clip that begins at the frame ``start``."""
        return get_window_indices(start, case.frames, self.config)

    def read(self, case: Case, indices: Integers, real: Bools, masks: bool = True) -> Sample:
        """Read a clip as a sample, without augmentation; see `load_sample`."""
        return load_sample(case, indices, real, self, masks=masks)

    def decode(self, case: Case, indices: Integers, real: Bools) -> DecodedClip:
        """Read frames and masks from their files, and crop and resize them.

        Raises:
            DataError: a file cannot be read.
        """
        if self.framing is None:
            return self._decode_in_chunks(case, indices, real)
        size = self.config.size
        frames, real, box = self.framing(case, indices, real, self.config)
        video = transforms.resize_frames(frames, size)
        source_size = image_size(case.streams["video"])
        mask = _read_resized_masks(case, indices.tolist(), source_size, box, size)
        clip = DecodedClip(video, mask, real, box, source_size)
        return _join_chunks([clip])  # this copies the tensors, and makes them contiguous

    def _decode_in_chunks(self, case: Case, indices: Integers, real: Bools) -> DecodedClip:
        """Crop and resize in the usual way. Huge frames are read a few at a time, to bound the memory."""
        size = self.config.size
        source = case.streams["video"]
        chunks = []
        for frames in split_into_chunks(source, indices.tolist()):
            crop = self._choose_crop(case)
            images = iterate_images(source, frames)
            video, source_size = transforms.resize_each(images, len(frames), crop, size, self.map_images)
            box = crop or Box(0, 0, *source_size)
            mask = _read_resized_masks(case, frames, source_size, box, size)
            chunks.append(DecodedClip(video, mask, real, box, source_size))
        return _join_chunks(chunks)

    def _choose_crop(self, case: Case) -> Box | None:
        """Return the rectangle to which the frames are cropped, such as the ultrasound sector; None for no crop."""
        if self.config.fan_crop == "none":
            return None
        if self.find_crop is None:
            raise ConfigError(
                f"clip.fan_crop={self.config.fan_crop} needs a ClipPlan with find_crop, or set it to none."
            )
        return self.find_crop(case, self.config)


class DecodedClip(NamedTuple):
    """The cropped and resized frames and masks of a clip, before augmentation.

    Attributes:
        video: RGB, uint8 [T,3,H,W].
        mask: the class of each pixel, uint8 [T,H,W]; 255 where it is unlabelled.
        real: false for frames that are padding, [T].
        box: the rectangle of the video that the clip shows.
        source_size: the height and width of the video.
    """

    video: Tensor
    mask: Tensor
    real: Bools
    box: Box
    source_size: tuple[int, int]


def _read_resized_masks(
    case: Case, frames: Sequence[int], source_size: tuple[int, int], crop: Box, size: tuple[int, int]
) -> Tensor:
    """Return the masks of some frames, cropped and then resized to ``size``, as uint8 [T,H,W]."""
    if any(map(case.is_labelled, frames)):
        source_masks, _ = read_case_masks(case, frames, source_size)
        masks = crop.cut(torch.from_numpy(source_masks))
    else:  # a single unlabelled pixel for each frame, which resizing spreads over the frame
        masks = torch.full((len(frames), 1, 1), UNLABELLED, dtype=torch.uint8)
    return transforms.resize_masks(masks, size)


def _join_chunks(chunks: Sequence[DecodedClip]) -> DecodedClip:
    """Concatenate the videos and masks of a clip's chunks into new tensors. The other fields are the same in all."""
    video = torch.cat([chunk.video for chunk in chunks]).contiguous()
    mask = torch.cat([chunk.mask for chunk in chunks]).contiguous()
    return chunks[-1]._replace(video=video, mask=mask)


class Framing(Protocol):
    """Reads, crops and resizes frames in the way that a model's published weights expect.

    If a frame comes out the same in whichever clip it is, and ``real`` is returned as given, set the attribute
    ``by_frame`` to true. A `FrameCache` then keeps single frames instead of whole clips.
    """

    def __call__(self, case: Case, indices: Array, real: Array, clip: ClipConfig) -> tuple[Array, Array, Box]:
        """Return RGB frames of ``clip.size`` as uint8 [T,H,W,3], which of them are real, and the rectangle shown."""


class VideoAdaptation(Protocol):
    """A test-time normalisation, which replaces a video's frames by corrected ones before the network sees them."""

    def apply(self, video: Case) -> Case:
        """Return the video as the network sees it."""

    def locate(self, sample: Sample) -> Sample:
        """Return a sample of that video whose ``affine`` and ``source_size`` refer to the original."""


class FrameCache(Protocol):
    """A cache of decoded frames. Several threads use it at once, and it is pickled for the loader's workers."""

    def decode(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> DecodedClip:
        """Return what `ClipPlan.decode` does, bit for bit."""

    def remark(self) -> str:
        """Return a message for the user that was not returned before, such as that the cache is full, or ``""``."""


class Augmentation(Protocol):
    """The random changes of a training clip. They depend only on a seed, and are pickled for the loader's workers."""

    @property
    def pad(self) -> int:
        """The largest distance by which `shift` moves a clip, in pixels; 0 if `shift` need not be called."""

    def change(self, clip: Clip, seed: int) -> None:
        """Change a clip before it is normalised. With ``clip.patch``, that includes cropping a patch."""

    def shift(self, clip: Clip, seed: int) -> None:
        """Move a clip after it is normalised, so that the uncovered border is 0 in normalised units."""

    def keep_only_patch(self) -> Augmentation | None:
        """Return an augmentation that only crops a patch; None without ``clip.patch``."""


# -- 1. Decoding -------------------------------------------------------------------------------------------------------


@dataclass
class Clip:
    """Everything that must be cropped, resized and augmented together. The steps below change it in place.

    Attributes:
        video: the frames, [T,C,H,W].
        mask: the class of each pixel, [T,H,W].
        streams: the model's other inputs, such as optical flow or joints.
        kinds: the kind of each of these streams: ``image``, ``mask``, ``vector`` or ``points``.
        points: the points to be predicted, in pixels from the middle of the clip, [T,K,2].
        labelled: which frames have a mask, [T].
        decoded: the result of decoding, which says where in the video the clip lies.
    """

    video: Tensor
    mask: Tensor
    streams: dict[str, Tensor]
    kinds: dict[str, str]
    points: dict[str, Tensor]
    labelled: Bools
    decoded: DecodedClip

    @property
    def size(self) -> tuple[int, int]:
        """The height and width of the frames."""
        return self.video.shape[-2], self.video.shape[-1]

    def list_image_streams(self) -> list[str]:
        """Return the names of the streams that have a value for each pixel, [T,C,H,W]. The others hold points."""
        return [name for name, kind in self.kinds.items() if kind != "points"]


def _decode(case: Case, indices: Integers, real: Bools, plan: ClipPlan) -> Clip:
    """Read the frames, masks, other streams and points of a clip, all cropped and resized alike."""
    config = plan.config
    if not config.black_out:  # keep the burned-in text, which readers otherwise cover
        case = replace(case, streams={**case.streams, "video": replace(case.streams["video"], as_recorded=True)})
    if plan.frame_cache is None:
        decoded = plan.decode(case, indices, real)
    else:
        decoded = plan.frame_cache.decode(plan, case, indices, real)
    box = decoded.box
    streams = read_extra_streams(case, indices, config, plan.spec, box, decoded.source_size)
    stream_kinds: dict[str, str] = {name: case.streams[name].kind for name in streams}
    points = {
        name: transforms.to_centred_pixels(case.positions(name)[indices], box, config.size) for name in case.points
    }
    is_labelled = np.array([case.is_labelled(frame) for frame in indices.tolist()], dtype=bool)
    return Clip(
        video=decoded.video,
        mask=decoded.mask,
        streams=streams,
        kinds=stream_kinds,
        points=points,
        labelled=is_labelled,
        decoded=decoded,
    )


# -- 2. and 3. Augmenting and normalising ------------------------------------------------------------------------------


def _augment_and_normalise(clip: Clip, spec: ClipSpec, augment: tuple[Augmentation, int] | None, compact: bool) -> None:
    """Augment and normalise a clip in place. For ``augment`` and ``compact``, see `load_sample`."""
    if augment is None:
        _normalise(clip, spec, compact_video=compact, compact_mask=compact)
        return
    augmentation, seed = augment
    augmentation.change(clip, seed)
    # A shift fills the uncovered border with 0 in normalised units, so the video cannot stay uint8 then.
    has_shift = bool(augmentation.pad)
    _normalise(clip, spec, compact_video=compact and not has_shift, compact_mask=compact)
    if has_shift:
        augmentation.shift(clip, seed)


def _normalise(clip: Clip, spec: ClipSpec, compact_video: bool, compact_mask: bool) -> None:
    """Normalise the video with the model's mean and std, scale other images to [0, 1], and make the mask long.

    With ``compact_video`` and ``compact_mask``, these stay uint8 for `medvid_core.data.batches.expand_batch`.
    """
    # `expand_batch` handles only uint8 RGB. A video that is float already, or that must become grey, is normalised now.
    stays_uint8 = compact_video and clip.video.dtype == torch.uint8 and spec.channels == 3
    if not stays_uint8:
        clip.video = transforms.normalise(clip.video, spec)
    clip.mask = clip.mask.to(torch.uint8 if compact_mask else torch.long)
    clip.streams |= {name: transforms.to_float(clip.streams[name]) for name in clip.list_image_streams()}


# -- 4. The entries of the sample --------------------------------------------------------------------------------------


def _collect_entries(clip: Clip, config: ClipConfig) -> tuple[Sample, dict[str, Tensor]]:
    """Return the clip as entries of a sample, and the points to be predicted.

    All points become fractions of the clip's width and height, and NaN in frames that are padding.
    """
    real = torch.from_numpy(clip.decoded.real)
    images = {"video": clip.video, **{name: clip.streams[name] for name in clip.list_image_streams()}}
    if config.padding == "zero":
        # A compact (uint8) video is skipped: `expand_batch` sets its padding to 0 after normalising it.
        for image in filter(torch.is_floating_point, images.values()):
            image[~real] = 0

    def to_fractions(points: Tensor) -> Tensor:
        return transforms.to_unit_coordinates(points, clip.size).masked_fill(~real[:, None, None], math.nan)

    sample = {
        **images,
        **{name: to_fractions(points) for name, points in clip.streams.items() if name not in images},
        "frame_real": real,
        "mask": clip.mask,
        "mask_labelled": torch.from_numpy(clip.labelled) & real,
        "affine": geometry.make_crop_affine(clip.decoded.box, config.size),
        "source_size": torch.tensor(clip.decoded.source_size),
    }
    return sample, {name: to_fractions(points) for name, points in clip.points.items()}


def _read_covariates(case: Case, indices: Integers, spec: ClipSpec) -> Sample:
    """Return the streams of plain numbers that the model reads, such as the patient's age or an ECG."""
    names = [name for name in spec.streams if name in case.streams and case.streams[name].kind == "numbers"]
    return {name: torch.from_numpy(read_numbers(case.streams[name], indices.tolist())) for name in names}


def _collect_targets(case: Case, indices: Integers, real: Bools, points: dict[str, Tensor]) -> Sample:
    """Return the targets of the whole video and of the clip's frames.

    Unknown values of frames become 0 and are marked as not present. Unknown targets of the video are left out here, and
    `medvid_core.data.batches.collate` fills them in likewise.
    """
    frame_targets = {name: select_frame_values(values, indices, real) for name, values in case.frame_targets.items()}
    frame_targets |= points
    return {
        "targets": {name: torch.as_tensor(value) for name, value in case.targets.items()},
        "targets_present": {name: torch.tensor(True) for name in case.targets},
        "frame_targets": {name: values.nan_to_num(0) for name, values in frame_targets.items()},
        "frame_targets_present": {name: ~values.isnan() for name, values in frame_targets.items()},
    }


def _describe_clip(case: Case, indices: Integers) -> Sample:
    """Return the clip's metadata: its case and patient, timing, pixel spacing, and measurements at earlier visits."""
    frame_index = np.asarray(case.source_frames)[indices] if case.source_frames else indices
    # For a forecast from earlier visits, times count from the visit that is to be forecast.
    time_origin_s = float(case.visit_time) if case.history else 0.0
    return {
        "history": {name: pack_history(visits, float(case.visit_time)) for name, visits in case.history.items()},
        "frame_index": torch.from_numpy(frame_index),
        "case_id": case.case_id,
        "group_id": case.group_id,
        "fps": torch.tensor(case.fps if case.fps is not None else math.nan, dtype=torch.float32),
        "time_s": torch.from_numpy(case.times_of(indices)) - time_origin_s,
        "spacing": torch.tensor(case.spacing or (math.nan, math.nan), dtype=torch.float32),
    }


def pack_history(measurements: Sequence[tuple[float, float]], forecast_time_s: float) -> Tensor:
    """Return the latest measurements of earlier visits as float [8,2]; see ``history`` in `Batch`.

    Args:
        measurements: the time in seconds and the value of each measurement, the oldest first.
        forecast_time_s: the time of the visit whose value is to be forecast.
    """
    history = torch.full((HISTORY_LENGTH, 2), math.nan)
    for row, (time_s, value) in enumerate(reversed(measurements[-HISTORY_LENGTH:])):
        history[row] = torch.tensor([value, (forecast_time_s - time_s) / _SECONDS_PER_DAY])
    return history


def select_frame_values(values: Sequence[float], indices: Integers, real: Bools) -> Tensor:
    """From one value for each frame of a video, return those of a clip as float [T], with NaN for padding."""
    return torch.from_numpy(np.where(real, np.asarray(values, np.float32)[indices], np.float32(math.nan)))
