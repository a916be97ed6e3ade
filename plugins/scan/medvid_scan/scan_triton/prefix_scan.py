# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""Chain pieces of a sequence that were scanned independently: the segments of a chunk, and the chunks of a sequence.

A piece k is summarised by its *local* state (its last state if it starts from zero) and its *decay* exp(A sum_t dt_t).
The state h_k that enters each piece then follows from

    h_{k+1} = decay_k h_k + local_k

With BACKWARDS, the pieces are taken from the last to the first, and the "states" are gradients of states (adjoints).

Shapes: batch B, G groups of R channels, N states, K chunks; R' is R padded. A program takes BLOCK channels, and has a
thread for each of SEGMENTS segments of STEPS steps (see `tiles`).
"""

import triton.language as tl

from medvid_scan.scan_triton.tiles import (
    CHUNK_LENGTH,
    SEGMENTS,
    STEPS,
    flatten_chunk_index,
    jit,
    load_scaled_a,
    split_program_id,
)

FLOAT32_MAX = tl.constexpr(3.4028234663852886e38)
"""The largest float32."""


@jit
def scan_over_segments(
    decay: tl.tensor, local_state: tl.tensor, initial_state: tl.tensor, BLOCK: tl.constexpr, BACKWARDS: tl.constexpr
) -> tl.tensor:
    """Return the state entering each segment [BLOCK, SEGMENTS], by a parallel prefix scan over the segments.

    `decay` is the factor that a segment applies to its entering state, and `local_state` its last state when it starts
    from zero (both [BLOCK, SEGMENTS]). `initial_state` [BLOCK] enters the first segment, or the last one if BACKWARDS.
    """
    segment_index = tl.arange(0, SEGMENTS)[None, :] + tl.zeros([BLOCK, SEGMENTS], tl.int32)
    if BACKWARDS:
        segment_index = SEGMENTS - 1 - segment_index
    # Shift by one segment: column j now describes the segment before segment j.
    source = locate_earlier_segment(segment_index, 1, BACKWARDS)
    decay = tl.gather(clamp_overflow(decay), source, 1)
    state = tl.where(segment_index == 0, initial_state[:, None], tl.gather(local_state, source, 1))
    # Each round doubles the number of earlier segments that a column accounts for: 2, 4, then all 8.
    for i in tl.static_range(3):
        source = locate_earlier_segment(segment_index, 2**i, BACKWARDS)
        state = tl.where(segment_index < 2**i, state, tl.fma(decay, tl.gather(state, source, 1), state))
        decay = clamp_overflow(decay * tl.gather(decay, source, 1))
    return state


@jit
def clamp_overflow(decay: tl.tensor) -> tl.tensor:
    """Clamp a decay to the largest float32. Where A is positive it may overflow, but a zero state must stay zero."""
    return tl.minimum(decay, FLOAT32_MAX, propagate_nan=tl.PropagateNan.ALL)


@jit
def locate_earlier_segment(segment_index: tl.tensor, stride: tl.constexpr, BACKWARDS: tl.constexpr) -> tl.tensor:
    """Return the column `stride` segments earlier in scan direction, or any column if there is none."""
    before = tl.maximum(segment_index - stride, 0)
    return SEGMENTS - 1 - before if BACKWARDS else before


@jit
def scan_over_chunks(
    A: tl.tensor,  # [G,R,N]
    dt_sums: tl.tensor,  # [B,G,K,R']: the sum of each chunk's step sizes
    states: tl.tensor,  # [B,G,K,N,R']; in: local_k; out: h_k
    initial_state: tl.tensor,  # [B,G,R,N]: h_0; None is zero
    initial_state_strides: tl.tuple,
    final_state: tl.tensor,  # out [B,G,R,N]: h_K; or None
    final_state_strides: tl.tuple,
    num_groups: tl.tensor,
    num_channels: tl.tensor,
    d_state: tl.tensor,
    num_chunks: tl.tensor,
    num_blocks: tl.tensor,
    padded_channels: tl.tensor,
    BACKWARDS: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Phase 2 of both passes: replace each chunk's local state by the state that enters it.

    A program follows one state n of BLOCK channels through all chunks. It holds `CHUNK_LENGTH` chunks at once, as the
    other kernels hold times: each thread has STEPS successive ones.
    """
    # The grid is [B,G,N,blocks].
    batch, group, n, block = split_program_id(tl.program_id(0), num_groups, d_state, num_blocks)
    channels = block * BLOCK + tl.arange(0, BLOCK)
    channel_mask = channels < num_channels
    A_log2 = load_scaled_a(A, group, channels, n, num_channels, d_state, channel_mask)
    channel_offsets = channels.to(tl.int64)
    carry = tl.zeros([BLOCK], tl.float32)  # the state after all chunks so far
    if initial_state is not None:
        initial_state += (
            batch.to(tl.int64) * initial_state_strides[0]
            + group.to(tl.int64) * initial_state_strides[1]
            + n * initial_state_strides[3]
        )
        carry = tl.load(initial_state + channel_offsets * initial_state_strides[2], mask=channel_mask, other=0.0)
    is_last_segment = tl.arange(0, SEGMENTS)[None, :] == SEGMENTS - 1
    for chunks_done in range(0, num_chunks, CHUNK_LENGTH):
        # Each thread loads STEPS successive chunks, and scans them from zero.
        saved_pointers, masks, decays, local_states = (), (), (), ()
        dt_sum = tl.zeros([BLOCK, SEGMENTS], tl.float32)
        h = tl.zeros([BLOCK, SEGMENTS], tl.float32)
        for s in tl.static_range(STEPS):
            k = chunks_done + tl.arange(0, SEGMENTS) * STEPS + s
            mask = channel_mask[:, None] & (k < num_chunks)[None, :]
            k = num_chunks - 1 - k if BACKWARDS else k
            chunk_index = flatten_chunk_index(batch, group, k, num_groups, num_chunks)[None, :]
            pointers = states + (chunk_index * d_state + n) * padded_channels + channels[:, None]
            chunk_dt = tl.load(dt_sums + chunk_index * padded_channels + channels[:, None], mask=mask, other=0.0)
            local_state = tl.load(pointers, mask=mask, other=0.0)
            chunk_decay = clamp_overflow(tl.exp2(chunk_dt * A_log2))
            dt_sum += chunk_dt
            h = tl.fma(chunk_decay, h, local_state)
            saved_pointers = saved_pointers + (pointers,)
            masks = masks + (mask,)
            decays = decays + (chunk_decay,)
            local_states = local_states + (local_state,)
        # Chain the threads, then scan again, and store the state that enters each chunk.
        h = scan_over_segments(tl.exp2(dt_sum * A_log2), h, carry, BLOCK, BACKWARDS=False)
        for s in tl.static_range(STEPS):
            tl.store(saved_pointers[s], h, mask=masks[s])
            h = tl.fma(decays[s], h, local_states[s])
        carry = tl.sum(tl.where(is_last_segment, h, 0.0), 1)
    if final_state is not None:
        final_state += (
            batch.to(tl.int64) * final_state_strides[0]
            + group.to(tl.int64) * final_state_strides[1]
            + n * final_state_strides[3]
        )
        tl.store(final_state + channel_offsets * final_state_strides[2], carry, mask=channel_mask)
