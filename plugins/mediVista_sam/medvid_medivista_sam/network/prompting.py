"""Prompts of a clip: checked, drawn from a target in training, carried from frame to frame."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.errors import DataError

Prompt = Mapping[str, Any]
"""``class`` (its value in masks: 1 to K-1, and 1 where K = 1), ``frame`` (index in the clip), and any of ``points``
[N,2] (x and y in pixels of the tensor) with ``labels`` [N] (1 inside, 0 outside), ``box`` [4] (x0, y0, x1, y1) and
``mask`` [H,W] (inside from 0.5)."""

CERTAIN = 10.0
"""Logit of certain pixels in a given mask, and the limit for logits carried between frames."""


def objects(classes: int) -> range:
    """Mask values that can be prompted: all classes but the background."""
    return range(1, max(2, classes))


def check_prompts(prompts: Sequence[Prompt], classes: int, frames: Collection[int], size: Sequence[int]) -> None:
    """Refuse invalid prompts of one clip.

    Args:
        prompts: of the clip.
        classes: K.
        frames: the clip's frames.
        size: height and width.

    Raises:
        DataError: a class or frame does not exist, a shape is wrong, a prompt is empty, or a class has two prompts in
            one frame.
    """
    known, taken = objects(classes), set[tuple[int, int]]()
    for prompt in prompts:
        what = f"The prompt of class {prompt['class']} on frame {prompt['frame']}"
        if prompt["class"] not in known:
            raise DataError(f"{what}: no such class. Classes for prompts: {', '.join(map(str, known))}.")
        if prompt["frame"] not in frames:
            raise DataError(f"{what}: no such frame. The clip has {', '.join(map(str, frames))}.")
        check_prompt(prompt, size, taken)


def check_prompt(prompt: Prompt, size: Sequence[int], taken: set[tuple[int, int]]) -> None:
    """Refuse a prompt that is malformed, or whose class and frame are ``taken``; add these."""
    what = f"The prompt of class {prompt['class']} on frame {prompt['frame']}"
    mask, points, labels, box = (prompt.get(key) for key in ("mask", "points", "labels", "box"))
    if (prompt["class"], prompt["frame"]) in taken:
        raise DataError(f"{what} is there twice. Put both into one.")
    taken.add((prompt["class"], prompt["frame"]))
    if mask is None and points is None and box is None:
        raise DataError(f"{what} is empty: it needs points with labels, a box or a mask.")
    if mask is not None and np.shape(mask) != tuple(size):
        raise DataError(f"{what}: its mask is {list(np.shape(mask))}, the frame {list(size)}.")
    if box is not None and np.shape(box) != (4,):
        raise DataError(f"{what}: a box is [x0, y0, x1, y1].")
    if points is not None and (labels is None or len(points) == 0 or np.shape(points) != (*np.shape(labels), 2)):
        raise DataError(f"{what}: points are [N, 2], at least one, with as many labels.")
    if labels is not None and not {int(label) for label in labels} <= {0, 1}:
        raise DataError(f"{what}: a label is 1, inside, or 0, outside.")


def drawn_prompts(mask: Tensor, usable: Tensor, classes: int, rate: float) -> list[list[Prompt]]:
    """Draw prompts of training clips from their targets, with PyTorch's random numbers.

    Args:
        mask: class of each pixel [B,T,H,W].
        usable: [B,T], real and labelled frames.
        classes: K.
        rate: share of clips that get a prompt.

    Returns:
        For each clip no prompt or one: for a class in a frame that shows it, with equal probability a point inside or
            the box around it.
    """
    known = objects(classes)
    shown = torch.stack([(mask == k).flatten(2).any(2) & usable for k in known], 2).cpu()  # [B,T,K']
    drawn: list[list[Prompt]] = []
    for clip, present in enumerate(shown):
        candidates = present.nonzero().tolist()
        if torch.rand(()) >= rate or not candidates:
            drawn.append([])
            continue
        frame, number = candidates[int(torch.randint(len(candidates), ()))]
        inside = mask[clip, frame] == known[number]
        prompt: dict[str, Any] = {"class": known[number], "frame": frame}
        if torch.rand(()) < 0.5:
            pixel = inside.nonzero()[int(torch.randint(int(inside.sum()), ()))]  # row, column
            prompt |= {"points": pixel.flip(0)[None].float(), "labels": torch.ones(1, dtype=torch.long)}
        else:
            prompt["box"] = _box(inside)
        drawn.append([prompt])
    return drawn


def carried_order(prompted: Sequence[int], frames: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Frames without a prompt, each with the neighbour that provides its prompt.

    The order runs outwards from the prompted frames, so that the neighbour always comes first. The neighbour lies
    towards the nearest prompted frame, or the earlier one of two equally near.

    Args:
        prompted: frames with a prompt, at least one.
        frames: real frames, rising.
    """
    order = sorted({*prompted, *frames})
    places = {frame: place for place, frame in enumerate(order)}

    def nearest(frame: int) -> int:
        return min(sorted(prompted), key=lambda other: abs(places[other] - places[frame]))

    for frame in sorted(set(places) - set(prompted), key=lambda frame: abs(places[nearest(frame)] - places[frame])):
        towards = 1 if nearest(frame) > frame else -1
        yield frame, order[places[frame] + towards]


def log_odds(logits: Tensor, channel: int) -> Tensor:
    """Logits [K,H,W] of all classes -> logits of one class against all others [H,W]."""
    if len(logits) == 1:
        return logits[0]
    return logits[channel] - torch.cat([logits[:channel], logits[channel + 1 :]]).logsumexp(0)


def carried_prompt(odds: Tensor) -> Prompt:
    """Prompt for the next frame from the log odds [H,W] in this one: their map, and the box around positive values.

    The map is clipped to the logits of certainty. So that no GPU is waited for, there is always a box, and ``boxed`` []
    says if it counts.
    """
    inside = odds > 0
    return {"odds": odds.clamp(-CERTAIN, CERTAIN), "box": _box(inside), "boxed": inside.any()}


def find_box(inside: Tensor) -> Tensor | None:
    """Return the box [4] around the pixels of a mask, bool [H,W]; None if it is empty."""
    return _box(inside) if inside.any() else None


def mask_odds(prompt: Prompt, size: tuple[int, int], device: torch.device) -> Tensor | None:
    """Return the map of a prompt as SAM takes it, logits [1,1,*size]; None if the prompt has no mask."""
    odds = prompt.get("odds")
    if prompt.get("mask") is not None:
        odds = (torch.as_tensor(prompt["mask"], device=device).float() >= 0.5).float().mul(2).sub(1) * CERTAIN
    if odds is None:
        return None
    return F.interpolate(odds[None, None].float(), size, mode="bilinear", align_corners=False, antialias=True)


def _box(inside: Tensor) -> Tensor:
    lines = inside.any(0).int(), inside.any(1).int()
    edges = [*(line.argmax() for line in lines), *(len(line) - 1 - line.flip(0).argmax() for line in lines)]
    return torch.stack(edges).float()
