# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""The SSM recurrence of the fused mixers as Triton kernels, forward and backward, computed in float32.

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = sum_n C_t h_t + D u_t

The kernels take S sequences of length L with E channels and N states, already in scan order. They are padded with zeros
(`pad_length`, `pad_channels`), so the kernels need no masks: a step size dt of zero leaves a state unchanged.
`mixer_triton` writes the inputs in this layout. The *adjoint* is the gradient of the loss with respect to the state.

**Tiles.** A program is one warp, and a thread owns `PER_LANE` channels. It holds a few successive times in registers,
as a tuple of tensors [LANES, PER_LANE], and loops over the states. The recurrence and the sums over states are then
plain arithmetic within a thread. Only dB and dC, which are sums over channels, need other threads.

**Segments.** Sequences are cut into segments with a program each, so that one clip fills a GPU. The forward pass finds
the last state of every segment from zero, links the segments, and computes the outputs from the entering states. The
backward pass does the same for the adjoint. Its first sweep also leaves a checkpoint of the states every
`CHECKPOINT` times, from which `compute_gradients` recomputes the others:

    g_t = C_t dy_t + e_{t+1}         e_t = exp(dt_t A) g_t, what flows on to h_{t-1}
    dx_t = sum_n g_t B_t             with x_t = dt_t u_t
    ddt_t = sum_n e_t h_{t-1} A + dx_t u_t
    dB_t = sum_d g_t x_t             dC_t = sum_d h_t dy_t             dA = sum_t e_t h_{t-1} dt_t

Each of the four passes takes one exponential for every element and state, which limits the speed of the first three.
There are no atomics and every sum has a fixed order, so results are bit-identical from run to run.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
import triton
import triton.language as tl
from torch import Tensor
from torch._subclasses import FakeTensor

jit: Callable[[Callable[..., Any]], Any] = triton.jit
jit_with: Callable[..., Callable[[Callable[..., Any]], Any]] = triton.jit

LANES = tl.constexpr(32)
"""Threads of a program."""
PER_LANE = tl.constexpr(2)
"""Channels of a thread."""
BLOCK = tl.constexpr(64)
"""Channels of a program."""
TILE = tl.constexpr(16)
"""Time steps that `sweep_segments` holds in registers."""
CHECKPOINT = tl.constexpr(8)
"""Time steps between two checkpoints of the state; `compute_gradients` holds as many in registers."""
SEGMENTS_PER_LOAD = tl.constexpr(16)
"""Segments that `link_segments` loads at once."""
LOG2_E = tl.constexpr(1.4426950408889634)
FLOAT32_MAX = tl.constexpr(3.4028234663852886e38)
"""The largest float32."""

SEGMENT_LENGTHS = (128, 64, 32, 16)
"""The lengths from which `choose_segment_length` chooses, longest first."""
PROGRAMS = 3000
"""Programs that keep a large GPU busy. Segments are shortened until there are as many."""
LAUNCH_OPTIONS: dict[str, Any] = {"num_warps": 1}

_UNSPECIALISED_ARGUMENTS = ["batch", "states", "segment_length", "segments"]
"""Arguments whose values must not make Triton compile a kernel again."""


class Sequences(NamedTuple):
    """The inputs of the recurrence for G groups of S/G sequences, all contiguous; L and E are padded.

    Attributes:
        u: [S,L,E].
        dt: step sizes [S,L,E].
        A: [G,N,E] float32.
        BC: B and then C, [S,2N,L] float32.
        D: [G,E] float32.
    """

    u: Tensor
    dt: Tensor
    A: Tensor
    BC: Tensor
    D: Tensor


class PartialGradients(NamedTuple):
    """Gradients of `Sequences`. `parameters` and `BC` are still to be summed over their second axis.

    Attributes:
        u: [S,L,E].
        dt: of the argument of softplus that gave dt, [S,L,E].
        parameters: for each segment the rows of A, then D, then a bias of dt: [S,segments,N+2,E] float32.
        BC: for each block of channels, [S,E/BLOCK,2N,L] float32.
        first: of the initial state, [S,N,E] float32.
    """

    u: Tensor
    dt: Tensor
    parameters: Tensor
    BC: Tensor
    first: Tensor


# -- Arithmetic ------------------------------------------------------------------------------------------------------


@jit
def softplus_slope(y: tl.tensor) -> tl.tensor:
    """The derivative of softplus where its value is y: 1 - e^-y, by its series where that would cancel."""
    series = y * (1.0 + y * (-1 / 2 + y * (1 / 6 + y * (-1 / 24))))
    return tl.where(y < 0.1, series, 1.0 - tl.exp2(y * -LOG2_E))


@jit
def sigmoid(x: tl.tensor) -> tl.tensor:
    """1 / (1 + e^-x). A reciprocal square root is one instruction, and a division several."""
    root = tl.rsqrt(1.0 + tl.exp2(x * -LOG2_E))
    return root * root


@jit
def silu_slope(x: tl.tensor) -> tl.tensor:
    """The derivative of x sigmoid(x)."""
    gate = sigmoid(x)
    return gate * (1.0 + x * (1.0 - gate))


# -- Tiles -----------------------------------------------------------------------------------------------------------


@jit
def locate_block(channels: tl.tensor) -> tl.tuple:
    """Return a program's index among those of its block of channels, and these channels [LANES, PER_LANE]."""
    blocks = channels // BLOCK
    offsets = tl.arange(0, LANES)[:, None] * PER_LANE + tl.arange(0, PER_LANE)[None, :]
    return tl.program_id(0) // blocks, tl.program_id(0) % blocks * BLOCK + offsets


@jit
def load_rows(pointers: tl.tensor, stride: tl.tensor, COUNT: tl.constexpr) -> tl.tuple:
    """Load COUNT successive rows as a tuple, in float32."""
    rows = ()
    for _ in tl.static_range(COUNT):
        rows = rows + (tl.load(pointers).to(tl.float32),)
        pointers += stride
    return rows


@jit
def multiply_rows(left: tl.tuple, right: tl.tuple) -> tl.tuple:
    """The product of two tiles."""
    rows = ()
    for s in tl.static_range(len(left)):
        rows = rows + (left[s] * right[s],)
    return rows


@jit
def load_b_or_c(pointer: tl.tensor, COUNT: tl.constexpr) -> tl.tensor:
    """Load successive time steps of B or C, one into each lane."""
    return tl.load(pointer + tl.arange(0, LANES) % COUNT)


@jit
def broadcast_lane(values: tl.tensor, LANE: tl.constexpr) -> tl.tensor:
    """Broadcast the value of one lane to all, [LANES, 1]."""
    return tl.gather(values, tl.full([LANES], LANE, tl.int32), 0)[:, None]


@jit
def sum_over_lanes(values: tl.tuple) -> tl.tensor:
    """Sum each of 16 tensors [LANES]; lane i gets the sum of tensor i % 16.

    In every round a lane passes half of its values on, so this takes 16 shuffles where 16 calls of `tl.sum` take 80.
    """
    lane = tl.arange(0, LANES)
    for level in tl.static_range(4):
        is_upper = (lane & (8 >> level)) != 0
        halved = ()
        for i in tl.static_range(8 >> level):
            lower, upper = values[i], values[i + (8 >> level)]
            received = tl.gather(tl.where(is_upper, lower, upper), lane ^ (8 >> level), 0)
            halved = halved + (tl.where(is_upper, upper, lower) + received,)
        values = halved
    return values[0] + tl.gather(values[0], lane ^ 16, 0)


# -- Kernels ---------------------------------------------------------------------------------------------------------


@jit_with(do_not_specialize=_UNSPECIALISED_ARGUMENTS)
def sweep_segments(
    u: tl.tensor,
    dt: tl.tensor,
    A: tl.tensor,
    BC: tl.tensor,
    D: tl.tensor,
    entering: tl.tensor,
    leaving: tl.tensor,
    dt_sums: tl.tensor,
    y: tl.tensor,
    dy: tl.tensor,
    adjoints: tl.tensor,
    checkpoints: tl.tensor,
    batch: tl.tensor,
    channels: tl.tensor,
    states: tl.tensor,
    length: tl.tensor,
    segment_length: tl.tensor,
    segments: tl.tensor,
) -> None:
    """Run the recurrence through every segment, from `entering` (None: zero) to `leaving`, both [S,segments,N,E].

    The other tensors are None unless the pass needs them:

    - first forward sweep, from zero: writes `dt_sums` [S,segments,E], the sums of the step sizes;
    - second forward sweep, from the true entering states: writes y [S,L,E];
    - backward sweep, given dy: writes `dt_sums`, the `checkpoints` of the state [S,L/CHECKPOINT,N,E], and the
      `adjoints` sum_t exp((dt_1 + … + dt_t) A) C_t dy_t, which leave the segments backwards if none enters.

    A program takes one segment of one block of channels. Between tiles, it stores the states in `leaving`.
    """
    index, columns = locate_block(channels)
    sequence = (index // segments).to(tl.int64)
    start = index % segments * segment_length
    group = sequence // batch
    A += group * states * channels
    segment_offset = index.to(tl.int64) * states * channels
    leaving += segment_offset
    source = leaving if entering is None else entering + segment_offset
    dt_sum = tl.zeros([LANES, PER_LANE], tl.float32)
    for time in range(start, tl.minimum(start + segment_length, length), TILE):
        # Load TILE time steps. The outputs start as the skip connection D u.
        row = sequence * length + time
        dt_tile = load_rows(dt + row * channels + columns, channels, TILE)
        u_tile = load_rows(u + row * channels + columns, channels, TILE)
        dt_u = multiply_rows(dt_tile, u_tile)
        if y is not None:
            outputs = multiply_rows(u_tile, (tl.load(D + group * channels + columns),) * TILE)
        is_after_first_tile = tl.full([1, 1], time, tl.int32) > start
        has_state = is_after_first_tile | (entering is not None)
        BC_pointer = BC + sequence * 2 * states * length + time

        # Every iteration loads what the next one needs, which hides the latency of memory.
        next_A = tl.load(A + columns)
        next_state = tl.load(source + columns, mask=has_state, other=0.0)
        next_B, next_C = load_b_or_c(BC_pointer, TILE), load_b_or_c(BC_pointer + states * length, TILE)
        if dy is not None:
            dy_tile = load_rows(dy + row * channels + columns, channels, TILE)
            next_adjoint = tl.load(adjoints + segment_offset + columns, mask=is_after_first_tile, other=0.0)
        for n in range(states):
            A_log2, state, B, C = next_A * LOG2_E, next_state, next_B, next_C
            next_n = tl.minimum(n + 1, states - 1)
            next_A = tl.load(A + next_n * channels + columns)
            next_state = tl.load(source + next_n * channels + columns, mask=has_state, other=0.0)
            next_B = load_b_or_c(BC_pointer + next_n * length, TILE)
            next_C = load_b_or_c(BC_pointer + (states + next_n) * length, TILE)
            if dy is not None:
                adjoint = next_adjoint
                next_adjoint = tl.load(
                    adjoints + segment_offset + next_n * channels + columns, mask=is_after_first_tile, other=0.0
                )
                decay_so_far = tl.exp2(dt_sum * A_log2)
            # Advance state n through the tile.
            new_outputs = ()
            for s in tl.static_range(TILE):
                decay = tl.exp2(dt_tile[s] * A_log2)
                if dy is not None:
                    if s % CHECKPOINT.value == 0:
                        checkpoint = (row // CHECKPOINT + s // CHECKPOINT.value) * states + n
                        tl.store(checkpoints + checkpoint * channels + columns, state)
                    decay_so_far *= decay
                    adjoint += decay_so_far * (dy_tile[s] * broadcast_lane(C, s))
                state = decay * state + dt_u[s] * broadcast_lane(B, s)
                if y is not None:
                    new_outputs = new_outputs + (outputs[s] + state * broadcast_lane(C, s),)
            tl.store(leaving + n * channels + columns, state)
            if y is not None:
                outputs = new_outputs
            if dy is not None:
                tl.store(adjoints + segment_offset + n * channels + columns, adjoint)
        # The next tile continues from the stored states.
        source = leaving
        for s in tl.static_range(TILE):
            dt_sum += dt_tile[s]
            if y is not None:
                tl.store(y + (row + s) * channels + columns, outputs[s])
        tl.debug_barrier()  # the next tile loads what this one has stored
    if dt_sums is not None:
        tl.store(dt_sums + index.to(tl.int64) * channels + columns, dt_sum)


@jit_with(do_not_specialize=[*_UNSPECIALISED_ARGUMENTS, "backwards"])
def link_segments(
    A: tl.tensor,
    dt_sums: tl.tensor,
    values: tl.tensor,
    initial_state: tl.tensor,
    batch: tl.tensor,
    channels: tl.tensor,
    states: tl.tensor,
    segments: tl.tensor,
    backwards: tl.tensor,
) -> None:
    """Propagate states across segments, in place: h_{k+1} = exp(dt_sum_k A) h_k + local_k.

    On entry, `values` [S,segments,N,E] holds local_k, each segment's last state when it starts from zero. On return, it
    holds h_k, the state that enters the segment. h_0 is `initial_state` [S,N,E]; None is zero. With `backwards`, the
    values are adjoints, and the segments are taken from the last to the first.
    """
    index, columns = locate_block(channels)
    sequence, n = (index // states).to(tl.int64), index % states
    A_log2 = tl.load(A + (sequence // batch * states + n) * channels + columns) * LOG2_E
    value = tl.zeros([LANES, PER_LANE], tl.float32)
    if initial_state is not None:
        value = tl.load(initial_state + index.to(tl.int64) * channels + columns)
    for first_segment in range(0, segments, SEGMENTS_PER_LOAD):
        # Load several segments at once, before any of them is overwritten.
        pointers, segment_dt_sums, local_values = (), (), ()
        for s in tl.static_range(SEGMENTS_PER_LOAD):
            exists = tl.full([1, 1], first_segment + s, tl.int32) < segments
            segment = sequence * segments + tl.where(
                backwards != 0, segments - 1 - first_segment - s, first_segment + s
            )
            pointers = pointers + (values + (segment * states + n) * channels + columns,)
            segment_dt_sums = segment_dt_sums + (
                tl.load(dt_sums + segment * channels + columns, mask=exists, other=0.0),
            )
            local_values = local_values + (tl.load(pointers[s], mask=exists, other=0.0),)
        tl.debug_barrier()
        # Store the state that enters each segment, and advance it.
        for s in tl.static_range(SEGMENTS_PER_LOAD):
            tl.store(pointers[s], value, mask=tl.full([1, 1], first_segment + s, tl.int32) < segments)
            # where A is positive the decay may be infinite, but a state of zero stays zero
            decay = tl.minimum(tl.exp2(segment_dt_sums[s] * A_log2), FLOAT32_MAX, propagate_nan=tl.PropagateNan.ALL)
            value = decay * value + local_values[s]


@jit_with(do_not_specialize=_UNSPECIALISED_ARGUMENTS)
def compute_gradients(
    u: tl.tensor,
    dt: tl.tensor,
    A: tl.tensor,
    BC: tl.tensor,
    D: tl.tensor,
    dy: tl.tensor,
    adjoints: tl.tensor,
    checkpoints: tl.tensor,
    du: tl.tensor,
    ddt: tl.tensor,
    dparameters: tl.tensor,
    dBC: tl.tensor,
    batch: tl.tensor,
    channels: tl.tensor,
    states: tl.tensor,
    length: tl.tensor,
    segment_length: tl.tensor,
    segments: tl.tensor,
) -> None:
    """Write `PartialGradients`, from the `adjoints` that enter the segments at their ends.

    The formulas are in the module's docstring. A program walks backwards through one segment of one block of channels,
    `CHECKPOINT` steps at a time. `adjoints` [S,segments,N,E] are replaced by those that leave the segments. du may be
    the same tensor as dy.
    """
    index, columns = locate_block(channels)
    sequence = (index // segments).to(tl.int64)
    start = index % segments * segment_length
    stop = tl.minimum(start + segment_length, length)
    group = sequence // batch
    A += group * states * channels
    adjoints += index.to(tl.int64) * states * channels
    dparameters += index.to(tl.int64) * (states + 2) * channels
    blocks = channels // BLOCK
    lane = tl.arange(0, LANES)
    dBC += (sequence * blocks + tl.program_id(0) % blocks) * 2 * states * length
    # After `sum_over_lanes`, the first CHECKPOINT lanes hold the time steps of dB, and the next ones those of dC.
    dBC += lane // CHECKPOINT * states * length + lane % CHECKPOINT
    zero = tl.zeros([LANES, PER_LANE], tl.float32)
    grad_skip, grad_bias = zero, zero
    for steps_done in range(0, stop - start, CHECKPOINT):
        time = stop - CHECKPOINT - steps_done
        row = sequence * length + time
        dt_tile = load_rows(dt + row * channels + columns, channels, CHECKPOINT)
        dt_u = multiply_rows(dt_tile, load_rows(u + row * channels + columns, channels, CHECKPOINT))
        dy_tile = load_rows(dy + row * channels + columns, channels, CHECKPOINT)
        checkpoint = checkpoints + row // CHECKPOINT * states * channels
        BC_pointer = BC + sequence * 2 * states * length + time
        grad_dt_u, grad_dt = (zero,) * CHECKPOINT, (zero,) * CHECKPOINT

        # Every iteration loads what the next one needs, which hides the latency of memory.
        next_A, next_state = tl.load(A + columns), tl.load(checkpoint + columns)
        next_adjoint = tl.load(adjoints + columns)
        next_B, next_C = load_b_or_c(BC_pointer, CHECKPOINT), load_b_or_c(BC_pointer + states * length, CHECKPOINT)
        for n in range(states):
            A_n, state, adjoint, B, C = next_A, next_state.to(tl.float32), next_adjoint, next_B, next_C
            next_n = tl.minimum(n + 1, states - 1)
            next_A = tl.load(A + next_n * channels + columns)
            next_state = tl.load(checkpoint + next_n * channels + columns)
            next_adjoint = tl.load(adjoints + next_n * channels + columns)
            next_B = load_b_or_c(BC_pointer + next_n * length, CHECKPOINT)
            next_C = load_b_or_c(BC_pointer + (states + next_n) * length, CHECKPOINT)
            grad_A_so_far = tl.load(
                dparameters + n * channels + columns, mask=tl.full([1, 1], steps_done, tl.int32) > 0, other=0.0
            )

            # Recompute the states from the checkpoint, and dC_t = sum_d h_t dy_t.
            decays, previous_states, grad_C = (), (), ()
            for s in tl.static_range(CHECKPOINT):
                decays = decays + (tl.exp2(dt_tile[s] * (A_n * LOG2_E)),)
                previous_states = previous_states + (state,)
                state = decays[s] * state + dt_u[s] * broadcast_lane(B, s)
                grad_C = grad_C + (tl.sum(state * dy_tile[s], 1),)

            # Run the adjoint backwards, accumulating dA, dB, and the gradients of dt u and of dt.
            grad_A, grad_B, new_grad_dt_u, new_grad_dt = zero, (), (), ()
            for s in tl.static_range(CHECKPOINT - 1, -1, -1):
                grad_state = adjoint + dy_tile[s] * broadcast_lane(C, s)
                adjoint = decays[s] * grad_state
                grad_exponent = adjoint * previous_states[s]
                grad_A += grad_exponent * dt_tile[s]
                grad_B = (tl.sum(grad_state * dt_u[s], 1),) + grad_B
                new_grad_dt_u = (grad_dt_u[s] + grad_state * broadcast_lane(B, s),) + new_grad_dt_u
                new_grad_dt = (grad_dt[s] + grad_exponent * A_n,) + new_grad_dt
            grad_dt_u, grad_dt = new_grad_dt_u, new_grad_dt
            tl.store(adjoints + n * channels + columns, adjoint)
            tl.store(dparameters + n * channels + columns, grad_A_so_far + grad_A)
            tl.store(dBC + (n * length + time), sum_over_lanes(grad_B + grad_C), mask=lane < 2 * CHECKPOINT)

        tl.debug_barrier()  # the next tile loads what this one has stored
        # With the sums over the states complete, write du and ddt, and accumulate dD and the gradient of dt's bias.
        u_tile = load_rows(u + row * channels + columns, channels, CHECKPOINT)  # again, to spare registers
        skip = tl.load(D + group * channels + columns)
        for s in tl.static_range(CHECKPOINT):
            grad_delta = (grad_dt_u[s] * u_tile[s] + grad_dt[s]) * softplus_slope(dt_tile[s])
            tl.store(ddt + (row + s) * channels + columns, grad_delta)
            tl.store(du + (row + s) * channels + columns, grad_dt_u[s] * dt_tile[s] + skip * dy_tile[s])
            grad_skip += dy_tile[s] * u_tile[s]
            grad_bias += grad_delta
    tl.store(dparameters + states * channels + columns, grad_skip)
    tl.store(dparameters + (states + 1) * channels + columns, grad_bias)


# -- Calls -----------------------------------------------------------------------------------------------------------


def launch(kernel: Any, programs: int, first: Tensor, *arguments: Any, **options: Any) -> None:
    """Start a kernel, unless its first argument has no data, as while ``torch.compile`` traces."""
    if not isinstance(first, FakeTensor):
        kernel[(programs,)](first, *arguments, enable_fp_fusion=True, **options)


def pad_length(length: int) -> int:
    """Return the length to which sequences are padded."""
    return length + -length % int(TILE.value)


def pad_channels(channels: int) -> int:
    """Return the number to which channels are padded."""
    return channels + -channels % int(BLOCK.value)


def pad_last_axis(x: Tensor) -> Tensor:
    """Pad the last axis as channels are padded, and return a contiguous tensor."""
    padding = pad_channels(x.shape[-1]) - x.shape[-1]
    return (F.pad(x, (0, padding)) if padding else x).contiguous()


def choose_segment_length(u: Tensor) -> int:
    """Return the longest segment that gives `PROGRAMS` programs. It depends on the shape alone, and so do results."""
    rows = u.numel() // BLOCK.value
    return next((length for length in SEGMENT_LENGTHS if rows >= PROGRAMS * length), SEGMENT_LENGTHS[-1])


def forward(sequences: Sequences, segment_length: int, first: Tensor | None = None) -> tuple[Tensor, Tensor, Tensor]:
    """Return the outputs [S,L,E], and the states that enter and that leave the segments, [S,segments,N,E].

    Args:
        sequences: the inputs.
        segment_length: a multiple of `TILE`.
        first: the initial state [S,N,E]; None is zero.
    """
    programs, sizes = _plan_launch(sequences, segment_length)
    _, channels, states, _, _, segments = sizes
    num_sequences = sequences.u.shape[0]
    entering = sequences.A.new_empty(num_sequences, segments, states, channels)
    dt_sums = entering.new_empty(num_sequences, segments, channels)
    y = torch.empty_like(sequences.u)
    leaving = torch.empty_like(entering)
    launch(
        sweep_segments,
        programs,
        *sequences,
        None,  # entering: start from zero
        entering,  # leaving: `link_segments` turns these into the entering states
        dt_sums,
        None,  # y
        None,  # dy
        None,  # adjoints
        None,  # checkpoints
        *sizes,
        **LAUNCH_OPTIONS,
    )
    _launch_link_segments(sequences.A, dt_sums, entering, first, backwards=False)
    launch(
        sweep_segments,
        programs,
        *sequences,
        entering,
        leaving,
        None,  # dt_sums
        y,
        None,  # dy
        None,  # adjoints
        None,  # checkpoints
        *sizes,
        **LAUNCH_OPTIONS,
    )
    return y, entering, leaving


def backward(
    sequences: Sequences,
    segment_length: int,
    entering: Tensor,
    dy: Tensor,
    grad_last: Tensor | None = None,
) -> PartialGradients:
    """Return the gradients of the inputs.

    Args:
        sequences: as given to `forward`.
        segment_length: as given to `forward`.
        entering: as returned by `forward`.
        dy: the gradient of the outputs, which that of u overwrites.
        grad_last: the gradient of the last state [S,N,E]; None is zero.
    """
    programs, sizes = _plan_launch(sequences, segment_length)
    _, channels, states, length, _, segments = sizes
    num_sequences = dy.shape[0]
    adjoints = torch.empty_like(entering)
    dt_sums = entering.new_empty(num_sequences, segments, channels)
    # Rounding a checkpoint does not accumulate. float16 would lack the range.
    checkpoint_dtype = torch.bfloat16 if dy.dtype == torch.bfloat16 else torch.float32
    checkpoints = dy.new_empty(num_sequences, length // CHECKPOINT.value, states, channels, dtype=checkpoint_dtype)
    # The sweep below first uses this tensor as scratch memory for its states.
    dparameters = entering.new_empty(num_sequences, segments, states + 2, channels)
    launch(
        sweep_segments,
        programs,
        *sequences,
        entering,
        dparameters,  # leaving
        dt_sums,
        None,  # y
        dy,
        adjoints,
        checkpoints,
        *sizes,
        **LAUNCH_OPTIONS,
    )
    _launch_link_segments(sequences.A, dt_sums, adjoints, grad_last, backwards=True)
    dBC = entering.new_empty(num_sequences, channels // BLOCK.value, 2 * states, length)
    grads = (dy, torch.empty_like(sequences.dt), dparameters, dBC)
    launch(compute_gradients, programs, *sequences, dy, adjoints, checkpoints, *grads, *sizes, **LAUNCH_OPTIONS)
    return PartialGradients(*grads, first=adjoints[:, 0])


def _plan_launch(sequences: Sequences, segment_length: int) -> tuple[int, tuple[int, ...]]:
    """The number of programs, one for each segment and block of channels, and the kernels' last arguments."""
    num_sequences, length, channels = sequences.u.shape
    groups, states, _ = sequences.A.shape
    segments = -(-length // segment_length)
    programs = num_sequences * segments * channels // BLOCK.value
    return programs, (num_sequences // groups, channels, states, length, segment_length, segments)


def _launch_link_segments(
    A: Tensor, dt_sums: Tensor, values: Tensor, initial_state: Tensor | None, backwards: bool
) -> None:
    num_sequences, segments, states, channels = values.shape
    programs = num_sequences * states * channels // BLOCK.value
    sizes = (num_sequences // A.shape[0], channels, states, segments)
    launch(link_segments, programs, A, dt_sums, values, initial_state, *sizes, int(backwards), **LAUNCH_OPTIONS)
