# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""The kernels that carry the state through time: within each segment of a sequence, and from segment to segment.

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = sum_n C_t h_t + D u_t

The *adjoint* is the gradient of the loss with respect to the state h. A segment's *local* state is its last state if it
starts from zero. Likewise, its local adjoint is the adjoint at its start if no gradient comes from later segments:

    local adjoint = sum_t exp((dt_1 + … + dt_t) A) C_t dy_t

Shapes: S sequences in G groups, L time steps, E channels, N states, K segments. Tensor arguments are pointers to
contiguous memory. `tiles` explains how a program holds its data.
exp(dt A) is computed as 2^(dt A_log2), with A_log2 = A log2(e).
"""

import triton.language as tl

from medvid_scan.recurrence_triton.tiles import (
    CHANNELS_PER_LANE,
    CHECKPOINT_INTERVAL,
    LANES,
    LOG2_E,
    TILE_LENGTH,
    UNSPECIALISED_ARGUMENTS,
    as_mask_operand,
    broadcast_lane,
    jit_with,
    load_b_or_c,
    load_rows,
    locate_block,
    multiply_rows,
)

SEGMENTS_PER_LOAD = tl.constexpr(16)
"""Segments that `link_segments` loads at once."""
FLOAT32_MAX = tl.constexpr(3.4028234663852886e38)
"""The largest float32."""


@jit_with(do_not_specialize=UNSPECIALISED_ARGUMENTS)
def sweep_segments(
    u: tl.tensor,  # [S,L,E]
    dt: tl.tensor,  # [S,L,E]
    A: tl.tensor,  # [G,N,E]
    BC: tl.tensor,  # [S,2N,L]: B, then C
    D: tl.tensor,  # [G,E]
    entering_states: tl.tensor,  # [S,K,N,E]; None if FROM_ZERO
    running_states: tl.tensor,  # out [S,K,N,E]: the states after each tile, so finally each segment's last states
    dt_sums: tl.tensor,  # out [S,K,E]: the sum of each segment's step sizes; None if FOR_OUTPUTS
    y: tl.tensor,  # out [S,L,E]; only FOR_OUTPUTS
    dy: tl.tensor,  # [S,L,E]; only FOR_BACKWARD
    local_adjoints: tl.tensor,  # out [S,K,N,E]; only FOR_BACKWARD
    checkpoints: tl.tensor,  # out [S,L/CHECKPOINT_INTERVAL,N,E]: the state before each interval; only FOR_BACKWARD
    batch_size: tl.tensor,  # sequences of a group, S/G
    num_channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    segment_length: tl.tensor,
    num_segments: tl.tensor,
    FROM_ZERO: tl.constexpr,
    FOR_OUTPUTS: tl.constexpr,
    FOR_BACKWARD: tl.constexpr,
) -> None:
    """Run the recurrence through every segment. A program takes one segment of one block of channels.

    Exactly one of the three flags is set:

        flag           starts from        results
        FROM_ZERO      zero               the local states (in `running_states`), dt_sums
        FOR_OUTPUTS    entering_states    y, the last states (in `running_states`)
        FOR_BACKWARD   entering_states    local_adjoints, checkpoints, dt_sums
    """
    segment, channels = locate_block(num_channels)  # `segment` counts through all sequences
    sequence = (segment // num_segments).to(tl.int64)
    start = segment % num_segments * segment_length
    group = sequence // batch_size
    A += group * d_state * num_channels  # now [N,E]
    segment_offset = segment.to(tl.int64) * d_state * num_channels
    running_states += segment_offset  # now [N,E]
    previous_states = running_states if FROM_ZERO else entering_states + segment_offset  # [N,E], before a tile
    dt_sum = tl.zeros([LANES, CHANNELS_PER_LANE], tl.float32)
    for time in range(start, tl.minimum(start + segment_length, length), TILE_LENGTH):
        # 1. Load the tile's inputs. The outputs start as the skip connection D u.
        row = sequence * length + time  # of a tensor [S*L,E]
        dt_tile = load_rows(dt + row * num_channels + channels, num_channels, TILE_LENGTH)
        u_tile = load_rows(u + row * num_channels + channels, num_channels, TILE_LENGTH)
        dt_u = multiply_rows(dt_tile, u_tile)
        if FOR_OUTPUTS:
            y_tile = multiply_rows(u_tile, (tl.load(D + group * num_channels + channels),) * TILE_LENGTH)
        is_after_first_tile = as_mask_operand(time) > start
        has_previous_state = is_after_first_tile | (not FROM_ZERO)
        BC_at_time = BC + sequence * 2 * d_state * length + time  # [2N,L], from this tile's first step on

        # 2. Take the states one by one. Each iteration prefetches the next one's inputs, to hide the memory's latency.
        next_A = tl.load(A + channels)
        next_state = tl.load(previous_states + channels, mask=has_previous_state, other=0.0)
        next_B = load_b_or_c(BC_at_time, TILE_LENGTH)
        next_C = load_b_or_c(BC_at_time + d_state * length, TILE_LENGTH)
        if FOR_BACKWARD:
            dy_tile = load_rows(dy + row * num_channels + channels, num_channels, TILE_LENGTH)
            next_adjoint = tl.load(local_adjoints + segment_offset + channels, mask=is_after_first_tile, other=0.0)
        for n in range(d_state):
            A_log2 = next_A * LOG2_E
            state = next_state
            B, C = next_B, next_C
            next_n = tl.minimum(n + 1, d_state - 1)
            next_A = tl.load(A + next_n * num_channels + channels)
            next_state = tl.load(previous_states + next_n * num_channels + channels, mask=has_previous_state, other=0.0)
            next_B = load_b_or_c(BC_at_time + next_n * length, TILE_LENGTH)
            next_C = load_b_or_c(BC_at_time + (d_state + next_n) * length, TILE_LENGTH)
            if FOR_BACKWARD:
                adjoint = next_adjoint
                next_adjoint_pointers = local_adjoints + segment_offset + next_n * num_channels + channels
                next_adjoint = tl.load(next_adjoint_pointers, mask=is_after_first_tile, other=0.0)
                decay_since_start = tl.exp2(dt_sum * A_log2)

            # Advance state n through the tile. Tuples cannot be updated in place, hence `new_y_tile`.
            new_y_tile = ()
            for s in tl.static_range(TILE_LENGTH):
                decay = tl.exp2(dt_tile[s] * A_log2)
                if FOR_BACKWARD:
                    if s % CHECKPOINT_INTERVAL.value == 0:
                        interval = row // CHECKPOINT_INTERVAL + s // CHECKPOINT_INTERVAL.value
                        checkpoint_row = interval * d_state + n
                        tl.store(checkpoints + checkpoint_row * num_channels + channels, state)
                    decay_since_start *= decay
                    adjoint += decay_since_start * (dy_tile[s] * broadcast_lane(C, s))
                state = decay * state + dt_u[s] * broadcast_lane(B, s)
                if FOR_OUTPUTS:
                    new_y_tile = new_y_tile + (y_tile[s] + state * broadcast_lane(C, s),)
            tl.store(running_states + n * num_channels + channels, state)
            if FOR_OUTPUTS:
                y_tile = new_y_tile
            if FOR_BACKWARD:
                tl.store(local_adjoints + segment_offset + n * num_channels + channels, adjoint)

        # 3. Finish the tile. The next one continues from the states that this one has stored.
        previous_states = running_states
        for s in tl.static_range(TILE_LENGTH):
            dt_sum += dt_tile[s]
            if FOR_OUTPUTS:
                tl.store(y + (row + s) * num_channels + channels, y_tile[s])
        tl.debug_barrier()  # the stores must be complete before the next tile loads them
    if not FOR_OUTPUTS:
        tl.store(dt_sums + segment.to(tl.int64) * num_channels + channels, dt_sum)


@jit_with(do_not_specialize=[*UNSPECIALISED_ARGUMENTS, "backwards"])
def link_segments(
    A: tl.tensor,  # [G,N,E]
    dt_sums: tl.tensor,  # [S,K,E]
    states: tl.tensor,  # [S,K,N,E]; in: local_k; out: h_k
    initial_state: tl.tensor,  # [S,N,E]: h_0; None is zero
    batch_size: tl.tensor,
    num_channels: tl.tensor,
    d_state: tl.tensor,
    num_segments: tl.tensor,
    backwards: tl.tensor,
) -> None:
    """Replace each segment's local state by the state h_k that enters it: h_{k+1} = exp(dt_sum_k A) h_k + local_k.

    A program takes one state n of one block of channels through all segments of a sequence. With `backwards`, it goes
    from the last segment to the first, and the "states" are adjoints.
    """
    state_row, channels = locate_block(num_channels)  # a row of [S*N,E]
    sequence = (state_row // d_state).to(tl.int64)
    n = state_row % d_state
    group = sequence // batch_size
    A_log2 = tl.load(A + (group * d_state + n) * num_channels + channels) * LOG2_E
    state = tl.zeros([LANES, CHANNELS_PER_LANE], tl.float32)
    if initial_state is not None:
        state = tl.load(initial_state + state_row.to(tl.int64) * num_channels + channels)
    for segments_done in range(0, num_segments, SEGMENTS_PER_LOAD):
        # Load several segments at once, before any of them is overwritten.
        pointers, segment_dt_sums, local_states = (), (), ()
        for s in tl.static_range(SEGMENTS_PER_LOAD):
            exists = as_mask_operand(segments_done + s) < num_segments
            first_of_sequence = sequence * num_segments
            k = tl.where(backwards != 0, num_segments - 1 - segments_done - s, segments_done + s)
            segment = first_of_sequence + k
            pointers = pointers + (states + (segment * d_state + n) * num_channels + channels,)
            dt_sum = tl.load(dt_sums + segment * num_channels + channels, mask=exists, other=0.0)
            segment_dt_sums = segment_dt_sums + (dt_sum,)
            local_states = local_states + (tl.load(pointers[s], mask=exists, other=0.0),)
        tl.debug_barrier()
        # Store the state that enters each segment, and advance it.
        for s in tl.static_range(SEGMENTS_PER_LOAD):
            tl.store(pointers[s], state, mask=as_mask_operand(segments_done + s) < num_segments)
            # Where A is positive the decay may overflow. It is clamped, so that a state of zero stays zero.
            decay = tl.minimum(tl.exp2(segment_dt_sums[s] * A_log2), FLOAT32_MAX, propagate_nan=tl.PropagateNan.ALL)
            state = decay * state + local_states[s]
