"""The tensors of a clip between decoding and the finished sample, and their augmentation and normalisation.

`medvid_core.data.loader` decodes frames and masks into a `DecodedClip`, which may be cached. It then adds the model's
other inputs to make a `Clip`, which `augment_and_normalise` changes in place.

A clip has T frames with C channels and H × W pixels, and may have K points in each frame. In a *compact* clip, video
and mask stay uint8 to save memory, and `medvid_core.data.batches.expand_batch` converts them later, on the device.
"""

from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from medvid_core.arrays import Bools
from medvid_core.box import Box
from medvid_core.data import transforms
from medvid_core.specs import ClipSpec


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


@dataclass
class Clip:
    """Everything that must be cropped, resized and augmented together.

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


def augment_and_normalise(clip: Clip, spec: ClipSpec, augment: tuple[Augmentation, int] | None, compact: bool) -> None:
    """Augment and normalise a clip in place.

    Args:
        clip: the clip to change.
        spec: the channels, mean and std that the model expects.
        augment: the augmentation and the seed of its random choices; None for no augmentation.
        compact: whether to leave video and mask as uint8 where possible.
    """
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
