"""Backend ``cpu`` of the selective scan: float32 Numba kernels, with a hand-written backward pass.

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = (sum_n C_t h_t + D u_t) silu(z_t)

u, delta, z and y are [B,G,R,L] (batch, groups, channels, length), A is [G,R,N] for N states, and B and C are [B,G,N,L].

A SIMD vector holds 16 channels. So the sum over the states needs no exchange between its lanes, and B_t and C_t are the
same in all lanes. A *task* scans one such vector of one group and batch entry: with B = 2, G = 3 and R = 40, there are
2 x 3 x 3 tasks, which the threads share. A task takes `CHUNK` positions at a time:

1. It saves the state that enters the chunk, from which `scan_backward_cpu` recomputes the other states.
2. It gathers the inputs, in scan order, into *tiles*: blocks of scratch memory with one vector for each step.
3. It scans the chunk, and scatters the results back to their positions.

Every sum has a fixed order, so results are bit-identical from run to run and for any number of threads.

Kernel arguments of type ``int`` that are named after a tensor are its address; 0 means absent. Addresses are in bytes,
whereas the offsets given to `load` and `store` are in elements. ``dt`` is delta after bias and softplus.
"""

from torch import Tensor

from medvid_scan.activations_cpu import LOG2_E, compute_step_sizes, exp2, sigmoid
from medvid_scan.lanes import (
    FLOAT_BYTES,
    TILE_BYTES,
    TILE_SIZE,
    VECTOR_BYTES,
    allocate_scratch,
    fma,
    kernel,
    load,
    load_float,
    load_int,
    run_in_parallel,
    splat,
    store,
    store_float,
)
from medvid_scan.scan_backward_cpu import count_backward_scratch, run_backward_tasks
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


def forward(inputs: ScanInputs, y: Tensor, last: Tensor, states: Tensor) -> None:
    """Fill y, last and, unless it is empty, states; see `scan_op.scan`."""
    require_order(inputs.order, inputs.u.shape[1], inputs.u.shape[3])
    kernel_inputs = _KernelInputs(inputs)
    saved_states = get_address(states) if states.numel() else 0
    outputs = (describe_strides(y), get_address(last), saved_states)

    def run(first: int, end: int) -> None:
        # The tiles of `_forward`: A and h; input, dt and output; bias, skip and a spare vector; the positions.
        memory = allocate_scratch(kernel_inputs.d_state * 2 * LANES + 3 * TILE_SIZE + 3 * LANES + CHUNK)
        _forward(first, end, *kernel_inputs.arguments, *outputs, get_address(memory))

    run_in_parallel(run, kernel_inputs.num_tasks, kernel_inputs.work)


def backward(
    grad_y: Tensor, grad_last: Tensor | None, states: Tensor, inputs: ScanInputs, grads: ScanGradients
) -> None:
    """Fill the gradients; see `scan_op.scan_backward`."""
    kernel_inputs = _KernelInputs(inputs)
    batch, groups, channels, length = inputs.u.shape
    d_state = kernel_inputs.d_state
    padded_states = _count_vectors(d_state) * LANES
    # Each task has its own partial sums of dB and dC. So that these stay within about the size of u, a task of the
    # backward pass may cover several vectors of channels.
    tasks_per_group = max(1, min(_count_vectors(channels), channels // (2 * padded_states)))
    bc_grads = allocate_scratch(2, batch, groups, tasks_per_group, length, padded_states)
    parameter_grads = allocate_scratch(batch, groups, channels, d_state + 2)  # dA, dD, ddelta_bias of each batch entry
    initial_state_grad = allocate_scratch(batch, groups, channels, d_state)
    contiguous_grad_last = None if grad_last is None else grad_last.contiguous()
    incoming = (describe_strides(grad_y), get_address(contiguous_grad_last), get_address(states))
    outgoing = (
        describe_strides(grads.u),
        describe_strides(grads.delta),
        describe_strides(None if inputs.z is None else grads.z),
    )
    sums = (get_address(bc_grads), get_address(parameter_grads), get_address(initial_state_grad))

    def run(first: int, end: int) -> None:
        memory = allocate_scratch(count_backward_scratch(d_state, padded_states))
        arguments = (*kernel_inputs.arguments, *incoming, *outgoing, *sums)
        run_backward_tasks(first, end, tasks_per_group, *arguments, get_address(memory))

    run_in_parallel(run, batch * groups * tasks_per_group, 3 * kernel_inputs.work)
    _reduce_partial_sums(bc_grads, parameter_grads, d_state, grads)
    if grads.initial_state.numel():
        grads.initial_state.copy_(initial_state_grad)


def _reduce_partial_sums(bc_grads: Tensor, parameter_grads: Tensor, d_state: int, grads: ScanGradients) -> None:
    """Fill `grads`: sum dB and dC over the tasks of a group, and dA, dD and the bias's gradient over the batch."""
    for grad, partial_sums in ((grads.B, bc_grads[0]), (grads.C, bc_grads[1])):
        grad.copy_(partial_sums.sum(2)[..., :d_state].transpose(-1, -2))
    summed = parameter_grads.sum(0)
    grads.A.copy_(summed[..., :d_state])
    for grad, column in ((grads.D, d_state), (grads.delta_bias, d_state + 1)):
        if grad.numel():
            grad.copy_(summed[..., column])


class _KernelInputs:
    """The inputs as kernel arguments. It keeps alive the tensors whose addresses it passes.

    Attributes:
        d_state: N.
        num_tasks: the number of tasks of the forward pass.
        work: roughly the number of its vector operations.
        arguments: those that both kernels take, from ``sizes`` to ``softplus_on``.
    """

    def __init__(self, inputs: ScanInputs) -> None:
        batch, groups, channels, length = inputs.u.shape
        self.d_state = inputs.A.shape[-1]
        self.num_tasks = batch * groups * _count_vectors(channels)
        self.work = self.num_tasks * length * self.d_state
        B = _make_states_contiguous(inputs.B)
        C = _make_states_contiguous(inputs.C)
        # exp(delta A) = 2^(delta A log2 e)
        A = (inputs.A.double() * LOG2_E).float().contiguous()
        D, delta_bias, initial_state, order = (
            None if x is None else x.contiguous()
            for x in (inputs.D, inputs.delta_bias, inputs.initial_state, inputs.order)
        )
        self._keep_alive = (inputs, A, B, C, D, delta_bias, initial_state, order)
        self.arguments = (
            (batch, groups, channels, length, self.d_state),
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


def _count_vectors(num_elements: int) -> int:
    """Return how many SIMD vectors these elements need: 40 → 3."""
    return -(-num_elements // LANES)


def _make_states_contiguous(x: Tensor) -> Tensor:
    """Return B or C [B,G,N,L] with the states of each position adjacent in memory."""
    return x if x.stride(2) == 1 else x.transpose(2, 3).contiguous().transpose(2, 3)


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
    num_vectors = -(-channels // LANES)
    num_chunks = -(-length // CHUNK)
    # Divide the scratch memory into tiles. `input_tile` holds delta, u and z in turn.
    A_tile = scratch  # [N,16]
    h_tile = scratch + d_state * VECTOR_BYTES  # [N,16]
    input_tile = h_tile + d_state * VECTOR_BYTES  # [CHUNK,16], like the next two
    dt_tile = input_tile + TILE_BYTES
    out_tile = input_tile + 2 * TILE_BYTES
    bias_tile = input_tile + 3 * TILE_BYTES  # [16], like the next
    D_tile = input_tile + 3 * TILE_BYTES + VECTOR_BYTES
    positions = D_tile + VECTOR_BYTES
    for task in range(first_task, end_task):
        batch, group, vector = task // (groups * num_vectors), task // num_vectors % groups, task % num_vectors
        channel = vector * LANES
        num_valid = min(LANES, channels - channel)
        row = group * channels + channel
        # Load the parameters and the initial state of this task's 16 channels.
        load_transposed(A, row, num_valid, d_state, A_tile)
        load_transposed(initial_state, batch * groups * channels + row, num_valid, d_state, h_tile)
        load_transposed(delta_bias, row, num_valid, 1, bias_tile)
        load_transposed(D, row, num_valid, 1, D_tile)
        B_start = B.address + FLOAT_BYTES * (batch * B.batch + group * B.group)
        C_start = C.address + FLOAT_BYTES * (batch * C.batch + group * C.group)
        for chunk in range(num_chunks):
            steps = min(CHUNK, length - chunk * CHUNK)
            # Save the state that enters the chunk, for the backward pass.
            if saved_states:
                chunk_index = (batch * groups + group) * num_chunks + chunk
                checkpoint = saved_states + (chunk_index * d_state * num_vectors + vector) * VECTOR_BYTES
                for n in range(d_state):
                    store(checkpoint, n * num_vectors * LANES, load(h_tile, n * LANES))
            # Gather the chunk's inputs in scan order.
            fill_positions(order, group, length, chunk * CHUNK, steps, positions)
            gather(delta, batch, group, channel, num_valid, order, positions, steps, input_tile)
            compute_step_sizes(input_tile, bias_tile, softplus_on, steps, dt_tile)
            gather(u, batch, group, channel, num_valid, order, positions, steps, input_tile)
            # The recurrence: update h, and write D u_t + sum_n C_t h_t.
            for s in range(steps):
                position = load_int(positions, s)
                B_t, C_t = B_start + FLOAT_BYTES * position * B.time, C_start + FLOAT_BYTES * position * C.time
                dt, u_t = load(dt_tile, s * LANES), load(input_tile, s * LANES)
                dt_u = dt * u_t
                result = load(D_tile, 0) * u_t
                for n in range(d_state):
                    state = fma(
                        exp2(dt * load(A_tile, n * LANES)), load(h_tile, n * LANES), dt_u * splat(load_float(B_t, n))
                    )
                    store(h_tile, n * LANES, state)
                    result = fma(state, splat(load_float(C_t, n)), result)
                store(out_tile, s * LANES, result)
            # Apply the gate silu(z), and write the outputs back to their positions.
            if z.address:
                gather(z, batch, group, channel, num_valid, order, positions, steps, input_tile)
                for s in range(steps):
                    gate = load(input_tile, s * LANES)
                    store(out_tile, s * LANES, load(out_tile, s * LANES) * gate * sigmoid(gate))
            scatter(y, batch, group, channel, num_valid, order, positions, steps, out_tile)
        # Store the last state.
        for n in range(d_state):
            for j in range(num_valid):
                store_float(
                    last, (batch * groups * channels + row + j) * d_state + n, load_float(h_tile, n * LANES + j)
                )
