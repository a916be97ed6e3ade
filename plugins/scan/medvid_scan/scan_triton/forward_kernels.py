# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""The kernels of the scan's forward pass. `prefix_scan.scan_over_chunks` runs between the two, as phase 2.

    dt_t = softplus(delta_t + bias)     h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t
    y_t = (sum_n C_t h_t + D u_t) silu(z_t)

Shapes: batch B, G groups of R channels, length L, N states, K chunks; R' is R padded. A program takes one *block* of
BLOCK channels of one *chunk* of the sequence, as *tiles* (see `tiles`). A chunk consists of *segments*, one for each
thread. An optional tensor that is absent is None.
"""

import triton.language as tl

from medvid_scan.scan_triton.prefix_scan import clamp_overflow, scan_over_segments
from medvid_scan.scan_triton.tiles import (
    SEGMENTS,
    STEPS,
    apply_gate,
    flatten_chunk_index,
    jit,
    load_b_or_c,
    load_positions,
    load_scaled_a,
    load_step_sizes,
    load_tile,
    make_valid_masks,
    multiply_tiles,
    split_program_id,
    store_tile,
    sum_over_steps,
)


@jit
def compute_local_states(
    u: tl.tensor,  # [B,G,R,L]
    u_strides: tl.tuple,
    delta: tl.tensor,  # [B,G,R,L]
    delta_strides: tl.tuple,
    A: tl.tensor,  # [G,R,N]
    B: tl.tensor,  # [B,G,N,L]
    B_strides: tl.tuple,
    bias: tl.tensor,  # [G,R], optional
    order: tl.tensor,  # [G,L], optional
    dt_sums: tl.tensor,  # out [B,G,K,R']: the sum of each chunk's step sizes
    local_states: tl.tensor,  # out [B,G,K,N,R']: each chunk's last state
    num_groups: tl.tensor,
    num_channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    num_chunks: tl.tensor,
    num_blocks: tl.tensor,
    padded_channels: tl.tensor,
    SOFTPLUS: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Phase 1: run the recurrence through each chunk from a zero state."""
    # Load what all states have in common.
    batch, group, chunk, block = split_program_id(tl.program_id(0), num_groups, num_chunks, num_blocks)
    channels = block * BLOCK + tl.arange(0, BLOCK)
    channel_mask = channels < num_channels
    positions = load_positions(order, group, chunk, num_chunks, length)
    masks = make_valid_masks(chunk, num_chunks, length, channel_mask)
    dt, _ = load_step_sizes(
        delta, delta_strides, bias, batch, group, num_channels, channels, positions, masks, SOFTPLUS
    )
    u_tile = load_tile(u, u_strides, batch, group, channels, positions, masks)
    dt_u = multiply_tiles(dt, u_tile)
    dt_sum = sum_over_steps(dt)
    chunk_index = flatten_chunk_index(batch, group, chunk, num_groups, num_chunks)
    tl.store(dt_sums + chunk_index * padded_channels + channels, tl.sum(dt_sum, 1), mask=channels < padded_channels)
    is_last_segment = tl.arange(0, SEGMENTS)[None, :] == SEGMENTS - 1
    for n in range(d_state):
        # Scan each segment from zero, in its thread.
        A_log2 = load_scaled_a(A, group, channels, n, num_channels, d_state, channel_mask)
        B_n = load_b_or_c(B, B_strides, batch, group, n, positions, opaque_zero=0)
        h = dt_u[0] * B_n[0]
        for s in tl.static_range(1, STEPS):
            h = tl.fma(tl.exp2(dt[s] * A_log2), h, dt_u[s] * B_n[s])
        # Chain the segments. The last one ends the chunk.
        decay = tl.exp2(dt_sum * A_log2)
        h_entering = scan_over_segments(decay, h, tl.zeros([BLOCK], tl.float32), BLOCK, BACKWARDS=False)
        pointers = local_states + (chunk_index * d_state + n) * padded_channels + channels
        chunk_state = tl.fma(clamp_overflow(decay), h_entering, h)
        # All segments point to the same address, and only one of them stores.
        tl.store(pointers[:, None] + tl.zeros([1, SEGMENTS], tl.int32), chunk_state, mask=is_last_segment)


@jit
def compute_outputs(
    u: tl.tensor,  # [B,G,R,L]
    u_strides: tl.tuple,
    delta: tl.tensor,  # [B,G,R,L]
    delta_strides: tl.tuple,
    z: tl.tensor,  # [B,G,R,L], optional
    z_strides: tl.tuple,
    y: tl.tensor,  # out [B,G,R,L]
    y_strides: tl.tuple,
    A: tl.tensor,  # [G,R,N]
    B: tl.tensor,  # [B,G,N,L]
    B_strides: tl.tuple,
    C: tl.tensor,  # [B,G,N,L]
    C_strides: tl.tuple,
    D: tl.tensor,  # [G,R], optional
    bias: tl.tensor,  # [G,R], optional
    order: tl.tensor,  # [G,L], optional
    entering_states: tl.tensor,  # [B,G,K,N,R']
    num_groups: tl.tensor,
    num_channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    num_chunks: tl.tensor,
    num_blocks: tl.tensor,
    padded_channels: tl.tensor,
    SOFTPLUS: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Phase 3: run the recurrence through each chunk from the state that enters it, and write y."""
    # Load what all states have in common. The output starts as the skip connection D u.
    batch, group, chunk, block = split_program_id(tl.program_id(0), num_groups, num_chunks, num_blocks)
    channels = block * BLOCK + tl.arange(0, BLOCK)
    channel_mask = channels < num_channels
    positions = load_positions(order, group, chunk, num_chunks, length)
    masks = make_valid_masks(chunk, num_chunks, length, channel_mask)
    dt, _ = load_step_sizes(
        delta, delta_strides, bias, batch, group, num_channels, channels, positions, masks, SOFTPLUS
    )
    u_tile = load_tile(u, u_strides, batch, group, channels, positions, masks)
    D_values = tl.zeros([BLOCK], tl.float32)
    if D is not None:
        D_values = tl.load(D + group * num_channels + channels, mask=channel_mask, other=0.0)
    dt_u, out = (), ()
    for s in tl.static_range(STEPS):
        dt_u = dt_u + (dt[s] * u_tile[s],)
        out = out + (D_values[:, None] * u_tile[s],)
    dt_sum = sum_over_steps(dt)
    chunk_index = flatten_chunk_index(batch, group, chunk, num_groups, num_chunks)
    for n in range(d_state):
        A_log2 = load_scaled_a(A, group, channels, n, num_channels, d_state, channel_mask)
        h_initial = tl.load(
            entering_states + (chunk_index * d_state + n) * padded_channels + channels, mask=channel_mask, other=0.0
        )
        B_n = load_b_or_c(B, B_strides, batch, group, n, positions, opaque_zero=0)
        C_n = load_b_or_c(C, C_strides, batch, group, n, positions, opaque_zero=0)
        # Scan each segment from zero, and chain the segments to get the state that enters each.
        decay, dt_B_u = (), ()
        h = tl.zeros([BLOCK, SEGMENTS], tl.float32)
        for s in tl.static_range(STEPS):
            decay = decay + (tl.exp2(dt[s] * A_log2),)
            dt_B_u = dt_B_u + (dt_u[s] * B_n[s],)
            h = tl.fma(decay[s], h, dt_B_u[s])
        h = scan_over_segments(tl.exp2(dt_sum * A_log2), h, h_initial, BLOCK, BACKWARDS=False)
        # Scan each segment again from that state, and add C_t h_t to the output.
        new_out = ()
        for s in tl.static_range(STEPS):
            h = tl.fma(decay[s], h, dt_B_u[s])
            new_out = new_out + (tl.fma(C_n[s], h, out[s]),)
        out = new_out
    if z is not None:
        out = apply_gate(out, load_tile(z, z_strides, batch, group, channels, positions, masks))
    store_tile(y, y_strides, batch, group, channels, positions, masks, out)
