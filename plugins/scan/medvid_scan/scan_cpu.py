"""Backend ``cpu`` of the selective scan: float32 Numba kernels, with a hand-written backward pass.

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = (sum_n C_t h_t + D u_t) silu(z_t)

u, delta, z and y are [B,G,R,L] (batch, groups, channels, length), A is [G,R,N] for N states, and B and C are [B,G,N,L].

The 16 lanes of a SIMD vector are 16 channels, so the sum over the states needs no exchange between lanes, and B_t and
C_t are the same for all lanes. One task scans 16 channels of one group and batch entry from beginning to end, `CHUNK`
positions at a time: it gathers them in scan order, scans, and scatters the results back. Only the states entering each
chunk are saved. The backward pass takes the chunks in reverse, recomputes their states, and applies:

    g_t = C_t dy_t + e_{t+1}         e_t = exp(delta_t A) g_t, what flows on to h_{t-1}
    dx_t = sum_n g_t B_t             with x_t = delta_t u_t
    ddelta_t = sum_n e_t h_{t-1} A + dx_t u_t
    dB_t = sum_d g_t x_t             dC_t = sum_d h_t dy_t             dA = sum_t e_t h_{t-1} delta_t

dB and dC are summed over the channels of a task, and then over tasks, always in the same order: results are
bit-identical from run to run and for any number of threads.

Kernel arguments of type ``int`` that are named after a tensor are its address; 0 means absent. Addresses are in bytes,
hence the factor 4 for float32, whereas offsets given to `load` and `store` are in elements. A *tile* is a block of
scratch memory with one vector for each step or state, and ``dt`` is delta after bias and softplus.
"""

import numpy as np
from torch import Tensor

from medvid_scan.lanes import (
    LN_2,
    LOG2_E,
    allocate_scratch,
    exp2,
    fma,
    kernel,
    load,
    load_float,
    load_int,
    run_in_parallel,
    sigmoid,
    softplus,
    splat,
    store,
    store_float,
    sum_each_vector,
)
from medvid_scan.scan_op import CHUNK, LANES, ScanGradients, ScanInputs
from medvid_scan.tiles import (
    StridedTensor,
    describe_strides,
    fill_positions,
    gather,
    get_address,
    load_transposed,
    require_order,
    scatter,
)

ZERO = np.float32(0)
ONE = np.float32(1)
LN_2_SINGLE = np.float32(LN_2)
TILE_SIZE = CHUNK * LANES
"""The number of elements in a tile that holds one chunk of a sequence."""


def forward(inputs: ScanInputs, y: Tensor, last: Tensor, states: Tensor) -> None:
    """Fill y, last and, unless it is empty, states; see `scan_op.scan`."""
    require_order(inputs.order, inputs.u.shape[1], inputs.u.shape[3])
    kernel_inputs = _KernelInputs(inputs)
    outputs = (describe_strides(y), get_address(last), get_address(states) if states.numel() else 0)

    def run(first: int, end: int) -> None:
        # The tiles of `_forward`: A and h; input, dt and output; bias, skip and a spare vector; the positions.
        memory = allocate_scratch(kernel_inputs.states * 2 * LANES + 3 * TILE_SIZE + 3 * LANES + CHUNK)
        _forward(first, end, *kernel_inputs.arguments, *outputs, get_address(memory))

    run_in_parallel(run, kernel_inputs.tiles, kernel_inputs.work)


def backward(
    grad_y: Tensor, grad_last: Tensor | None, states: Tensor, inputs: ScanInputs, grads: ScanGradients
) -> None:
    """Fill the gradients; see `scan_op.scan_backward`."""
    kernel_inputs = _KernelInputs(inputs)
    batch, groups, channels, length = inputs.u.shape
    d_state = kernel_inputs.states
    # Each task of a group has separate partial sums of dB and dC; together they are at most about the size of u.
    padded_states = -(-d_state // LANES) * LANES
    blocks = max(1, min(-(-channels // LANES), channels // (2 * padded_states)))
    bc_grads = allocate_scratch(2, batch, groups, blocks, length, padded_states)
    parameter_grads = allocate_scratch(batch, groups, channels, d_state + 2)  # dA, dD, ddelta_bias of each batch entry
    initial_state_grad = allocate_scratch(batch, groups, channels, d_state)
    last = None if grad_last is None else grad_last.contiguous()
    incoming = (describe_strides(grad_y), get_address(last), get_address(states))
    outgoing = (
        describe_strides(grads.u),
        describe_strides(grads.delta),
        describe_strides(None if inputs.z is None else grads.z),
    )
    sums = (get_address(bc_grads), get_address(parameter_grads), get_address(initial_state_grad))

    def run(first: int, end: int) -> None:
        # The tiles of `_backward`.
        state_tiles = d_state * LANES * (5 + 2 * CHUNK)  # A, dA, dA_chunk, adjoint, decays and h_history
        sequence_tiles = 7 * TILE_SIZE  # u, delta, dt, dy, gate, out and ddt
        small_tiles = 2 * LANES + CHUNK + 2 * padded_states * LANES  # bias, skip, positions and products
        memory = allocate_scratch(state_tiles + sequence_tiles + small_tiles)
        _backward(first, end, blocks, *kernel_inputs.arguments, *incoming, *outgoing, *sums, get_address(memory))

    run_in_parallel(run, batch * groups * blocks, 3 * kernel_inputs.work)
    for grad, partial_sums in ((grads.B, bc_grads[0]), (grads.C, bc_grads[1])):
        grad.copy_(partial_sums.sum(2)[..., :d_state].transpose(-1, -2))
    summed = parameter_grads.sum(0)
    grads.A.copy_(summed[..., :d_state])
    for grad, column in ((grads.D, d_state), (grads.delta_bias, d_state + 1)):
        if grad.numel():
            grad.copy_(summed[..., column])
    if grads.initial_state.numel():
        grads.initial_state.copy_(initial_state_grad)


class _KernelInputs:
    """The inputs as kernel arguments. It keeps alive the tensors whose addresses it passes."""

    def __init__(self, inputs: ScanInputs) -> None:
        batch, groups, channels, length = inputs.u.shape
        self.states = inputs.A.shape[-1]
        self.tiles = batch * groups * -(-channels // LANES)
        self.work = self.tiles * length * self.states
        B, C = (x if x.stride(2) == 1 else x.transpose(2, 3).contiguous().transpose(2, 3) for x in (inputs.B, inputs.C))
        # exp(delta A) = 2^(delta A log2 e)
        A = (inputs.A.double() * LOG2_E).float().contiguous()
        D, delta_bias, initial_state, order = (
            None if x is None else x.contiguous()
            for x in (inputs.D, inputs.delta_bias, inputs.initial_state, inputs.order)
        )
        self._keep_alive = (inputs, A, B, C, D, delta_bias, initial_state, order)
        self.arguments = (
            (batch, groups, channels, length, self.states),
            describe_strides(inputs.u),
            describe_strides(inputs.delta),
            get_address(A),
            describe_strides(B),
            describe_strides(C),
            get_address(D),
            describe_strides(inputs.z),
            get_address(delta_bias),
            get_address(initial_state),
            get_address(order),
            int(inputs.softplus),
        )


@kernel
def _compute_step_sizes(delta: int, bias: int, softplus_on: int, steps: int, out: int) -> None:
    """Write the step sizes dt: the gathered tile of delta, plus its bias, through softplus if that is on."""
    bias_vector = load(bias, 0)
    for s in range(steps):
        value = load(delta, s * LANES) + bias_vector
        store(out, s * LANES, softplus(value) if softplus_on else value)


@kernel
def _forward(
    first_task: int,
    end_task: int,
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
    y: StridedTensor,
    last: int,
    saved_states: int,
    scratch: int,
) -> None:
    """Run the scan for a range of tasks. Writes y, the `last` state [B,G,R,N], and `saved_states` [B,G,chunks,N,R]."""
    _, groups, channels, length, d_state = sizes
    tiles = -(-channels // LANES)
    chunks = -(-length // CHUNK)
    # Divide the scratch memory into tiles. `input_tile` holds delta, u and z in turn.
    A_tile = scratch  # [N,16]
    h = scratch + 4 * d_state * LANES  # [N,16]
    input_tile = h + 4 * d_state * LANES  # [CHUNK,16], like the next two
    dt_tile = input_tile + 4 * TILE_SIZE
    out = input_tile + 8 * TILE_SIZE
    bias = input_tile + 12 * TILE_SIZE  # [16], like the next
    skip = input_tile + 12 * TILE_SIZE + 4 * LANES
    positions = skip + 4 * LANES
    for task in range(first_task, end_task):
        batch, group, tile = task // (groups * tiles), task // tiles % groups, task % tiles
        channel = tile * LANES
        num_valid = min(LANES, channels - channel)
        row = group * channels + channel
        # Load the parameters and the initial state of this task's 16 channels.
        load_transposed(A, row, num_valid, d_state, A_tile)
        load_transposed(initial_state, batch * groups * channels + row, num_valid, d_state, h)
        load_transposed(delta_bias, row, num_valid, 1, bias)
        load_transposed(D, row, num_valid, 1, skip)
        B_start = B.address + 4 * (batch * B.batch + group * B.group)
        C_start = C.address + 4 * (batch * C.batch + group * C.group)
        for chunk in range(chunks):
            steps = min(CHUNK, length - chunk * CHUNK)
            # Save the state that enters the chunk, for the backward pass.
            if saved_states:
                checkpoint = (
                    saved_states + 4 * (((batch * groups + group) * chunks + chunk) * d_state * tiles + tile) * LANES
                )
                for n in range(d_state):
                    store(checkpoint, n * tiles * LANES, load(h, n * LANES))
            # Gather the chunk's inputs in scan order.
            fill_positions(order, group, length, chunk * CHUNK, steps, positions)
            gather(delta, batch, group, channel, num_valid, order, positions, steps, input_tile)
            _compute_step_sizes(input_tile, bias, softplus_on, steps, dt_tile)
            gather(u, batch, group, channel, num_valid, order, positions, steps, input_tile)
            # The recurrence: update h, and write D u_t + sum_n C_t h_t.
            for s in range(steps):
                position = load_int(positions, s)
                B_t, C_t = B_start + 4 * position * B.time, C_start + 4 * position * C.time
                dt, u_t = load(dt_tile, s * LANES), load(input_tile, s * LANES)
                dt_u = dt * u_t
                result = load(skip, 0) * u_t
                for n in range(d_state):
                    state = fma(
                        exp2(dt * load(A_tile, n * LANES)), load(h, n * LANES), dt_u * splat(load_float(B_t, n))
                    )
                    store(h, n * LANES, state)
                    result = fma(state, splat(load_float(C_t, n)), result)
                store(out, s * LANES, result)
            # Apply the gate silu(z), and write the outputs back to their positions.
            if z.address:
                gather(z, batch, group, channel, num_valid, order, positions, steps, input_tile)
                for s in range(steps):
                    gate = load(input_tile, s * LANES)
                    store(out, s * LANES, load(out, s * LANES) * gate * sigmoid(gate))
            scatter(y, batch, group, channel, num_valid, order, positions, steps, out)
        # Store the last state.
        for n in range(d_state):
            for j in range(num_valid):
                store_float(last, (batch * groups * channels + row + j) * d_state + n, load_float(h, n * LANES + j))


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
    skip: int,
    decays: int,
    h_history: int,
    out: int,
) -> None:
    """Recompute a chunk from `h_history[0]`: `decays` [CHUNK,N,16], `h_history` [CHUNK+1,N,16], and ungated `out`."""
    state_bytes = 4 * d_state * LANES
    for s in range(steps):
        position = load_int(positions, s)
        dt, u_t = load(dt_tile, s * LANES), load(u_tile, s * LANES)
        dt_u = dt * u_t
        result = load(skip, 0) * u_t
        for n in range(d_state):
            decay = exp2(dt * load(A_tile, n * LANES))
            store(decays + s * state_bytes, n * LANES, decay)
            state = fma(
                decay, load(h_history + s * state_bytes, n * LANES), dt_u * splat(load_float(B, position * B_time + n))
            )
            store(h_history + (s + 1) * state_bytes, n * LANES, state)
            result = fma(state, splat(load_float(C, position * C_time + n)), result)
        store(out, s * LANES, result)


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
    skip: int,
    decays: int,
    h_history: int,
    dy: int,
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

    dB and dC are [L,padded_states], with N rounded up to whole vectors, and `products` is [2,padded_states,16]. With
    `accumulate`, results are added to the contents of dB and dC.
    """
    state_bytes = 4 * d_state * LANES
    padded_states = -(-d_state // LANES) * LANES
    for n in range(d_state, padded_states):
        store(products, n * LANES, splat(ZERO))
        store(products, (padded_states + n) * LANES, splat(ZERO))
    for s in range(steps - 1, -1, -1):
        # Update the adjoint of each state. `products` collects the terms of dB_t and dC_t, still one per channel.
        position = load_int(positions, s)
        dt, u_t, grad = load(dt_tile, s * LANES), load(u_tile, s * LANES), load(dy, s * LANES)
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
                sum_each_vector(products + 4 * n * LANES),
                sum_each_vector(products + 4 * (padded_states + n) * LANES),
            )
            if accumulate:
                dB_n, dC_n = (
                    dB_n + load(dB, position * padded_states + n),
                    dC_n + load(dC, position * padded_states + n),
                )
            store(dB, position * padded_states + n, dB_n)
            store(dC, position * padded_states + n, dC_n)
        store(du, s * LANES, fma(dx, dt, load(skip, 0) * grad))
        store(ddt_tile, s * LANES, fma(dx, u_t, ddt * splat(LN_2_SINGLE)))  # A_tile is A log2 e


@kernel
def _backward(
    first_task: int,
    end_task: int,
    blocks: int,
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
    """Compute the gradients for a range of tasks. A task is one of the `blocks` of channel tiles of a group.

    Besides du, ddelta and dz [B,G,R,L], it writes `initial_state_grad` [B,G,R,N] and two sets of partial sums:
    `bc_grads` [2,B,G,blocks,L,padded N] for dB and dC, and `parameter_grads` [B,G,R,N+2] for dA, dD and dbias.
    """
    batches, groups, channels, length, d_state = sizes
    tiles = -(-channels // LANES)
    chunks = -(-length // CHUNK)
    # Divide the scratch memory into tiles.
    state_bytes = 4 * d_state * LANES
    A_tile, dA, dA_chunk, adjoint = scratch, scratch + state_bytes, scratch + 2 * state_bytes, scratch + 3 * state_bytes
    decays, h_history = scratch + 4 * state_bytes, scratch + (4 + CHUNK) * state_bytes
    u_tile = h_history + (CHUNK + 1) * state_bytes
    delta_tile, dt_tile, dy = u_tile + 4 * TILE_SIZE, u_tile + 8 * TILE_SIZE, u_tile + 12 * TILE_SIZE
    gate, out, ddt_tile = u_tile + 16 * TILE_SIZE, u_tile + 20 * TILE_SIZE, u_tile + 24 * TILE_SIZE
    padded_states = -(-d_state // LANES) * LANES
    bias, skip = u_tile + 28 * TILE_SIZE, u_tile + 28 * TILE_SIZE + 4 * LANES
    products = skip + 4 * LANES
    positions = products + 8 * padded_states * LANES
    for task in range(first_task, end_task):
        batch, group, block = task // (groups * blocks), task // blocks % groups, task % blocks
        B_start = B.address + 4 * (batch * B.batch + group * B.group)
        C_start = C.address + 4 * (batch * C.batch + group * C.group)
        dB = bc_grads + 4 * task * length * padded_states
        dC = dB + 4 * batches * groups * blocks * length * padded_states
        first_tile = tiles * block // blocks
        for tile in range(first_tile, tiles * (block + 1) // blocks):
            channel = tile * LANES
            num_valid = min(LANES, channels - channel)
            row = group * channels + channel
            batch_row = batch * groups * channels + row
            # Load the parameters of these 16 channels. The adjoint starts as the last state's gradient, dA as zero.
            load_transposed(A, row, num_valid, d_state, A_tile)
            load_transposed(D, row, num_valid, 1, skip)
            load_transposed(delta_bias, row, num_valid, 1, bias)
            load_transposed(grad_last, batch_row, num_valid, d_state, adjoint)
            load_transposed(0, 0, 0, d_state, dA)
            dbias, dskip = splat(ZERO), splat(ZERO)
            for chunk in range(chunks - 1, -1, -1):
                # Sum over time chunk by chunk, which loses less precision than one running sum.
                load_transposed(0, 0, 0, d_state, dA_chunk)
                dbias_chunk, dskip_chunk = splat(ZERO), splat(ZERO)
                steps = min(CHUNK, length - chunk * CHUNK)
                # Recompute the chunk's states from its checkpoint.
                checkpoint = (
                    saved_states + 4 * (((batch * groups + group) * chunks + chunk) * d_state * tiles + tile) * LANES
                )
                for n in range(d_state):
                    store(h_history, n * LANES, load(checkpoint, n * tiles * LANES))
                fill_positions(order, group, length, chunk * CHUNK, steps, positions)
                gather(u, batch, group, channel, num_valid, order, positions, steps, u_tile)
                gather(delta, batch, group, channel, num_valid, order, positions, steps, delta_tile)
                gather(grad_y, batch, group, channel, num_valid, order, positions, steps, dy)
                _compute_step_sizes(delta_tile, bias, softplus_on, steps, dt_tile)
                _recompute_states(
                    steps,
                    d_state,
                    A_tile,
                    B_start,
                    B.time,
                    C_start,
                    C.time,
                    positions,
                    dt_tile,
                    u_tile,
                    skip,
                    decays,
                    h_history,
                    out,
                )
                # Backpropagate through the gate: `dy` becomes the ungated output's gradient, and `gate` becomes dz.
                if z.address:
                    gather(z, batch, group, channel, num_valid, order, positions, steps, gate)
                    for s in range(steps):
                        z_t, grad = load(gate, s * LANES), load(dy, s * LANES)
                        sigmoid_z = sigmoid(z_t)
                        silu = z_t * sigmoid_z
                        store(dy, s * LANES, grad * silu)
                        # silu' = sigmoid + silu (1 - sigmoid)
                        store(
                            gate, s * LANES, grad * load(out, s * LANES) * fma(silu, splat(ONE) - sigmoid_z, sigmoid_z)
                        )
                    scatter(dz, batch, group, channel, num_valid, order, positions, steps, gate)
                # Backpropagate through the skip connection and the recurrence. `out` becomes du.
                for s in range(steps):
                    dskip_chunk = fma(load(dy, s * LANES), load(u_tile, s * LANES), dskip_chunk)
                _backpropagate_chunk(
                    steps, d_state, A_tile, B_start, B.time, C_start, C.time, positions, dt_tile, u_tile, skip,
                    decays, h_history, dy, adjoint, dA_chunk, dB, dC, tile - first_tile, products, out, ddt_tile,
                )  # fmt: skip
                # Backpropagate through softplus and the bias: `ddt_tile` becomes ddelta.
                for s in range(steps):
                    grad = load(ddt_tile, s * LANES)
                    if softplus_on:
                        grad = grad * sigmoid(load(delta_tile, s * LANES) + load(bias, 0))
                        store(ddt_tile, s * LANES, grad)
                    dbias_chunk = dbias_chunk + grad
                # Add the chunk's sums to the totals, and write du and ddelta back to their positions.
                for n in range(d_state):
                    store(dA, n * LANES, load(dA, n * LANES) + load(dA_chunk, n * LANES))
                dbias, dskip = dbias + dbias_chunk, dskip + dskip_chunk
                scatter(du, batch, group, channel, num_valid, order, positions, steps, out)
                scatter(ddelta, batch, group, channel, num_valid, order, positions, steps, ddt_tile)
            # Store the gradients of the parameters and the initial state. `skip` and `bias` now serve as scratch.
            store(skip, 0, dskip)
            store(bias, 0, dbias)
            for j in range(num_valid):
                for n in range(d_state):
                    store_float(parameter_grads, (batch_row + j) * (d_state + 2) + n, load_float(dA, n * LANES + j))
                    store_float(initial_state_grad, (batch_row + j) * d_state + n, load_float(adjoint, n * LANES + j))
                store_float(parameter_grads, (batch_row + j) * (d_state + 2) + d_state, load_float(skip, j))
                store_float(parameter_grads, (batch_row + j) * (d_state + 2) + d_state + 1, load_float(bias, j))
