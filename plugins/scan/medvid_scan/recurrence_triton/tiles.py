# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""How the recurrence's kernels hold their data in registers, and the functions that load and combine it.

A program is one warp of 32 threads (*lanes*), and works on one *block* of 64 channels:

    lane       0       1       …    31
    channels   0, 1    2, 3    …    62, 63

A *row* is one value for each of these channels, a tensor [LANES, CHANNELS_PER_LANE]. A *tile* is a tuple of rows, one
for each of a few successive time steps. The recurrence and the sums over states are thus plain arithmetic within a
lane. Only dB and dC, which are sums over channels, need other lanes.
"""

from collections.abc import Callable
from typing import Any

import triton
import triton.language as tl

jit: Callable[[Callable[..., Any]], Any] = triton.jit
jit_with: Callable[..., Callable[[Callable[..., Any]], Any]] = triton.jit

LANES = tl.constexpr(32)
"""Threads of a program."""
CHANNELS_PER_LANE = tl.constexpr(2)
"""Channels of a thread."""
BLOCK_CHANNELS = tl.constexpr(64)
"""Channels of a program."""
TILE_LENGTH = tl.constexpr(16)
"""Time steps that `sweep_segments` holds in registers."""
CHECKPOINT_INTERVAL = tl.constexpr(8)
"""Time steps between two checkpoints of the state; `compute_gradients` holds as many in registers."""
LOG2_E = tl.constexpr(1.4426950408889634)

UNSPECIALISED_ARGUMENTS = ["batch_size", "d_state", "segment_length", "num_segments"]
"""Arguments whose values must not make Triton compile a kernel again."""


@jit
def locate_block(num_channels: tl.tensor) -> tl.tuple:
    """Split the program's id in a grid [items, blocks]: return its item, and its block's channel indices as a row."""
    num_blocks = num_channels // BLOCK_CHANNELS
    offsets = tl.arange(0, LANES)[:, None] * CHANNELS_PER_LANE + tl.arange(0, CHANNELS_PER_LANE)[None, :]
    item = tl.program_id(0) // num_blocks
    block = tl.program_id(0) % num_blocks
    return item, block * BLOCK_CHANNELS + offsets


@jit
def as_mask_operand(value: tl.tensor) -> tl.tensor:
    """Return an integer as a tensor [1, 1], so that a comparison with it gives a mask for a whole row."""
    return tl.full([1, 1], value, tl.int32)


@jit
def load_rows(pointers: tl.tensor, stride: tl.tensor, COUNT: tl.constexpr) -> tl.tuple:
    """Load COUNT successive rows as a tuple, in float32."""
    rows = ()
    for _ in tl.static_range(COUNT):
        rows = rows + (tl.load(pointers).to(tl.float32),)
        pointers += stride
    return rows


@jit
def multiply_rows(left: tl.tuple, right: tl.tuple) -> tl.tuple:
    """The product of two tiles."""
    rows = ()
    for s in tl.static_range(len(left)):
        rows = rows + (left[s] * right[s],)
    return rows


@jit
def load_b_or_c(pointer: tl.tensor, COUNT: tl.constexpr) -> tl.tensor:
    """Load successive time steps of B or C, one into each lane; `broadcast_lane` then picks a step."""
    return tl.load(pointer + tl.arange(0, LANES) % COUNT)


@jit
def broadcast_lane(values: tl.tensor, LANE: tl.constexpr) -> tl.tensor:
    """Broadcast the value of one lane to all, [LANES, 1]."""
    return tl.gather(values, tl.full([LANES], LANE, tl.int32), 0)[:, None]


@jit
def sum_over_lanes(values: tl.tuple) -> tl.tensor:
    """Sum each of 16 tensors [LANES]; lane i gets the sum of tensor i % 16.

    In every round, a lane pairs up with the lane at a distance of 8, 4, 2, then 1. It keeps one half of its values, and
    sends the other half to its partner, which adds them. This takes 16 shuffles where 16 calls of `tl.sum` take 80.
    """
    lane = tl.arange(0, LANES)
    for level in tl.static_range(4):
        keeps_upper_half = (lane & (8 >> level)) != 0
        partner = lane ^ (8 >> level)
        halved = ()
        for i in tl.static_range(8 >> level):
            lower, upper = values[i], values[i + (8 >> level)]
            received = tl.gather(tl.where(keeps_upper_half, lower, upper), partner, 0)
            halved = halved + (tl.where(keeps_upper_half, upper, lower) + received,)
        values = halved
    # Lanes i and i + 16 each hold the sum over their half of the warp.
    return values[0] + tl.gather(values[0], lane ^ 16, 0)
