"""Numba kernels of the depth-wise 3D convolution.

    y[t,r,c] = bias + sum_ijk weight[i,j,k] x[t+i-kT//2, r+j-kH//2, c+k-kW//2]          for each channel

x and y are [B,T,H,W,C], and weight is [C,kT,kH,kW]; each of a channel's weights is a *tap*. dx is the same convolution
of dy with the flipped weights.

A *task* handles 16 channels (one SIMD *vector*) of one batch entry. It copies them into a *padded volume* in scratch
memory, which has one vector per position and zeros around the data. It then works through that volume row by row, in
*blocks* of four columns.

Kernels get tensors and scratch memory as addresses, in bytes. The offsets given to `load` and `store` are in elements.
"""

from typing import NamedTuple

import numpy as np
from torch import Tensor

from medvid_scan.lanes import (
    FLOAT_BYTES,
    VECTOR_BYTES,
    allocate_scratch,
    fma,
    kernel,
    load,
    load_float,
    run_in_parallel,
    splat,
    store,
    store_float,
)
from medvid_scan.scan_op import LANES
from medvid_scan.tiles import get_address, load_transposed

ZERO = np.float32(0)

BLOCK = 4
"""The columns of a block. The kernels spell out one accumulator for each, which keeps the FMA units busy."""


class _Sizes(NamedTuple):
    """The sizes of a convolution, and those of its padded volume."""

    batch: int
    frames: int
    height: int
    width: int
    channels: int
    taps_t: int
    taps_h: int
    taps_w: int
    taps: int
    padded_height: int
    padded_width: int
    volume_vectors: int
    tasks_per_entry: int


def forward(x: Tensor, weight: Tensor, bias: Tensor, y: Tensor) -> None:
    """Fill y; see `depthwise.depthwise_conv`. y is contiguous."""
    _convolve(x, weight, bias.contiguous(), y)


def backward(grad_y: Tensor, x: Tensor, weight: Tensor, dx: Tensor, dweight: Tensor, dbias: Tensor) -> None:
    """Fill dx (contiguous), dweight and dbias."""
    _convolve(grad_y, weight.flip(1, 2, 3), bias=None, y=dx)
    sizes = _compute_sizes(x, weight)
    x = _make_channels_contiguous(x)
    grad_y = _make_channels_contiguous(grad_y)
    parameter_grads = allocate_scratch(sizes.batch, sizes.channels, sizes.taps + 1)  # dweight, then dbias

    def run(first: int, end: int) -> None:
        scratch = allocate_scratch(2 * sizes.volume_vectors + sizes.taps + 1, LANES).zero_()
        _run_gradient_tasks(
            first, end, sizes, x.data_ptr(), x.stride()[:4], grad_y.data_ptr(), grad_y.stride()[:4],
            parameter_grads.data_ptr(), scratch.data_ptr(),
        )  # fmt: skip

    run_in_parallel(run, *_count_tasks_and_work(sizes))
    summed = parameter_grads.sum(0)
    dweight.copy_(summed[:, : sizes.taps].view(weight.shape))
    dbias.copy_(summed[:, sizes.taps])


def _convolve(x: Tensor, weight: Tensor, bias: Tensor | None, y: Tensor) -> None:
    sizes = _compute_sizes(x, weight)
    x = _make_channels_contiguous(x)
    weight = weight.contiguous()

    def run(first: int, end: int) -> None:
        scratch = allocate_scratch(sizes.volume_vectors + sizes.taps + 1 + BLOCK, LANES).zero_()
        _run_forward_tasks(
            first, end, sizes, x.data_ptr(), x.stride()[:4], weight.data_ptr(), get_address(bias), y.data_ptr(),
            scratch.data_ptr(),
        )  # fmt: skip

    run_in_parallel(run, *_count_tasks_and_work(sizes))


def _make_channels_contiguous(x: Tensor) -> Tensor:
    return x if x.stride(4) == 1 else x.contiguous()


def _compute_sizes(x: Tensor, weight: Tensor) -> _Sizes:
    batch, frames, height, width, channels = x.shape
    _, taps_t, taps_h, taps_w = weight.shape
    padded_frames = frames + taps_t - 1
    padded_height = height + taps_h - 1
    padded_width = width + taps_w - 1 + (BLOCK - 1)  # the last block may overrun the row
    return _Sizes(
        batch, frames, height, width, channels, taps_t, taps_h, taps_w,
        taps=taps_t * taps_h * taps_w,
        padded_height=padded_height,
        padded_width=padded_width,
        volume_vectors=padded_frames * padded_height * padded_width,
        tasks_per_entry=(channels + LANES - 1) // LANES,
    )  # fmt: skip


def _count_tasks_and_work(sizes: _Sizes) -> tuple[int, int]:
    """Return the number of tasks, and that of their vector operations."""
    tasks = sizes.batch * sizes.tasks_per_entry
    return tasks, tasks * sizes.frames * sizes.height * sizes.width * sizes.taps


# -- The padded volume


@kernel
def _split_task(task: int, sizes: _Sizes) -> tuple[int, int, int]:
    """Return a task's batch entry, its first channel, and how many of its 16 channels exist."""
    channel = task % sizes.tasks_per_entry * LANES
    return task // sizes.tasks_per_entry, channel, min(LANES, sizes.channels - channel)


@kernel
def _locate(volume: int, sizes: _Sizes, t: int, row: int, column: int) -> int:
    """Return the address of a position in a padded volume. The indices include the padding."""
    return volume + VECTOR_BYTES * ((t * sizes.padded_height + row) * sizes.padded_width + column)


@kernel
def _locate_data_row(volume: int, sizes: _Sizes, t: int, row: int) -> int:
    """Return the address at which a row of the unpadded tensor begins in a padded volume."""
    return _locate(volume, sizes, t + sizes.taps_t // 2, row + sizes.taps_h // 2, sizes.taps_w // 2)


@kernel
def _load_padded_volume(x: int, strides: tuple[int, ...], sizes: _Sizes, batch: int, channel: int, volume: int) -> None:
    """Copy 16 channels of x, from `channel` on, into the middle of `volume`, which holds zeros."""
    num_valid = min(LANES, sizes.channels - channel)
    batch_stride, frame_stride, row_stride, column_stride = strides
    for t in range(sizes.frames):
        for row in range(sizes.height):
            source = x + FLOAT_BYTES * (batch * batch_stride + t * frame_stride + row * row_stride + channel)
            target = _locate_data_row(volume, sizes, t, row)
            if num_valid == LANES:
                for column in range(sizes.width):
                    store(target, column * LANES, load(source, column * column_stride))
            else:
                for column in range(sizes.width):
                    for lane in range(num_valid):
                        store_float(target, column * LANES + lane, load_float(source, column * column_stride + lane))


# -- The convolution


@kernel
def _run_forward_tasks(
    first_task: int,
    end_task: int,
    sizes: _Sizes,
    x: int,
    x_strides: tuple[int, ...],
    weight: int,
    bias: int,
    y: int,
    scratch: int,
) -> None:
    """Compute y for a range of tasks. `scratch` holds a padded volume, a vector per tap, the bias, and a block."""
    x_volume = scratch
    tap_vectors = x_volume + VECTOR_BYTES * sizes.volume_vectors
    bias_vector = tap_vectors + VECTOR_BYTES * sizes.taps
    spare_block = bias_vector + VECTOR_BYTES
    frame_bytes = FLOAT_BYTES * sizes.height * sizes.width * sizes.channels
    for task in range(first_task, end_task):
        batch, channel, num_valid = _split_task(task, sizes)
        _load_padded_volume(x, x_strides, sizes, batch, channel, x_volume)
        load_transposed(weight, channel, num_valid, sizes.taps, tap_vectors)
        load_transposed(bias, channel, num_valid, 1, bias_vector)
        for t in range(sizes.frames):
            y_frame = y + (batch * sizes.frames + t) * frame_bytes + FLOAT_BYTES * channel
            _convolve_frame(x_volume, tap_vectors, bias_vector, sizes, t, num_valid, y_frame, spare_block)


@kernel
def _convolve_frame(
    x_volume: int,
    tap_vectors: int,
    bias_vector: int,
    sizes: _Sizes,
    t: int,
    num_valid: int,
    y_frame: int,
    spare_block: int,
) -> None:
    """Write `num_valid` channels of frame t of y, starting at the address `y_frame`."""
    channels = sizes.channels
    bias = load(bias_vector, 0)
    for row in range(sizes.height):
        y_row = y_frame + FLOAT_BYTES * row * sizes.width * channels
        for column in range(0, sizes.width, BLOCK):
            sum0 = sum1 = sum2 = sum3 = bias
            tap_row = tap_vectors
            for i in range(sizes.taps_t):
                for j in range(sizes.taps_h):
                    x_row = _locate(x_volume, sizes, t + i, row + j, column)
                    for k in range(sizes.taps_w):
                        tap = load(tap_row, k * LANES)
                        sum0 = fma(tap, load(x_row, k * LANES), sum0)
                        sum1 = fma(tap, load(x_row, (k + 1) * LANES), sum1)
                        sum2 = fma(tap, load(x_row, (k + 2) * LANES), sum2)
                        sum3 = fma(tap, load(x_row, (k + 3) * LANES), sum3)
                    tap_row += VECTOR_BYTES * sizes.taps_w
            if num_valid == LANES and column + BLOCK <= sizes.width:
                store(y_row, column * channels, sum0)
                store(y_row, (column + 1) * channels, sum1)
                store(y_row, (column + 2) * channels, sum2)
                store(y_row, (column + 3) * channels, sum3)
            else:  # some channels or columns do not exist: go through scratch memory, and copy only the others
                store(spare_block, 0, sum0)
                store(spare_block, LANES, sum1)
                store(spare_block, 2 * LANES, sum2)
                store(spare_block, 3 * LANES, sum3)
                for offset in range(min(BLOCK, sizes.width - column)):
                    for lane in range(num_valid):
                        value = load_float(spare_block, offset * LANES + lane)
                        store_float(y_row, (column + offset) * channels + lane, value)


# -- The gradients of weight and bias


@kernel
def _run_gradient_tasks(
    first_task: int,
    end_task: int,
    sizes: _Sizes,
    x: int,
    x_strides: tuple[int, ...],
    dy: int,
    dy_strides: tuple[int, ...],
    parameter_grads: int,
    scratch: int,
) -> None:
    """Write each batch entry's dweight and dbias to `parameter_grads` [B,C,taps+1], with dbias last.

    `scratch` holds two padded volumes, and then taps + 1 vectors in which the gradients are summed.
    """
    x_volume = scratch
    dy_volume = x_volume + VECTOR_BYTES * sizes.volume_vectors
    grad_vectors = dy_volume + VECTOR_BYTES * sizes.volume_vectors
    num_parameters = sizes.taps + 1
    for task in range(first_task, end_task):
        batch, channel, num_valid = _split_task(task, sizes)
        _load_padded_volume(x, x_strides, sizes, batch, channel, x_volume)
        _load_padded_volume(dy, dy_strides, sizes, batch, channel, dy_volume)
        for parameter in range(num_parameters):
            store(grad_vectors, parameter * LANES, splat(ZERO))
        for t in range(sizes.frames):
            _add_frame_gradients(x_volume, dy_volume, sizes, t, grad_vectors)
        for lane in range(num_valid):
            channel_start = (batch * sizes.channels + channel + lane) * num_parameters
            for parameter in range(num_parameters):
                grad = load_float(grad_vectors, parameter * LANES + lane)
                store_float(parameter_grads, channel_start + parameter, grad)


@kernel
def _add_frame_gradients(x_volume: int, dy_volume: int, sizes: _Sizes, t: int, grad_vectors: int) -> None:
    """Add frame t to `grad_vectors`. Each row is summed first, which loses less precision than one running sum."""
    dbias = grad_vectors + VECTOR_BYTES * sizes.taps
    for row in range(sizes.height):
        dy_row = _locate_data_row(dy_volume, sizes, t, row)
        # dbias is the sum of dy.
        row_sum = splat(ZERO)
        for column in range(sizes.width):
            row_sum = row_sum + load(dy_row, column * LANES)
        store(dbias, 0, load(dbias, 0) + row_sum)
        # A tap's dweight is the sum of dy times the x under that tap.
        dweight = grad_vectors
        for i in range(sizes.taps_t):
            for j in range(sizes.taps_h):
                x_row = _locate(x_volume, sizes, t + i, row + j, 0)
                for k in range(sizes.taps_w):
                    sum0 = sum1 = sum2 = sum3 = splat(ZERO)
                    for column in range(0, sizes.width, BLOCK):  # dy is zero where the last block overruns the row
                        dy_block = dy_row + VECTOR_BYTES * column
                        x_block = x_row + VECTOR_BYTES * (column + k)
                        sum0 = fma(load(dy_block, 0), load(x_block, 0), sum0)
                        sum1 = fma(load(dy_block, LANES), load(x_block, LANES), sum1)
                        sum2 = fma(load(dy_block, 2 * LANES), load(x_block, 2 * LANES), sum2)
                        sum3 = fma(load(dy_block, 3 * LANES), load(x_block, 3 * LANES), sum3)
                    store(dweight, 0, load(dweight, 0) + ((sum0 + sum1) + (sum2 + sum3)))
                    dweight += VECTOR_BYTES
