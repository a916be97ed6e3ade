"""Summarise the optical flow of each frame's P patches in 28 motion features.

    0-3    the highest speeds to the right, down, left and up
    4-27   how well the frame's motion agrees with its *heading*: the mean motion over the last 1, 2, …, 24 ticks

A *tick* is the typical interval between the frames of the training videos, and speeds are in pixels per tick. The
argument ``ticks`` [B,T,1] is the time since each frame's previous frame, or 0 for a frame that has no flow.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

NUM_SPEEDS = 4

NUM_HEADINGS = 24
"""One heading for each length, so this is also the length of the longest in ticks."""

SUMMARY_INDICES = [*range(NUM_SPEEDS), NUM_SPEEDS + NUM_HEADINGS - 1]
"""The features that summarise the motion: the four speeds, and the agreement with the longest heading."""

_SPEED_FRAMES = 4
"""A speed is the mean over the last tick, if that has no more frames than this."""

_NUM_FASTEST_PATCHES = 3
"""A frame's speed in a direction is the mean over this many of its patches."""

HISTORY_FRAMES = NUM_HEADINGS + _SPEED_FRAMES
"""A frame's motion features depend on no more than this many earlier frames."""


def describe_motion(flow: Tensor, ticks: Tensor) -> Tensor:
    """Return the motion features [B,T,28] of the flow [B,T,2P], which holds all x and then all y."""
    flow_per_tick = flow / ticks.clamp(min=1e-3)
    patch_velocities = _average_recent(flow_per_tick, ticks, max_ticks=1, max_frames=_SPEED_FRAMES)[:, :, 0]
    patch_velocities = torch.unflatten(patch_velocities, 2, (2, -1))  # [B,T,2,P]
    right_and_down = patch_velocities.topk(_NUM_FASTEST_PATCHES).values.mean(3)  # [B,T,2]
    left_and_up = (-patch_velocities).topk(_NUM_FASTEST_PATCHES).values.mean(3)

    velocity = right_and_down - left_and_up
    headings = _average_recent(velocity, ticks, max_ticks=NUM_HEADINGS, max_frames=NUM_HEADINGS)  # [B,T,24,2]
    dot_products = (velocity[:, :, None] * headings).sum(3)
    agreement = dot_products / (dot_products.abs() + 1e-4).sqrt()  # the signed root, which has the unit of a speed
    return torch.cat([right_and_down, left_and_up, agreement], 2)


def weigh_motion_features(ticks: Tensor, first_frame: int) -> Tensor:
    """Return the weight [B,T,28] that each feature has in a distance, for the frames from ``first_frame`` on.

    All speeds have the weight 1. Of the headings, only the longest that the recording has had time for counts: after
    5.5 ticks, those of 5 and 6 ticks have 0.5 each, and from 24 ticks on, the last has 1.
    """
    elapsed_ticks = _stack_recent(ticks, NUM_HEADINGS)[:, first_frame:].sum(2).clamp(max=NUM_HEADINGS)
    heading_lengths = torch.arange(1, NUM_HEADINGS + 1).to(elapsed_ticks)
    heading_weights = (1 - (elapsed_ticks - heading_lengths).abs()).relu()
    return F.pad(heading_weights, (NUM_SPEEDS, 0), value=1)


def _average_recent(values: Tensor, ticks: Tensor, max_ticks: int, max_frames: int) -> Tensor:
    """Return the means [B,T,max_ticks,D] of values [B,T,D] over the last 1, 2, …, ``max_ticks`` ticks.

    Each of the last ``max_frames`` frames is weighted by the part of its duration that lies within that span.
    """
    durations = _stack_recent(ticks, max_frames).mT  # [B,T,1,max_frames], the newest frame first
    spans = torch.arange(1, max_ticks + 1).to(ticks)[:, None]  # [max_ticks,1]
    duration_of_newer_frames = durations.cumsum(3) - durations
    weights = torch.minimum(spans - duration_of_newer_frames, durations).relu()  # [B,T,max_ticks,max_frames]
    return weights @ _stack_recent(values, max_frames) / weights.sum(3, keepdim=True).clamp(min=1e-6)


def _stack_recent(values: Tensor, num_frames: int) -> Tensor:
    """For values [B,T,D], return those of each frame and of the frames before it, or zeros: [B,T,num_frames,D]."""
    padded = F.pad(values, (0, 0, num_frames, 0))
    return torch.stack([padded.narrow(1, num_frames - lag, values.shape[1]) for lag in range(num_frames)], 2)
