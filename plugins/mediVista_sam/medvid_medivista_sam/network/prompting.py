"""Prompts (points, boxes and masks): validation, random sampling for training, and conversion to SAM's inputs."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.errors import DataError

Prompt = Mapping[str, Any]
"""A prompt for one class in one frame.

    {"class": 1, "frame": 0, "points": [[40, 25]], "labels": [1], "box": [30, 10, 60, 45]}

- ``class``: its value in masks, from 1 to K-1; 1 if the network has only one output channel (K = 1).
- ``frame``: the index in the clip.
- ``points`` [N,2] (x and y in pixels of the tensor), with ``labels`` [N] (1 inside, 0 outside).
- ``box``: x0, y0, x1, y1.
- ``mask`` [H,W]: inside from 0.5.

It needs at least one of the last three. `propagation` makes internal prompts, with ``odds`` in place of ``mask``.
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
        subject = describe_prompt(prompt)
        if prompt["class"] not in foreground_classes:
            raise DataError(
                f"{subject}: no such class. Classes for prompts: {', '.join(map(str, foreground_classes))}."
            )
        if prompt["frame"] not in frames:
            raise DataError(f"{subject}: no such frame. The clip has {', '.join(map(str, frames))}.")
        check_prompt(prompt, size, prompted_pairs)
        prompted_pairs.add((prompt["class"], prompt["frame"]))


def describe_prompt(prompt: Prompt) -> str:
    """Return the name of a prompt in error messages."""
    return f"The prompt of class {prompt['class']} on frame {prompt['frame']}"


def check_prompt(prompt: Prompt, size: Sequence[int], prompted_pairs: Collection[tuple[int, int]]) -> None:
    """Raise a `DataError` if a prompt is malformed, or its (class, frame) is among the earlier ``prompted_pairs``."""
    subject = describe_prompt(prompt)
    mask, points, labels, box = (prompt.get(key) for key in ("mask", "points", "labels", "box"))
    if (prompt["class"], prompt["frame"]) in prompted_pairs:
        raise DataError(f"{subject} is given twice. Merge the two prompts into one.")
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
        class_value = foreground_classes[class_index]
        inside = mask[clip, frame] == class_value
        prompts.append([{"class": class_value, "frame": frame, **_sample_point_or_box(inside)}])
    return prompts


def _sample_point_or_box(inside: Tensor) -> dict[str, Tensor]:
    """Return, with equal probability, a random point in a bool mask [H,W] or the box around the mask."""
    if torch.rand(()) < 0.5:
        pixel_index = int(torch.randint(int(inside.sum()), ()))
        row_and_column = inside.nonzero()[pixel_index]
        x_and_y = row_and_column.flip(0)
        return {"points": x_and_y[None].float(), "labels": torch.ones(1, dtype=torch.long)}
    return {"box": compute_box(inside)}


def find_box(inside: Tensor) -> Tensor | None:
    """Return the box [4] around the pixels of a mask, bool [H,W]; None if it is empty."""
    return compute_box(inside) if inside.any() else None


def compute_mask_logits(prompt: Prompt, size: tuple[int, int], device: torch.device) -> Tensor | None:
    """Return a prompt's mask as SAM's dense input, logits [1,1,*size]; None if the prompt has no mask."""
    odds = prompt.get("odds")
    if prompt.get("mask") is not None:
        inside = torch.as_tensor(prompt["mask"], device=device).float() >= 0.5
        odds = (2 * inside.float() - 1) * MAX_MASK_LOGIT
    if odds is None:
        return None
    return F.interpolate(odds[None, None].float(), size, mode="bilinear", align_corners=False, antialias=True)


def compute_box(inside: Tensor) -> Tensor:
    """Return the bounding box (x0, y0, x1, y1) of a bool mask [H,W], without a GPU synchronisation."""
    projections = inside.any(0).int(), inside.any(1).int()
    first_pixels = [projection.argmax() for projection in projections]
    last_pixels = [len(projection) - 1 - projection.flip(0).argmax() for projection in projections]
    return torch.stack([*first_pixels, *last_pixels]).float()
