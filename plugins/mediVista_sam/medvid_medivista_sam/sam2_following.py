"""The implementation of `SAM2Video.follow`: track objects through chosen frames of a video, in one direction.

The chosen frames may have gaps, but the tracker needs consecutive numbers. So it works with *positions* in a
*timeline*, the video's frames without those in the gaps. To visit frames 2, 4 and 6 with a prompt on frame 3:

    timeline    0  1  2  3  4  6  7 …
    position    0  1  2  3  4  5  6 …
"""

import itertools
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache

import torch
from torch import Tensor
from torchvision.transforms.v2.functional import normalize, resize

from medvid_core.errors import DataError
from medvid_medivista_sam.network.prompting import Prompt, check_prompt
from medvid_medivista_sam.sam2_prompts import reject_mixed_prompts
from medvid_medivista_sam.sam2_tracking import SAM2Tracker, TrackedFrame
from medvid_medivista_sam.wrapping import LazyResizedFrames, Network

# ImageNet statistics
_MEAN = (0.485, 0.456, 0.406)
_STD = (0.229, 0.224, 0.225)


def follow_objects(
    net: Network,
    image: Callable[[int], Tensor],
    frames: Sequence[int],
    prompts: Sequence[Prompt],
    max_conditioning_frames: int,
) -> Iterator[TrackedFrame]:
    """Check the arguments at once, and return an iterator that computes one frame at a time.

    Args:
        net: the transformers model.
        image: returns the frame at an index, uint8 [H,W,3] in RGB.
        frames: the frames to visit, ascending or descending.
        prompts: on any frames of the video, in pixels of ``image``.
        max_conditioning_frames: the maximum number of an object's prompted frames that a frame attends to.
    """
    if not prompts:
        raise DataError("SAM 2 follows only prompted objects. Give it a mask, a box or a point.")
    reverse = _is_descending(frames)
    prompted_frames = {prompt["frame"] for prompt in prompts}
    earliest = min([*prompted_frames, *frames])
    if earliest < 0:
        raise DataError(f"The video has no frame {earliest}.")
    if not len(frames):
        return iter(())

    @lru_cache(maxsize=1)
    def read_frame(frame: int) -> Tensor:
        return _to_channels_first(image(frame), frame)

    # Any frame would give the size. The tracker needs this one early, and may then find it in the cache.
    nearest_prompted = min(prompted_frames, key=lambda frame: abs(frame - frames[0]))
    size = read_frame(nearest_prompted).shape[-2:]
    _check_prompts(prompts, size)

    timeline = _build_timeline(frames, prompted_frames, extra_frames=net.config.max_object_pointers_in_encoder)
    side = net.image_size
    images = LazyResizedFrames(lambda frame: _resize_and_normalise(read_frame(frame), side), timeline, side, net.dtype)
    timeline_prompts = [{**prompt, "frame": bisect_left(timeline, prompt["frame"])} for prompt in prompts]
    tracker = SAM2Tracker(net, images, timeline_prompts, size, max_conditioning_frames)
    return (_track_frame(tracker, timeline, frame, reverse) for frame in frames)


@torch.inference_mode()
def _track_frame(tracker: SAM2Tracker, timeline: Sequence[int], frame: int, reverse: bool) -> TrackedFrame:
    """Segment all objects in one frame. The result has the frame's index in the video, not its position."""
    position = bisect_left(timeline, frame)
    result = tracker.step(position, tracker.objects, reverse)
    return replace(result, frame=frame)


def _is_descending(frames: Sequence[int]) -> bool:
    """Return whether the frame indices descend. Raise a `DataError` unless they strictly ascend or strictly descend."""
    is_descending = len(frames) > 1 and frames[1] < frames[0]
    for previous, current in itertools.pairwise(frames):
        changes_direction = (current < previous) != is_descending
        if current == previous or changes_direction:
            raise DataError("The frames to follow must rise or fall. Follow each direction in a call of its own.")
    return is_descending


def _check_prompts(prompts: Sequence[Prompt], size: Sequence[int]) -> None:
    """Raise a `DataError` for an invalid prompt. Unlike in a clip, any ``class`` and any frame is allowed."""
    prompted_pairs: set[tuple[int, int]] = set()
    for prompt in prompts:
        check_prompt(prompt, size, prompted_pairs)
        prompted_pairs.add((prompt["class"], prompt["frame"]))
    reject_mixed_prompts(prompts)


def _build_timeline(frames: Sequence[int], prompted: Collection[int], extra_frames: int) -> Sequence[int]:
    """Return the timeline. The video's length is unknown, so it ends ``extra_frames`` after the last frame in use."""
    low, high = sorted((frames[0], frames[-1]))
    end = max(high, *prompted) + 1 + extra_frames
    has_gaps = high - low + 1 != len(frames)
    if not has_gaps:
        return range(end)
    return sorted({*range(low), *frames, *prompted, *range(high, end)})


def _to_channels_first(image: Tensor, frame: int) -> Tensor:
    """Check that a frame is uint8 [H,W,3], and return it as [3,H,W]."""
    image = torch.as_tensor(image)
    if image.dtype != torch.uint8 or image.ndim != 3 or image.shape[2] != 3:
        raise DataError(f"Frame {frame} is {image.dtype} {list(image.shape)}; SAM 2 follows uint8 [H, W, 3].")
    return image.permute(2, 0, 1)


def _resize_and_normalise(image: Tensor, side: int) -> Tensor:
    """Turn a uint8 frame [3,H,W] into the network's input [3,side,side]."""
    resized = resize(image, [side, side]).contiguous().float()
    mean = [255 * value for value in _MEAN]
    std = [255 * value for value in _STD]
    normalised: Tensor = normalize(resized, mean, std)
    return normalised
