# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""The kernel that computes the gradients of the recurrence, once the adjoint at the end of each segment is known.

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = sum_n C_t h_t + D u_t          dt = softplus(delta)

With dy the gradient of y, and sum_d a sum over channels:

    variable         formula                               gradient of
    grad_state       g_t = C_t dy_t + e_{t+1}              h_t
    adjoint          e_t = exp(dt_t A) g_t                 h_{t-1}, through h_t
    grad_exponent    e_t h_{t-1}                           the product dt_t A
    grad_dt_u        sum_n g_t B_t                         the product dt_t u_t
    grad_dt          sum_n grad_exponent A                 dt_t, through the exponent only
    grad_A           sum_t grad_exponent dt_t              A
    grad_B           sum_d g_t dt_t u_t                    B_t
    grad_C           sum_d h_t dy_t                        C_t

Shapes: S sequences in G groups, L time steps, E channels, N states, K segments. Tensor arguments are pointers to
contiguous memory. `tiles` explains how a program holds its data.
"""

import triton.language as tl

from medvid_scan.recurrence_triton.tiles import (
    BLOCK_CHANNELS,
    CHANNELS_PER_LANE,
    CHECKPOINT_INTERVAL,
    LANES,
    LOG2_E,
    UNSPECIALISED_ARGUMENTS,
    as_mask_operand,
    broadcast_lane,
    jit,
    jit_with,
    load_b_or_c,
    load_rows,
    locate_block,
    multiply_rows,
    sum_over_lanes,
)


@jit_with(do_not_specialize=UNSPECIALISED_ARGUMENTS)
def compute_gradients(
    u: tl.tensor,  # [S,L,E]
    dt: tl.tensor,  # [S,L,E]
    A: tl.tensor,  # [G,N,E]
    BC: tl.tensor,  # [S,2N,L]: B, then C
    D: tl.tensor,  # [G,E]
    dy: tl.tensor,  # [S,L,E]
    adjoints: tl.tensor,  # [S,K,N,E]; in: at the end of each segment; out: at its start
    checkpoints: tl.tensor,  # [S,L/CHECKPOINT_INTERVAL,N,E]: the state before each interval
    du: tl.tensor,  # out [S,L,E]; may be the same memory as dy
    ddelta: tl.tensor,  # out [S,L,E]
    dparameters: tl.tensor,  # out [S,K,N+2,E]: for each segment, N rows of dA, then dD, then the sum of ddelta
    dBC: tl.tensor,  # out [S,blocks,2N,L]: dB and dC, summed over each block of channels
    batch_size: tl.tensor,  # sequences of a group, S/G
    num_channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    segment_length: tl.tensor,
    num_segments: tl.tensor,
) -> None:
    """A program walks backwards through one segment of one block of channels, one tile for each checkpoint."""
    segment, channels = locate_block(num_channels)  # `segment` counts through all sequences
    sequence = (segment // num_segments).to(tl.int64)
    start = segment % num_segments * segment_length
    stop = tl.minimum(start + segment_length, length)
    group = sequence // batch_size
    A += group * d_state * num_channels  # now [N,E]
    adjoints += segment.to(tl.int64) * d_state * num_channels  # now [N,E]
    dparameters += segment.to(tl.int64) * (d_state + 2) * num_channels  # now [N+2,E]
    num_blocks = num_channels // BLOCK_CHANNELS
    lane = tl.arange(0, LANES)
    dBC += (sequence * num_blocks + tl.program_id(0) % num_blocks) * 2 * d_state * length  # now [2N,L]
    # One pointer for each lane: after `sum_over_lanes`, lanes 0-7 hold the tile's steps of dB, and 8-15 those of dC.
    dBC += lane // CHECKPOINT_INTERVAL * d_state * length + lane % CHECKPOINT_INTERVAL
    zero = tl.zeros([LANES, CHANNELS_PER_LANE], tl.float32)
    grad_D = zero
    grad_bias = zero
    for steps_done in range(0, stop - start, CHECKPOINT_INTERVAL):
        # 1. Load the tile's inputs.
        time = stop - CHECKPOINT_INTERVAL - steps_done
        row = sequence * length + time  # of a tensor [S*L,E]
        dt_tile = load_rows(dt + row * num_channels + channels, num_channels, CHECKPOINT_INTERVAL)
        dt_u = multiply_rows(dt_tile, load_rows(u + row * num_channels + channels, num_channels, CHECKPOINT_INTERVAL))
        dy_tile = load_rows(dy + row * num_channels + channels, num_channels, CHECKPOINT_INTERVAL)
        checkpoint = checkpoints + row // CHECKPOINT_INTERVAL * d_state * num_channels  # [N,E]
        BC_at_time = BC + sequence * 2 * d_state * length + time  # [2N,L], from this tile's first step on
        grad_dt_u = (zero,) * CHECKPOINT_INTERVAL
        grad_dt = (zero,) * CHECKPOINT_INTERVAL

        # 2. Take the states one by one. Each iteration prefetches the next one's inputs, to hide the memory's latency.
        next_A = tl.load(A + channels)
        next_state = tl.load(checkpoint + channels)
        next_adjoint = tl.load(adjoints + channels)
        next_B = load_b_or_c(BC_at_time, CHECKPOINT_INTERVAL)
        next_C = load_b_or_c(BC_at_time + d_state * length, CHECKPOINT_INTERVAL)
        for n in range(d_state):
            A_n = next_A
            state = next_state.to(tl.float32)
            adjoint = next_adjoint
            B, C = next_B, next_C
            next_n = tl.minimum(n + 1, d_state - 1)
            next_A = tl.load(A + next_n * num_channels + channels)
            next_state = tl.load(checkpoint + next_n * num_channels + channels)
            next_adjoint = tl.load(adjoints + next_n * num_channels + channels)
            next_B = load_b_or_c(BC_at_time + next_n * length, CHECKPOINT_INTERVAL)
            next_C = load_b_or_c(BC_at_time + (d_state + next_n) * length, CHECKPOINT_INTERVAL)
            grad_A_of_later_tiles = tl.load(
                dparameters + n * num_channels + channels, mask=as_mask_operand(steps_done) > 0, other=0.0
            )

            # Forwards: recompute the states from the checkpoint.
            decays, previous_states, grad_C = (), (), ()
            for s in tl.static_range(CHECKPOINT_INTERVAL):
                decays = decays + (tl.exp2(dt_tile[s] * (A_n * LOG2_E)),)
                previous_states = previous_states + (state,)
                state = decays[s] * state + dt_u[s] * broadcast_lane(B, s)
                grad_C = grad_C + (tl.sum(state * dy_tile[s], 1),)

            # Backwards: run the adjoint. Each step is put in front of the tuples, which so end up in the order of time.
            grad_A = zero
            grad_B, new_grad_dt_u, new_grad_dt = (), (), ()
            for s in tl.static_range(CHECKPOINT_INTERVAL - 1, -1, -1):
                grad_state = adjoint + dy_tile[s] * broadcast_lane(C, s)
                adjoint = decays[s] * grad_state
                grad_exponent = adjoint * previous_states[s]
                grad_A += grad_exponent * dt_tile[s]
                grad_B = (tl.sum(grad_state * dt_u[s], 1),) + grad_B
                new_grad_dt_u = (grad_dt_u[s] + grad_state * broadcast_lane(B, s),) + new_grad_dt_u
                new_grad_dt = (grad_dt[s] + grad_exponent * A_n,) + new_grad_dt
            grad_dt_u, grad_dt = new_grad_dt_u, new_grad_dt
            tl.store(adjoints + n * num_channels + channels, adjoint)
            tl.store(dparameters + n * num_channels + channels, grad_A_of_later_tiles + grad_A)
            tl.store(dBC + (n * length + time), sum_over_lanes(grad_B + grad_C), mask=lane < 2 * CHECKPOINT_INTERVAL)

        tl.debug_barrier()  # the next tile loads what this one has stored
        # 3. The sums over the states are complete. Write du and ddelta, and add to the gradients of D and delta's bias.
        # u is loaded again, to spare registers.
        u_tile = load_rows(u + row * num_channels + channels, num_channels, CHECKPOINT_INTERVAL)
        D_row = tl.load(D + group * num_channels + channels)
        for s in tl.static_range(CHECKPOINT_INTERVAL):
            grad_delta = (grad_dt_u[s] * u_tile[s] + grad_dt[s]) * softplus_slope(dt_tile[s])
            tl.store(ddelta + (row + s) * num_channels + channels, grad_delta)
            tl.store(du + (row + s) * num_channels + channels, grad_dt_u[s] * dt_tile[s] + D_row * dy_tile[s])
            grad_D += dy_tile[s] * u_tile[s]
            grad_bias += grad_delta
    tl.store(dparameters + d_state * num_channels + channels, grad_D)
    tl.store(dparameters + (d_state + 1) * num_channels + channels, grad_bias)


@jit
def softplus_slope(y: tl.tensor) -> tl.tensor:
    """The derivative of softplus where its value is y: 1 - e^-y, by its series where that would cancel."""
    series = y * (1.0 + y * (-1 / 2 + y * (1 / 6 + y * (-1 / 24))))
    return tl.where(y < 0.1, series, 1.0 - tl.exp2(y * -LOG2_E))
