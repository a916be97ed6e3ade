"""Apply a user's transform to a training clip, with a seed, and validate the shapes and values that it returns.

A transform takes ``(video, mask)``, uint8 [T,3,H,W] and [T,H,W], and returns both; or it takes only the video.
"""

import pickle
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import cloudpickle
import numpy as np
import torch
from torch import Tensor

from medvid.own.conventions import list_arguments
from medvid.own.probing import quote_error
from medvid.own.specs import get_registered_object
from medvid.own.transforms.markers import has_moved, make_trial_video, trace_visible_marker
from medvid_core.cases import UNLABELLED
from medvid_core.data.clip import Clip
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import find_mask_output

SIGNATURE_HINT = "It gets (video, mask), uint8 [T,3,H,W] and [T,H,W], and returns both."


@dataclass(frozen=True)
class ClipTransform:
    """A user's transform, with seeding and validation. It can be pickled for the loader's workers, even as a lambda.

    Attributes:
        function: takes and returns ``(video, mask)``, or the video alone.
        highest_class: the largest class index that a mask may hold; 0 if no masks are predicted.
    """

    function: Callable[..., Any]
    highest_class: int

    def __reduce__(self) -> tuple[Any, ...]:
        try:
            return _unpickle_transform, (cloudpickle.dumps(self.function), self.highest_class)
        except Exception as error:
            raise ConfigError(
                f"Your transform cannot be copied to the processes that load clips: {quote_error(error)}. Take that "
                "out of it, or set train.workers=0."
            ) from error

    @property
    def predicts_masks(self) -> bool:
        """Whether the model predicts masks. Otherwise the mask that the function returns is ignored."""
        return self.highest_class > 0

    @cached_property
    def takes_mask(self) -> bool:
        """Whether the function has a second argument for the mask. An optional one must have "mask" in its name."""
        arguments = list_arguments(self.function)
        if any(argument.kind is argument.VAR_POSITIONAL for argument in arguments):
            # The signature is (*inputs), as in torchvision.transforms.v2. Pass a mask only if the model predicts one.
            return self.predicts_masks  # some of torchvision's, such as RandAugment, reject any mask
        positional = [argument for argument in arguments if argument.kind <= argument.POSITIONAL_OR_KEYWORD]
        if len(positional) < 2:
            return False
        second = positional[1]
        return second.default is second.empty or "mask" in second.name

    def __call__(self, clip: Clip, seed: int) -> None:
        """Transform a clip's video and mask in place.

        Raises:
            ConfigError: the result has a wrong shape or wrong values; or the transform moves pixels although the
                clip has points or other streams, which would stay where they were.
        """
        other_annotations = [*clip.points, *clip.streams]
        if other_annotations:
            self._require_pixels_in_place(clip.video, seed, other_annotations)
        video, mask = self.apply_seeded(clip.video, clip.mask, seed)
        # Frames without labels must stay so, although a rotation fills their corners with background.
        is_unlabelled_frame = (clip.mask == UNLABELLED).flatten(1).all(1)
        clip.video = video
        clip.mask = mask.masked_fill(is_unlabelled_frame[:, None, None], UNLABELLED)

    def apply_seeded(self, video: Tensor, mask: Tensor, seed: int) -> tuple[Tensor, Tensor]:
        """Call `apply` with random numbers that depend only on a seed."""
        with _seed_generators(seed):
            return self.apply(video, mask)

    def apply(self, video: Tensor, mask: Tensor) -> tuple[Tensor, Tensor]:
        """Return the transformed video and mask as uint8, in the shapes that they had."""
        from torchvision import tv_tensors  # it takes a second to import

        video_copy = tv_tensors.Video(video.clone())  # the frame cache may share its tensors
        if not self.takes_mask:
            return _check_video(self.function(video_copy), video.shape), mask
        result = self.function(video_copy, tv_tensors.Mask(mask.clone()))
        if not isinstance(result, tuple | list) or len(result) != 2:
            raise ConfigError(f"Your transform returns {_describe_value(result)}. {SIGNATURE_HINT}")
        new_video = _check_video(result[0], video.shape)
        new_mask = _check_mask(result[1], mask.shape, self.highest_class) if self.predicts_masks else mask
        return new_video, new_mask

    def _require_pixels_in_place(self, video: Tensor, seed: int, other_annotations: Sequence[str]) -> None:
        trace = trace_visible_marker(self.apply_seeded, make_trial_video(len(video), video.shape[-2:]), seed)
        if has_moved(trace.in_video, trace.before):
            raise ConfigError(
                f"Your transform moves pixels, but cannot move {', '.join(other_annotations)} with them. Let it change "
                "only colours, and use the settings augment.… to move clips."
            )


def _unpickle_transform(function: bytes, highest_class: int) -> ClipTransform:
    return ClipTransform(pickle.loads(function), highest_class)


def build_transform(name: str, info: ModelInfo) -> ClipTransform | None:
    """Return the transform that ``augment.transform`` names, if any. Raises a `PluginError` if it is not registered."""
    if not name:
        return None
    output = find_mask_output(info.outputs)
    highest_class = 0 if output is None else max(1, len(output.classes) - 1)
    return ClipTransform(get_registered_object("transform", name), highest_class)


@contextmanager
def _seed_generators(seed: int) -> Iterator[None]:
    """Seed the global generators of PyTorch, NumPy and Python until the block ends."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    # The built-in augmentations use the seed itself, so the transform gets a derived one.
    transform_seed = int(np.random.SeedSequence(seed).generate_state(1)[0])
    try:
        with torch.random.fork_rng([]):
            torch.default_generator.manual_seed(transform_seed)
            np.random.seed(transform_seed)
            random.seed(transform_seed)
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def _check_video(result: object, shape: torch.Size) -> Tensor:
    """Return a transform's video as uint8 in the original shape. One grey channel and floats in [0, 1] are accepted."""
    video = _as_tensor(result, "video")
    if video.shape not in (shape, (shape[0], 1, *shape[2:])):
        raise ConfigError(
            f"Your transform returns a video of shape {list(video.shape)} for one of {list(shape)}. Keep the shape, "
            "since the network is tested at that size. To train at another, set clip.size, clip.patch or clip.frames."
        )
    if video.dtype != torch.uint8:
        lowest = float(video.min())
        highest = float(video.max())
        is_in_unit_range = -0.5 / 255 < lowest <= highest < 1 + 0.5 / 255  # up to half a grey level
        if not (video.is_floating_point() and is_in_unit_range):
            raise ConfigError(
                f"Your transform returns a video of {video.dtype} from {lowest:.3g} to {highest:.3g}. Return uint8, or "
                "floats that are clamped to [0, 1]. Leave Normalize out: medvid normalises for the model afterwards."
            )
        video = (255 * video.float()).round().to(torch.uint8)
    return video.expand(shape).contiguous()


def _check_mask(result: object, shape: torch.Size, highest_class: int) -> Tensor:
    mask = _as_tensor(result, "mask")
    if mask.shape != shape:
        raise ConfigError(
            f"Your transform returns a mask of shape {list(mask.shape)} for one of {list(shape)}. Keep the shape."
        )
    classes = mask.to(torch.uint8)
    is_wrong = (classes != mask) | ((classes > highest_class) & (classes != UNLABELLED))
    if is_wrong.any():
        raise ConfigError(
            f"Your transform returns a mask with the value {mask[is_wrong][0].item():g}. Masks hold the classes 0 to "
            f"{highest_class}, and {UNLABELLED} where nothing is labelled. Do not scale them, and resample them with "
            "the nearest neighbour."
        )
    return classes.contiguous()


def _as_tensor(value: object, role: str) -> Tensor:
    if isinstance(value, np.ndarray):
        return torch.from_numpy(value.copy())  # np.flip, for example, gives negative strides, which torch rejects
    if not isinstance(value, Tensor):
        raise ConfigError(
            f"Your transform returns {_describe_value(value)} as the {role}. Return a tensor or an array."
        )
    return value.detach().as_subclass(Tensor).cpu()


def _describe_value(value: object) -> str:
    if isinstance(value, Tensor | np.ndarray):
        return f"an array of shape {list(value.shape)}"
    return "None" if value is None else f"a {type(value).__name__}"
