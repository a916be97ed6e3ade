"""Prompts (points, boxes and masks): validation, random sampling for training, and propagation between frames."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.errors import DataError

Prompt = Mapping[str, Any]
"""A prompt for one class in one frame.

It has ``class`` (its value in masks: 1 to K-1, and 1 where K = 1), ``frame`` (index in the clip), and any of ``points``
[N,2] (x and y in pixels of the tensor) with ``labels`` [N] (1 inside, 0 outside), ``box`` [4] (x0, y0, x1, y1) and
``mask`` [H,W] (inside from 0.5). Prompts that are propagated between frames have two internal keys, ``odds`` and
``boxed``; see `make_propagated_prompt`.
"""

MAX_MASK_LOGIT = 10.0
"""Magnitude of the logits that encode a binary mask prompt, and the limit for logits propagated between frames."""


def list_foreground_classes(num_classes: int) -> range:
    """Return the mask values that can be prompted: all classes but the background."""
    return range(1, max(2, num_classes))


def check_prompts(prompts: Sequence[Prompt], num_classes: int, frames: Collection[int], size: Sequence[int]) -> None:
    """Validate the prompts of one clip.

    Args:
        prompts: the clip's prompts.
        num_classes: K, the number of output channels.
        frames: the indices of the frames that may be prompted.
        size: height and width of a frame.

    Raises:
        DataError: a class or frame does not exist, a shape is wrong, a prompt is empty, or a class has two prompts in
            one frame.
    """
    foreground_classes = list_foreground_classes(num_classes)
    prompted_pairs: set[tuple[int, int]] = set()
    for prompt in prompts:
        subject = f"The prompt of class {prompt['class']} on frame {prompt['frame']}"
        if prompt["class"] not in foreground_classes:
            raise DataError(
                f"{subject}: no such class. Classes for prompts: {', '.join(map(str, foreground_classes))}."
            )
        if prompt["frame"] not in frames:
            raise DataError(f"{subject}: no such frame. The clip has {', '.join(map(str, frames))}.")
        check_prompt(prompt, size, prompted_pairs)


def check_prompt(prompt: Prompt, size: Sequence[int], prompted_pairs: set[tuple[int, int]]) -> None:
    """Validate one prompt, and add its (class, frame) to ``prompted_pairs``, which must not contain it yet."""
    subject = f"The prompt of class {prompt['class']} on frame {prompt['frame']}"
    mask, points, labels, box = (prompt.get(key) for key in ("mask", "points", "labels", "box"))
    if (prompt["class"], prompt["frame"]) in prompted_pairs:
        raise DataError(f"{subject} is given twice. Merge the two prompts into one.")
    prompted_pairs.add((prompt["class"], prompt["frame"]))
    if mask is None and points is None and box is None:
        raise DataError(f"{subject} is empty: it needs points with labels, a box or a mask.")
    if mask is not None and np.shape(mask) != tuple(size):
        raise DataError(f"{subject}: its mask is {list(np.shape(mask))}, the frame {list(size)}.")
    if box is not None and np.shape(box) != (4,):
        raise DataError(f"{subject}: a box is [x0, y0, x1, y1].")
    if points is not None:
        has_label_per_point = labels is not None and np.shape(points) == (*np.shape(labels), 2)
        if not has_label_per_point or len(points) == 0:
            raise DataError(f"{subject}: points are [N, 2], at least one, with as many labels.")
    if labels is not None and not {int(label) for label in labels} <= {0, 1}:
        raise DataError(f"{subject}: a label is 1 (inside the object) or 0 (outside).")


def sample_prompts(mask: Tensor, is_usable: Tensor, num_classes: int, rate: float) -> list[list[Prompt]]:
    """Sample prompts for training clips from their target masks, with PyTorch's global random generator.

    Args:
        mask: class of each pixel [B,T,H,W].
        is_usable: [B,T], real and labelled frames.
        num_classes: K.
        rate: probability that a clip gets a prompt.

    Returns:
        For each clip no prompt or one: for a class in a frame that shows it, with equal probability a point inside or
            the box around it.
    """
    foreground_classes = list_foreground_classes(num_classes)
    presence_by_class = [(mask == class_value).flatten(2).any(2) & is_usable for class_value in foreground_classes]
    is_present = torch.stack(presence_by_class, 2).cpu()  # [B,T,foreground classes]
    prompts: list[list[Prompt]] = []
    for clip, is_present_in_clip in enumerate(is_present):
        candidates = is_present_in_clip.nonzero().tolist()
        if torch.rand(()) >= rate or not candidates:
            prompts.append([])
            continue
        frame, class_index = candidates[int(torch.randint(len(candidates), ()))]
        inside = mask[clip, frame] == foreground_classes[class_index]
        prompt: dict[str, Any] = {"class": foreground_classes[class_index], "frame": frame}
        if torch.rand(()) < 0.5:
            pixel = inside.nonzero()[int(torch.randint(int(inside.sum()), ()))]  # row, column
            prompt |= {"points": pixel.flip(0)[None].float(), "labels": torch.ones(1, dtype=torch.long)}
        else:
            prompt["box"] = _compute_box(inside)
        prompts.append([prompt])
    return prompts


def plan_propagation(prompted: Sequence[int], frames: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield each unprompted frame, with the neighbouring frame whose prediction provides its prompt.

    The order runs outwards from the prompted frames, so that the neighbour always comes first. The neighbour lies
    towards the nearest prompted frame, or the earlier one of two equally near.

    Args:
        prompted: frames with a prompt, at least one.
        frames: real frames, in ascending order.
    """
    order = sorted({*prompted, *frames})
    position_by_frame = {frame: position for position, frame in enumerate(order)}

    def find_nearest_prompt(frame: int) -> int:
        return min(sorted(prompted), key=lambda other: abs(position_by_frame[other] - position_by_frame[frame]))

    def measure_distance(frame: int) -> int:
        return abs(position_by_frame[find_nearest_prompt(frame)] - position_by_frame[frame])

    for frame in sorted(set(position_by_frame) - set(prompted), key=measure_distance):
        direction = 1 if find_nearest_prompt(frame) > frame else -1
        yield frame, order[position_by_frame[frame] + direction]


def compute_log_odds(logits: Tensor, channel: int) -> Tensor:
    """Logits [K,H,W] of all classes -> logits of one class against all others [H,W]."""
    if len(logits) == 1:
        return logits[0]
    return logits[channel] - torch.cat([logits[:channel], logits[channel + 1 :]]).logsumexp(0)


def make_propagated_prompt(odds: Tensor) -> Prompt:
    """Make the next frame's prompt from this frame's log odds [H,W]: the logits and the box around positive values.

    The logits are clipped to `MAX_MASK_LOGIT`. To avoid a GPU synchronisation, the prompt always has a box, and the
    bool scalar ``boxed`` indicates whether it is valid.
    """
    inside = odds > 0
    return {"odds": odds.clamp(-MAX_MASK_LOGIT, MAX_MASK_LOGIT), "box": _compute_box(inside), "boxed": inside.any()}


def find_box(inside: Tensor) -> Tensor | None:
    """Return the box [4] around the pixels of a mask, bool [H,W]; None if it is empty."""
    return _compute_box(inside) if inside.any() else None


def compute_mask_logits(prompt: Prompt, size: tuple[int, int], device: torch.device) -> Tensor | None:
    """Return a prompt's mask as SAM's dense input, logits [1,1,*size]; None if the prompt has no mask."""
    odds = prompt.get("odds")
    if prompt.get("mask") is not None:
        inside = torch.as_tensor(prompt["mask"], device=device).float() >= 0.5
        odds = inside.float().mul(2).sub(1) * MAX_MASK_LOGIT
    if odds is None:
        return None
    return F.interpolate(odds[None, None].float(), size, mode="bilinear", align_corners=False, antialias=True)


def _compute_box(inside: Tensor) -> Tensor:
    """Return the bounding box (x0, y0, x1, y1) of a bool mask [H,W], without a GPU synchronisation."""
    projections = inside.any(0).int(), inside.any(1).int()
    first_pixels = [projection.argmax() for projection in projections]
    last_pixels = [len(projection) - 1 - projection.flip(0).argmax() for projection in projections]
    return torch.stack([*first_pixels, *last_pixels]).float()
