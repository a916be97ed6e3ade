# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""How the scan's kernels hold their data in registers, and the functions that load and store it.

A program is one warp. It takes BLOCK channels of one *chunk*, 64 successive times of the scan. The chunk is divided
into 8 *segments* of 8 steps. A thread owns a whole segment, within which the recurrence is therefore plain arithmetic.
A *tile* is a tuple of STEPS tensors [BLOCK, SEGMENTS]. For one channel, these are the times within the chunk:

               segment 0   segment 1   …   segment 7
    tile[0]        0           8              56
    tile[1]        1           9              57
    …
    tile[7]        7          15              63

A *position* indexes the sequence in memory, and a *time* is the step at which the scan's `order` [G,L] visits it.
Shapes: batch B, G groups of R channels, length L, N states, K chunks. `batch`, `group`, `chunk`, `channels` and `n` are
indices. An optional tensor that is absent is None.
"""

from collections.abc import Callable
from typing import Any

import triton
import triton.language as tl

from medvid_scan.activations_triton import compute_softplus
from medvid_scan.scan_op import CHUNK

jit: Callable[[Callable[..., Any]], Any] = triton.jit
jit_with: Callable[..., Callable[[Callable[..., Any]], Any]] = triton.jit

CHUNK_LENGTH = tl.constexpr(CHUNK)
STEPS = tl.constexpr(8)
"""Successive visited positions per thread."""
SEGMENTS = tl.constexpr(CHUNK // 8)
"""Segments per warp: runs of `STEPS` positions, side by side."""
LOG2_E = tl.constexpr(1.4426950408889634)


# -- Indices -----------------------------------------------------------------------------------------------------------


@jit
def split_program_id(
    program: tl.tensor, num_groups: tl.tensor, num_chunks: tl.tensor, num_blocks: tl.tensor
) -> tl.tuple:
    """Split an id in a grid [B,G,K,blocks] into its four indices. Programs of a chunk are adjacent, for the cache."""
    block = program % num_blocks
    program = program // num_blocks
    chunk = program % num_chunks
    program = program // num_chunks
    return program // num_groups, program % num_groups, chunk, block


@jit
def flatten_chunk_index(
    batch: tl.tensor, group: tl.tensor, chunk: tl.tensor, num_groups: tl.tensor, num_chunks: tl.tensor
) -> tl.tensor:
    """Return the flat index of a chunk in the per-chunk buffers [B,G,K,...]."""
    return (batch.to(tl.int64) * num_groups + group) * num_chunks + chunk


@jit
def compute_times(chunk: tl.tensor, num_chunks: tl.tensor, length: tl.tensor, s: tl.constexpr) -> tl.tensor:
    """The s-th time of every segment, [1, SEGMENTS].

    The last chunk ends where the sequence ends, so times before 0 pad the first one. These are steps of zero between
    the initial state and time 0 and change nothing; where A is NaN they give NaN, but so does time 0.
    """
    return (chunk - num_chunks) * CHUNK_LENGTH + length + tl.arange(0, SEGMENTS)[None, :] * STEPS + s


@jit
def load_positions(
    order: tl.tensor, group: tl.tensor, chunk: tl.tensor, num_chunks: tl.tensor, length: tl.tensor
) -> tl.tuple:
    """The positions of a chunk, STEPS x int64 [1, SEGMENTS]; times before 0 get the position of time 0."""
    positions = ()
    for s in tl.static_range(STEPS):
        time = tl.maximum(compute_times(chunk, num_chunks, length, s), 0)
        position = time if order is None else tl.load(order + group.to(tl.int64) * length + time)
        positions = positions + (position.to(tl.int64),)
    return positions


@jit
def make_valid_masks(chunk: tl.tensor, num_chunks: tl.tensor, length: tl.tensor, channel_mask: tl.tensor) -> tl.tuple:
    """Return the masks of valid elements, STEPS x [BLOCK, SEGMENTS], given the mask of valid channels [BLOCK]."""
    masks = ()
    for s in tl.static_range(STEPS):
        masks = masks + (channel_mask[:, None] & (compute_times(chunk, num_chunks, length, s) >= 0),)
    return masks


@jit
def locate_elements(x: tl.tensor, channel_offsets: tl.tensor, position: tl.tensor, stride: tl.tensor) -> tl.tensor:
    """Return pointers to the elements of a tile, [BLOCK, SEGMENTS].

    The compiler is told that they are far apart. Otherwise it lays out tiles for wide loads, and then rearranges each
    of them, for every state, into the layout that the scan needs.
    """
    return tl.max_contiguous(x + channel_offsets[:, None] + position * stride, (1, 1))


# -- Loading and storing -----------------------------------------------------------------------------------------------


@jit
def load_tile(
    x: tl.tensor,
    strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    channels: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
) -> tl.tuple:
    """Load a tile of x [B,G,R,L], STEPS x float32 [BLOCK, SEGMENTS]; zero for masked elements."""
    x += batch.to(tl.int64) * strides[0] + group.to(tl.int64) * strides[1]
    channel_offsets = channels.to(tl.int64) * strides[2]
    tile = ()
    for s in tl.static_range(STEPS):
        pointers = locate_elements(x, channel_offsets, positions[s], strides[3])
        tile = tile + (tl.load(pointers, mask=masks[s], other=0.0).to(tl.float32),)
    return tile


@jit
def store_tile(
    x: tl.tensor,
    strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    channels: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
    tile: tl.tuple,
) -> None:
    """Store a tile; the inverse of `load_tile`."""
    x += batch.to(tl.int64) * strides[0] + group.to(tl.int64) * strides[1]
    channel_offsets = channels.to(tl.int64) * strides[2]
    for s in tl.static_range(STEPS):
        pointers = locate_elements(x, channel_offsets, positions[s], strides[3])
        tl.store(pointers, tile[s].to(x.dtype.element_ty), mask=masks[s])


@jit
def load_b_or_c(
    x: tl.tensor,
    strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    n: tl.tensor,
    positions: tl.tuple,
    opaque_zero: tl.tensor,
) -> tl.tuple:
    """Load state n of B or C [B,G,N,L], STEPS x float32 [1, SEGMENTS].

    `opaque_zero` is 0. If the compiler does not know that, it must compute the addresses here, and cannot keep them in
    registers from an earlier call.

    An offset in bytes that is a product of two unsigned 32-bit numbers makes each address a single instruction.
    """
    x += (
        batch.to(tl.int64) * strides[0]
        + group.to(tl.int64) * strides[1]
        + tl.cast(n + opaque_zero, tl.int64) * strides[2]
    )
    first_byte = x.to(tl.pointer_type(tl.int8))
    element_bytes: tl.constexpr = x.dtype.element_ty.primitive_bitwidth // 8
    stride_bytes = tl.cast(strides[3] * element_bytes + opaque_zero, tl.uint32).to(tl.int64)
    tile = ()
    for s in tl.static_range(STEPS):
        pointers = first_byte + positions[s].to(tl.uint32).to(tl.int64) * stride_bytes
        tile = tile + (tl.load(pointers.to(x.dtype)).to(tl.float32),)
    return tile


@jit
def load_scaled_a(
    A: tl.tensor,
    group: tl.tensor,
    channels: tl.tensor,
    n: tl.tensor,
    num_channels: tl.tensor,
    d_state: tl.tensor,
    channel_mask: tl.tensor,
) -> tl.tensor:
    """Load state n of A [G,R,N] times log2(e), as [BLOCK, 1]. exp(dt A) is then 2^(dt A_log2)."""
    return LOG2_E * tl.load(A + (group * num_channels + channels) * d_state + n, mask=channel_mask, other=0.0)[:, None]


@jit
def load_step_sizes(
    delta: tl.tensor,
    strides: tl.tuple,
    bias: tl.tensor,
    batch: tl.tensor,
    group: tl.tensor,
    num_channels: tl.tensor,
    channels: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
    SOFTPLUS: tl.constexpr,
) -> tl.tuple:
    """Return two tiles: dt = softplus(delta + bias), zero where masked, and its derivative with respect to delta."""
    delta_tile = load_tile(delta, strides, batch, group, channels, positions, masks)
    bias_values = tl.zeros(channels.shape, tl.float32)
    if bias is not None:
        bias_values = tl.load(bias + group * num_channels + channels, mask=channels < num_channels, other=0.0)
    dt, slopes = (), ()
    for s in tl.static_range(STEPS):
        x = delta_tile[s] + bias_values[:, None]
        slope = tl.full(x.shape, 1.0, tl.float32)
        if SOFTPLUS:
            slope = tl.where(x > 20.0, 1.0, compute_sigmoid(x))
            x = compute_softplus(x)
        dt = dt + (tl.where(masks[s], x, 0.0),)  # a step of zero leaves a state as it is
        slopes = slopes + (slope,)
    return dt, slopes


@jit
def load_gated_gradient(
    grad: tl.tensor,
    grad_strides: tl.tuple,
    z: tl.tensor,
    z_strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    channels: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
) -> tl.tuple:
    """Backpropagate through the gate: return the gradient of the output times silu(z), if there is a gate."""
    tile = load_tile(grad, grad_strides, batch, group, channels, positions, masks)
    if z is not None:
        tile = apply_gate(tile, load_tile(z, z_strides, batch, group, channels, positions, masks))
    return tile


# -- Arithmetic --------------------------------------------------------------------------------------------------------


@jit
def make_zero_tile(BLOCK: tl.constexpr) -> tl.tuple:
    """A tile of zeros."""
    tile = ()
    for _ in tl.static_range(STEPS):
        tile = tile + (tl.zeros([BLOCK, SEGMENTS], tl.float32),)
    return tile


@jit
def sum_over_steps(tile: tl.tuple) -> tl.tensor:
    """The sum over each segment [BLOCK, SEGMENTS]."""
    total = tile[0]
    for s in tl.static_range(1, STEPS):
        total += tile[s]
    return total


@jit
def multiply_tiles(left: tl.tuple, right: tl.tuple) -> tl.tuple:
    """The elementwise product of two tiles."""
    product = ()
    for s in tl.static_range(STEPS):
        product = product + (left[s] * right[s],)
    return product


@jit
def apply_gate(tile: tl.tuple, z: tl.tuple) -> tl.tuple:
    """Return tile * silu(z)."""
    gated = ()
    for s in tl.static_range(STEPS):
        gated = gated + (tile[s] * z[s] * compute_sigmoid(z[s]),)
    return gated


@jit
def compute_sigmoid(x: tl.tensor) -> tl.tensor:
    """1 / (1 + e^-x)."""
    return 1.0 / (1.0 + tl.exp(-x))
