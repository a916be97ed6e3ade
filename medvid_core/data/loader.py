"""Turn some frames of a video into a sample, the dict of tensors that a network receives.

`load_sample` is the outline:

1. Decode the frames and their masks, and crop and resize them.
2. Augment them, in training. With ``clip.patch``, that includes cropping a random patch of the frames.
3. Normalise the pixels. This step and the previous one are in `medvid_core.data.clip`.
4. Attach the targets and the metadata (`medvid_core.data.sample_entries`).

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

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Array, Bools, Integers
from medvid_core.box import Box
from medvid_core.cases import UNLABELLED, Case, Sample
from medvid_core.config.settings import ClipConfig
from medvid_core.data import sample_entries, transforms
from medvid_core.data.clip import Augmentation, Clip, DecodedClip, augment_and_normalise
from medvid_core.data.extra_streams import read_extra_streams
from medvid_core.data.readers import image_size, iterate_images, read_case_masks, split_into_chunks
from medvid_core.data.sampling import get_window_indices
from medvid_core.errors import ConfigError
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ClipSpec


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
        clip = _read_clip(case_to_read, indices, real, clip_plan)
        stays_compact = compact and not clip_plan.has_preprocessors
        augment_and_normalise(clip, clip_plan.spec, augment, compact=stays_compact)
        sample, target_points = sample_entries.convert_clip(clip, clip_plan.config)
    else:  # the network needs only its cached features
        empty_video = torch.empty(len(indices), clip_plan.spec.channels, 0, 0)
        sample = {"video": empty_video, "frame_real": torch.from_numpy(real)}
        target_points = {}

    # Features of an augmented clip are looked up by its pixels, and those of any other by its case and frames.
    if augment and clip_plan.augmented_features is not None:
        sample |= clip_plan.augmented_features(sample)
    elif clip_plan.features is not None:
        sample |= clip_plan.features(case, indices, real)

    sample |= sample_entries.read_covariates(case, indices, clip_plan.spec)
    sample |= sample_entries.collect_targets(case, indices, real, target_points)
    sample |= sample_entries.collect_metadata(case, indices)
    for preprocessor in clip_plan.steps:
        sample = preprocessor(sample)

    if test_time_normalisation is not None:  # map the sample's geometry from the corrected video back to the original
        sample = test_time_normalisation.locate(sample)
    return sample


def _read_clip(case: Case, indices: Integers, real: Bools, plan: ClipPlan) -> Clip:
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
        return self._decode_with_framing(self.framing, case, indices, real)

    def _decode_with_framing(self, framing: Framing, case: Case, indices: Integers, real: Bools) -> DecodedClip:
        """Let the model's own function read and crop the frames, and crop the masks to the rectangle that it chose."""
        size = self.config.size
        frames, real, box = framing(case, indices, real, self.config)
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
            box = crop or Box(0, 0, *source_size)  # without a crop, the whole frame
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


# -- The optional parts of a ClipPlan ----------------------------------------------------------------------------------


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
