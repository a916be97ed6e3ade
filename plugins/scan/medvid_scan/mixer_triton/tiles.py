# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""What the fused mixer's kernels do with a *tile*, a block [rows, columns] of a matrix: load, store and compute.

A matrix is a pointer and the stride of its rows. `indices` explains times, positions and orders.
"""

import torch
import triton.language as tl

from medvid_scan.mixer_triton.indices import exclude_padding, to_positions
from medvid_scan.recurrence_triton.tiles import LOG2_E, jit

PRECISION = tl.constexpr("ieee" if torch.version.hip else "tf32x3")
"""How matrices of float32 are multiplied: both ways are as exact as float32."""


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
    weight: tl.tensor, bias: tl.tensor, columns: tl.tensor, channels: tl.tensor, CONV_WIDTH: tl.constexpr
) -> tl.tuple:
    """The convolution's CONV_WIDTH weights and then its bias, each [1, columns]."""
    rows = ()
    for j in tl.static_range(CONV_WIDTH):
        rows = rows + (load_row(weight + j, CONV_WIDTH, columns, channels),)
    return rows + (load_row(bias, 1, columns, channels),)


@jit
def convolve(
    xz: tl.tensor,  # [B,L,2E]: the input x, then the gate z
    valid_mask: tl.tensor,  # [B,L], false for padding; or None
    conv_filter: tl.tuple,  # from `load_filter`
    sample: tl.tensor,  # the index in the batch
    times: tl.tensor,
    columns: tl.tensor,
    length: tl.tensor,
    channels: tl.tensor,
    order: tl.tuple,  # from `describe_order`
    CONV_WIDTH: tl.constexpr,
) -> tl.tuple:
    """The causal convolution before silu, zero in the padding, and the CONV_WIDTH tiles of x that it has read."""
    x = xz + sample * length * 2 * channels
    total = conv_filter[CONV_WIDTH]  # the bias
    taps = ()
    for j in tl.static_range(CONV_WIDTH):
        tap_times = times - (CONV_WIDTH - 1 - j)
        positions = to_positions(tap_times, length, order)
        mask = exclude_padding(valid_mask, sample, positions, length, (tap_times >= 0) & (times < length))
        taps = taps + (load_tile(x, 2 * channels, positions, mask, columns, channels),)
        total += conv_filter[j] * taps[j].to(tl.float32)
    return tl.where((times < length)[:, None], total, 0.0), taps


@jit
def add_product(total: tl.tensor, left: tl.tensor, right: tl.tensor) -> tl.tensor:
    """total + left @ right, with factors of left's type."""
    return tl.dot(left, right.to(left.dtype), total, input_precision=PRECISION)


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
