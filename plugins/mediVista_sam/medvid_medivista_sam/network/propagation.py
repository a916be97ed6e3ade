"""Propagation of prompts through a clip: a frame without a prompt is prompted with its neighbour's predicted mask.

A *pass* is one run of the mask decoder, for one class in one frame. One box on frame 1 of 4 gives these passes:

    frame   prompt
    1       the box
    0       the predicted mask of frame 1
    2       the predicted mask of frame 1
    3       the predicted mask of frame 2

A long video is segmented in windows. Its prompts can then have the key ``neighbour``: the logits [K,H,W] of a frame in
the adjacent window, from which propagation continues.

Shapes: T frames of H x W pixels, and K classes.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from medvid_medivista_sam.network.prompting import MAX_MASK_LOGIT, Prompt, compute_box


class PromptedPass(NamedTuple):
    """One run of the decoder, for one class in one frame of a clip.

    Attributes:
        channel: the channel of the class in the logits.
        frame: the frame's index in the clip.
        prompt: the prompt, if the frame has one.
        source_frame: otherwise, the neighbouring frame whose predicted mask is the prompt.
    """

    channel: int
    frame: int
    prompt: Prompt | None = None
    source_frame: int | None = None

    def make_prompt(self, clip_logits: Tensor) -> Prompt:
        """Return the decoder's prompt, given the clip's logits [T,K,H,W] after all earlier passes."""
        if self.prompt is None:
            return self._propagate(clip_logits[self.source_frame].detach())
        if "neighbour" in self.prompt:
            return self._propagate(self.prompt["neighbour"].to(clip_logits.device))
        return self.prompt

    def _propagate(self, neighbour_logits: Tensor) -> Prompt:
        return make_propagated_prompt(compute_log_odds(neighbour_logits, self.channel))


def plan_passes(clip_prompts: Sequence[Prompt], frames: Sequence[int], num_classes: int) -> Iterator[PromptedPass]:
    """Yield the passes of a clip, class by class: first the prompted frames, then the other ``frames``, outwards."""
    for class_value in sorted({prompt["class"] for prompt in clip_prompts}):
        channel = class_value if num_classes > 1 else 0
        prompt_by_frame = {prompt["frame"]: prompt for prompt in clip_prompts if prompt["class"] == class_value}
        for frame, prompt in prompt_by_frame.items():
            yield PromptedPass(channel, frame, prompt=prompt)
        for frame, source_frame in plan_propagation(list(prompt_by_frame), frames):
            yield PromptedPass(channel, frame, source_frame=source_frame)


def plan_propagation(prompted: Sequence[int], frames: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield each unprompted frame, with the neighbouring frame whose prediction provides its prompt.

    The order runs outwards from the prompted frames, so that the neighbour always comes first. The neighbour lies
    towards the nearest prompted frame, or the earlier one of two equally near.

    Args:
        prompted: frames with a prompt, at least one.
        frames: the frames that are not padding, in ascending order.
    """
    # Distances and neighbours are measured in positions in this list, which skips the padding.
    timeline = sorted({*prompted, *frames})
    position_of = {frame: position for position, frame in enumerate(timeline)}
    prompt_positions = [position_of[frame] for frame in sorted(prompted)]

    def find_offset_to_prompt(frame: int) -> int:
        return min((position - position_of[frame] for position in prompt_positions), key=abs)

    offset_to_prompt = {frame: find_offset_to_prompt(frame) for frame in set(position_of) - set(prompted)}
    for frame in sorted(offset_to_prompt, key=lambda frame: abs(offset_to_prompt[frame])):
        direction = 1 if offset_to_prompt[frame] > 0 else -1
        yield frame, timeline[position_of[frame] + direction]


def compute_log_odds(logits: Tensor, channel: int) -> Tensor:
    """Logits [K,H,W] of all classes -> logits of one class against all others [H,W]."""
    if len(logits) == 1:
        return logits[0]
    return logits[channel] - torch.cat([logits[:channel], logits[channel + 1 :]]).logsumexp(0)


def make_propagated_prompt(odds: Tensor) -> Prompt:
    """Make the next frame's prompt from this frame's log odds [H,W]: the logits and the box around positive values.

    The logits are clipped to `MAX_MASK_LOGIT`. To avoid a GPU synchronisation, the prompt always has a box, and the
    bool scalar ``box_is_valid`` indicates whether it is valid.
    """
    inside = odds > 0
    return {
        "odds": odds.clamp(-MAX_MASK_LOGIT, MAX_MASK_LOGIT),
        "box": compute_box(inside),
        "box_is_valid": inside.any(),
    }
