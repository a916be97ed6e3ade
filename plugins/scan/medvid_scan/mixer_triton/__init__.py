"""Everything that a Mamba mixer does between in_proj and out_proj, for all its scan orders, in a few Triton kernels.

in_proj gives xz [B,L,2E], which holds the input x and the gate z. Each *branch* has one scan order, and computes:

    u = silu(causal_conv(x))                         dt_low_rank, B, C = x_proj(u)
    dt = softplus(dt_proj(dt_low_rank))              A = -exp(A_log)
    h_t = exp(dt_t A) h_{t-1} + dt_t B_t u_t         y_t = sum_n C_t h_t + D u_t

The result is the mean of the branches' y, times silu(z). In shapes, B is the batch size, L the length, E the number of
channels, N the state size, and S = branches * B the number of sequences.

Forward, `prepare_sequences` convolves and projects the tokens, and writes the inputs of `recurrence_triton` in each
branch's visiting order. `gate_outputs` brings the results back to the order of the tokens, averages and gates them.
The backward pass retraces this in four kernels. There are no atomics, so results are bit-identical from run to run.

The parameters of all branches are passed as one vector, see `indices.locate_parameters`, and so are their gradients.
`valid_mask` [B,L] is false for padding tokens, or None if there are none. A ``d`` before a tensor's name means its
gradient, as in dxz.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch._utils import _flatten_dense_tensors

from medvid_scan import recurrence_triton as recurrence
from medvid_scan.mixer_layout import MixerLayout
from medvid_scan.mixer_triton.backward_kernels import (
    backpropagate_convolutions,
    backpropagate_gate,
    backpropagate_projections,
    sum_over_channels,
)
from medvid_scan.mixer_triton.forward_kernels import gate_outputs, prepare_sequences
from medvid_scan.recurrence_triton import Sequences, launch, pad_last_axis

PROGRAMS = 500
"""Programs of `backpropagate_projections` that keep a large GPU busy. Each leaves a gradient of all parameters."""


class MixerSizes(NamedTuple):
    """The sizes that every kernel takes, under these names. Most are described in `MixerLayout`."""

    num_branches: int
    batch_size: int
    length: int
    padded_length: int
    channels: int
    padded_channels: int
    rank: int
    d_state: int
    reversed_bits: int
    interleaved_bits: int
    chunks: int


class MixerWidths(NamedTuple):
    """The sizes for which the kernels are compiled.

    Attributes:
        CONV_WIDTH: the width of the convolution.
        PADDED_RANK: the size of dt_low_rank, padded for matrix products.
        PADDED_BC: the size 2N of B and C together, padded likewise.
    """

    CONV_WIDTH: int
    PADDED_RANK: int
    PADDED_BC: int


class LaunchConfig(NamedTuple):
    """A launch configuration: a program's tile of times (rows) and channels (columns), num_warps and num_stages."""

    rows: int
    columns: int
    warps: int = 4
    stages: int | None = None


LAUNCH_CONFIGS = {
    "prepare_sequences": LaunchConfig(32, 64, stages=2),
    "gate_outputs": LaunchConfig(16, 64),
    "backpropagate_gate": LaunchConfig(16, 64),
    "sum_over_channels": LaunchConfig(32, 64, stages=2),
    "backpropagate_projections": LaunchConfig(16, 64, stages=3),
    "backpropagate_convolutions": LaunchConfig(32, 64),
}


def forward(
    xz: Tensor, layout: MixerLayout, valid_mask: Tensor | None, hidden: Tensor | None, parameters: list[Tensor]
) -> list[Tensor]:
    """Return the two results of `mixer_op.run_fused_mixer`, followed by what `backward` needs."""
    sizes, widths = _derive_sizes(xz, layout)
    num_sequences = sizes.num_branches * sizes.batch_size
    flat_parameters = _flatten_dense_tensors(parameters)  # type: ignore[no-untyped-call]
    sequences = Sequences(
        u=xz.new_empty(num_sequences, sizes.padded_length, sizes.padded_channels),
        dt=xz.new_empty(num_sequences, sizes.padded_length, sizes.padded_channels),
        A=xz.new_empty(sizes.num_branches, sizes.d_state, sizes.padded_channels, dtype=torch.float32),
        BC=xz.new_empty(num_sequences, 2 * sizes.d_state, sizes.padded_length, dtype=torch.float32),
        D=xz.new_empty(sizes.num_branches, sizes.padded_channels, dtype=torch.float32),
    )
    dt_low_rank = xz.new_empty(num_sequences, sizes.padded_length, widths.PADDED_RANK)
    mean = xz.new_empty(sizes.batch_size, sizes.length, sizes.channels)
    gated = torch.empty_like(mean)
    initial_state = None if hidden is None else pad_last_axis(hidden.float().mT)
    segment_length = recurrence.choose_segment_length(sequences.u)
    with torch.cuda.device_of(xz):  # type: ignore[no-untyped-call]
        _launch_tiles(
            prepare_sequences,
            (num_sequences, sizes.padded_length, 1),
            xz.dtype,
            xz,
            valid_mask=valid_mask,
            parameters=flat_parameters,
            **sequences._asdict(),
            dt_low_rank=dt_low_rank,
            context=layout.context,
            **sizes._asdict(),
            **widths._asdict(),
        )
        y, entering_states, leaving_states = recurrence.forward(sequences, segment_length, initial_state)
        _launch_tiles(gate_outputs, mean.shape, xz.dtype, xz, y=y, mean=mean, gated=gated, **sizes._asdict())
    last = leaving_states.new_empty(0) if hidden is None else _unpad_state(leaving_states[:, -1], sizes)
    return [gated, last, flat_parameters, dt_low_rank, entering_states, mean, *sequences]


def backward(
    dgated: Tensor,
    dlast: Tensor | None,
    xz: Tensor,
    layout: MixerLayout,
    valid_mask: Tensor | None,
    saved: list[Tensor],
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the gradients of xz, of the initial states (empty without dlast), and of the vector of parameters."""
    sizes, widths = _derive_sizes(xz, layout)
    flat_parameters, dt_low_rank, entering_states, mean, *recurrence_inputs = saved
    sequences = Sequences(*recurrence_inputs)
    num_sequences, padded_length, padded_channels = sequences.u.shape
    dxz = torch.empty_like(xz)
    dy = torch.empty_like(sequences.u)
    dlow_rank = torch.empty_like(dt_low_rank)
    dBC = xz.new_empty(num_sequences, padded_length, widths.PADDED_BC)
    padded_dlast = None if dlast is None else pad_last_axis(dlast.mT)
    segment_length = recurrence.choose_segment_length(sequences.u)
    segments_per_span, num_spans = _divide_into_spans(num_sequences, entering_states.shape[1], sizes.channels)
    parameters_per_branch = flat_parameters.shape[0] // sizes.num_branches
    span_grads = entering_states.new_empty(sizes.num_branches, sizes.batch_size * num_spans, parameters_per_branch)
    with torch.cuda.device_of(xz):  # type: ignore[no-untyped-call]
        _launch_tiles(
            backpropagate_gate,
            (sizes.batch_size, padded_length, padded_channels),
            xz.dtype,
            xz,
            mean=mean,
            dgated=dgated,
            dxz=dxz,
            dy=dy,
            **sizes._asdict(),
        )
        grads = recurrence.backward(sequences, segment_length, entering_states, dy, grad_last=padded_dlast)
        _launch_tiles(
            sum_over_channels,
            (num_sequences, padded_length, 1),
            xz.dtype,
            flat_parameters,
            ddelta=grads.delta,
            dBC_by_block=grads.BC,
            dlow_rank=dlow_rank,
            dBC=dBC,
            **sizes._asdict(),
            **widths._asdict(),
        )
        _launch_tiles(
            backpropagate_projections,
            (num_sequences * num_spans, 1, sizes.channels),
            xz.dtype,
            xz,
            valid_mask=valid_mask,
            parameters=flat_parameters,
            u=sequences.u,
            dt_low_rank=dt_low_rank,
            dlow_rank=dlow_rank,
            dBC=dBC,
            du=grads.u,
            ddelta=grads.delta,
            segment_grads=grads.parameters,
            span_grads=span_grads,
            segment_length=segment_length,
            segments_per_span=segments_per_span,
            **sizes._asdict(),
            **widths._asdict(),
        )
        dconvolved = grads.u  # `backpropagate_projections` has overwritten du
        _launch_tiles(
            backpropagate_convolutions,
            mean.shape,
            xz.dtype,
            dconvolved,
            valid_mask=valid_mask,
            parameters=flat_parameters,
            dxz=dxz,
            **sizes._asdict(),
            CONV_WIDTH=widths.CONV_WIDTH,
        )
    dhidden = span_grads.new_empty(0) if dlast is None else _unpad_state(grads.initial_state, sizes)
    return dxz, dhidden, span_grads.sum(1).view(-1)


def _divide_into_spans(num_sequences: int, num_segments: int, channels: int) -> tuple[int, int]:
    """Group a sequence's segments into *spans*, so that `backpropagate_projections` has about `PROGRAMS` programs.

    Returns:
        The number of segments of a span, and the number of spans of a sequence.
    """
    num_blocks = -(-channels // LAUNCH_CONFIGS["backpropagate_projections"].columns)
    segments_per_span = -(-num_sequences * num_segments * num_blocks // PROGRAMS)
    return segments_per_span, -(-num_segments // segments_per_span)


def _derive_sizes(xz: Tensor, layout: MixerLayout) -> tuple[MixerSizes, MixerWidths]:
    batch_size, length = xz.shape[:2]
    channels = xz.shape[2] // 2
    sizes = MixerSizes(
        num_branches=layout.branches,
        batch_size=batch_size,
        length=length,
        padded_length=recurrence.pad_length(length),
        channels=channels,
        padded_channels=recurrence.pad_channels(channels),
        rank=layout.rank,
        d_state=layout.states,
        reversed_bits=layout.reversed_bits,
        interleaved_bits=layout.interleaved_bits,
        chunks=layout.chunks,
    )
    return sizes, MixerWidths(layout.width, _pad_for_matmul(layout.rank), _pad_for_matmul(2 * layout.states))


def _pad_for_matmul(size: int) -> int:
    """Round up to a power of two. It is at least 32, so that the levels of a network share their compiled kernels."""
    return max(32, 1 << (int(size) - 1).bit_length())


def _unpad_state(padded: Tensor, sizes: MixerSizes) -> Tensor:
    """[S,N,padded E] -> a contiguous copy [S,E,N]."""
    return padded[..., : sizes.channels].mT.clone(memory_format=torch.contiguous_format)


def _launch_tiles(
    kernel: Any, shape: tuple[int, ...], dtype: torch.dtype, first_argument: Tensor, /, **arguments: Any
) -> None:
    """Start a program for each tile of a shape [sequences, length, channels], see `indices.locate_tile`.

    The shape has a 1 for an axis over which the kernel loops by itself. `dtype` is that of the tokens.
    """
    config = LAUNCH_CONFIGS[kernel.__name__]
    num_sequences, length, channels = shape
    programs = num_sequences * -(-length // config.rows) * -(-channels // config.columns)
    constants = {"ROWS": config.rows, "COLUMNS": config.columns}
    if config.stages is not None:
        is_half_precision = dtype.itemsize == 2  # several stages in float32 would need too much shared memory
        constants["STAGES"] = config.stages if is_half_precision else 1
    launch(kernel, programs, first_argument, **arguments, **constants, num_warps=config.warps, num_stages=1)
