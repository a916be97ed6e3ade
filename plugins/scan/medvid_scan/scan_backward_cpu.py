"""The Numba kernels of the selective scan's backward pass. `scan_cpu` calls them, and explains shapes and addresses.

The forward pass saved only the state that enters each chunk. So, for each chunk from the last to the first:

1. `_recompute_states` repeats the forward pass of the chunk, and keeps every state h_t.
2. `_backpropagate_chunk` walks the chunk backwards, with these formulas, where x_t = dt_t u_t:

       g_t = C_t dy_t + e_{t+1}            the gradient of h_t
       e_t = exp(dt_t A) g_t               the adjoint: what flows on to h_{t-1}
       dx_t = sum_n g_t B_t
       ddt_t = sum_n e_t h_{t-1} A + dx_t u_t
       dB_t = sum_d g_t x_t                dC_t = sum_d h_t dy_t             dA = sum_t e_t h_{t-1} dt_t

The prefix d means a gradient, except in ``dt``, the step size: delta after bias and softplus.

Arguments of type ``int`` that are named after a tensor or a tile are its address; 0 means absent. A tile is a block of
scratch memory that holds vectors of 16 channels. Each thread has these tiles, in this order:

    A_tile                 [N,16]           A log2(e)
    dA, dA_chunk           [N,16]           dA of all chunks so far, and of the current one
    adjoint                [N,16]           e
    decays                 [CHUNK,N,16]     exp(dt_t A)
    h_history              [CHUNK+1,N,16]   the state that enters the chunk, then every h_t
    u_tile, delta_tile     [CHUNK,16]
    dt_tile, dy_tile       [CHUNK,16]
    gate_tile              [CHUNK,16]       z, later dz
    out_tile               [CHUNK,16]       y before the gate, later du
    ddt_tile               [CHUNK,16]       ddt, later ddelta
    bias_tile, D_tile      [16]
    products               [2,padded N,16]  the terms of dB_t and dC_t; N is padded to a multiple of 16
    positions              [CHUNK]          the position of each step in the sequence
"""

import numpy as np

from medvid_scan.activations_cpu import LN_2, compute_step_sizes, exp2, sigmoid
from medvid_scan.lanes import (
    FLOAT_BYTES,
    TILE_BYTES,
    TILE_SIZE,
    VECTOR_BYTES,
    fma,
    kernel,
    load,
    load_float,
    load_int,
    splat,
    store,
    store_float,
    sum_each_vector,
)
from medvid_scan.scan_op import CHUNK, LANES
from medvid_scan.tiles import (
    StridedTensor,
    fill_positions,
    gather,
    load_transposed,
    scatter,
)

ZERO = np.float32(0)
ONE = np.float32(1)
LN_2_SINGLE = np.float32(LN_2)


def count_backward_scratch(d_state: int, padded_states: int) -> int:
    """Return the number of elements in all tiles of one thread."""
    state_tiles = d_state * LANES * (5 + 2 * CHUNK)  # from A_tile to h_history
    sequence_tiles = 7 * TILE_SIZE  # from u_tile to ddt_tile
    small_tiles = 2 * LANES + CHUNK + 2 * padded_states * LANES
    return state_tiles + sequence_tiles + small_tiles


@kernel
def run_backward_tasks(
    first_task: int,
    end_task: int,
    tasks_per_group: int,
    sizes: tuple[int, int, int, int, int],
    u: StridedTensor,
    delta: StridedTensor,
    A: int,
    B: StridedTensor,
    C: StridedTensor,
    D: int,
    z: StridedTensor,
    delta_bias: int,
    initial_state: int,
    order: int,
    softplus_on: int,
    grad_y: StridedTensor,
    grad_last: int,
    saved_states: int,
    du: StridedTensor,
    ddelta: StridedTensor,
    dz: StridedTensor,
    bc_grads: int,
    parameter_grads: int,
    initial_state_grad: int,
    scratch: int,
) -> None:
    """Compute the gradients for a range of tasks. A task covers some of the channel vectors of one group.

    Besides du, ddelta and dz [B,G,R,L] and `initial_state_grad` [B,G,R,N], it writes two sets of partial sums:

    - `bc_grads` [2,B,G,tasks_per_group,L,padded N]: dB and dC of each task;
    - `parameter_grads` [B,G,R,N+2]: dA, dD and the gradient of the bias, for each batch entry.
    """
    batch_size, groups, channels, length, d_state = sizes
    num_vectors = -(-channels // LANES)
    num_chunks = -(-length // CHUNK)
    # Divide the scratch memory into the tiles that the module's docstring lists.
    state_bytes = d_state * VECTOR_BYTES
    A_tile, dA, dA_chunk, adjoint = scratch, scratch + state_bytes, scratch + 2 * state_bytes, scratch + 3 * state_bytes
    decays, h_history = scratch + 4 * state_bytes, scratch + (4 + CHUNK) * state_bytes
    u_tile = h_history + (CHUNK + 1) * state_bytes
    delta_tile, dt_tile, dy_tile = u_tile + TILE_BYTES, u_tile + 2 * TILE_BYTES, u_tile + 3 * TILE_BYTES
    gate_tile, out_tile, ddt_tile = u_tile + 4 * TILE_BYTES, u_tile + 5 * TILE_BYTES, u_tile + 6 * TILE_BYTES
    padded_states = -(-d_state // LANES) * LANES
    bias_tile, D_tile = u_tile + 7 * TILE_BYTES, u_tile + 7 * TILE_BYTES + VECTOR_BYTES
    products = D_tile + VECTOR_BYTES
    positions = products + 2 * padded_states * VECTOR_BYTES
    for task in range(first_task, end_task):
        batch, group, task_in_group = (
            task // (groups * tasks_per_group),
            task // tasks_per_group % groups,
            task % tasks_per_group,
        )
        B_start = B.address + FLOAT_BYTES * (batch * B.batch + group * B.group)
        C_start = C.address + FLOAT_BYTES * (batch * C.batch + group * C.group)
        dB = bc_grads + FLOAT_BYTES * task * length * padded_states
        dC = dB + FLOAT_BYTES * batch_size * groups * tasks_per_group * length * padded_states
        first_vector = num_vectors * task_in_group // tasks_per_group
        for vector in range(first_vector, num_vectors * (task_in_group + 1) // tasks_per_group):
            channel = vector * LANES
            num_valid = min(LANES, channels - channel)
            row = group * channels + channel
            batch_row = batch * groups * channels + row
            # Load the parameters of these 16 channels. The adjoint starts as the last state's gradient, dA as zero.
            load_transposed(A, row, num_valid, d_state, A_tile)
            load_transposed(D, row, num_valid, 1, D_tile)
            load_transposed(delta_bias, row, num_valid, 1, bias_tile)
            load_transposed(grad_last, batch_row, num_valid, d_state, adjoint)
            load_transposed(0, 0, 0, d_state, dA)  # address 0 fills the tile with zeros
            dbias, dD = splat(ZERO), splat(ZERO)
            for chunk in range(num_chunks - 1, -1, -1):
                # Sum over time chunk by chunk, which loses less precision than one running sum.
                load_transposed(0, 0, 0, d_state, dA_chunk)
                dbias_chunk, dD_chunk = splat(ZERO), splat(ZERO)
                steps = min(CHUNK, length - chunk * CHUNK)
                # Recompute the chunk's states from its checkpoint.
                chunk_index = (batch * groups + group) * num_chunks + chunk
                checkpoint = saved_states + (chunk_index * d_state * num_vectors + vector) * VECTOR_BYTES
                for n in range(d_state):
                    store(h_history, n * LANES, load(checkpoint, n * num_vectors * LANES))
                fill_positions(order, group, length, chunk * CHUNK, steps, positions)
                gather(u, batch, group, channel, num_valid, order, positions, steps, u_tile)
                gather(delta, batch, group, channel, num_valid, order, positions, steps, delta_tile)
                gather(grad_y, batch, group, channel, num_valid, order, positions, steps, dy_tile)
                compute_step_sizes(delta_tile, bias_tile, softplus_on, steps, dt_tile)
                _recompute_states(
                    steps, d_state, A_tile, B_start, B.time, C_start, C.time, positions, dt_tile, u_tile, D_tile,
                    decays, h_history, out_tile,
                )  # fmt: skip
                # Backpropagate through the gate: `dy_tile` becomes the gradient before it, `gate_tile` becomes dz.
                if z.address:
                    gather(z, batch, group, channel, num_valid, order, positions, steps, gate_tile)
                    for s in range(steps):
                        z_t, grad = load(gate_tile, s * LANES), load(dy_tile, s * LANES)
                        sigmoid_z = sigmoid(z_t)
                        silu = z_t * sigmoid_z
                        store(dy_tile, s * LANES, grad * silu)
                        # silu' = sigmoid + silu (1 - sigmoid)
                        store(
                            gate_tile,
                            s * LANES,
                            grad * load(out_tile, s * LANES) * fma(silu, splat(ONE) - sigmoid_z, sigmoid_z),
                        )
                    scatter(dz, batch, group, channel, num_valid, order, positions, steps, gate_tile)
                # Backpropagate through the skip connection and the recurrence. `out_tile` becomes du.
                for s in range(steps):
                    dD_chunk = fma(load(dy_tile, s * LANES), load(u_tile, s * LANES), dD_chunk)
                _backpropagate_chunk(
                    steps, d_state, A_tile, B_start, B.time, C_start, C.time, positions, dt_tile, u_tile, D_tile,
                    decays, h_history, dy_tile, adjoint, dA_chunk, dB, dC, vector - first_vector, products, out_tile,
                    ddt_tile,
                )  # fmt: skip
                # Backpropagate through softplus and the bias: `ddt_tile` becomes ddelta.
                for s in range(steps):
                    grad = load(ddt_tile, s * LANES)
                    if softplus_on:
                        grad = grad * sigmoid(load(delta_tile, s * LANES) + load(bias_tile, 0))
                        store(ddt_tile, s * LANES, grad)
                    dbias_chunk = dbias_chunk + grad
                # Add the chunk's sums to the totals, and write du and ddelta back to their positions.
                for n in range(d_state):
                    store(dA, n * LANES, load(dA, n * LANES) + load(dA_chunk, n * LANES))
                dbias, dD = dbias + dbias_chunk, dD + dD_chunk
                scatter(du, batch, group, channel, num_valid, order, positions, steps, out_tile)
                scatter(ddelta, batch, group, channel, num_valid, order, positions, steps, ddt_tile)
            # Store the gradients of the parameters and the initial state, lane by lane.
            # `D_tile` and `bias_tile` now serve as scratch for their own gradients.
            store(D_tile, 0, dD)
            store(bias_tile, 0, dbias)
            for j in range(num_valid):
                for n in range(d_state):
                    store_float(parameter_grads, (batch_row + j) * (d_state + 2) + n, load_float(dA, n * LANES + j))
                    store_float(initial_state_grad, (batch_row + j) * d_state + n, load_float(adjoint, n * LANES + j))
                store_float(parameter_grads, (batch_row + j) * (d_state + 2) + d_state, load_float(D_tile, j))
                store_float(parameter_grads, (batch_row + j) * (d_state + 2) + d_state + 1, load_float(bias_tile, j))


@kernel
def _recompute_states(
    steps: int,
    d_state: int,
    A_tile: int,
    B: int,
    B_time: int,
    C: int,
    C_time: int,
    positions: int,
    dt_tile: int,
    u_tile: int,
    D_tile: int,
    decays: int,
    h_history: int,
    out_tile: int,
) -> None:
    """Scan a chunk from the state `h_history[0]`. Fill `decays`, the rest of `h_history`, and `out_tile`."""
    state_bytes = d_state * VECTOR_BYTES
    for s in range(steps):
        position = load_int(positions, s)
        dt, u_t = load(dt_tile, s * LANES), load(u_tile, s * LANES)
        dt_u = dt * u_t
        result = load(D_tile, 0) * u_t
        for n in range(d_state):
            decay = exp2(dt * load(A_tile, n * LANES))
            store(decays + s * state_bytes, n * LANES, decay)
            state = fma(
                decay, load(h_history + s * state_bytes, n * LANES), dt_u * splat(load_float(B, position * B_time + n))
            )
            store(h_history + (s + 1) * state_bytes, n * LANES, state)
            result = fma(state, splat(load_float(C, position * C_time + n)), result)
        store(out_tile, s * LANES, result)


@kernel
def _backpropagate_chunk(
    steps: int,
    d_state: int,
    A_tile: int,
    B: int,
    B_time: int,
    C: int,
    C_time: int,
    positions: int,
    dt_tile: int,
    u_tile: int,
    D_tile: int,
    decays: int,
    h_history: int,
    dy_tile: int,
    adjoint: int,
    dA: int,
    dB: int,
    dC: int,
    accumulate: int,
    products: int,
    du: int,
    ddt_tile: int,
) -> None:
    """Compute the gradients of one chunk, by the formulas in the module's docstring.

    `adjoint` [N,16] is e of the step after the chunk on entry, and of its first step on return.

    dB and dC are [L,padded N]. If `accumulate` is not 0, the results are added to those of the task's earlier vectors.
    """
    state_bytes = d_state * VECTOR_BYTES
    padded_states = -(-d_state // LANES) * LANES
    for n in range(d_state, padded_states):
        store(products, n * LANES, splat(ZERO))
        store(products, (padded_states + n) * LANES, splat(ZERO))
    for s in range(steps - 1, -1, -1):
        # Update the adjoint of each state. `products` collects the terms of dB_t and dC_t, still one per channel.
        position = load_int(positions, s)
        dt, u_t, grad = load(dt_tile, s * LANES), load(u_tile, s * LANES), load(dy_tile, s * LANES)
        dt_u = dt * u_t
        dx, ddt = splat(ZERO), splat(ZERO)
        for n in range(d_state):
            g = fma(grad, splat(load_float(C, position * C_time + n)), load(adjoint, n * LANES))
            store(products, n * LANES, g * dt_u)
            store(products, (padded_states + n) * LANES, grad * load(h_history + (s + 1) * state_bytes, n * LANES))
            dx = fma(g, splat(load_float(B, position * B_time + n)), dx)
            e = g * load(decays + s * state_bytes, n * LANES)
            store(adjoint, n * LANES, e)
            grad_exponent = e * load(h_history + s * state_bytes, n * LANES)
            store(dA, n * LANES, fma(grad_exponent, dt, load(dA, n * LANES)))
            ddt = fma(grad_exponent, load(A_tile, n * LANES), ddt)
        # Sum those terms over the 16 channels, for 16 states at a time.
        for n in range(0, padded_states, LANES):
            dB_n, dC_n = (
                sum_each_vector(products + n * VECTOR_BYTES),
                sum_each_vector(products + (padded_states + n) * VECTOR_BYTES),
            )
            if accumulate:
                dB_n, dC_n = (
                    dB_n + load(dB, position * padded_states + n),
                    dC_n + load(dC, position * padded_states + n),
                )
            store(dB, position * padded_states + n, dB_n)
            store(dC, position * padded_states + n, dC_n)
        store(du, s * LANES, fma(dx, dt, load(D_tile, 0) * grad))
        store(ddt_tile, s * LANES, fma(dx, u_t, ddt * splat(LN_2_SINGLE)))  # A_tile is A log2 e
