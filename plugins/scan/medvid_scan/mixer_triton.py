# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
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

The parameters of all branches are passed as one vector, see `locate_parameters`, and so are their gradients. A
*position* is the index of a token, and a *time* is the step at which a branch visits it. `valid_mask` [B,L] is false
for padding tokens, or None if there are none. A ``d`` before a tensor's name means its gradient, as in dxz.
"""

from typing import Any, NamedTuple

import torch
import triton.language as tl
from torch import Tensor
from torch._utils import _flatten_dense_tensors

from medvid_scan import recurrence_triton as recurrence
from medvid_scan.activations_triton import compute_softplus
from medvid_scan.mixer_layout import MixerLayout
from medvid_scan.recurrence_triton import (
    BLOCK,
    Sequences,
    jit,
    jit_with,
    launch,
    pad_last_axis,
    sigmoid,
    silu_slope,
)

PRECISION = tl.constexpr("ieee" if torch.version.hip else "tf32x3")
"""How matrices of float32 are multiplied: both ways are as exact as float32."""
PROGRAMS = 500
"""Programs of `backpropagate_projections` that keep a large GPU busy. Each leaves a gradient of all parameters."""

_UNSPECIALISED_ARGUMENTS = [
    "branches",
    "batch",
    "length",
    "rank",
    "states",
    "reversed_bits",
    "interleaved_bits",
    "chunks",
]
"""Arguments whose values must not make Triton compile a kernel again."""


class MixerSizes(NamedTuple):
    """The last arguments of the kernels. Most are described in `MixerLayout`."""

    branches: int
    batch: int
    length: int
    padded_length: int
    channels: int
    padded_channels: int
    rank: int
    states: int
    reversed_bits: int
    interleaved_bits: int
    chunks: int


class MixerWidths(NamedTuple):
    """The kernels' constexprs: WIDTH of the convolution, and x_proj's padded output sizes RANK and BC_WIDTH."""

    convolution: int
    rank: int
    weights: int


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


# -- Indices ---------------------------------------------------------------------------------------------------------


@jit
def locate_parameters(
    vector: tl.tensor, index: tl.tensor, channels: tl.tensor, rank: tl.tensor, states: tl.tensor, WIDTH: tl.constexpr
) -> tl.tuple:
    """Return pointers to the parameters of branch `index` in the flat vector of all parameters.

    In order, they are: the convolution's weight [E,WIDTH] and bias [E], x_proj's weight [rank+2N,E], dt_proj's weight
    [E,rank] and bias [E], A_log [E,N], and D [E].
    """
    conv_weight = vector + index * (WIDTH + 2 * rank + 3 * states + 3) * channels
    conv_bias = conv_weight + WIDTH * channels
    x_weight = conv_bias + channels
    dt_weight = x_weight + (rank + 2 * states) * channels
    dt_bias = dt_weight + rank * channels
    A_log = dt_bias + channels
    return conv_weight, conv_bias, x_weight, dt_weight, dt_bias, A_log, A_log + states * channels


@jit
def describe_order(
    branch: tl.tensor, length: tl.tensor, reversed_bits: tl.tensor, interleaved_bits: tl.tensor, chunks: tl.tensor
) -> tl.tuple:
    """Whether a branch's order is reversed, the number of chunks that it interleaves, and their length."""
    num_chunks = tl.where((interleaved_bits >> branch) & 1 != 0, chunks, 1)
    return (reversed_bits >> branch) & 1 != 0, num_chunks, length // num_chunks


@jit
def transpose_index(index: tl.tensor, rows: tl.tensor, columns: tl.tensor) -> tl.tensor:
    """Map a flat index in a matrix [rows, columns] to the flat index in its transpose."""
    row = (index.to(tl.uint32) // columns.to(tl.uint32)).to(tl.int32)
    return (index - row * columns) * rows + row


@jit
def to_positions(times: tl.tensor, length: tl.tensor, order: tl.tuple) -> tl.tensor:
    """The positions visited at these times; arbitrary outside the sequence."""
    is_reversed, chunks, chunk_length = order
    return transpose_index(tl.where(is_reversed, length - 1 - times, times), chunk_length, chunks)


@jit
def to_times(positions: tl.tensor, length: tl.tensor, order: tl.tuple) -> tl.tensor:
    """The times at which these positions are visited. Padding stays where it is."""
    is_reversed, chunks, chunk_length = order
    times = transpose_index(positions, chunks, chunk_length)
    return tl.where(positions < length, tl.where(is_reversed, length - 1 - times, times), positions)


@jit
def locate_tile(length: tl.tensor, channels: tl.tensor, ROWS: tl.constexpr, COLUMNS: tl.constexpr) -> tl.tuple:
    """The sequence, rows and columns of a program in a grid over [sequences, length, channels]."""
    blocks, tiles = tl.cdiv(channels, COLUMNS), tl.cdiv(length, ROWS)
    tile = tl.program_id(0) // blocks
    columns = tl.program_id(0) % blocks * COLUMNS + tl.arange(0, COLUMNS)
    return (tile // tiles).to(tl.int64), tile % tiles * ROWS + tl.arange(0, ROWS), columns


@jit
def exclude_padding(
    valid_mask: tl.tensor, sample: tl.tensor, positions: tl.tensor, length: tl.tensor, mask: tl.tensor
) -> tl.tensor:
    """Narrow a mask of positions to those that `valid_mask` [B,L] does not mark as padding."""
    if valid_mask is not None:
        mask &= tl.load(valid_mask + sample * length + positions, mask=mask, other=0) != 0
    return mask


# -- Tiles -----------------------------------------------------------------------------------------------------------


@jit
def load_tile(
    matrix: tl.tensor, stride: tl.tensor, rows: tl.tensor, row_mask: tl.tensor, columns: tl.tensor, width: tl.tensor
) -> tl.tensor:
    """Rows and columns of a matrix; zero outside the mask and from column `width` on."""
    mask = row_mask[:, None] & (columns < width)[None, :]
    return tl.load(matrix + rows.to(tl.int64)[:, None] * stride + columns[None, :], mask=mask, other=0.0)


@jit
def load_transposed(matrix: tl.tensor, rows: tl.tensor, row_mask: tl.tensor, COLUMNS: tl.constexpr) -> tl.tensor:
    """Whole rows of a matrix as a tile [COLUMNS, rows]. Triton does not prefetch a tile that is used both ways."""
    return tl.load(matrix + rows[None, :] * COLUMNS + tl.arange(0, COLUMNS)[:, None], mask=row_mask[None, :], other=0.0)


@jit
def store_tile(
    matrix: tl.tensor,
    stride: tl.tensor,
    rows: tl.tensor,
    row_mask: tl.tensor,
    columns: tl.tensor,
    width: tl.tensor,
    tile: tl.tensor,
) -> None:
    """The opposite of `load_tile`."""
    mask = row_mask[:, None] & (columns < width)[None, :]
    tl.store(matrix + rows.to(tl.int64)[:, None] * stride + columns[None, :], tile, mask=mask)


@jit
def load_row(vector: tl.tensor, stride: tl.constexpr, columns: tl.tensor, width: tl.tensor) -> tl.tensor:
    """One number for each channel, float32 [1, columns]."""
    return tl.load(vector + columns * stride, mask=columns < width, other=0.0).to(tl.float32)[None, :]


@jit
def load_filter(
    weight: tl.tensor, bias: tl.tensor, columns: tl.tensor, channels: tl.tensor, WIDTH: tl.constexpr
) -> tl.tuple:
    """The convolution's WIDTH weights and then its bias, each [1, columns]."""
    rows = ()
    for j in tl.static_range(WIDTH):
        rows = rows + (load_row(weight + j, WIDTH, columns, channels),)
    return rows + (load_row(bias, 1, columns, channels),)


@jit
def convolve(
    xz: tl.tensor,
    valid_mask: tl.tensor,
    conv_filter: tl.tuple,
    sample: tl.tensor,
    times: tl.tensor,
    columns: tl.tensor,
    length: tl.tensor,
    channels: tl.tensor,
    order: tl.tuple,
    WIDTH: tl.constexpr,
) -> tl.tuple:
    """The causal convolution before silu, zero in the padding, and the WIDTH tiles of x that it has read."""
    x = xz + sample * length * 2 * channels
    total = conv_filter[WIDTH]
    taps = ()
    for j in tl.static_range(WIDTH):
        tap_times = times - (WIDTH - 1 - j)
        positions = to_positions(tap_times, length, order)
        mask = exclude_padding(valid_mask, sample, positions, length, (tap_times >= 0) & (times < length))
        taps = taps + (load_tile(x, 2 * channels, positions, mask, columns, channels),)
        total += conv_filter[j] * taps[j].to(tl.float32)
    return tl.where((times < length)[:, None], total, 0.0), taps


@jit
def add_product(total: tl.tensor, left: tl.tensor, right: tl.tensor) -> tl.tensor:
    """total + left @ right, with factors of left's type."""
    return tl.dot(left, right.to(left.dtype), total, input_precision=PRECISION)


# -- Forward ---------------------------------------------------------------------------------------------------------


@jit_with(do_not_specialize=[*_UNSPECIALISED_ARGUMENTS, "context"])
def prepare_sequences(
    xz: tl.tensor,
    valid_mask: tl.tensor,
    parameters: tl.tensor,
    u: tl.tensor,
    dt: tl.tensor,
    A: tl.tensor,
    BC: tl.tensor,
    D: tl.tensor,
    dt_low_rank: tl.tensor,
    context: tl.tensor,
    branches: tl.tensor,
    batch: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    states: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    WIDTH: tl.constexpr,
    RANK: tl.constexpr,
    BC_WIDTH: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
    STAGES: tl.constexpr,
) -> None:
    """Write the recurrence's inputs (`Sequences`) in scan order, and `dt_low_rank` [S,L,RANK] for the backward pass.

    A program takes ROWS times of one sequence, and loops over the channels. The first `context` times only feed the
    convolution: they belong to the previous call of a stream.
    """
    sequence, times, _ = locate_tile(padded_length, 1, ROWS, 1)
    branch, sample = sequence // batch, sequence % batch
    order = describe_order(branch, length, reversed_bits, interleaved_bits, chunks)
    conv_weight, conv_bias, x_weight, dt_weight, dt_bias, A_log, skip = locate_parameters(
        parameters, branch, channels, rank, states, WIDTH
    )
    rank_index, bc_index = tl.arange(0, RANK), tl.arange(0, BC_WIDTH)
    time_mask = times < padded_length
    u += sequence * padded_length * padded_channels
    dt += sequence * padded_length * padded_channels

    # Compute u = silu(causal_conv(x)), and accumulate x_proj(u) over the blocks of channels.
    low_rank_tile = tl.zeros([ROWS, RANK], tl.float32)
    BC_tile = tl.zeros([ROWS, BC_WIDTH], tl.float32)
    for start in tl.range(0, padded_channels, COLUMNS, num_stages=STAGES):
        columns = start + tl.arange(0, COLUMNS)
        conv_filter = load_filter(conv_weight, conv_bias, columns, channels, WIDTH)
        convolved = convolve(xz, valid_mask, conv_filter, sample, times, columns, length, channels, order, WIDTH)[0]
        u_tile = (convolved * sigmoid(convolved)).to(u.dtype.element_ty)
        store_tile(u, padded_channels, times, time_mask, columns, padded_channels, u_tile)
        x_weight_dt = load_tile(x_weight, channels, rank_index, rank_index < rank, columns, channels)
        x_weight_BC = load_tile(x_weight, channels, rank + bc_index, bc_index < 2 * states, columns, channels)
        low_rank_tile = add_product(low_rank_tile, u_tile, x_weight_dt.T)
        BC_tile = add_product(BC_tile, u_tile, x_weight_BC.T)
    low_rank_tile = low_rank_tile.to(dt_low_rank.dtype.element_ty)
    store_tile(dt_low_rank + sequence * padded_length * RANK, RANK, times, time_mask, rank_index, RANK, low_rank_tile)
    BC += sequence * 2 * states * padded_length
    store_tile(BC, padded_length, bc_index, bc_index < 2 * states, times, padded_length, BC_tile.T)

    # Compute dt = softplus(dt_proj(dt_low_rank)). It is zero for context and padding, which leaves the state unchanged.
    updates_state = exclude_padding(
        valid_mask, sample, to_positions(times, length, order), length, (times >= context) & (times < length)
    )
    for start in tl.range(0, padded_channels, COLUMNS, num_stages=STAGES):
        columns = start + tl.arange(0, COLUMNS)
        dt_weight_tile = load_tile(dt_weight, rank, columns, columns < channels, rank_index, rank)
        delta = add_product(tl.zeros([ROWS, COLUMNS], tl.float32), low_rank_tile, dt_weight_tile.T)
        step_sizes = compute_softplus(delta + load_row(dt_bias, 1, columns, channels))
        dt_tile = tl.where(updates_state[:, None], step_sizes, 0.0)
        store_tile(dt, padded_channels, times, time_mask, columns, padded_channels, dt_tile)

    # Write A = -exp(A_log) and D. The programs of a branch divide the channels among them.
    programs = batch * tl.cdiv(padded_length, ROWS)
    for start in range(tl.program_id(0) % programs * COLUMNS, padded_channels, programs * COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        A_log_tile = load_tile(A_log, states, columns, columns < channels, bc_index, states).to(tl.float32)
        A_pointer = A + branch * states * padded_channels
        store_tile(
            A_pointer, padded_channels, bc_index, bc_index < states, columns, padded_channels, -tl.exp(A_log_tile).T
        )
        tl.store(D + branch * padded_channels + columns[None, :], load_row(skip, 1, columns, channels))


@jit_with(do_not_specialize=_UNSPECIALISED_ARGUMENTS)
def gate_outputs(
    xz: tl.tensor,
    y: tl.tensor,
    mean: tl.tensor,
    gated: tl.tensor,
    branches: tl.tensor,
    batch: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    states: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write the `mean` of the branches' outputs y, and its product with silu(z), both [B,L,E]."""
    sample, positions, columns = locate_tile(length, channels, ROWS, COLUMNS)
    mask = positions < length
    rows = sample * length + positions
    z = load_tile(xz + channels, 2 * channels, rows, mask, columns, channels).to(tl.float32)
    total = tl.zeros([ROWS, COLUMNS], tl.float32)
    for branch in range(branches):
        times = to_times(positions, length, describe_order(branch, length, reversed_bits, interleaved_bits, chunks))
        scan_rows = (branch * batch + sample) * padded_length + times
        total += load_tile(y, padded_channels, scan_rows, mask, columns, channels).to(tl.float32)
    total *= 1.0 / branches
    store_tile(mean, channels, rows, mask, columns, channels, total)
    store_tile(gated, channels, rows, mask, columns, channels, total * z * sigmoid(z))


# -- Backward --------------------------------------------------------------------------------------------------------


@jit_with(do_not_specialize=_UNSPECIALISED_ARGUMENTS)
def backpropagate_gate(
    xz: tl.tensor,
    mean: tl.tensor,
    dgated: tl.tensor,
    dxz: tl.tensor,
    dy: tl.tensor,
    branches: tl.tensor,
    batch: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    states: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Backward step 1: write dz = dgated mean silu'(z) into dxz, and dy = dgated silu(z) / branches.

    dy [S,L,E] is in each branch's scan order, and zero in the padding.
    """
    sample, positions, columns = locate_tile(padded_length, padded_channels, ROWS, COLUMNS)
    mask = positions < length
    rows = sample * length + positions
    z = load_tile(xz + channels, 2 * channels, rows, mask, columns, channels).to(tl.float32)
    grad = load_tile(dgated, channels, rows, mask, columns, channels).to(tl.float32)
    output = load_tile(mean, channels, rows, mask, columns, channels).to(tl.float32)
    store_tile(dxz + channels, 2 * channels, rows, mask, columns, channels, grad * output * silu_slope(z))
    grad *= z * sigmoid(z) * (1.0 / branches)
    for branch in range(branches):
        times = to_times(positions, length, describe_order(branch, length, reversed_bits, interleaved_bits, chunks))
        scan_rows = (branch * batch + sample) * padded_length + times
        store_tile(dy, padded_channels, scan_rows, positions < padded_length, columns, padded_channels, grad)


@jit_with(do_not_specialize=_UNSPECIALISED_ARGUMENTS)
def sum_over_channels(
    parameters: tl.tensor,
    ddelta: tl.tensor,
    dBC_by_block: tl.tensor,
    grad_low_rank: tl.tensor,
    dBC: tl.tensor,
    branches: tl.tensor,
    batch: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    states: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    WIDTH: tl.constexpr,
    RANK: tl.constexpr,
    BC_WIDTH: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
    STAGES: tl.constexpr,
) -> None:
    """Backward step 2, after the recurrence: write the gradients of x_proj's outputs, which are sums over channels.

    `grad_low_rank` [S,L,RANK] is ddelta @ dt_proj's weight, and dBC [S,L,BC_WIDTH] the sum of `dBC_by_block`.
    """
    sequence, times, _ = locate_tile(padded_length, 1, ROWS, 1)
    dt_weight = locate_parameters(parameters, sequence // batch, channels, rank, states, WIDTH)[3]
    rank_index, bc_index = tl.arange(0, RANK), tl.arange(0, BC_WIDTH)
    rows, time_mask = sequence * padded_length + times, times < padded_length
    grad_low_rank_tile = tl.zeros([ROWS, RANK], tl.float32)
    dBC_tile = tl.zeros([BC_WIDTH, ROWS], tl.float32)
    blocks = padded_channels // BLOCK
    for block in tl.range(blocks, num_stages=STAGES):
        columns = block * BLOCK + tl.arange(0, BLOCK)
        dt_weight_tile = load_tile(dt_weight, rank, columns, columns < channels, rank_index, rank)
        grad_low_rank_tile = add_product(
            grad_low_rank_tile, load_tile(ddelta, padded_channels, rows, time_mask, columns, channels), dt_weight_tile
        )
        summand = dBC_by_block + (sequence * blocks + block) * 2 * states * padded_length
        dBC_tile += load_tile(summand, padded_length, bc_index, bc_index < 2 * states, times, padded_length)
    store_tile(grad_low_rank, RANK, rows, time_mask, rank_index, RANK, grad_low_rank_tile)
    store_tile(dBC, BC_WIDTH, rows, time_mask, bc_index, BC_WIDTH, dBC_tile.T)


@jit_with(do_not_specialize=[*_UNSPECIALISED_ARGUMENTS, "segment_length", "span_segments"])
def backpropagate_projections(
    xz: tl.tensor,
    valid_mask: tl.tensor,
    parameters: tl.tensor,
    u: tl.tensor,
    dt_low_rank: tl.tensor,
    grad_low_rank: tl.tensor,
    dBC: tl.tensor,
    du: tl.tensor,
    ddelta: tl.tensor,
    segment_grads: tl.tensor,
    span_grads: tl.tensor,
    segment_length: tl.tensor,
    span_segments: tl.tensor,
    branches: tl.tensor,
    batch: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    states: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    WIDTH: tl.constexpr,
    RANK: tl.constexpr,
    BC_WIDTH: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
    STAGES: tl.constexpr,
) -> None:
    """Backward step 3: replace du by the gradient of the convolution before silu, and write the parameters' gradients.

    The new du is (du + [grad_low_rank, dBC] @ x_proj's weight) silu'(causal_conv(x)).

    A program takes COLUMNS channels through a *span* of `span_segments` segments of the recurrence. Its sums go to
    `span_grads` [S,spans,P], where P is the number of parameters of a branch. They include `segment_grads`, which is
    the recurrence's `PartialGradients.parameters`.
    """
    segments = tl.cdiv(padded_length, segment_length)
    spans, blocks = tl.cdiv(segments, span_segments), tl.cdiv(channels, COLUMNS)
    span = (tl.program_id(0) // blocks).to(tl.int64)
    columns = tl.program_id(0) % blocks * COLUMNS + tl.arange(0, COLUMNS)
    sequence, first_segment = span // spans, (span % spans).to(tl.int32) * span_segments
    branch, sample = sequence // batch, sequence % batch
    order = describe_order(branch, length, reversed_bits, interleaved_bits, chunks)
    conv_weight, conv_bias, x_weight, _, _, A_log, _ = locate_parameters(
        parameters, branch, channels, rank, states, WIDTH
    )
    rank_index, bc_index = tl.arange(0, RANK), tl.arange(0, BC_WIDTH)
    conv_filter = load_filter(conv_weight, conv_bias, columns, channels, WIDTH)
    dtype = dt_low_rank.dtype.element_ty
    x_weight_dt = load_tile(x_weight, channels, rank_index, rank_index < rank, columns, channels).to(dtype)
    x_weight_BC = load_tile(x_weight, channels, rank + bc_index, bc_index < 2 * states, columns, channels).to(dtype)

    # Walk through the span, ROWS times at once: update du, and accumulate the gradients of the weights.
    grad_x_weight_dt, grad_dt_weight = tl.zeros([RANK, COLUMNS], tl.float32), tl.zeros([RANK, COLUMNS], tl.float32)
    grad_x_weight_BC = tl.zeros([BC_WIDTH, COLUMNS], tl.float32)
    zero = tl.zeros([ROWS, COLUMNS], tl.float32)
    grad_conv_bias, grad_conv_weight = zero, (zero,) * WIDTH
    stop = tl.minimum((first_segment + span_segments) * segment_length, length)
    for start in tl.range(first_segment * segment_length, stop, ROWS, num_stages=STAGES):
        times = start + tl.arange(0, ROWS)
        rows, mask = sequence * padded_length + times, times < stop
        grad_low_rank_tile = load_tile(grad_low_rank, RANK, rows, mask, rank_index, RANK)
        dBC_tile = load_tile(dBC, BC_WIDTH, rows, mask, bc_index, BC_WIDTH)
        ddelta_tile = load_tile(ddelta, padded_channels, rows, mask, columns, channels)
        grad = load_tile(du, padded_channels, rows, mask, columns, channels).to(tl.float32)
        convolved, taps = convolve(xz, valid_mask, conv_filter, sample, times, columns, length, channels, order, WIDTH)
        u_tile = load_tile(u, padded_channels, rows, mask, columns, channels)
        grad_x_weight_dt = add_product(grad_x_weight_dt, load_transposed(grad_low_rank, rows, mask, RANK), u_tile)
        grad_x_weight_BC = add_product(grad_x_weight_BC, load_transposed(dBC, rows, mask, BC_WIDTH), u_tile)
        grad_dt_weight = add_product(grad_dt_weight, load_transposed(dt_low_rank, rows, mask, RANK), ddelta_tile)
        grad = add_product(add_product(grad, grad_low_rank_tile, x_weight_dt), dBC_tile, x_weight_BC) * silu_slope(
            convolved
        )
        store_tile(du, padded_channels, rows, mask, columns, channels, grad)
        grad_conv_bias += grad
        new_grad_conv_weight = ()
        for j in tl.static_range(WIDTH):
            new_grad_conv_weight = new_grad_conv_weight + (grad_conv_weight[j] + grad * taps[j].to(tl.float32),)
        grad_conv_weight = new_grad_conv_weight

    # Store these sums, in the layout of the parameter vector.
    dconv_weight, dconv_bias, dx_weight, ddt_weight, ddt_bias, dA_log, dskip = locate_parameters(
        span_grads, span, channels, rank, states, WIDTH
    )
    is_channel = columns < channels
    for j in tl.static_range(WIDTH):
        tl.store(dconv_weight + columns * WIDTH + j, tl.sum(grad_conv_weight[j], 0), mask=is_channel)
    tl.store(dconv_bias + columns, tl.sum(grad_conv_bias, 0), mask=is_channel)
    store_tile(dx_weight, channels, rank_index, rank_index < rank, columns, channels, grad_x_weight_dt)
    store_tile(dx_weight, channels, rank + bc_index, bc_index < 2 * states, columns, channels, grad_x_weight_BC)
    store_tile(ddt_weight, rank, columns, is_channel, rank_index, rank, grad_dt_weight.T)

    # Sum the recurrence's gradients over the segments: N rows of dA, then dD, then that of dt's bias. dA_log = dA A.
    total = tl.zeros([BC_WIDTH, COLUMNS], tl.float32)
    for segment in range(first_segment, tl.minimum(first_segment + span_segments, segments)):
        summand = segment_grads + (sequence * segments + segment) * (states + 2) * padded_channels
        total += load_tile(summand, padded_channels, bc_index, bc_index < states + 2, columns, channels)
    A_tile = -tl.exp(load_tile(A_log, states, columns, is_channel, bc_index, states).to(tl.float32))
    store_tile(dA_log, states, columns, is_channel, bc_index, states, total.T * A_tile)
    store_tile(dskip, 0, bc_index, bc_index == states, columns, channels, total)
    store_tile(ddt_bias, 0, bc_index, bc_index == states + 1, columns, channels, total)


@jit_with(do_not_specialize=_UNSPECIALISED_ARGUMENTS)
def backpropagate_convolutions(
    dconvolved: tl.tensor,
    valid_mask: tl.tensor,
    parameters: tl.tensor,
    dxz: tl.tensor,
    branches: tl.tensor,
    batch: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    states: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    WIDTH: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Backward step 4: write dx_t = sum_branches sum_j weight_j dconvolved_{t+WIDTH-1-j} into the first half of dxz."""
    sample, positions, columns = locate_tile(length, channels, ROWS, COLUMNS)
    is_valid = exclude_padding(valid_mask, sample, positions, length, positions < length)
    total = tl.zeros([ROWS, COLUMNS], tl.float32)
    for branch in range(branches):
        weight = locate_parameters(parameters, branch, channels, rank, states, WIDTH)[0]
        times = to_times(positions, length, describe_order(branch, length, reversed_bits, interleaved_bits, chunks))
        grads = dconvolved + (branch * batch + sample) * padded_length * padded_channels
        for j in tl.static_range(WIDTH):
            output_times = times + (WIDTH - 1 - j)
            grad = load_tile(
                grads, padded_channels, output_times, is_valid & (output_times < length), columns, channels
            )
            total += load_row(weight + j, WIDTH, columns, channels) * grad.to(tl.float32)
    store_tile(dxz, 2 * channels, sample * length + positions, positions < length, columns, channels, total)


# -- Calls -----------------------------------------------------------------------------------------------------------


def forward(
    xz: Tensor, layout: MixerLayout, valid_mask: Tensor | None, hidden: Tensor | None, parameters: list[Tensor]
) -> list[Tensor]:
    """Return the two results of `mixer_op.run_fused_mixer`, followed by what `backward` needs."""
    sizes, widths = _derive_sizes(xz, layout)
    num_sequences = sizes.branches * sizes.batch
    length = sizes.padded_length
    channels = sizes.padded_channels
    flat_parameters = _flatten_dense_tensors(parameters)  # type: ignore[no-untyped-call]
    sequences = Sequences(
        u=xz.new_empty(num_sequences, length, channels),
        dt=xz.new_empty(num_sequences, length, channels),
        A=xz.new_empty(sizes.branches, sizes.states, channels, dtype=torch.float32),
        BC=xz.new_empty(num_sequences, 2 * sizes.states, length, dtype=torch.float32),
        D=xz.new_empty(sizes.branches, channels, dtype=torch.float32),
    )
    dt_low_rank = xz.new_empty(num_sequences, length, widths.rank)
    mean = xz.new_empty(sizes.batch, sizes.length, sizes.channels)
    gated = torch.empty_like(mean)
    initial_state = None if hidden is None else pad_last_axis(hidden.float().mT)
    with torch.cuda.device_of(xz):  # type: ignore[no-untyped-call]
        _launch_tiles(
            prepare_sequences,
            (num_sequences, length, 1),
            xz.dtype,
            xz,
            valid_mask,
            flat_parameters,
            *sequences,
            dt_low_rank,
            layout.context,
            *sizes,
            *widths,
        )
        y, entering, leaving = recurrence.forward(
            sequences, recurrence.choose_segment_length(sequences.u), initial_state
        )
        _launch_tiles(gate_outputs, mean.shape, xz.dtype, xz, y, mean, gated, *sizes)
    last = leaving.new_empty(0) if hidden is None else _copy_state(leaving[:, -1], sizes)
    return [gated, last, flat_parameters, dt_low_rank, entering, mean, *sequences]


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
    flat_parameters, dt_low_rank, entering, mean = saved[:4]
    sequences = Sequences(*saved[4:])
    num_sequences, length, channels = sequences.u.shape
    dxz, dy, grad_low_rank = torch.empty_like(xz), torch.empty_like(sequences.u), torch.empty_like(dt_low_rank)
    dBC = xz.new_empty(num_sequences, length, widths.weights)
    adjoint = None if dlast is None else pad_last_axis(dlast.mT)

    # Group the segments into spans, so that `backpropagate_projections` has about `PROGRAMS` programs.
    segment_length, segments = recurrence.choose_segment_length(sequences.u), entering.shape[1]
    blocks = -(-sizes.channels // LAUNCH_CONFIGS["backpropagate_projections"].columns)
    span_segments = -(-num_sequences * segments * blocks // PROGRAMS)
    spans = -(-segments // span_segments)
    span_grads = entering.new_empty(sizes.branches, sizes.batch * spans, flat_parameters.shape[0] // sizes.branches)
    with torch.cuda.device_of(xz):  # type: ignore[no-untyped-call]
        _launch_tiles(backpropagate_gate, (sizes.batch, length, channels), xz.dtype, xz, mean, dgated, dxz, dy, *sizes)
        grads = recurrence.backward(sequences, segment_length, entering, dy, grad_last=adjoint)
        _launch_tiles(
            sum_over_channels,
            (num_sequences, length, 1),
            xz.dtype,
            flat_parameters,
            grads.dt,
            grads.BC,
            grad_low_rank,
            dBC,
            *sizes,
            *widths,
        )
        tensors = (
            xz,
            valid_mask,
            flat_parameters,
            sequences.u,
            dt_low_rank,
            grad_low_rank,
            dBC,
            grads.u,
            grads.dt,
            grads.parameters,
            span_grads,
        )
        shape = (num_sequences * spans, 1, sizes.channels)
        _launch_tiles(
            backpropagate_projections, shape, xz.dtype, *tensors, segment_length, span_segments, *sizes, *widths
        )
        _launch_tiles(
            backpropagate_convolutions,
            mean.shape,
            xz.dtype,
            grads.u,
            valid_mask,
            flat_parameters,
            dxz,
            *sizes,
            widths.convolution,
        )
    dhidden = span_grads.new_empty(0) if dlast is None else _copy_state(grads.first, sizes)
    return dxz, dhidden, span_grads.sum(1).view(-1)


def _derive_sizes(xz: Tensor, layout: MixerLayout) -> tuple[MixerSizes, MixerWidths]:
    batch, length, channels = xz.shape[0], xz.shape[1], xz.shape[2] // 2
    sizes = MixerSizes(
        branches=layout.branches,
        batch=batch,
        length=length,
        padded_length=recurrence.pad_length(length),
        channels=channels,
        padded_channels=recurrence.pad_channels(channels),
        rank=layout.rank,
        states=layout.states,
        reversed_bits=layout.reversed_bits,
        interleaved_bits=layout.interleaved_bits,
        chunks=layout.chunks,
    )
    return sizes, MixerWidths(layout.width, _pad_for_matmul(layout.rank), _pad_for_matmul(2 * layout.states))


def _pad_for_matmul(size: int) -> int:
    """A power of two. From 32 on, so that the levels of a network share their compiled kernels."""
    return max(32, 1 << (int(size) - 1).bit_length())


def _copy_state(padded: Tensor, sizes: MixerSizes) -> Tensor:
    """[S,N,padded E] -> [S,E,N]."""
    return padded[..., : sizes.channels].mT.clone(memory_format=torch.contiguous_format)


def _launch_tiles(kernel: Any, shape: tuple[int, ...], dtype: torch.dtype, *arguments: Any) -> None:
    """Start a program for each tile of a shape [sequences, length, channels], see `locate_tile`."""
    tile = LAUNCH_CONFIGS[kernel.__name__]
    sequences, length, channels = shape
    programs = sequences * -(-length // tile.rows) * -(-channels // tile.columns)
    constants = [tile.rows, tile.columns]
    if tile.stages is not None:  # tiles in float32 would need too much shared memory
        constants.append(tile.stages if dtype.itemsize == 2 else 1)
    launch(kernel, programs, *arguments, *constants, num_warps=tile.warps, num_stages=1)
