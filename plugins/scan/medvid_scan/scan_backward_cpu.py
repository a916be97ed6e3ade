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

Arguments of type ``int`` that are named after a tensor are its address; 0 means absent. A *vector* is 16 channels, one
in each SIMD lane, and a *tile* is a block of scratch memory that holds such vectors.
"""

from typing import NamedTuple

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


class Tiles(NamedTuple):
    """The addresses of one thread's tiles, in the order in which they lie in its scratch memory."""

    A_log2: int  # [N,16]: A log2(e)
    A_grad: int  # [N,16]: dA, summed over the chunks so far
    A_chunk_grad: int  # [N,16]: dA of the current chunk
    adjoint: int  # [N,16]: e
    decays: int  # [CHUNK,N,16]: exp(dt_t A)
    h_history: int  # [CHUNK+1,N,16]: the state that enters the chunk, then every h_t
    u: int  # [CHUNK,16], like the next six
    delta: int
    dt: int
    dy: int
    gate: int  # z, until `_backpropagate_gate` replaces it by dz
    y_then_du: int  # y before the gate, until `_backpropagate_chunk` replaces it by du
    ddt: int  # ddt, until `_backpropagate_softplus` replaces it by ddelta
    bias: int  # [16]
    D: int  # [16]
    products: int  # [2,padded N,16]: the terms of dB_t and dC_t; N is padded to a multiple of 16
    positions: int  # [CHUNK] int32: the position of each step in the sequence


def count_backward_scratch(d_state: int, padded_states: int) -> int:
    """Return the number of elements in all `Tiles` of one thread."""
    state_tiles = d_state * LANES * (5 + 2 * CHUNK)  # from A_log2 to h_history
    sequence_tiles = 7 * TILE_SIZE  # from u to ddt
    small_tiles = 2 * LANES + CHUNK + 2 * padded_states * LANES
    return state_tiles + sequence_tiles + small_tiles


@kernel
def _divide_scratch(scratch: int, d_state: int, padded_states: int) -> Tiles:
    """Return the addresses of the tiles in the memory that starts at `scratch`."""
    state_bytes = d_state * VECTOR_BYTES
    h_history = scratch + (4 + CHUNK) * state_bytes
    sequence_tiles = h_history + (CHUNK + 1) * state_bytes
    small_tiles = sequence_tiles + 7 * TILE_BYTES
    return Tiles(
        A_log2=scratch,
        A_grad=scratch + state_bytes,
        A_chunk_grad=scratch + 2 * state_bytes,
        adjoint=scratch + 3 * state_bytes,
        decays=scratch + 4 * state_bytes,
        h_history=h_history,
        u=sequence_tiles,
        delta=sequence_tiles + TILE_BYTES,
        dt=sequence_tiles + 2 * TILE_BYTES,
        dy=sequence_tiles + 3 * TILE_BYTES,
        gate=sequence_tiles + 4 * TILE_BYTES,
        y_then_du=sequence_tiles + 5 * TILE_BYTES,
        ddt=sequence_tiles + 6 * TILE_BYTES,
        bias=small_tiles,
        D=small_tiles + VECTOR_BYTES,
        products=small_tiles + 2 * VECTOR_BYTES,
        positions=small_tiles + (2 + 2 * padded_states) * VECTOR_BYTES,
    )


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
    padded_states = -(-d_state // LANES) * LANES
    tiles = _divide_scratch(scratch, d_state, padded_states)
    for task in range(first_task, end_task):
        batch = task // (groups * tasks_per_group)
        group = task // tasks_per_group % groups
        task_in_group = task % tasks_per_group
        B_start = B.address + FLOAT_BYTES * (batch * B.batch + group * B.group)
        C_start = C.address + FLOAT_BYTES * (batch * C.batch + group * C.group)
        dB = bc_grads + FLOAT_BYTES * task * length * padded_states
        dC = dB + FLOAT_BYTES * batch_size * groups * tasks_per_group * length * padded_states
        first_vector = num_vectors * task_in_group // tasks_per_group
        end_vector = num_vectors * (task_in_group + 1) // tasks_per_group
        for vector in range(first_vector, end_vector):
            channel = vector * LANES
            num_valid = min(LANES, channels - channel)
            row = group * channels + channel  # of a tensor [G*R,…]
            batch_row = batch * groups * channels + row  # of a tensor [B*G*R,…]
            # Load the parameters of these 16 channels. The adjoint starts as the last state's gradient, dA as zero.
            load_transposed(A, row, num_valid, d_state, tiles.A_log2)
            load_transposed(D, row, num_valid, 1, tiles.D)
            load_transposed(delta_bias, row, num_valid, 1, tiles.bias)
            load_transposed(grad_last, batch_row, num_valid, d_state, tiles.adjoint)
            _fill_with_zeros(tiles.A_grad, d_state)
            dbias = splat(ZERO)
            dD = splat(ZERO)
            for chunk in range(num_chunks - 1, -1, -1):
                steps = min(CHUNK, length - chunk * CHUNK)
                # Recompute the chunk's states from its checkpoint.
                chunk_index = (batch * groups + group) * num_chunks + chunk
                checkpoint = saved_states + (chunk_index * d_state * num_vectors + vector) * VECTOR_BYTES
                for n in range(d_state):
                    store(tiles.h_history, n * LANES, load(checkpoint, n * num_vectors * LANES))
                fill_positions(order, group, length, chunk * CHUNK, steps, tiles.positions)
                gather(u, batch, group, channel, num_valid, order, tiles.positions, steps, tiles.u)
                gather(delta, batch, group, channel, num_valid, order, tiles.positions, steps, tiles.delta)
                gather(grad_y, batch, group, channel, num_valid, order, tiles.positions, steps, tiles.dy)
                compute_step_sizes(tiles.delta, tiles.bias, softplus_on, steps, tiles.dt)
                _recompute_states(tiles, steps, d_state, B_start, B.time, C_start, C.time)

                # Backpropagate through the gate, the skip connection, the recurrence and softplus.
                if z.address:
                    gather(z, batch, group, channel, num_valid, order, tiles.positions, steps, tiles.gate)
                    _backpropagate_gate(tiles, steps)
                    scatter(dz, batch, group, channel, num_valid, order, tiles.positions, steps, tiles.gate)
                dD_of_chunk = splat(ZERO)
                for s in range(steps):
                    dD_of_chunk = fma(load(tiles.dy, s * LANES), load(tiles.u, s * LANES), dD_of_chunk)
                has_earlier_sums = vector > first_vector
                _backpropagate_chunk(tiles, steps, d_state, B_start, B.time, C_start, C.time, dB, dC, has_earlier_sums)
                if softplus_on:
                    _backpropagate_softplus(tiles, steps)
                dbias_of_chunk = splat(ZERO)
                for s in range(steps):
                    dbias_of_chunk = dbias_of_chunk + load(tiles.ddt, s * LANES)

                # Summing over time chunk by chunk loses less precision than one running sum.
                for n in range(d_state):
                    store(tiles.A_grad, n * LANES, load(tiles.A_grad, n * LANES) + load(tiles.A_chunk_grad, n * LANES))
                dbias = dbias + dbias_of_chunk
                dD = dD + dD_of_chunk
                scatter(du, batch, group, channel, num_valid, order, tiles.positions, steps, tiles.y_then_du)
                scatter(ddelta, batch, group, channel, num_valid, order, tiles.positions, steps, tiles.ddt)
            # Single lanes can only be read from memory, so dD and dbias pass through the tiles of D and the bias.
            store(tiles.D, 0, dD)
            store(tiles.bias, 0, dbias)
            _store_channel_gradients(tiles, batch_row, num_valid, d_state, parameter_grads, initial_state_grad)


@kernel
def _recompute_states(tiles: Tiles, steps: int, d_state: int, B: int, B_stride: int, C: int, C_stride: int) -> None:
    """Scan a chunk from the state `h_history[0]`. Fill the tiles `decays`, `y_then_du`, and the rest of `h_history`.

    B and C are [L,N], with these strides between positions.
    """
    state_bytes = d_state * VECTOR_BYTES
    for s in range(steps):
        position = load_int(tiles.positions, s)
        dt = load(tiles.dt, s * LANES)
        u_t = load(tiles.u, s * LANES)
        dt_u = dt * u_t
        y_t = load(tiles.D, 0) * u_t
        for n in range(d_state):
            decay = exp2(dt * load(tiles.A_log2, n * LANES))
            store(tiles.decays + s * state_bytes, n * LANES, decay)
            h_previous = load(tiles.h_history + s * state_bytes, n * LANES)
            h = fma(decay, h_previous, dt_u * splat(load_float(B, position * B_stride + n)))
            store(tiles.h_history + (s + 1) * state_bytes, n * LANES, h)
            y_t = fma(h, splat(load_float(C, position * C_stride + n)), y_t)
        store(tiles.y_then_du, s * LANES, y_t)


@kernel
def _backpropagate_gate(tiles: Tiles, steps: int) -> None:
    """For the output y silu(z): replace the output's gradient in the tile `dy` by that of y, and z in `gate` by dz."""
    for s in range(steps):
        z = load(tiles.gate, s * LANES)
        grad_output = load(tiles.dy, s * LANES)
        sigmoid_z = sigmoid(z)
        silu = z * sigmoid_z
        silu_slope = fma(silu, splat(ONE) - sigmoid_z, sigmoid_z)
        store(tiles.dy, s * LANES, grad_output * silu)
        store(tiles.gate, s * LANES, grad_output * load(tiles.y_then_du, s * LANES) * silu_slope)


@kernel
def _backpropagate_chunk(
    tiles: Tiles,
    steps: int,
    d_state: int,
    B: int,
    B_stride: int,
    C: int,
    C_stride: int,
    dB: int,
    dC: int,
    has_earlier_sums: bool,
) -> None:
    """Fill the tiles `y_then_du`, `ddt` and `A_chunk_grad`, and the chunk's rows of dB and dC [L,padded N].

    The tile `adjoint` is e of the step after the chunk on entry, and of its first step on return. With
    `has_earlier_sums`, dB and dC already hold the sums over the task's earlier vectors, and are added to.
    """
    state_bytes = d_state * VECTOR_BYTES
    padded_states = -(-d_state // LANES) * LANES
    dB_terms = tiles.products
    dC_terms = tiles.products + padded_states * VECTOR_BYTES
    _fill_with_zeros(tiles.A_chunk_grad, d_state)
    _fill_with_zeros(dB_terms + state_bytes, padded_states - d_state)
    _fill_with_zeros(dC_terms + state_bytes, padded_states - d_state)
    for s in range(steps - 1, -1, -1):
        # Update the adjoint of each state, and collect the terms of dB_t and dC_t, still one for each channel.
        position = load_int(tiles.positions, s)
        dt = load(tiles.dt, s * LANES)
        u_t = load(tiles.u, s * LANES)
        dy = load(tiles.dy, s * LANES)
        dt_u = dt * u_t
        dx = splat(ZERO)
        ddt = splat(ZERO)
        for n in range(d_state):
            g = fma(dy, splat(load_float(C, position * C_stride + n)), load(tiles.adjoint, n * LANES))
            store(dB_terms, n * LANES, g * dt_u)
            store(dC_terms, n * LANES, dy * load(tiles.h_history + (s + 1) * state_bytes, n * LANES))
            dx = fma(g, splat(load_float(B, position * B_stride + n)), dx)
            e = g * load(tiles.decays + s * state_bytes, n * LANES)
            store(tiles.adjoint, n * LANES, e)
            grad_exponent = e * load(tiles.h_history + s * state_bytes, n * LANES)
            store(tiles.A_chunk_grad, n * LANES, fma(grad_exponent, dt, load(tiles.A_chunk_grad, n * LANES)))
            ddt = fma(grad_exponent, load(tiles.A_log2, n * LANES), ddt)
        # Sum those terms over the 16 channels, for 16 states at a time.
        for n in range(0, padded_states, LANES):
            offset = position * padded_states + n
            dB_n = sum_each_vector(dB_terms + n * VECTOR_BYTES)
            dC_n = sum_each_vector(dC_terms + n * VECTOR_BYTES)
            if has_earlier_sums:
                dB_n = dB_n + load(dB, offset)
                dC_n = dC_n + load(dC, offset)
            store(dB, offset, dB_n)
            store(dC, offset, dC_n)
        store(tiles.y_then_du, s * LANES, fma(dx, dt, load(tiles.D, 0) * dy))
        store(tiles.ddt, s * LANES, fma(dx, u_t, ddt * splat(LN_2_SINGLE)))  # ln 2 undoes the factor in A_log2


@kernel
def _backpropagate_softplus(tiles: Tiles, steps: int) -> None:
    """Replace the tile `ddt` by ddelta = ddt sigmoid(delta + bias)."""
    for s in range(steps):
        slope = sigmoid(load(tiles.delta, s * LANES) + load(tiles.bias, 0))
        store(tiles.ddt, s * LANES, load(tiles.ddt, s * LANES) * slope)


@kernel
def _store_channel_gradients(
    tiles: Tiles, first_row: int, num_valid: int, d_state: int, parameter_grads: int, initial_state_grad: int
) -> None:
    """Copy lanes to rows: `A_grad`, `D` and `bias` to `parameter_grads`, and `adjoint` to `initial_state_grad`."""
    for lane in range(num_valid):
        row = first_row + lane
        row_start = row * (d_state + 2)
        for n in range(d_state):
            store_float(parameter_grads, row_start + n, load_float(tiles.A_grad, n * LANES + lane))
            store_float(initial_state_grad, row * d_state + n, load_float(tiles.adjoint, n * LANES + lane))
        store_float(parameter_grads, row_start + d_state, load_float(tiles.D, lane))
        store_float(parameter_grads, row_start + d_state + 1, load_float(tiles.bias, lane))


@kernel
def _fill_with_zeros(tile: int, num_vectors: int) -> None:
    for i in range(num_vectors):
        store(tile, i * LANES, splat(ZERO))
