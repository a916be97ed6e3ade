# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""The kernels of the scan's backward pass. `prefix_scan.scan_over_chunks` runs after the first, as phase 2.

    dt_t = softplus(delta_t + bias)     h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t
    y_t = sum_n C_t h_t + D u_t         output = y_t silu(z_t)

A ``d`` before a tensor's name means its gradient; only ``dt`` is the step size. With sum_d a sum over channels:

    variable         formula                        gradient of
    g                C_t dy_t + e_{t+1}             h_t
    e                exp(dt_t A) g_t                h_{t-1}, through h_t: the *adjoint*
    grad_exponent    e_t h_{t-1}                    the product dt_t A
    grad_dt_u        sum_n g_t B_t                  the product dt_t u_t
    grad_dt          sum_n grad_exponent A          dt_t, through the exponent only
    dA               sum_t grad_exponent dt_t       A
    dB               sum_d g_t dt_t u_t             B_t
    dC               sum_d h_t dy_t                 C_t

Shapes: batch B, G groups of R channels, length L, N states, K chunks; R' is R padded. A program takes one *block* of
BLOCK channels of one *chunk* of the sequence, as *tiles* (see `tiles`). A chunk consists of *segments*, one for each
thread. An optional tensor that is absent is None.
"""

import triton.language as tl

from medvid_scan.scan_triton.prefix_scan import clamp_overflow, scan_over_segments
from medvid_scan.scan_triton.tiles import (
    CHUNK_LENGTH,
    SEGMENTS,
    STEPS,
    compute_sigmoid,
    flatten_chunk_index,
    jit,
    jit_with,
    load_b_or_c,
    load_gated_gradient,
    load_positions,
    load_scaled_a,
    load_step_sizes,
    load_tile,
    make_valid_masks,
    make_zero_tile,
    multiply_tiles,
    split_program_id,
    store_tile,
    sum_over_steps,
)

LN_2 = tl.constexpr(0.6931471805599453)


@jit
def compute_local_adjoints(
    grad: tl.tensor,  # [B,G,R,L]: the gradient of the gated output
    grad_strides: tl.tuple,
    delta: tl.tensor,  # [B,G,R,L]
    delta_strides: tl.tuple,
    z: tl.tensor,  # [B,G,R,L], optional
    z_strides: tl.tuple,
    A: tl.tensor,  # [G,R,N]
    C: tl.tensor,  # [B,G,N,L]
    C_strides: tl.tuple,
    bias: tl.tensor,  # [G,R], optional
    order: tl.tensor,  # [G,L], optional
    dt_sums: tl.tensor,  # out [B,G,K,R']: the sum of each chunk's step sizes
    local_adjoints: tl.tensor,  # out [B,G,K,N,R']: e of each chunk's first step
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
    """Phase 1: run the adjoint backwards through each chunk, as if no gradient came from later chunks."""
    batch, group, chunk, block = split_program_id(tl.program_id(0), num_groups, num_chunks, num_blocks)
    channels = block * BLOCK + tl.arange(0, BLOCK)
    channel_mask = channels < num_channels
    positions = load_positions(order, group, chunk, num_chunks, length)
    masks = make_valid_masks(chunk, num_chunks, length, channel_mask)
    dt, _ = load_step_sizes(
        delta, delta_strides, bias, batch, group, num_channels, channels, positions, masks, SOFTPLUS
    )
    dy = load_gated_gradient(grad, grad_strides, z, z_strides, batch, group, channels, positions, masks)
    dt_sum = sum_over_steps(dt)
    chunk_index = flatten_chunk_index(batch, group, chunk, num_groups, num_chunks)
    tl.store(dt_sums + chunk_index * padded_channels + channels, tl.sum(dt_sum, 1), mask=channels < padded_channels)
    is_first_segment = tl.arange(0, SEGMENTS)[None, :] == 0
    for n in range(d_state):
        # Scan each segment backwards from zero, in its thread.
        A_log2 = load_scaled_a(A, group, channels, n, num_channels, d_state, channel_mask)
        C_n = load_b_or_c(C, C_strides, batch, group, n, positions, opaque_zero=0)
        e = tl.zeros([BLOCK, SEGMENTS], tl.float32)
        for s in tl.static_range(STEPS - 1, -1, -1):
            e = tl.exp2(dt[s] * A_log2) * tl.fma(C_n[s], dy[s], e)
        # Chain the segments backwards. The first one begins the chunk.
        decay = tl.exp2(dt_sum * A_log2)
        e_entering = scan_over_segments(decay, e, tl.zeros([BLOCK], tl.float32), BLOCK, BACKWARDS=True)
        pointers = local_adjoints + (chunk_index * d_state + n) * padded_channels + channels
        chunk_adjoint = tl.fma(clamp_overflow(decay), e_entering, e)
        # All segments point to the same address, and only one of them stores.
        tl.store(pointers[:, None] + tl.zeros([1, SEGMENTS], tl.int32), chunk_adjoint, mask=is_first_segment)


@jit_with(
    do_not_specialize=[
        "num_groups",
        "length",
        "num_chunks",
        "num_blocks",
        "blocks_per_program",
        "num_shards",
        "opaque_zero",
    ]
)
def compute_gradients(
    grad: tl.tensor,  # [B,G,R,L]: the gradient of the gated output
    grad_strides: tl.tuple,
    u: tl.tensor,  # [B,G,R,L]
    u_strides: tl.tuple,
    delta: tl.tensor,  # [B,G,R,L]
    delta_strides: tl.tuple,
    z: tl.tensor,  # [B,G,R,L], optional
    z_strides: tl.tuple,
    du: tl.tensor,  # out [B,G,R,L]
    du_strides: tl.tuple,
    ddelta: tl.tensor,  # out [B,G,R,L]
    ddelta_strides: tl.tuple,
    dz: tl.tensor,  # out [B,G,R,L], if there is a z
    dz_strides: tl.tuple,
    A: tl.tensor,  # [G,R,N]
    B: tl.tensor,  # [B,G,N,L]
    B_strides: tl.tuple,
    C: tl.tensor,  # [B,G,N,L]
    C_strides: tl.tuple,
    D: tl.tensor,  # [G,R], optional
    bias: tl.tensor,  # [G,R], optional
    order: tl.tensor,  # [G,L], optional
    entering_states: tl.tensor,  # [B,G,K,N,R']
    entering_adjoints: tl.tensor,  # [B,G,K,N,R']
    dA: tl.tensor,  # out [B,G,K,N,R']: summed over each chunk, like dD and dbias
    dB: tl.tensor,  # out [B,G,K,shards,N,STEPS,SEGMENTS]: summed over each shard
    dC: tl.tensor,  # out, as dB
    dD: tl.tensor,  # out [B,G,K,R']
    dbias: tl.tensor,  # out [B,G,K,R']
    num_groups: tl.tensor,
    num_channels: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    num_chunks: tl.tensor,
    num_blocks: tl.tensor,
    blocks_per_program: tl.tensor,
    num_shards: tl.tensor,
    padded_channels: tl.tensor,
    opaque_zero: tl.tensor,
    SOFTPLUS: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Phase 3: compute all gradients of a chunk, from the state that enters it and the adjoint at its end.

    A program takes one *shard*, which is `blocks_per_program` blocks of channels, and sums dB and dC over them.

    `opaque_zero` is 0, but the compiler does not know that. Adding it to an index forces the addresses that depend on
    the index to be computed anew. Otherwise those of nine tiles are held through both loops, and registers spill.
    """
    batch, group, chunk, shard = split_program_id(tl.program_id(0), num_groups, num_chunks, num_shards)
    segment_index = tl.arange(0, SEGMENTS)[None, :]
    first_block = shard * blocks_per_program
    for block in range(first_block, tl.minimum(first_block + blocks_per_program, num_blocks)):
        # 1. Load what all states have in common.
        batch, group, chunk = batch + opaque_zero, group + opaque_zero, chunk + opaque_zero
        chunk_index = flatten_chunk_index(batch, group, chunk, num_groups, num_chunks)
        channels = block * BLOCK + tl.arange(0, BLOCK)
        channel_mask = channels < num_channels
        positions = load_positions(order, group, chunk, num_chunks, length)
        masks = make_valid_masks(chunk, num_chunks, length, channel_mask)
        dt, _ = load_step_sizes(
            delta, delta_strides, bias, batch, group, num_channels, channels, positions, masks, SOFTPLUS
        )
        dy = load_gated_gradient(grad, grad_strides, z, z_strides, batch, group, channels, positions, masks)
        u_tile = load_tile(u, u_strides, batch, group, channels, positions, masks)
        dt_u = multiply_tiles(dt, u_tile)
        dt_sum = sum_over_steps(dt)

        # 2. Take the states one by one, and accumulate these three sums over them.
        grad_dt_u = make_zero_tile(BLOCK)
        grad_dt = make_zero_tile(BLOCK)  # divided by ln 2, because it is computed with A_log2
        out = make_zero_tile(BLOCK)  # sum_n C_t h_t, which only the gate's gradient needs
        for n in range(d_state):
            A_log2 = load_scaled_a(A, group, channels, n, num_channels, d_state, channel_mask)
            state_offsets = (chunk_index * d_state + n) * padded_channels + channels
            # `opaque_zero & n` is 0 too, and seems to change in every iteration.
            B_n = load_b_or_c(B, B_strides, batch, group, n, positions, opaque_zero & n)
            C_n = load_b_or_c(C, C_strides, batch, group, n, positions, opaque_zero & n)
            bc_offsets = (((chunk_index * num_shards + shard) * d_state + n) * STEPS) * SEGMENTS + segment_index
            # True in all segments or in none: whether earlier blocks of this shard have written dB and dC.
            has_earlier_sums = segment_index < (block - first_block) * SEGMENTS

            # Forwards: find the state that enters each segment, recompute every h_t from it, and add to dC.
            decay, h_local = scan_segments_from_zero(dt, dt_u, A_log2, B_n, BLOCK)
            segment_decay = tl.exp2(dt_sum * A_log2)
            h_of_chunk = tl.load(entering_states + state_offsets, mask=channel_mask, other=0.0)
            h = scan_over_segments(segment_decay, h_local, h_of_chunk, BLOCK, BACKWARDS=False)
            h_previous, new_out = (), ()
            for s in tl.static_range(STEPS):
                h_previous = h_previous + (h,)
                h = tl.fma(decay[s], h, dt_u[s] * B_n[s])
                add_sum_over_channels(dC + bc_offsets + s * SEGMENTS, h, dy[s], has_earlier_sums)
                if z is not None:
                    new_out = new_out + (tl.fma(C_n[s], h, out[s]),)
            if z is not None:
                out = new_out

            # Backwards: find the adjoint at the end of each segment, and run it through the segment.
            e_local = backpropagate_segments_from_zero(decay, C_n, dy, BLOCK)
            e_of_chunk = tl.load(entering_adjoints + state_offsets, mask=channel_mask, other=0.0)
            e = scan_over_segments(segment_decay, e_local, e_of_chunk, BLOCK, BACKWARDS=True)
            grad_A = tl.zeros([BLOCK, SEGMENTS], tl.float32)
            new_grad_dt_u, new_grad_dt = (), ()
            for s in tl.static_range(STEPS - 1, -1, -1):
                g = tl.fma(C_n[s], dy[s], e)
                add_sum_over_channels(dB + bc_offsets + s * SEGMENTS, g, dt_u[s], has_earlier_sums)
                e = decay[s] * g
                grad_exponent = e * h_previous[s]
                grad_A = tl.fma(grad_exponent, dt[s], grad_A)
                new_grad_dt_u = (tl.fma(g, B_n[s], grad_dt_u[s]),) + new_grad_dt_u
                new_grad_dt = (tl.fma(grad_exponent, A_log2, grad_dt[s]),) + new_grad_dt
            grad_dt_u, grad_dt = new_grad_dt_u, new_grad_dt
            tl.store(dA + state_offsets, tl.sum(grad_A, 1), mask=channels < padded_channels)

        # 3. Write the gradients that have no state axis. The inputs are loaded again, which spares registers.
        batch, group, chunk = batch + opaque_zero, group + opaque_zero, chunk + opaque_zero
        chunk_index = flatten_chunk_index(batch, group, chunk, num_groups, num_chunks)
        channels = (block + opaque_zero) * BLOCK + tl.arange(0, BLOCK)
        channel_mask = channels < num_channels
        positions = load_positions(order, group, chunk, num_chunks, length)
        masks = make_valid_masks(chunk, num_chunks, length, channel_mask)
        _, slope = load_step_sizes(
            delta, delta_strides, bias, batch, group, num_channels, channels, positions, masks, SOFTPLUS
        )
        u_tile = load_tile(u, u_strides, batch, group, channels, positions, masks)
        D_values = tl.zeros([BLOCK], tl.float32)
        if D is not None:
            D_values = tl.load(D + group * num_channels + channels, mask=channel_mask, other=0.0)
        du_tile, ddelta_tile, grad_D = compute_input_gradients(
            grad_dt_u, grad_dt, dy, u_tile, dt, slope, D_values, masks, BLOCK
        )
        store_tile(du, du_strides, batch, group, channels, positions, masks, du_tile)
        store_tile(ddelta, ddelta_strides, batch, group, channels, positions, masks, ddelta_tile)
        tl.store(dD + chunk_index * padded_channels + channels, tl.sum(grad_D, 1), mask=channels < padded_channels)
        tl.store(
            dbias + chunk_index * padded_channels + channels,
            tl.sum(sum_over_steps(ddelta_tile), 1),
            mask=channels < padded_channels,
        )
        if z is not None:
            grads = load_tile(grad, grad_strides, batch, group, channels, positions, masks)
            gates = load_tile(z, z_strides, batch, group, channels, positions, masks)
            dz_tile = compute_gate_gradient(grads, gates, out, D_values, u_tile)
            store_tile(dz, dz_strides, batch, group, channels, positions, masks, dz_tile)
        tl.debug_barrier()  # the next block adds to values that other threads of this program have just stored


@jit
def scan_segments_from_zero(
    dt: tl.tuple, dt_u: tl.tuple, A_log2: tl.tensor, B_n: tl.tuple, BLOCK: tl.constexpr
) -> tl.tuple:
    """Return the tile of decays exp(dt A), and each segment's last state [BLOCK, SEGMENTS] if it starts from zero."""
    decay = ()
    h = tl.zeros([BLOCK, SEGMENTS], tl.float32)
    for s in tl.static_range(STEPS):
        decay = decay + (tl.exp2(dt[s] * A_log2),)
        h = tl.fma(decay[s], h, dt_u[s] * B_n[s])
    return decay, h


@jit
def backpropagate_segments_from_zero(decay: tl.tuple, C_n: tl.tuple, dy: tl.tuple, BLOCK: tl.constexpr) -> tl.tensor:
    """Return e of each segment's first step [BLOCK, SEGMENTS], if no gradient comes from later segments."""
    e = tl.zeros([BLOCK, SEGMENTS], tl.float32)
    for s in tl.static_range(STEPS - 1, -1, -1):
        e = decay[s] * tl.fma(C_n[s], dy[s], e)
    return e


@jit
def add_sum_over_channels(sums: tl.tensor, left: tl.tensor, right: tl.tensor, has_earlier_sums: tl.tensor) -> None:
    """Add sum_d left * right to the memory at `sums` [1, SEGMENTS], which is uninitialised without earlier sums."""
    earlier_sums = tl.load(sums, mask=has_earlier_sums, other=0.0)
    tl.store(sums, earlier_sums + tl.sum(left * right, 0, keep_dims=True))


@jit
def compute_input_gradients(
    grad_dt_u: tl.tuple,
    grad_dt: tl.tuple,
    dy: tl.tuple,
    u_tile: tl.tuple,
    dt: tl.tuple,
    slope: tl.tuple,
    D_values: tl.tensor,
    masks: tl.tuple,
    BLOCK: tl.constexpr,
) -> tl.tuple:
    """Return the tiles du and ddelta, and dD of each segment. `slope` is the derivative of dt with respect to delta."""
    du_tile, ddelta_tile = (), ()
    grad_D = tl.zeros([BLOCK, SEGMENTS], tl.float32)
    for s in tl.static_range(STEPS):
        du_tile = du_tile + (tl.fma(grad_dt_u[s], dt[s], D_values[:, None] * dy[s]),)
        grad_delta = tl.fma(grad_dt_u[s], u_tile[s], grad_dt[s] * LN_2) * slope[s]
        ddelta_tile = ddelta_tile + (tl.where(masks[s], grad_delta, 0.0),)
        grad_D = tl.fma(dy[s], u_tile[s], grad_D)
    return du_tile, ddelta_tile, grad_D


@jit
def compute_gate_gradient(
    grad: tl.tuple, z: tl.tuple, out: tl.tuple, D_values: tl.tensor, u_tile: tl.tuple
) -> tl.tuple:
    """Return the tile dz = grad y silu'(z), where y = out + D u."""
    dz_tile = ()
    for s in tl.static_range(STEPS):
        sigmoid = compute_sigmoid(z[s])
        silu_slope = sigmoid * tl.fma(z[s], 1.0 - sigmoid, 1.0)
        y = tl.fma(D_values[:, None], u_tile[s], out[s])
        dz_tile = dz_tile + (grad[s] * y * silu_slope,)
    return dz_tile


@jit
def reduce_bc_gradient(
    partial_sums: tl.tensor,  # [B,G,K,shards,N,STEPS,SEGMENTS]
    grad: tl.tensor,  # out [B,G,N,L]
    grad_strides: tl.tuple,
    order: tl.tensor,  # [G,L], optional
    num_groups: tl.tensor,
    d_state: tl.tensor,
    length: tl.tensor,
    num_chunks: tl.tensor,
    num_shards: tl.tensor,
) -> None:
    """Phase 4: sum dB or dC over the shards. A program takes one state of one chunk."""
    batch, group, chunk, n = split_program_id(tl.program_id(0), num_groups, num_chunks, d_state)
    chunk_index = flatten_chunk_index(batch, group, chunk, num_groups, num_chunks)
    offsets = tl.arange(0, CHUNK_LENGTH)
    total = tl.zeros([CHUNK_LENGTH], tl.float32)
    for shard in range(num_shards):
        total += tl.load(partial_sums + ((chunk_index * num_shards + shard) * d_state + n) * CHUNK_LENGTH + offsets)
    # Convert the offsets in [STEPS,SEGMENTS] to times, as `tiles.compute_times` does, and these to positions.
    chunk_start = (chunk - num_chunks) * CHUNK_LENGTH + length
    times = chunk_start + offsets % SEGMENTS * STEPS + offsets // SEGMENTS
    mask = times >= 0
    positions = times if order is None else tl.load(order + group.to(tl.int64) * length + times, mask=mask, other=0)
    grad += (
        batch.to(tl.int64) * grad_strides[0]
        + group.to(tl.int64) * grad_strides[1]
        + tl.cast(n, tl.int64) * grad_strides[2]
    )
    tl.store(grad + positions.to(tl.int64) * grad_strides[3], total.to(grad.dtype.element_ty), mask=mask)
