"""Numba kernels of the depth-wise 3D convolution.

    y[t,r,c] = bias + sum_ijk weight[i,j,k] x[t+i-kT//2, r+j-kH//2, c+k-kW//2]          for each channel

x and y are [B,T,H,W,C], and weight is [C,kT,kH,kW]; each of a channel's weights is a *tap*. dx is the same convolution
of dy with the flipped weights.

One task copies 16 channels (one SIMD vector, see `lanes`) of one batch entry into a zero-padded scratch volume, and
convolves it four columns at a time. Kernel arguments of type ``int`` that are named after a tensor are its address.
Addresses are in bytes, hence the factor 4 for float32, whereas offsets given to `load` and `store` are in elements.
"""

import numpy as np
from torch import Tensor

from medvid_scan.lanes import (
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

ConvSizes = tuple[int, int, int, int, int, int, int, int]
"""B, T, H, W, C and kT, kH, kW."""


def forward(x: Tensor, weight: Tensor, bias: Tensor, y: Tensor) -> None:
    """Fill y; see `depthwise.depthwise_conv`. y is contiguous."""
    _convolve(x, weight, bias.contiguous(), y)


def backward(grad_y: Tensor, x: Tensor, weight: Tensor, dx: Tensor, dweight: Tensor, dbias: Tensor) -> None:
    """Fill dx (contiguous), dweight and dbias."""
    _convolve(grad_y, weight.flip(1, 2, 3), None, dx)
    sizes = (*x.shape, *weight.shape[1:])
    taps = weight[0].numel()
    x = _make_channels_contiguous(x)
    grad_y = _make_channels_contiguous(grad_y)
    parameter_grads = allocate_scratch(x.shape[0], weight.shape[0], taps + 1)  # dweight and dbias of each batch entry

    def run(first: int, end: int) -> None:
        memory = allocate_scratch(2 * _count_padded_elements(sizes) + (taps + 1) * LANES).zero_()
        _compute_parameter_gradients(
            first, end, sizes, x.data_ptr(), x.stride()[:4], grad_y.data_ptr(), grad_y.stride()[:4],
            parameter_grads.data_ptr(), _count_padded_elements(sizes), memory.data_ptr(),
        )  # fmt: skip

    run_in_parallel(run, *_count_tasks_and_work(sizes))
    summed = parameter_grads.sum(0)
    dweight.copy_(summed[:, :taps].view(weight.shape))
    dbias.copy_(summed[:, taps])


def _convolve(x: Tensor, weight: Tensor, bias: Tensor | None, y: Tensor) -> None:
    sizes = (*x.shape, *weight.shape[1:])
    x = _make_channels_contiguous(x)
    weight = weight.contiguous()

    def run(first: int, end: int) -> None:
        memory = allocate_scratch(_count_padded_elements(sizes) + (weight[0].numel() + 5) * LANES).zero_()
        _forward(first, end, sizes, x.data_ptr(), x.stride()[:4], weight.data_ptr(), get_address(bias), y.data_ptr(),
                 _count_padded_elements(sizes), memory.data_ptr())  # fmt: skip

    run_in_parallel(run, *_count_tasks_and_work(sizes))


def _make_channels_contiguous(x: Tensor) -> Tensor:
    return x if x.stride(4) == 1 else x.contiguous()


def _count_padded_elements(sizes: ConvSizes) -> int:
    """Number of elements in 16 channels of one zero-padded volume."""
    _, frames, height, width, _, taps_t, taps_h, taps_w = sizes
    # rows are processed four positions at a time
    return (frames + taps_t - 1) * (height + taps_h - 1) * (width + taps_w - 1 + 3) * LANES


def _count_tasks_and_work(sizes: ConvSizes) -> tuple[int, int]:
    batch, frames, height, width, channels, *taps = sizes
    tasks = batch * -(-channels // LANES)
    return tasks, tasks * frames * height * width * taps[0] * taps[1] * taps[2]


@kernel
def _load_padded_volume(x: int, strides: tuple[int, ...], sizes: ConvSizes, batch: int, channel: int, out: int) -> None:
    """Copy 16 channels of a volume into the middle of `out`, which holds zeros."""
    _, frames, height, width, channels, taps_t, taps_h, taps_w = sizes
    num_valid = min(LANES, channels - channel)
    padded_width, padded_height = width + taps_w - 1 + 3, height + taps_h - 1
    for t in range(frames):
        for row in range(height):
            source = x + 4 * (batch * strides[0] + t * strides[1] + row * strides[2] + channel)
            target = out + 4 * LANES * (
                ((t + taps_t // 2) * padded_height + row + taps_h // 2) * padded_width + taps_w // 2
            )
            if num_valid == LANES:
                for column in range(width):
                    store(target, column * LANES, load(source, column * strides[3]))
            else:
                for column in range(width):
                    for j in range(num_valid):
                        store_float(target, column * LANES + j, load_float(source, column * strides[3] + j))


@kernel
def _forward(
    first_task: int,
    end_task: int,
    sizes: ConvSizes,
    x: int,
    strides: tuple[int, ...],
    weight: int,
    bias: int,
    y: int,
    volume_size: int,
    scratch: int,
) -> None:
    """Compute y for a range of tasks. `scratch` holds the padded volume of `volume_size` elements, then the weights."""
    _, frames, height, width, channels, taps_t, taps_h, taps_w = sizes
    tiles = -(-channels // LANES)
    taps = taps_t * taps_h * taps_w
    padded_width, padded_height = width + taps_w - 1 + 3, height + taps_h - 1
    weight_tile = scratch + 4 * volume_size
    for task in range(first_task, end_task):
        batch, channel = task // tiles, task % tiles * LANES
        num_valid = min(LANES, channels - channel)
        # Load the volume, the weights and the bias of these 16 channels.
        _load_padded_volume(x, strides, sizes, batch, channel, scratch)
        load_transposed(weight, channel, num_valid, taps, weight_tile)
        load_transposed(bias, channel, num_valid, 1, weight_tile + 4 * taps * LANES)
        bias_vector = load(weight_tile, taps * LANES)
        for t in range(frames):
            for row in range(height):
                out = y + 4 * ((((batch * frames + t) * height + row) * width) * channels + channel)
                for column in range(0, width, 4):
                    # Four independent accumulators, one for each column, keep the FMA units busy.
                    sum0, sum1, sum2, sum3 = bias_vector, bias_vector, bias_vector, bias_vector
                    tap = weight_tile
                    for i in range(taps_t):
                        for j in range(taps_h):
                            input_row = scratch + 4 * LANES * (
                                ((t + i) * padded_height + row + j) * padded_width + column
                            )
                            for k in range(taps_w):
                                tap_weight = load(tap, k * LANES)
                                sum0 = fma(tap_weight, load(input_row, k * LANES), sum0)
                                sum1 = fma(tap_weight, load(input_row, (k + 1) * LANES), sum1)
                                sum2 = fma(tap_weight, load(input_row, (k + 2) * LANES), sum2)
                                sum3 = fma(tap_weight, load(input_row, (k + 3) * LANES), sum3)
                            tap += 4 * taps_w * LANES
                    if num_valid == LANES and column + 4 <= width:
                        store(out, column * channels, sum0)
                        store(out, (column + 1) * channels, sum1)
                        store(out, (column + 2) * channels, sum2)
                        store(out, (column + 3) * channels, sum3)
                    else:  # a partial vector or block: store only the valid elements
                        sums_tile = weight_tile + 4 * (taps + 1) * LANES
                        store(sums_tile, 0, sum0)
                        store(sums_tile, LANES, sum1)
                        store(sums_tile, 2 * LANES, sum2)
                        store(sums_tile, 3 * LANES, sum3)
                        for s in range(min(4, width - column)):
                            for j in range(num_valid):
                                store_float(out, (column + s) * channels + j, load_float(sums_tile, s * LANES + j))


@kernel
def _compute_parameter_gradients(
    first_task: int,
    end_task: int,
    sizes: ConvSizes,
    x: int,
    x_strides: tuple[int, ...],
    grad_y: int,
    grad_strides: tuple[int, ...],
    parameter_grads: int,
    volume_size: int,
    scratch: int,
) -> None:
    """Write dweight (the sum of dy times the x under each tap) and dbias (the sum of dy) of each batch entry."""
    _, frames, height, width, channels, taps_t, taps_h, taps_w = sizes
    tiles = -(-channels // LANES)
    taps = taps_t * taps_h * taps_w
    padded_width, padded_height = width + taps_w - 1 + 3, height + taps_h - 1
    dy, dw = scratch + 4 * volume_size, scratch + 8 * volume_size
    for task in range(first_task, end_task):
        batch, channel = task // tiles, task % tiles * LANES
        num_valid = min(LANES, channels - channel)
        _load_padded_volume(x, x_strides, sizes, batch, channel, scratch)
        _load_padded_volume(grad_y, grad_strides, sizes, batch, channel, dy)
        for tap in range(taps + 1):
            store(dw, tap * LANES, splat(ZERO))
        for t in range(frames):
            for row in range(height):
                dy_row = dy + 4 * LANES * (
                    ((t + taps_t // 2) * padded_height + row + taps_h // 2) * padded_width + taps_w // 2
                )
                # Sum row by row, which loses less precision than one running sum.
                total = splat(ZERO)
                for column in range(width):
                    total = total + load(dy_row, column * LANES)
                store(dw, taps * LANES, load(dw, taps * LANES) + total)
                # Add this row's sum of dy times the shifted x to the gradient of each tap.
                tap = 0
                for i in range(taps_t):
                    for j in range(taps_h):
                        input_row = scratch + 4 * LANES * (((t + i) * padded_height + row + j) * padded_width)
                        for k in range(taps_w):
                            # beyond the row dy is zero, so blocks of four may overrun it
                            sum0, sum1, sum2, sum3 = splat(ZERO), splat(ZERO), splat(ZERO), splat(ZERO)
                            for column in range(0, width, 4):
                                dy_block, x_block = dy_row + 4 * column * LANES, input_row + 4 * (column + k) * LANES
                                sum0 = fma(load(dy_block, 0), load(x_block, 0), sum0)
                                sum1 = fma(load(dy_block, LANES), load(x_block, LANES), sum1)
                                sum2 = fma(load(dy_block, 2 * LANES), load(x_block, 2 * LANES), sum2)
                                sum3 = fma(load(dy_block, 3 * LANES), load(x_block, 3 * LANES), sum3)
                            store(dw, tap * LANES, load(dw, tap * LANES) + ((sum0 + sum1) + (sum2 + sum3)))
                            tap += 1
        # Store the gradients as [B,C,taps+1], with dbias last.
        for j in range(num_valid):
            for tap in range(taps + 1):
                store_float(
                    parameter_grads,
                    ((batch * channels) + channel + j) * (taps + 1) + tap,
                    load_float(dw, tap * LANES + j),
                )
