"""Backend ``triton`` of the selective scan: float32 GPU kernels, with a hand-written backward pass.

For each channel d and state n, with the step size dt_t = softplus(delta_t + bias):

    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t          y_t = (sum_n C_t h_t + D u_t) silu(z_t)

In shapes, B is the batch size, G the number of groups, R the channels of a group, L the length, N the state size, and
K the number of chunks. u, delta, z and y are [B,G,R,L]; A is [G,R,N]; the matrices B and C are [B,G,N,L].

The sequence is cut into *chunks* of `CHUNK` steps, with a program for each chunk and *block* of channels. So one clip
fills a GPU: its 384 channels of 20480 positions make 7680 programs. A chunk's *local* state is its last state if it
starts from zero. The *adjoint* is the gradient of the loss with respect to the state h.

    phase   forward                                        backward
    1       the local state of every chunk                 the local adjoint of every chunk
    2       the state that enters every chunk              the adjoint at the end of every chunk
    3       y, from the entering states                    the gradients; the chunk's states are recomputed
    4                                                      dB and dC, summed over the programs of phase 3

Chunking costs a second exponential for every element and state. By the instruction counts and the data sheet of an
H200 (not by measurement), the forward pass is bound by arithmetic: 3 groups of 128 channels, 16 states and 20480
positions take 40 microseconds of memory traffic in float32, and 100 microseconds of instructions.

There are no atomics and every sum has a fixed order, so results are bit-identical from run to run.

All reads and writes go through `order`. Any strides work; the kernels are fastest where the channels of a position are
contiguous.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor

from medvid_scan.scan_op import CHUNK, ScanGradients, ScanInputs
from medvid_scan.scan_triton.backward_kernels import compute_gradients, compute_local_adjoints, reduce_bc_gradient
from medvid_scan.scan_triton.forward_kernels import compute_local_states, compute_outputs
from medvid_scan.scan_triton.prefix_scan import scan_over_chunks

NARROW_BLOCK = 8
"""Channels per program in kernels that hold much data: 32 threads are 4 channels x 8 segments."""
WIDE_BLOCK = 16
"""Channels per program in the other kernels; equal to `scan_op.LANES`, so that they cover padded channels too."""
PROGRAMS = 3072
"""Programs that fill a GPU; only beyond this does one program of the backward pass take several blocks of channels."""
MAX_BLOCKS_PER_PROGRAM = 16
LAUNCH_OPTIONS: dict[str, Any] = {"num_warps": 1, "enable_fp_fusion": True}


def forward(inputs: ScanInputs, y: Tensor, last: Tensor, states: Tensor) -> None:
    """Fill y, last and, unless it is empty, states; see `scan_op.scan`."""
    inputs = _adapt_layouts(inputs)
    batch, num_groups, _, length = inputs.u.shape
    num_chunks = -(-length // CHUNK)
    if states.shape[2] == 0:  # the caller keeps no states, but the phases pass them on
        states = states.new_empty(batch, num_groups, num_chunks, *states.shape[3:])
    dt_sums = states.new_empty(batch, num_groups, num_chunks, states.shape[-1])
    shared = _collect_shared_arguments(inputs, states, WIDE_BLOCK)
    grid = (batch * num_groups * num_chunks * shared["num_blocks"],)
    with torch.cuda.device_of(inputs.u):  # type: ignore[no-untyped-call]
        # Phase 1 writes the local states to `states`, and phase 2 replaces them by the entering states.
        compute_local_states[grid](
            **_with_strides(u=inputs.u, B=inputs.B), dt_sums=dt_sums, local_states=states, **shared
        )
        _launch_scan_over_chunks(
            inputs.A, dt_sums, states, initial_state=inputs.initial_state, final_state=last, backwards=False
        )
        compute_outputs[grid](
            **_with_strides(u=inputs.u, z=inputs.z, y=y, B=inputs.B, C=inputs.C),
            D=inputs.D,
            entering_states=states,
            **shared,
        )


def backward(
    grad_y: Tensor, grad_last: Tensor | None, states: Tensor, inputs: ScanInputs, grads: ScanGradients
) -> None:
    """Fill the gradients; see `scan_op.scan_backward`."""
    inputs = _adapt_layouts(inputs)
    grad_initial_state = grads.initial_state if grads.initial_state.numel() else None
    with torch.cuda.device_of(inputs.u):  # type: ignore[no-untyped-call]
        adjoints = _compute_entering_adjoints(grad_y, grad_last, states, inputs, grad_initial_state)
        partial_sums = _compute_chunk_gradients(grad_y, states, adjoints, inputs, grads)
        _sum_over_shards(partial_sums.B, inputs.order, out=grads.B)
        _sum_over_shards(partial_sums.C, inputs.order, out=grads.C)
    # The parameters' gradients are sums over the batch and the chunks, without the padded channels.
    num_channels = inputs.u.shape[2]
    grads.A.copy_(partial_sums.A.sum((0, 2))[..., :num_channels].transpose(-1, -2))
    for grad, by_chunk in ((grads.D, partial_sums.D), (grads.delta_bias, partial_sums.delta_bias)):
        if grad.numel():
            grad.copy_(by_chunk.sum((0, 2))[..., :num_channels])


class _PartialSums(NamedTuple):
    """Gradients that are still to be summed. A *shard* is the blocks of channels that one program of phase 3 takes."""

    A: Tensor  # [B,G,K,N,padded R]
    B: Tensor  # [B*G*K,shards,N,CHUNK]
    C: Tensor  # as B
    D: Tensor  # [B,G,K,padded R]
    delta_bias: Tensor  # as D


def _compute_entering_adjoints(
    grad_y: Tensor, grad_last: Tensor | None, states: Tensor, inputs: ScanInputs, grad_initial_state: Tensor | None
) -> Tensor:
    """Backward phases 1 and 2: return the adjoint at the end of each chunk, and fill `grad_initial_state`."""
    batch, num_groups, num_chunks, _, padded_channels = states.shape
    dt_sums = states.new_empty(batch, num_groups, num_chunks, padded_channels)
    adjoints = torch.empty_like(states)
    shared = _collect_shared_arguments(inputs, states, WIDE_BLOCK)
    grid = (batch * num_groups * num_chunks * shared["num_blocks"],)
    compute_local_adjoints[grid](
        **_with_strides(grad=grad_y, z=inputs.z, C=inputs.C), dt_sums=dt_sums, local_adjoints=adjoints, **shared
    )
    _launch_scan_over_chunks(
        inputs.A, dt_sums, adjoints, initial_state=grad_last, final_state=grad_initial_state, backwards=True
    )
    return adjoints


def _compute_chunk_gradients(
    grad_y: Tensor, states: Tensor, adjoints: Tensor, inputs: ScanInputs, grads: ScanGradients
) -> _PartialSums:
    """Backward phase 3: fill the gradients of u, delta and z in `grads`, and return the others' partial sums."""
    batch, num_groups, num_chunks, d_state, padded_channels = states.shape
    total_chunks = batch * num_groups * num_chunks
    shared = _collect_shared_arguments(inputs, states, NARROW_BLOCK)
    num_blocks = shared["num_blocks"]
    blocks_per_program = max(1, min(MAX_BLOCKS_PER_PROGRAM, total_chunks * num_blocks // PROGRAMS))
    num_shards = -(-num_blocks // blocks_per_program)
    partial_sums = _PartialSums(
        A=torch.empty_like(states),
        B=states.new_empty(total_chunks, num_shards, d_state, CHUNK),
        C=states.new_empty(total_chunks, num_shards, d_state, CHUNK),
        D=states.new_empty(batch, num_groups, num_chunks, padded_channels),
        delta_bias=states.new_empty(batch, num_groups, num_chunks, padded_channels),
    )
    compute_gradients[(total_chunks * num_shards,)](
        **_with_strides(grad=grad_y, u=inputs.u, z=inputs.z, B=inputs.B, C=inputs.C),
        **_with_strides(du=grads.u, ddelta=grads.delta, dz=None if inputs.z is None else grads.z),
        D=inputs.D,
        entering_states=states,
        entering_adjoints=adjoints,
        dA=partial_sums.A,
        dB=partial_sums.B,
        dC=partial_sums.C,
        dD=partial_sums.D,
        dbias=partial_sums.delta_bias,
        blocks_per_program=blocks_per_program,
        num_shards=num_shards,
        opaque_zero=0,
        **shared,
    )
    return partial_sums


def _sum_over_shards(partial_sums: Tensor, order: Tensor | None, out: Tensor) -> None:
    """Backward phase 4: fill dB or dC, `out` [B,G,N,L], from its `_PartialSums`."""
    total_chunks, num_shards, d_state, _ = partial_sums.shape
    _, num_groups, _, length = out.shape
    reduce_bc_gradient[(total_chunks * d_state,)](
        partial_sums=partial_sums,
        **_with_strides(grad=out),
        order=order,
        num_groups=num_groups,
        d_state=d_state,
        length=length,
        num_chunks=-(-length // CHUNK),
        num_shards=num_shards,
        **LAUNCH_OPTIONS,
    )


def _launch_scan_over_chunks(
    A: Tensor,
    dt_sums: Tensor,
    states: Tensor,
    initial_state: Tensor | None,
    final_state: Tensor | None,
    backwards: bool,
) -> None:
    """Phase 2: replace the local `states` (or adjoints) by those that enter the chunks, and fill `final_state`."""
    batch, num_groups, num_chunks, d_state, padded_channels = states.shape
    num_channels = A.shape[1]
    num_blocks = -(-num_channels // NARROW_BLOCK)
    scan_over_chunks[(batch * num_groups * d_state * num_blocks,)](
        A=A,
        dt_sums=dt_sums,
        states=states,
        **_with_strides(initial_state=initial_state, final_state=final_state),
        num_groups=num_groups,
        num_channels=num_channels,
        d_state=d_state,
        num_chunks=num_chunks,
        num_blocks=num_blocks,
        padded_channels=padded_channels,
        BACKWARDS=backwards,
        BLOCK=NARROW_BLOCK,
        **LAUNCH_OPTIONS,
    )


def _collect_shared_arguments(inputs: ScanInputs, states: Tensor, block_size: int) -> dict[str, Any]:
    """Return the keywords that all kernels of phases 1 and 3 take, for blocks of `block_size` channels."""
    _, num_groups, num_channels, length = inputs.u.shape
    _, _, num_chunks, d_state, padded_channels = states.shape
    return {
        **_with_strides(delta=inputs.delta),
        "A": inputs.A,
        "bias": inputs.delta_bias,
        "order": inputs.order,
        "num_groups": num_groups,
        "num_channels": num_channels,
        "d_state": d_state,
        "length": length,
        "num_chunks": num_chunks,
        "num_blocks": -(-num_channels // block_size),
        "padded_channels": padded_channels,
        "SOFTPLUS": inputs.softplus,
        "BLOCK": block_size,
        **LAUNCH_OPTIONS,
    }


def _with_strides(**tensors: Tensor | None) -> dict[str, Any]:
    """Add each tensor's strides to these kernel arguments: ``u=x`` gives ``{"u": x, "u_strides": x.stride()}``."""
    arguments: dict[str, Any] = dict(tensors)
    for name, x in tensors.items():
        arguments[f"{name}_strides"] = (0, 0, 0, 0) if x is None else x.stride()
    return arguments


def _adapt_layouts(inputs: ScanInputs) -> ScanInputs:
    """Copy those inputs whose layout in memory the kernels cannot take."""
    return inputs._replace(
        A=inputs.A.contiguous(),
        D=_make_contiguous(inputs.D),
        delta_bias=_make_contiguous(inputs.delta_bias),
        order=_make_contiguous(inputs.order),
        B=_limit_time_stride(inputs.B),
        C=_limit_time_stride(inputs.C),
    )


def _make_contiguous(x: Tensor | None) -> Tensor | None:
    return None if x is None else x.contiguous()


def _limit_time_stride(x: Tensor) -> Tensor:
    """Return B or C with a time stride that fits 32 bits in bytes, as `load_b_or_c` needs; copy it if necessary."""
    return x if x.stride(3) * x.element_size() < 2**31 else x.contiguous()
