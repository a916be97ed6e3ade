"""Custom augmentation: apply a user's transform to training clips, validate its results, and test it beforehand.

A transform takes ``(video, mask)``, uint8 [T,3,H,W] and [T,H,W], and returns both; or it takes only the video.

- `ClipTransform` applies it to each training clip, with a seed, and checks the shapes and values that it returns.
- `check_transform` runs before training, and rejects a transform that would corrupt the labels or ignores its seed.
- `probe_transform` records what it computes, so that a later edit is detected (see ``fingerprints/``).

To see how a transform moves pixels, the tests put a small rectangle (a *marker*) into one frame of a synthetic video
and into its mask. After the transform, the marker must be in the same frame, and at the same place in both.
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
import torch.nn.functional as F
from torch import Tensor

from medvid.own.conventions import list_arguments
from medvid.own.probing import preserve_random_state, quote_error
from medvid.own.sketches import ProbeResults, draw_noise, sum_buckets
from medvid.own.specs import get_registered_object
from medvid.own.stored_fingerprints import VALUES
from medvid_core.cases import UNLABELLED
from medvid_core.data.clip import Clip
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import find_mask_output

_SIGNATURE_HINT = "It gets (video, mask), uint8 [T,3,H,W] and [T,H,W], and returns both."

_TRIAL_PIXELS = 2**22
_MIN_TRIALS = 8
_MAX_TRIALS = 48
"""A test transforms about this many pixels in all, within these limits on the number of clips."""

_DARK_LEVEL = 30
_BRIGHT_LEVEL = 220
_MIN_VISIBLE_DIFFERENCE = 40
"""The grey levels of a marker in two test clips, and the smallest difference that locates it after a transform."""

_MARKER_POSITIONS = ((0, 1 / 8, 5 / 16), (1 / 2, 3 / 8, 9 / 16), (1 / 2, 11 / 16, 3 / 8))
"""The frame, top and left of markers, as fractions of the clip, away from the axes of symmetry of a frame."""

_STRAY_FRACTION = 0.25
_MIN_SHIFT_PX = 1.5
"""A marker has moved if this fraction of its pixels lies elsewhere, and its centre has shifted by this distance."""


@dataclass(frozen=True)
class _MarkerTrace:
    """Where a marker was put in a clip, and where a transform has left it in the video and the mask; bool [T,H,W]."""

    before: Tensor
    in_video: Tensor
    in_mask: Tensor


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

    @cached_property
    def takes_mask(self) -> bool:
        """Whether the function has a second argument for the mask. An optional one must have "mask" in its name."""
        arguments = list_arguments(self.function)
        if any(argument.kind is argument.VAR_POSITIONAL for argument in arguments):
            # The signature is (*inputs), as in torchvision.transforms.v2. Pass a mask only if the model predicts one.
            return bool(self.highest_class)  # some of torchvision's, such as RandAugment, reject any mask
        positional = [argument for argument in arguments if argument.kind <= argument.POSITIONAL_OR_KEYWORD]
        return any(second.default is second.empty or "mask" in second.name for second in positional[1:2])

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
            raise ConfigError(f"Your transform returns {_describe_value(result)}. {_SIGNATURE_HINT}")
        new_video = _check_video(result[0], video.shape)
        new_mask = _check_mask(result[1], mask.shape, self.highest_class) if self.highest_class else mask
        return new_video, new_mask

    def trace_visible_marker(self, video: Tensor, seed: int) -> _MarkerTrace:
        """Try markers until one stays visible. A marker that vanished may have been erased as well as cropped away."""
        for marker in _make_markers(len(video), video.shape[-2:]):
            trace = self._trace_marker(video, marker, seed)
            if trace.in_video.any():
                break
        return trace

    def _trace_marker(self, video: Tensor, marker: Tensor, seed: int) -> _MarkerTrace:
        """Return where the pixels under a marker end up in the video, and where its mask does.

        The video is transformed with a dark marker and with a bright one. Their difference shows the marker, whatever
        has happened to the colours.
        """
        videos = []
        for level in (_DARK_LEVEL, _BRIGHT_LEVEL):
            transformed, mask = self.apply_seeded(video.masked_fill(marker[:, None], level), marker.byte(), seed)
            videos.append(transformed.short())
        dark_video, bright_video = videos
        difference = (bright_video - dark_video).abs().amax(1)
        in_video = difference > max(_MIN_VISIBLE_DIFFERENCE, int(difference.max()) // 2)
        return _MarkerTrace(marker, in_video, in_mask=(mask != 0) & (mask != UNLABELLED))

    def _require_pixels_in_place(self, video: Tensor, seed: int, other_annotations: Sequence[str]) -> None:
        trace = self.trace_visible_marker(_make_trial_video(len(video), video.shape[-2:]), seed)
        if _has_moved(trace.in_video, trace.before):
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


def _describe_value(value: object) -> str:
    if isinstance(value, Tensor | np.ndarray):
        return f"an array of shape {list(value.shape)}"
    return "None" if value is None else f"a {type(value).__name__}"


def _as_tensor(value: object, role: str) -> Tensor:
    if isinstance(value, np.ndarray):
        return torch.from_numpy(value.copy())  # np.flip, for example, gives negative strides, which torch rejects
    if not isinstance(value, Tensor):
        raise ConfigError(
            f"Your transform returns {_describe_value(value)} as the {role}. Return a tensor or an array."
        )
    return value.detach().as_subclass(Tensor).cpu()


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


def check_transform(name: str, info: ModelInfo) -> None:
    """Reject a transform that fails, ignores its seed, moves frames without their masks, or reorders frames."""
    transform = build_transform(name, info)
    if transform is None:
        return
    video = _make_trial_video(info.frames, info.size)
    with preserve_random_state():
        for seed in range(_count_trials(info)):
            _check_trial(transform, video, seed)


def _check_trial(transform: ClipTransform, video: Tensor, seed: int) -> None:
    """Run the tests of `check_transform` with one seed."""
    try:
        trace = transform.trace_visible_marker(video, seed)
        first, second = (transform.apply_seeded(video, trace.before.byte(), seed) for _ in range(2))
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(
            f"Your transform fails on a synthetic clip: {quote_error(error)}. {_SIGNATURE_HINT} For a transform "
            "of another library, write a function of this form that calls it."
        ) from error
    is_reproducible = all(map(torch.equal, first, second, strict=True))
    if not is_reproducible:
        raise ConfigError(
            "Your transform gives different results for one seed, so a run could not resume exactly. Draw "
            "from the global generators of torch, numpy.random or random, or seed your own from them in each "
            "call."
        )
    is_marked_frame = trace.before.flatten(1).any(1)
    is_in_other_frame = trace.in_video.any() and not trace.in_video[is_marked_frame].any()
    if is_in_other_frame:
        raise ConfigError(
            "Your transform moves frames in time, but their labels and times cannot follow. Keep their order, "
            "and choose frames with the settings clip.…."
        )
    if transform.highest_class and _has_moved(trace.in_video[is_marked_frame], trace.in_mask[is_marked_frame]):
        raise ConfigError(
            f"Your transform does not move the masks with the frames. {_SIGNATURE_HINT} Move both in the same "
            "way, as torchvision.transforms.v2 does if it gets both in one call."
        )


def probe_transform(name: str, info: ModelInfo, perturbation: float) -> ProbeResults:
    """Yield the changes that a transform makes to a synthetic clip, over several random trials."""
    transform = build_transform(name, info)
    assert transform is not None
    video = _make_trial_video(info.frames, info.size)
    if perturbation:  # simulate another processor's rounding: flip the lowest bit of about 0.1% of the values
        video ^= draw_noise("rounded pixels", video.shape) > 3
    mask = video[:, 0] % (transform.highest_class + 1)
    video_changes = []
    mask_changes = []
    for trial in range(_count_trials(info)):
        new_video, new_mask = transform.apply(video, mask)
        video_changes.append(sum_buckets([(str(trial), new_video.float() - video)]))
        mask_changes.append(sum_buckets([(str(trial), new_mask.float() - mask)]))
    yield f"{VALUES}: clips", (torch.stack(video_changes), torch.stack(mask_changes))


def _count_trials(info: ModelInfo) -> int:
    clip_pixels = info.frames * info.size[0] * info.size[1]
    return min(_MAX_TRIALS, max(_MIN_TRIALS, _TRIAL_PIXELS // clip_pixels))


def _make_trial_video(frames: int, size: Sequence[int]) -> Tensor:
    """Return coloured blotches of all grey levels, uint8 [T,3,H,W]."""
    blotches = F.interpolate(draw_noise("blotches", (frames, 3, 16, 16)), tuple(size))
    return (128 + 64 * blotches).clamp(0, 255).to(torch.uint8)


def _make_markers(frames: int, size: Sequence[int]) -> Iterator[Tensor]:
    """Yield small rectangles, each in one frame, as bool [T,H,W]."""
    height, width = size
    for position in _MARKER_POSITIONS:
        marker = torch.zeros(frames, height, width, dtype=torch.bool)
        frame, top, left = (int(fraction * length) for fraction, length in zip(position, marker.shape, strict=True))
        marker[frame, top : top + max(4, height // 10), left : left + max(4, width // 10)] = True
        yield marker


def _has_moved(pixels: Tensor, region: Tensor) -> bool:
    """Return whether pixels [T,H,W] have left a region, in any frame: both their outline and their centre must move.

    Blurring changes only the outline, and partial erasing only the centre.
    """
    dilated_region = F.max_pool2d(region.any(0)[None].float(), 3, stride=1, padding=1).bool()
    # The outline: how many of the pixels lie outside the region, if that is widened by one pixel?
    if (pixels & ~dilated_region).sum() <= _STRAY_FRACTION * pixels.sum():
        return False
    if not region.any():  # a crop has cut off the region; a sliver of the pixels at the frame's border is tolerated
        return bool(pixels[:, 2:-2, 2:-2].any())
    centres = [points.nonzero()[:, 1:].float().mean(0) for points in (pixels, region)]
    return bool(torch.dist(centres[0], centres[1]) > _MIN_SHIFT_PX)
