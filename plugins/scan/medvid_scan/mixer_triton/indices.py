# mypy: disable-error-code="assignment,misc"
"""Index arithmetic of the fused mixer's kernels: where parameters, tokens and a program's tile lie.

A *branch* is one scan order with its parameters. A *position* is the index of a token, and a *time* is the step at
which a branch visits it. For 6 tokens:

    time                        0  1  2  3  4  5
    position, forward           0  1  2  3  4  5
    position, reversed          5  4  3  2  1  0
    position, 2 chunks          0  3  1  4  2  5      interleaved: the transpose of a matrix [chunks, chunk length]

Shapes: batch B, length L, E channels, N states.
"""

import triton.language as tl

from medvid_scan.recurrence_triton.tiles import jit

UNSPECIALISED_ARGUMENTS = [
    "num_branches",
    "batch_size",
    "length",
    "rank",
    "d_state",
    "reversed_bits",
    "interleaved_bits",
    "chunks",
]
"""Arguments whose values must not make Triton compile a kernel again."""


@jit
def locate_parameters(
    vector: tl.tensor,
    index: tl.tensor,
    channels: tl.tensor,
    rank: tl.tensor,
    d_state: tl.tensor,
    CONV_WIDTH: tl.constexpr,
) -> tl.tuple:
    """Return pointers to the parameters of branch `index` in the flat vector of all parameters.

    In order, they are: the convolution's weight [E,CONV_WIDTH] and bias [E], x_proj's weight [rank+2N,E],
    dt_proj's weight [E,rank] and bias [E], A_log [E,N], and D [E].
    """
    parameters_per_channel = CONV_WIDTH + 2 * rank + 3 * d_state + 3
    conv_weight = vector + index * parameters_per_channel * channels
    conv_bias = conv_weight + CONV_WIDTH * channels
    x_proj_weight = conv_bias + channels
    dt_proj_weight = x_proj_weight + (rank + 2 * d_state) * channels
    dt_bias = dt_proj_weight + rank * channels
    A_log = dt_bias + channels
    D = A_log + d_state * channels
    return conv_weight, conv_bias, x_proj_weight, dt_proj_weight, dt_bias, A_log, D


@jit
def describe_order(
    branch: tl.tensor, length: tl.tensor, reversed_bits: tl.tensor, interleaved_bits: tl.tensor, chunks: tl.tensor
) -> tl.tuple:
    """Return a branch's `order`: whether it is reversed, the number of chunks that it interleaves, and their length.

    Bit k of `reversed_bits` and `interleaved_bits` describes branch k.
    """
    is_interleaved = (interleaved_bits >> branch) & 1 != 0
    num_chunks = tl.where(is_interleaved, chunks, 1)
    is_reversed = (reversed_bits >> branch) & 1 != 0
    return is_reversed, num_chunks, length // num_chunks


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
    blocks = tl.cdiv(channels, COLUMNS)
    tiles_per_sequence = tl.cdiv(length, ROWS)
    tile = tl.program_id(0) // blocks
    columns = tl.program_id(0) % blocks * COLUMNS + tl.arange(0, COLUMNS)
    sequence = (tile // tiles_per_sequence).to(tl.int64)
    rows = tile % tiles_per_sequence * ROWS + tl.arange(0, ROWS)
    return sequence, rows, columns


@jit
def locate_times(length: tl.tensor, ROWS: tl.constexpr) -> tl.tuple:
    """The sequence and times of a program that takes all channels, in a grid over [sequences, length]."""
    sequence, times, _ = locate_tile(length, channels=1, ROWS=ROWS, COLUMNS=1)
    return sequence, times


@jit
def exclude_padding(
    valid_mask: tl.tensor, sample: tl.tensor, positions: tl.tensor, length: tl.tensor, mask: tl.tensor
) -> tl.tensor:
    """Narrow a mask of positions to those that `valid_mask` [B,L] does not mark as padding."""
    if valid_mask is not None:
        mask &= tl.load(valid_mask + sample * length + positions, mask=mask, other=0) != 0
    return mask
