# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""Backend ``triton`` of the selective scan: float32 GPU kernels, with a hand-written backward pass.

For each channel d and state n, with the step size dt_t = softplus(delta_t + bias):

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = (sum_n C_t h_t + D u_t) silu(z_t)

In shapes, B is the batch size, G the number of groups, R the channels of a group, L the length, N the state size, and
K the number of chunks. u, delta, z and y are [B,G,R,L]; A is [G,R,N]; the matrices B and C are [B,G,N,L].

A *position* indexes the sequence in memory, and a *time* is the step at which the scan order visits it. A *decay* is
the discretised A, exp(dt A), and the *adjoint* is the gradient of the loss with respect to the state h. The *local*
state of a chunk or segment is its last state if it starts from zero.

**Tiles.** A program is one warp. It holds `CHUNK` visited positions of a few channels as `STEPS` tensors
[ROWS, SEGMENTS]. A thread owns `STEPS` successive positions (a segment), within which the recurrence is plain
arithmetic; `SEGMENTS` of them lie side by side in the warp, and only values passed between segments need shuffles: 4
rounds for 8 positions. The sums over channels in dB and dC take 2 rounds for every position. A loop runs over the
states; everything with a state index (decays, states, adjoints) stays in registers for one iteration.

**Chunks.** One program per chunk, not per channel, so that one clip fills a GPU: its 384 channels of 20480 positions
make 7680 programs. This takes three kernels:

1. `compute_local_states`: the local state of every chunk, and the sum of its step sizes, which gives its decay;
2. `scan_over_chunks`: the state entering every chunk, h_{k+1} = decay_k h_k + local_k (1/64 of the work);
3. `compute_outputs`: y of every chunk, from its entering state.

The backward pass does the same from the other end: the adjoint from zero, the adjoint entering every chunk, and the
gradients, for which the states of the chunk are recomputed:

    g_t = C_t dy_t + e_{t+1}         e_t = exp(delta_t A) g_t, what flows on to h_{t-1}
    dx_t = sum_n g_t B_t             with x_t = delta_t u_t
    ddelta_t = sum_n e_t h_{t-1} A + dx_t u_t
    dB_t = sum_d g_t x_t             dC_t = sum_d h_t dy_t             dA = sum_t e_t h_{t-1} delta_t

Chunking costs a second exponential for every element and state. By the instruction counts and the data sheet of an
H200 (not by measurement), the forward pass is bound by arithmetic: 3 groups of 128 channels, 16 states and 20480
positions take 40 microseconds of memory traffic in float32, and 100 microseconds of instructions.

For dB and dC a program adds up its blocks of channels in memory, one after the other; then the sums of the programs
are added. There are no atomics and every sum has a fixed order, so results are bit-identical from run to run.

All reads and writes go through `order`. Any strides work; the kernels are fastest where the channels of a position are
contiguous.
"""

from collections.abc import Callable
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from medvid_scan.activations_triton import compute_softplus
from medvid_scan.scan_op import CHUNK, ScanGradients, ScanInputs

jit: Callable[[Callable[..., Any]], Any] = triton.jit
jit_with: Callable[..., Callable[[Callable[..., Any]], Any]] = triton.jit

CHUNK_LENGTH = tl.constexpr(CHUNK)
STEPS = tl.constexpr(8)
"""Successive visited positions per thread."""
SEGMENTS = tl.constexpr(CHUNK // 8)
"""Segments per warp: runs of `STEPS` positions, side by side."""
LOG2_E = tl.constexpr(1.4426950408889634)
LN_2 = tl.constexpr(0.6931471805599453)
FLOAT32_MAX = tl.constexpr(3.4028234663852886e38)
"""The largest float32."""

NARROW_BLOCK = 8
"""Channels per program in kernels that hold much data: 32 threads are 4 channels x 8 segments."""
WIDE_BLOCK = 16
"""Channels per program in the other kernels; equal to `scan_op.LANES`, so that they cover padded channels too."""
PROGRAMS = 3072
"""Programs that fill a GPU; only beyond this does one program of the backward pass take several blocks of channels."""


# -- Tiles -----------------------------------------------------------------------------------------------------------


@jit
def get_times(chunk: tl.tensor, chunks: tl.tensor, length: tl.tensor, s: tl.constexpr) -> tl.tensor:
    """The s-th time of every segment, [1, SEGMENTS].

    The last chunk ends where the sequence ends, so times before 0 pad the first one. These are steps of zero between
    the initial state and time 0 and change nothing; where A is NaN they give NaN, but so does time 0.
    """
    return (chunk - chunks) * CHUNK_LENGTH + length + tl.arange(0, SEGMENTS)[None, :] * STEPS + s


@jit
def load_positions(
    order: tl.tensor, group: tl.tensor, chunk: tl.tensor, chunks: tl.tensor, length: tl.tensor
) -> tl.tuple:
    """The positions of a chunk, STEPS x int64 [1, SEGMENTS]; times before 0 get the position of time 0."""
    positions = ()
    for s in tl.static_range(STEPS):
        t = tl.maximum(get_times(chunk, chunks, length, s), 0)
        if order is not None:
            t = tl.load(order + group.to(tl.int64) * length + t)
        positions = positions + (t.to(tl.int64),)
    return positions


@jit
def make_valid_masks(chunk: tl.tensor, chunks: tl.tensor, length: tl.tensor, channel_mask: tl.tensor) -> tl.tuple:
    """Return the masks of valid elements, STEPS x [ROWS, SEGMENTS], given the mask of valid channels [ROWS]."""
    masks = ()
    for s in tl.static_range(STEPS):
        masks = masks + (channel_mask[:, None] & (get_times(chunk, chunks, length, s) >= 0),)
    return masks


@jit
def locate_elements(x: tl.tensor, row: tl.tensor, position: tl.tensor, stride: tl.tensor) -> tl.tensor:
    """Return pointers to the elements of a tile, [ROWS, SEGMENTS].

    The compiler is told that they are far apart. Otherwise it lays out tiles for wide loads, and then rearranges each
    of them, for every state, into the layout that the scan needs.
    """
    return tl.max_contiguous(x + row[:, None] + position * stride, (1, 1))


@jit
def load_tile(
    x: tl.tensor,
    strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    rows: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
) -> tl.tuple:
    """Load a tile of x [B,G,R,L], STEPS x float32 [ROWS, SEGMENTS]; zero for masked elements."""
    x += batch.to(tl.int64) * strides[0] + group.to(tl.int64) * strides[1]
    row = rows.to(tl.int64) * strides[2]
    tile = ()
    for s in tl.static_range(STEPS):
        pointers = locate_elements(x, row, positions[s], strides[3])
        tile = tile + (tl.load(pointers, mask=masks[s], other=0.0).to(tl.float32),)
    return tile


@jit
def store_tile(
    x: tl.tensor,
    strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    rows: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
    tile: tl.tuple,
) -> None:
    """Store a tile; the inverse of `load_tile`."""
    x += batch.to(tl.int64) * strides[0] + group.to(tl.int64) * strides[1]
    row = rows.to(tl.int64) * strides[2]
    for s in tl.static_range(STEPS):
        pointers = locate_elements(x, row, positions[s], strides[3])
        tl.store(pointers, tile[s].to(x.dtype.element_ty), mask=masks[s])


@jit
def load_b_or_c(
    x: tl.tensor,
    strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    n: tl.tensor,
    positions: tl.tuple,
    zero: tl.tensor,
) -> tl.tuple:
    """Load state n of B or C [B,G,N,L], STEPS x float32 [1, SEGMENTS]; for `zero` see `compute_gradients`.

    An offset in bytes that is a product of two unsigned 32-bit numbers makes each address a single instruction.
    """
    x += batch.to(tl.int64) * strides[0] + group.to(tl.int64) * strides[1] + tl.cast(n + zero, tl.int64) * strides[2]
    start = x.to(tl.pointer_type(tl.int8))
    step = tl.cast(strides[3] * (x.dtype.element_ty.primitive_bitwidth // 8) + zero, tl.uint32).to(tl.int64)
    tile = ()
    for s in tl.static_range(STEPS):
        pointers = start + positions[s].to(tl.uint32).to(tl.int64) * step
        tile = tile + (tl.load(pointers.to(x.dtype)).to(tl.float32),)
    return tile


@jit
def make_zero_tile(ROWS: tl.constexpr) -> tl.tuple:
    """A tile of zeros."""
    tile = ()
    for _ in tl.static_range(STEPS):
        tile = tile + (tl.zeros([ROWS, SEGMENTS], tl.float32),)
    return tile


@jit
def sum_over_steps(tile: tl.tuple) -> tl.tensor:
    """The sum over each segment [ROWS, SEGMENTS]."""
    total = tile[0]
    for s in tl.static_range(1, STEPS):
        total += tile[s]
    return total


# -- Arithmetic ------------------------------------------------------------------------------------------------------


@jit
def compute_sigmoid(x: tl.tensor) -> tl.tensor:
    """1 / (1 + e^-x)."""
    return 1.0 / (1.0 + tl.exp(-x))


@jit
def load_step_sizes(
    delta: tl.tensor,
    strides: tl.tuple,
    bias: tl.tensor,
    batch: tl.tensor,
    group: tl.tensor,
    channels: tl.tensor,
    rows: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
    SOFTPLUS: tl.constexpr,
) -> tl.tuple:
    """Step sizes, after bias and softplus, and their derivatives with respect to delta; zero for missing elements."""
    delta_tile = load_tile(delta, strides, batch, group, rows, positions, masks)
    shift = tl.zeros(rows.shape, tl.float32)
    if bias is not None:
        shift = tl.load(bias + group * channels + rows, mask=rows < channels, other=0.0)
    steps, slopes = (), ()
    for s in tl.static_range(STEPS):
        x = delta_tile[s] + shift[:, None]
        slope = tl.full(x.shape, 1.0, tl.float32)
        if SOFTPLUS:
            slope = tl.where(x > 20.0, 1.0, compute_sigmoid(x))
            x = compute_softplus(x)
        steps = steps + (tl.where(masks[s], x, 0.0),)  # a step of zero leaves a state as it is
        slopes = slopes + (slope,)
    return steps, slopes


@jit
def load_gated_gradient(
    grad: tl.tensor,
    grad_strides: tl.tuple,
    z: tl.tensor,
    z_strides: tl.tuple,
    batch: tl.tensor,
    group: tl.tensor,
    rows: tl.tensor,
    positions: tl.tuple,
    masks: tl.tuple,
) -> tl.tuple:
    """Backpropagate through the gate: return the gradient of the output times silu(z), if there is a gate."""
    tile = load_tile(grad, grad_strides, batch, group, rows, positions, masks)
    if z is not None:
        gates = load_tile(z, z_strides, batch, group, rows, positions, masks)
        product = ()
        for s in tl.static_range(STEPS):
            product = product + (tile[s] * gates[s] * compute_sigmoid(gates[s]),)
        tile = product
    return tile


@jit
def scan_over_segments(
    decay: tl.tensor, local_state: tl.tensor, initial_state: tl.tensor, ROWS: tl.constexpr, BACK: tl.constexpr
) -> tl.tensor:
    """Return the state entering each segment [ROWS, SEGMENTS], by a parallel prefix scan over the segments.

    `decay` is the factor that a segment applies to its entering state, and `local_state` its last state when it starts
    from zero (both [ROWS, SEGMENTS]). `initial_state` [ROWS] enters the first segment, or the last one if BACK.
    """
    segment_index = tl.arange(0, SEGMENTS)[None, :] + tl.zeros([ROWS, SEGMENTS], tl.int32)
    if BACK:
        segment_index = SEGMENTS - 1 - segment_index
    # shifted by one segment: element j now describes what happens before segment j
    source = locate_earlier_segment(segment_index, 1, BACK)
    decay = tl.gather(clamp_overflow(decay), source, 1)
    state = tl.where(segment_index == 0, initial_state[:, None], tl.gather(local_state, source, 1))
    # `state` now covers 1 segment, then 2, 4, 8, up to its own
    for i in tl.static_range(3):
        source = locate_earlier_segment(segment_index, 2**i, BACK)
        state = tl.where(segment_index < 2**i, state, tl.fma(decay, tl.gather(state, source, 1), state))
        decay = clamp_overflow(decay * tl.gather(decay, source, 1))
    return state


@jit
def clamp_overflow(decay: tl.tensor) -> tl.tensor:
    """Clamp a decay to the largest float32. Where A is positive it may overflow, but a zero state must stay zero."""
    return tl.minimum(decay, FLOAT32_MAX, propagate_nan=tl.PropagateNan.ALL)


@jit
def locate_earlier_segment(segment_index: tl.tensor, stride: tl.constexpr, BACK: tl.constexpr) -> tl.tensor:
    """Return the column `stride` segments earlier in scan direction, or any column if there is none."""
    before = tl.maximum(segment_index - stride, 0)
    return SEGMENTS - 1 - before if BACK else before


@jit
def split_program_id(program: tl.tensor, groups: tl.tensor, chunks: tl.tensor, blocks: tl.tensor) -> tl.tuple:
    """Decompose a program id into batch entry, group, chunk and block. Programs of a chunk are adjacent, for cache."""
    block = program % blocks
    program = program // blocks
    chunk = program % chunks
    program = program // chunks
    return program // groups, program % groups, chunk, block


@jit
def flatten_chunk_index(
    batch: tl.tensor, group: tl.tensor, chunk: tl.tensor, groups: tl.tensor, chunks: tl.tensor
) -> tl.tensor:
    """Return the flat index of a chunk in the per-chunk buffers [B,G,K,...]."""
    return (batch.to(tl.int64) * groups + group) * chunks + chunk


# -- Kernels ---------------------------------------------------------------------------------------------------------


@jit
def compute_local_states(
    u: tl.tensor,
    u_strides: tl.tuple,
    delta: tl.tensor,
    delta_strides: tl.tuple,
    A: tl.tensor,
    B: tl.tensor,
    B_strides: tl.tuple,
    bias: tl.tensor,
    order: tl.tensor,
    dt_sums: tl.tensor,
    local_states: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    chunks: tl.tensor,
    blocks: tl.tensor,
    padded_channels: tl.tensor,
    SOFTPLUS: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Forward phase 1: run the recurrence through each chunk from a zero state.

    Writes the last states to `local_states` [B,G,K,N,padded R], and the sums of dt to `dt_sums` [B,G,K,padded R].
    """
    # This program takes ROWS channels of one chunk. Load what all states have in common.
    batch, group, chunk, block = split_program_id(tl.program_id(0), groups, chunks, blocks)
    rows = block * ROWS + tl.arange(0, ROWS)
    channel_mask = rows < channels
    positions = load_positions(order, group, chunk, chunks, length)
    masks = make_valid_masks(chunk, chunks, length, channel_mask)
    dt, _ = load_step_sizes(delta, delta_strides, bias, batch, group, channels, rows, positions, masks, SOFTPLUS)
    u_tile = load_tile(u, u_strides, batch, group, rows, positions, masks)
    dt_u = ()
    for s in tl.static_range(STEPS):
        dt_u = dt_u + (dt[s] * u_tile[s],)
    dt_sum = sum_over_steps(dt)
    chunk_index = flatten_chunk_index(batch, group, chunk, groups, chunks)
    tl.store(dt_sums + chunk_index * padded_channels + rows, tl.sum(dt_sum, 1), mask=rows < padded_channels)
    is_last = tl.arange(0, SEGMENTS)[None, :] == SEGMENTS - 1
    for n in range(d_state):
        # Scan each segment from zero, in its thread. exp(dt A) is computed as 2^(dt A log2 e).
        A_log2 = LOG2_E * tl.load(A + (group * channels + rows) * d_state + n, mask=channel_mask, other=0.0)[:, None]
        B_n = load_b_or_c(B, B_strides, batch, group, n, positions, 0)
        h = dt_u[0] * B_n[0]
        for s in tl.static_range(1, STEPS):
            h = tl.fma(tl.exp2(dt[s] * A_log2), h, dt_u[s] * B_n[s])
        # Chain the segments. The last one ends the chunk.
        decay = tl.exp2(dt_sum * A_log2)
        h_entering = scan_over_segments(decay, h, tl.zeros([ROWS], tl.float32), ROWS, False)
        pointers = local_states + (chunk_index * d_state + n) * padded_channels + rows
        tl.store(
            pointers[:, None] + tl.zeros([1, SEGMENTS], tl.int32),
            tl.fma(clamp_overflow(decay), h_entering, h),
            mask=is_last,
        )


@jit
def compute_local_adjoints(
    grad: tl.tensor,
    grad_strides: tl.tuple,
    delta: tl.tensor,
    delta_strides: tl.tuple,
    z: tl.tensor,
    z_strides: tl.tuple,
    A: tl.tensor,
    C: tl.tensor,
    C_strides: tl.tuple,
    bias: tl.tensor,
    order: tl.tensor,
    dt_sums: tl.tensor,
    local_adjoints: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    chunks: tl.tensor,
    blocks: tl.tensor,
    padded_channels: tl.tensor,
    SOFTPLUS: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Backward phase 1: run e_t = exp(dt_t A) (C_t dy_t + e_{t+1}) through each chunk in reverse, from zero.

    Writes e of each first step to `local_adjoints` [B,G,K,N,padded R], and the sums of dt to `dt_sums`.
    """
    batch, group, chunk, block = split_program_id(tl.program_id(0), groups, chunks, blocks)
    rows = block * ROWS + tl.arange(0, ROWS)
    channel_mask = rows < channels
    positions = load_positions(order, group, chunk, chunks, length)
    masks = make_valid_masks(chunk, chunks, length, channel_mask)
    dt, _ = load_step_sizes(delta, delta_strides, bias, batch, group, channels, rows, positions, masks, SOFTPLUS)
    dy = load_gated_gradient(grad, grad_strides, z, z_strides, batch, group, rows, positions, masks)
    dt_sum = sum_over_steps(dt)
    chunk_index = flatten_chunk_index(batch, group, chunk, groups, chunks)
    tl.store(dt_sums + chunk_index * padded_channels + rows, tl.sum(dt_sum, 1), mask=rows < padded_channels)
    is_first = tl.arange(0, SEGMENTS)[None, :] == 0
    for n in range(d_state):
        # Scan each segment backwards from zero, in its thread.
        A_log2 = LOG2_E * tl.load(A + (group * channels + rows) * d_state + n, mask=channel_mask, other=0.0)[:, None]
        C_n = load_b_or_c(C, C_strides, batch, group, n, positions, 0)
        e = tl.zeros([ROWS, SEGMENTS], tl.float32)
        for s in tl.static_range(STEPS - 1, -1, -1):
            e = tl.exp2(dt[s] * A_log2) * tl.fma(C_n[s], dy[s], e)
        # Chain the segments backwards. The first one begins the chunk.
        decay = tl.exp2(dt_sum * A_log2)
        e_entering = scan_over_segments(decay, e, tl.zeros([ROWS], tl.float32), ROWS, True)
        pointers = local_adjoints + (chunk_index * d_state + n) * padded_channels + rows
        tl.store(
            pointers[:, None] + tl.zeros([1, SEGMENTS], tl.int32),
            tl.fma(clamp_overflow(decay), e_entering, e),
            mask=is_first,
        )


@jit
def scan_over_chunks(
    A: tl.tensor,
    dt_sums: tl.tensor,
    states: tl.tensor,
    initial_state: tl.tensor,
    initial_strides: tl.tuple,
    final_state: tl.tensor,
    final_strides: tl.tuple,
    groups: tl.tensor,
    channels: tl.tensor,
    d_state: tl.tensor,
    chunks: tl.tensor,
    blocks: tl.tensor,
    padded_channels: tl.tensor,
    BACK: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Phase 2 of both passes: h_{k+1} = exp(dt_sum_k A) h_k + local_k over the chunks k, from `initial_state`.

    `states` [B,G,K,N,padded R] holds the local states on entry, and the entering states h_k on return. `final_state`
    [B,G,R,N] gets h_K. One program follows a few channels of one state through all chunks, `CHUNK_LENGTH` at a time.
    If BACK, it runs from the last chunk to the first, on adjoints.
    """
    batch, group, n, block = split_program_id(tl.program_id(0), groups, d_state, blocks)
    rows = block * ROWS + tl.arange(0, ROWS)
    channel_mask = rows < channels
    A_log2 = LOG2_E * tl.load(A + (group * channels + rows) * d_state + n, mask=channel_mask, other=0.0)[:, None]
    row = rows.to(tl.int64)
    carry = tl.zeros([ROWS], tl.float32)
    if initial_state is not None:
        initial_state += (
            batch.to(tl.int64) * initial_strides[0] + group.to(tl.int64) * initial_strides[1] + n * initial_strides[3]
        )
        carry = tl.load(initial_state + row * initial_strides[2], mask=channel_mask, other=0.0)
    is_last = tl.arange(0, SEGMENTS)[None, :] == SEGMENTS - 1
    for begin in range(0, chunks, CHUNK_LENGTH):
        # Each thread loads STEPS successive chunks, and scans them from zero.
        saved_pointers, masks, decay, local_states = (), (), (), ()
        dt_sum = tl.zeros([ROWS, SEGMENTS], tl.float32)
        h = tl.zeros([ROWS, SEGMENTS], tl.float32)
        for s in tl.static_range(STEPS):
            k = begin + tl.arange(0, SEGMENTS) * STEPS + s
            mask = channel_mask[:, None] & (k < chunks)[None, :]
            k = chunks - 1 - k if BACK else k
            chunk_index = flatten_chunk_index(batch, group, k, groups, chunks)[None, :]
            pointers = states + (chunk_index * d_state + n) * padded_channels + rows[:, None]
            chunk_dt = tl.load(dt_sums + chunk_index * padded_channels + rows[:, None], mask=mask, other=0.0)
            chunk_end = tl.load(pointers, mask=mask, other=0.0)
            chunk_decay = clamp_overflow(tl.exp2(chunk_dt * A_log2))
            dt_sum += chunk_dt
            h = tl.fma(chunk_decay, h, chunk_end)
            saved_pointers, masks, decay, local_states = (
                saved_pointers + (pointers,),
                masks + (mask,),
                decay + (chunk_decay,),
                local_states + (chunk_end,),
            )
        # Chain the threads, then scan again, and store the state that enters each chunk.
        h = scan_over_segments(tl.exp2(dt_sum * A_log2), h, carry, ROWS, False)
        for s in tl.static_range(STEPS):
            tl.store(saved_pointers[s], h, mask=masks[s])
            h = tl.fma(decay[s], h, local_states[s])
        carry = tl.sum(tl.where(is_last, h, 0.0), 1)
    if final_state is not None:
        final_state += (
            batch.to(tl.int64) * final_strides[0] + group.to(tl.int64) * final_strides[1] + n * final_strides[3]
        )
        tl.store(final_state + row * final_strides[2], carry, mask=channel_mask)


@jit
def compute_outputs(
    u: tl.tensor,
    u_strides: tl.tuple,
    delta: tl.tensor,
    delta_strides: tl.tuple,
    z: tl.tensor,
    z_strides: tl.tuple,
    y: tl.tensor,
    y_strides: tl.tuple,
    A: tl.tensor,
    B: tl.tensor,
    B_strides: tl.tuple,
    C: tl.tensor,
    C_strides: tl.tuple,
    D: tl.tensor,
    bias: tl.tensor,
    order: tl.tensor,
    entering_states: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    chunks: tl.tensor,
    blocks: tl.tensor,
    padded_channels: tl.tensor,
    SOFTPLUS: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Forward phase 3: write y_t = (sum_n C_t h_t + D u_t) silu(z_t), given `entering_states` [B,G,K,N,padded R]."""
    # This program takes ROWS channels of one chunk. The output starts as the skip connection D u.
    batch, group, chunk, block = split_program_id(tl.program_id(0), groups, chunks, blocks)
    rows = block * ROWS + tl.arange(0, ROWS)
    channel_mask = rows < channels
    positions = load_positions(order, group, chunk, chunks, length)
    masks = make_valid_masks(chunk, chunks, length, channel_mask)
    dt, _ = load_step_sizes(delta, delta_strides, bias, batch, group, channels, rows, positions, masks, SOFTPLUS)
    u_tile = load_tile(u, u_strides, batch, group, rows, positions, masks)
    skip = tl.zeros([ROWS], tl.float32)
    if D is not None:
        skip = tl.load(D + group * channels + rows, mask=channel_mask, other=0.0)
    dt_u, out = (), ()
    for s in tl.static_range(STEPS):
        dt_u = dt_u + (dt[s] * u_tile[s],)
        out = out + (skip[:, None] * u_tile[s],)
    dt_sum = sum_over_steps(dt)
    chunk_index = flatten_chunk_index(batch, group, chunk, groups, chunks)
    for n in range(d_state):
        A_log2 = LOG2_E * tl.load(A + (group * channels + rows) * d_state + n, mask=channel_mask, other=0.0)[:, None]
        h_initial = tl.load(
            entering_states + (chunk_index * d_state + n) * padded_channels + rows, mask=channel_mask, other=0.0
        )
        B_n = load_b_or_c(B, B_strides, batch, group, n, positions, 0)
        C_n = load_b_or_c(C, C_strides, batch, group, n, positions, 0)
        # Scan each segment from zero, and chain the segments to get the state that enters each.
        decay, dt_B_u = (), ()
        h = tl.zeros([ROWS, SEGMENTS], tl.float32)
        for s in tl.static_range(STEPS):
            decay = decay + (tl.exp2(dt[s] * A_log2),)
            dt_B_u = dt_B_u + (dt_u[s] * B_n[s],)
            h = tl.fma(decay[s], h, dt_B_u[s])
        h = scan_over_segments(tl.exp2(dt_sum * A_log2), h, h_initial, ROWS, False)
        # Scan each segment again from that state, and add C_t h_t to the output.
        new_out = ()
        for s in tl.static_range(STEPS):
            h = tl.fma(decay[s], h, dt_B_u[s])
            new_out = new_out + (tl.fma(C_n[s], h, out[s]),)
        out = new_out
    # Apply the gate.
    if z is not None:
        gates = load_tile(z, z_strides, batch, group, rows, positions, masks)
        product = ()
        for s in tl.static_range(STEPS):
            product = product + (out[s] * gates[s] * compute_sigmoid(gates[s]),)
        out = product
    store_tile(y, y_strides, batch, group, rows, positions, masks, out)


@jit_with(do_not_specialize=["groups", "length", "chunks", "blocks", "blocks_per_program", "num_shards", "zero"])
def compute_gradients(
    grad: tl.tensor,
    grad_strides: tl.tuple,
    u: tl.tensor,
    u_strides: tl.tuple,
    delta: tl.tensor,
    delta_strides: tl.tuple,
    z: tl.tensor,
    z_strides: tl.tuple,
    du: tl.tensor,
    du_strides: tl.tuple,
    ddelta: tl.tensor,
    ddelta_strides: tl.tuple,
    dz: tl.tensor,
    dz_strides: tl.tuple,
    A: tl.tensor,
    B: tl.tensor,
    B_strides: tl.tuple,
    C: tl.tensor,
    C_strides: tl.tuple,
    D: tl.tensor,
    bias: tl.tensor,
    order: tl.tensor,
    entering_states: tl.tensor,
    entering_adjoints: tl.tensor,
    dA: tl.tensor,
    dB: tl.tensor,
    dC: tl.tensor,
    dD: tl.tensor,
    dbias: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    chunks: tl.tensor,
    blocks: tl.tensor,
    blocks_per_program: tl.tensor,
    num_shards: tl.tensor,
    padded_channels: tl.tensor,
    zero: tl.tensor,
    SOFTPLUS: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Backward phase 3: compute all gradients of a chunk, from its entering state and the adjoint at its end.

    The formulas are in the module's docstring. A program takes one *shard*, `blocks_per_program` blocks of channels,
    and writes its partial sums of dB and dC [B,G,K,num_shards,N,STEPS,SEGMENTS]. dA [B,G,K,N,padded R], dD and dbias
    [B,G,K,padded R] are sums over the chunk.

    `zero` is 0, which the compiler does not know, so that an address that depends on it is computed where it is used.
    Otherwise those of nine tiles are computed once and held through both loops, and registers spill to memory.
    """
    batch, group, chunk, shard = split_program_id(tl.program_id(0), groups, chunks, num_shards)
    columns = tl.arange(0, SEGMENTS)[None, :]
    first_block = shard * blocks_per_program
    for block in range(first_block, tl.minimum(first_block + blocks_per_program, blocks)):
        # Load what all states have in common, for ROWS channels.
        batch, group, chunk = batch + zero, group + zero, chunk + zero
        chunk_index = flatten_chunk_index(batch, group, chunk, groups, chunks)
        rows = block * ROWS + tl.arange(0, ROWS)
        channel_mask = rows < channels
        positions = load_positions(order, group, chunk, chunks, length)
        masks = make_valid_masks(chunk, chunks, length, channel_mask)
        dt, _ = load_step_sizes(delta, delta_strides, bias, batch, group, channels, rows, positions, masks, SOFTPLUS)
        dy = load_gated_gradient(grad, grad_strides, z, z_strides, batch, group, rows, positions, masks)
        u_tile = load_tile(u, u_strides, batch, group, rows, positions, masks)
        dt_u = ()
        for s in tl.static_range(STEPS):
            dt_u = dt_u + (dt[s] * u_tile[s],)
        dt_sum = sum_over_steps(dt)
        grad_dt_u, grad_dt, out = make_zero_tile(ROWS), make_zero_tile(ROWS), make_zero_tile(ROWS)
        for n in range(d_state):
            A_log2 = (
                LOG2_E * tl.load(A + (group * channels + rows) * d_state + n, mask=channel_mask, other=0.0)[:, None]
            )
            state_offsets = (chunk_index * d_state + n) * padded_channels + rows
            B_n = load_b_or_c(B, B_strides, batch, group, n, positions, zero & n)
            C_n = load_b_or_c(C, C_strides, batch, group, n, positions, zero & n)
            bc_offsets = (((chunk_index * num_shards + shard) * d_state + n) * STEPS) * SEGMENTS + columns
            # True in all columns or in none: whether earlier blocks of this shard have written dB and dC.
            has_earlier_sums = columns < (block - first_block) * SEGMENTS

            # Recompute the states h_t, and accumulate dC_t = sum_d h_t dy_t. The gate's gradient needs the output too.
            decay = ()
            h = tl.zeros([ROWS, SEGMENTS], tl.float32)
            for s in tl.static_range(STEPS):
                decay = decay + (tl.exp2(dt[s] * A_log2),)
                h = tl.fma(decay[s], h, dt_u[s] * B_n[s])
            segment_decay = tl.exp2(dt_sum * A_log2)
            h = scan_over_segments(
                segment_decay, h, tl.load(entering_states + state_offsets, mask=channel_mask, other=0.0), ROWS, False
            )
            h_previous, new_out = (), ()
            for s in tl.static_range(STEPS):
                h_previous = h_previous + (h,)
                h = tl.fma(decay[s], h, dt_u[s] * B_n[s])
                pointers = dC + bc_offsets + s * SEGMENTS
                tl.store(
                    pointers, tl.load(pointers, mask=has_earlier_sums, other=0.0) + tl.sum(h * dy[s], 0, keep_dims=True)
                )
                if z is not None:
                    new_out = new_out + (tl.fma(C_n[s], h, out[s]),)
            if z is not None:
                out = new_out

            # Run the adjoint from the end of the chunk to its beginning: first from zero, then from its true value,
            # accumulating dB, dA, and the gradients of dt u and of dt.
            e = tl.zeros([ROWS, SEGMENTS], tl.float32)
            for s in tl.static_range(STEPS - 1, -1, -1):
                e = decay[s] * tl.fma(C_n[s], dy[s], e)
            e = scan_over_segments(
                segment_decay, e, tl.load(entering_adjoints + state_offsets, mask=channel_mask, other=0.0), ROWS, True
            )
            grad_A = tl.zeros([ROWS, SEGMENTS], tl.float32)
            new_grad_dt_u, new_grad_dt = (), ()
            for s in tl.static_range(STEPS - 1, -1, -1):
                g = tl.fma(C_n[s], dy[s], e)
                pointers = dB + bc_offsets + s * SEGMENTS
                tl.store(
                    pointers,
                    tl.load(pointers, mask=has_earlier_sums, other=0.0) + tl.sum(g * dt_u[s], 0, keep_dims=True),
                )
                e = decay[s] * g
                grad_exponent = e * h_previous[s]
                grad_A = tl.fma(grad_exponent, dt[s], grad_A)
                new_grad_dt_u = (tl.fma(g, B_n[s], grad_dt_u[s]),) + new_grad_dt_u
                new_grad_dt = (tl.fma(grad_exponent, A_log2, grad_dt[s]),) + new_grad_dt
            grad_dt_u, grad_dt = new_grad_dt_u, new_grad_dt
            tl.store(dA + state_offsets, tl.sum(grad_A, 1), mask=rows < padded_channels)

        # Terms that depend on no state. The inputs are read again, which spares registers.
        batch, group, chunk = batch + zero, group + zero, chunk + zero
        chunk_index = flatten_chunk_index(batch, group, chunk, groups, chunks)
        rows = (block + zero) * ROWS + tl.arange(0, ROWS)
        channel_mask = rows < channels
        positions = load_positions(order, group, chunk, chunks, length)
        masks = make_valid_masks(chunk, chunks, length, channel_mask)
        _, slope = load_step_sizes(delta, delta_strides, bias, batch, group, channels, rows, positions, masks, SOFTPLUS)
        u_tile = load_tile(u, u_strides, batch, group, rows, positions, masks)
        skip = tl.zeros([ROWS], tl.float32)
        if D is not None:
            skip = tl.load(D + group * channels + rows, mask=channel_mask, other=0.0)
        du_tile, ddelta_tile = (), ()
        grad_skip = tl.zeros([ROWS, SEGMENTS], tl.float32)
        for s in tl.static_range(STEPS):
            du_tile = du_tile + (tl.fma(grad_dt_u[s], dt[s], skip[:, None] * dy[s]),)
            grad_delta = tl.fma(grad_dt_u[s], u_tile[s], grad_dt[s] * LN_2) * slope[s]
            ddelta_tile = ddelta_tile + (tl.where(masks[s], grad_delta, 0.0),)
            grad_skip = tl.fma(dy[s], u_tile[s], grad_skip)
        store_tile(du, du_strides, batch, group, rows, positions, masks, du_tile)
        store_tile(ddelta, ddelta_strides, batch, group, rows, positions, masks, ddelta_tile)
        tl.store(dD + chunk_index * padded_channels + rows, tl.sum(grad_skip, 1), mask=rows < padded_channels)
        tl.store(
            dbias + chunk_index * padded_channels + rows,
            tl.sum(sum_over_steps(ddelta_tile), 1),
            mask=rows < padded_channels,
        )
        # The gate: dz = grad * (ungated output) * silu'(z).
        if z is not None:
            grads = load_tile(grad, grad_strides, batch, group, rows, positions, masks)
            gates = load_tile(z, z_strides, batch, group, rows, positions, masks)
            dz_tile = ()
            for s in tl.static_range(STEPS):
                sigmoid = compute_sigmoid(gates[s])
                slope_of_gate = sigmoid * tl.fma(gates[s], 1.0 - sigmoid, 1.0)
                dz_tile = dz_tile + (grads[s] * tl.fma(skip[:, None], u_tile[s], out[s]) * slope_of_gate,)
            store_tile(dz, dz_strides, batch, group, rows, positions, masks, dz_tile)
        tl.debug_barrier()  # the next block adds to values that other threads of this program have just stored


@jit
def reduce_bc_gradient(
    partial_sums: tl.tensor,
    grad: tl.tensor,
    strides: tl.tuple,
    order: tl.tensor,
    groups: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    chunks: tl.tensor,
    num_shards: tl.tensor,
) -> None:
    """Backward phase 4: sum dB or dC [B,G,K,num_shards,N,STEPS,SEGMENTS] over the shards, into `grad` [B,G,N,L]."""
    batch, group, chunk, n = split_program_id(tl.program_id(0), groups, chunks, d_state)
    chunk_index = flatten_chunk_index(batch, group, chunk, groups, chunks)
    offsets = tl.arange(0, CHUNK_LENGTH)
    total = tl.zeros([CHUNK_LENGTH], tl.float32)
    for shard in range(num_shards):
        total += tl.load(partial_sums + ((chunk_index * num_shards + shard) * d_state + n) * CHUNK_LENGTH + offsets)
    t = (chunk - chunks) * CHUNK_LENGTH + length + offsets % SEGMENTS * STEPS + offsets // SEGMENTS  # as in `get_times`
    mask = t >= 0
    if order is not None:
        t = tl.load(order + group.to(tl.int64) * length + t, mask=mask, other=0)
    grad += batch.to(tl.int64) * strides[0] + group.to(tl.int64) * strides[1] + tl.cast(n, tl.int64) * strides[2]
    tl.store(grad + t.to(tl.int64) * strides[3], total.to(grad.dtype.element_ty), mask=mask)


# -- Calls -----------------------------------------------------------------------------------------------------------

LAUNCH_OPTIONS: dict[str, Any] = {"num_warps": 1, "enable_fp_fusion": True}


def forward(inputs: ScanInputs, y: Tensor, last: Tensor, states: Tensor) -> None:
    """Fill y, last and, unless it is empty, states; see `scan_op.scan`."""
    u, delta, A, B, C, D, z, delta_bias, initial_state, order, softplus = inputs
    batch, groups, channels, length = u.shape
    d_state = A.shape[-1]
    chunks = -(-length // CHUNK)
    if states.shape[2] == 0:
        states = states.new_empty(batch, groups, chunks, *states.shape[3:])
    padded_channels = states.shape[-1]
    dt_sums = states.new_empty(batch, groups, chunks, padded_channels)
    A, D, bias, order = map(_make_contiguous, (A, D, delta_bias, order))
    B = _limit_time_stride(B)
    C = _limit_time_stride(C)
    blocks = -(-channels // WIDE_BLOCK)
    sizes = (groups, channels, d_state, length, chunks, blocks, padded_channels, softplus, WIDE_BLOCK)
    grid = (batch * groups * chunks * blocks,)
    with torch.cuda.device_of(u):  # type: ignore[no-untyped-call]
        # The three phases: local states, entering states, outputs.
        compute_local_states[grid](
            *_interleave_strides(u, delta),
            A,
            *_interleave_strides(B),
            bias,
            order,
            dt_sums,
            states,
            *sizes,
            **LAUNCH_OPTIONS,
        )
        _launch_scan_over_chunks(A, dt_sums, states, initial_state, last, channels, back=False)
        compute_outputs[grid](
            *_interleave_strides(u, delta, z, y),
            A,
            *_interleave_strides(B, C),
            D,
            bias,
            order,
            states,
            *sizes,
            **LAUNCH_OPTIONS,
        )


def backward(
    grad_y: Tensor, grad_last: Tensor | None, states: Tensor, inputs: ScanInputs, grads: ScanGradients
) -> None:
    """Fill the gradients; see `scan_op.scan_backward`."""
    u, delta, A, B, C, D, z, delta_bias, _, order, softplus = inputs
    batch, groups, channels, length = u.shape
    d_state = A.shape[-1]
    chunks = states.shape[2]
    padded_channels = states.shape[-1]
    dt_sums = states.new_empty(batch, groups, chunks, padded_channels)
    adjoint = torch.empty_like(states)
    A, D, bias, order = map(_make_contiguous, (A, D, delta_bias, order))
    B = _limit_time_stride(B)
    C = _limit_time_stride(C)
    blocks = -(-channels // NARROW_BLOCK)
    total_chunks = batch * groups * chunks
    blocks_per_program = max(1, min(16, total_chunks * blocks // PROGRAMS))
    num_shards = -(-blocks // blocks_per_program)
    partial_dA = torch.empty_like(states)
    partial_dD = torch.empty_like(dt_sums)
    partial_dbias = torch.empty_like(dt_sums)
    partial_dB, partial_dC = (states.new_empty(total_chunks, num_shards, d_state, CHUNK) for _ in range(2))
    wide_blocks = -(-channels // WIDE_BLOCK)
    with torch.cuda.device_of(u):  # type: ignore[no-untyped-call]
        # The four phases: local adjoints, entering adjoints, gradients, and the sums of dB and dC over the shards.
        compute_local_adjoints[(total_chunks * wide_blocks,)](
            *_interleave_strides(grad_y, delta, z),
            A,
            *_interleave_strides(C),
            bias,
            order,
            dt_sums,
            adjoint,
            *(groups, channels, d_state, length, chunks, wide_blocks, padded_channels, softplus, WIDE_BLOCK),
            **LAUNCH_OPTIONS,
        )
        _launch_scan_over_chunks(
            A,
            dt_sums,
            adjoint,
            grad_last,
            grads.initial_state if grads.initial_state.numel() else None,
            channels,
            back=True,
        )
        compute_gradients[(total_chunks * num_shards,)](
            *_interleave_strides(grad_y, u, delta, z, grads.u, grads.delta, None if z is None else grads.z),
            A,
            *_interleave_strides(B, C),
            D,
            bias,
            order,
            states,
            adjoint,
            *(partial_dA, partial_dB, partial_dC, partial_dD, partial_dbias),
            *(
                groups,
                channels,
                d_state,
                length,
                chunks,
                blocks,
                blocks_per_program,
                num_shards,
                padded_channels,
                0,
                softplus,
                NARROW_BLOCK,
            ),
            **LAUNCH_OPTIONS,
        )
        for partial, grad in ((partial_dB, grads.B), (partial_dC, grads.C)):
            reduce_bc_gradient[(total_chunks * d_state,)](
                partial,
                *_interleave_strides(grad),
                order,
                groups,
                d_state,
                length,
                chunks,
                num_shards,
                **LAUNCH_OPTIONS,
            )
    # The parameters' gradients are sums over the batch and the chunks.
    grads.A.copy_(partial_dA.sum((0, 2))[..., :channels].transpose(-1, -2))
    for grad, partial_sums in ((grads.D, partial_dD), (grads.delta_bias, partial_dbias)):
        if grad.numel():
            grad.copy_(partial_sums.sum((0, 2))[..., :channels])


def _launch_scan_over_chunks(
    A: Tensor,
    dt_sums: Tensor,
    states: Tensor,
    initial_state: Tensor | None,
    final_state: Tensor | None,
    channels: int,
    back: bool,
) -> None:
    batch, groups, chunks, d_state, padded_channels = states.shape
    blocks = -(-channels // NARROW_BLOCK)
    scan_over_chunks[(batch * groups * d_state * blocks,)](
        A,
        dt_sums,
        states,
        *_interleave_strides(initial_state, final_state),
        *(groups, channels, d_state, chunks, blocks, padded_channels, back, NARROW_BLOCK),
        **LAUNCH_OPTIONS,
    )


def _make_contiguous(x: Tensor | None) -> Any:
    return None if x is None else x.contiguous()


def _limit_time_stride(x: Tensor) -> Tensor:
    """Return B or C with a time stride that fits 32 bits in bytes, as `load_b_or_c` needs; copy it if necessary."""
    return x if x.stride(3) * x.element_size() < 2**31 else x.contiguous()


def _interleave_strides(*tensors: Tensor | None) -> tuple[Any, ...]:
    """Return each tensor followed by its strides, as kernel arguments."""
    arguments: list[Any] = []
    for x in tensors:
        strides = (0, 0, 0, 0) if x is None else x.stride()
        arguments += [x, strides]
    return tuple(arguments)
