"""The SSM recurrence of the fused mixers, forward and backward, computed in float32 by Triton kernels.

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = sum_n C_t h_t + D u_t

The inputs are S sequences of length L with E channels and N states, already in scan order. They are padded with zeros
(`pad_length`, `pad_channels`), so the kernels need no masks: a step size dt of zero leaves a state unchanged.
`mixer_triton` writes the inputs in this layout.

Each sequence is cut into K *segments* that run in parallel, so that one clip fills a GPU. A segment's *local* state is
its last state if it starts from zero. The *adjoint* is the gradient of the loss with respect to the state.
There are four passes over the data:

1. `forward` finds each segment's local state. `link_segments` turns these into the states that enter the segments.
2. `forward` computes y from the entering states.
3. `backward` finds each segment's local adjoint, and saves a checkpoint of the state every few steps. `link_segments`
   turns the local adjoints into those at the segments' ends.
4. `backward` computes the gradients from these adjoints, and recomputes the states from the checkpoints.

Each pass takes one exponential for every element and state, which limits the speed of the first three.
There are no atomics and every sum has a fixed order, so results are bit-identical from run to run.
"""

from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch._subclasses import FakeTensor

from medvid_scan.recurrence_triton.gradients import compute_gradients
from medvid_scan.recurrence_triton.sweep import link_segments, sweep_segments
from medvid_scan.recurrence_triton.tiles import BLOCK_CHANNELS, CHECKPOINT_INTERVAL, TILE_LENGTH

SEGMENT_LENGTHS = (128, 64, 32, 16)
"""The lengths from which `choose_segment_length` chooses, longest first."""
PROGRAMS = 3000
"""Programs that keep a large GPU busy. Segments are shortened until there are as many."""
LAUNCH_OPTIONS: dict[str, Any] = {"num_warps": 1}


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
    """The gradients of the recurrence's inputs. `parameters` and `BC` are still to be summed over their second axis.

    Attributes:
        u: [S,L,E].
        delta: [S,L,E], where dt = softplus(delta).
        parameters: for each segment N rows for A, one for D, and one for a bias of delta: [S,K,N+2,E] float32.
        BC: for each block of channels, [S,E/BLOCK_CHANNELS,2N,L] float32.
        initial_state: [S,N,E] float32.
    """

    u: Tensor
    delta: Tensor
    parameters: Tensor
    BC: Tensor
    initial_state: Tensor


def forward(
    sequences: Sequences, segment_length: int, initial_state: Tensor | None = None
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the outputs [S,L,E], and the states that enter and that leave the segments, both [S,K,N,E].

    Args:
        sequences: the inputs.
        segment_length: a multiple of `TILE_LENGTH`.
        initial_state: [S,N,E]; None is zero.
    """
    num_sequences, length, num_channels = sequences.u.shape
    d_state = sequences.A.shape[1]
    num_segments = _count_segments(length, segment_length)
    local_states = sequences.A.new_empty(num_sequences, num_segments, d_state, num_channels)
    dt_sums = local_states.new_empty(num_sequences, num_segments, num_channels)
    y = torch.empty_like(sequences.u)
    leaving_states = torch.empty_like(local_states)

    # Pass 1.
    _sweep(sequences, segment_length, FROM_ZERO=True, running_states=local_states, dt_sums=dt_sums)
    entering_states = _link_in_place(local_states, sequences.A, dt_sums, initial_state, backwards=False)
    # Pass 2.
    _sweep(
        sequences, segment_length, FOR_OUTPUTS=True, entering_states=entering_states, running_states=leaving_states, y=y
    )
    return y, entering_states, leaving_states


def backward(
    sequences: Sequences, segment_length: int, entering_states: Tensor, dy: Tensor, grad_last: Tensor | None = None
) -> PartialGradients:
    """Return the gradients of the inputs.

    Args:
        sequences: as given to `forward`.
        segment_length: as given to `forward`.
        entering_states: as returned by `forward`.
        dy: the gradient of the outputs. It is overwritten: its memory is reused for the gradient of u.
        grad_last: the gradient of the last state [S,N,E]; None is zero.
    """
    num_sequences, num_segments, d_state, num_channels = entering_states.shape
    length = sequences.u.shape[1]
    local_adjoints = torch.empty_like(entering_states)
    dt_sums = entering_states.new_empty(num_sequences, num_segments, num_channels)
    # Checkpoints may be bfloat16, because their rounding errors do not accumulate. float16 would lack the range.
    checkpoint_dtype = torch.bfloat16 if dy.dtype == torch.bfloat16 else torch.float32
    num_checkpoints = length // CHECKPOINT_INTERVAL.value
    checkpoints = dy.new_empty(num_sequences, num_checkpoints, d_state, num_channels, dtype=checkpoint_dtype)
    # Holds the running states in pass 3, which nothing needs afterwards, and the parameters' gradients in pass 4.
    scratch = entering_states.new_empty(num_sequences, num_segments, d_state + 2, num_channels)

    # Pass 3.
    _sweep(
        sequences,
        segment_length,
        FOR_BACKWARD=True,
        entering_states=entering_states,
        running_states=scratch,
        dt_sums=dt_sums,
        dy=dy,
        local_adjoints=local_adjoints,
        checkpoints=checkpoints,
    )
    adjoints = _link_in_place(local_adjoints, sequences.A, dt_sums, grad_last, backwards=True)

    # Pass 4. It moves each of `adjoints` from the end of its segment to the start.
    dBC = entering_states.new_empty(num_sequences, num_channels // BLOCK_CHANNELS.value, 2 * d_state, length)
    ddelta = torch.empty_like(sequences.dt)
    _launch_per_segment(
        compute_gradients,
        sequences,
        segment_length,
        dy=dy,
        adjoints=adjoints,
        checkpoints=checkpoints,
        du=dy,
        ddelta=ddelta,
        dparameters=scratch,
        dBC=dBC,
    )
    return PartialGradients(u=dy, delta=ddelta, parameters=scratch, BC=dBC, initial_state=adjoints[:, 0])


def pad_length(length: int) -> int:
    """Return the length to which sequences are padded."""
    return length + -length % int(TILE_LENGTH.value)


def pad_channels(num_channels: int) -> int:
    """Return the number to which channels are padded."""
    return num_channels + -num_channels % int(BLOCK_CHANNELS.value)


def pad_last_axis(x: Tensor) -> Tensor:
    """Pad the last axis as channels are padded, and return a contiguous tensor."""
    padding = pad_channels(x.shape[-1]) - x.shape[-1]
    return (F.pad(x, (0, padding)) if padding else x).contiguous()


def choose_segment_length(u: Tensor) -> int:
    """Return the longest segment that gives `PROGRAMS` programs. It depends on the shape alone, and so do results."""
    steps_of_all_programs = u.numel() // BLOCK_CHANNELS.value
    for segment_length in SEGMENT_LENGTHS:
        if steps_of_all_programs >= PROGRAMS * segment_length:
            return segment_length
    return SEGMENT_LENGTHS[-1]


def launch(kernel: Any, programs: int, first_argument: Tensor, /, *arguments: Any, **keywords: Any) -> None:
    """Start a kernel, unless its first argument has no data, as while ``torch.compile`` traces."""
    if not isinstance(first_argument, FakeTensor):
        kernel[(programs,)](first_argument, *arguments, enable_fp_fusion=True, **keywords)


_SWEEP_DEFAULTS: dict[str, Any] = {
    **dict.fromkeys(["FROM_ZERO", "FOR_OUTPUTS", "FOR_BACKWARD"], False),
    **dict.fromkeys(["entering_states", "dt_sums", "y", "dy", "local_adjoints", "checkpoints"], None),
}


def _sweep(sequences: Sequences, segment_length: int, **arguments: Tensor | bool) -> None:
    """Launch `sweep_segments`, given the flag of one of its three modes and the tensors which that mode uses."""
    _launch_per_segment(sweep_segments, sequences, segment_length, **(_SWEEP_DEFAULTS | arguments))


def _launch_per_segment(kernel: Any, sequences: Sequences, segment_length: int, **arguments: Any) -> None:
    """Launch a program for each segment and block of channels, and add the inputs and sizes to the arguments."""
    num_sequences, length, num_channels = sequences.u.shape
    num_groups, d_state, _ = sequences.A.shape
    num_segments = _count_segments(length, segment_length)
    programs = num_sequences * num_segments * num_channels // BLOCK_CHANNELS.value
    launch(
        kernel,
        programs,
        *sequences,
        **arguments,
        batch_size=num_sequences // num_groups,
        num_channels=num_channels,
        d_state=d_state,
        length=length,
        segment_length=segment_length,
        num_segments=num_segments,
        **LAUNCH_OPTIONS,
    )


def _link_in_place(states: Tensor, A: Tensor, dt_sums: Tensor, initial_state: Tensor | None, backwards: bool) -> Tensor:
    """Overwrite the segments' local states (or adjoints) [S,K,N,E] with those that enter them, and return these."""
    num_sequences, num_segments, d_state, num_channels = states.shape
    num_groups = A.shape[0]
    programs = num_sequences * d_state * num_channels // BLOCK_CHANNELS.value
    launch(
        link_segments,
        programs,
        A,
        dt_sums=dt_sums,
        states=states,
        initial_state=initial_state,
        batch_size=num_sequences // num_groups,
        num_channels=num_channels,
        d_state=d_state,
        num_segments=num_segments,
        backwards=int(backwards),
        **LAUNCH_OPTIONS,
    )
    return states


def _count_segments(length: int, segment_length: int) -> int:
    return -(-length // segment_length)
