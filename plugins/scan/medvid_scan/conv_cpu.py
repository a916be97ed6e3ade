"""Backend ``cpu`` of the causal convolution, as Numba kernels.

    p_t = bias + sum_j weight_j x_{t-W+1+j}          y_t = silu(p_t)
    dp_t = dy_t silu'(p_t)                           dx_t = sum_groups sum_j weight_j dp_{t+W-1-j}
    dweight_j = sum_t dp_t x_{t-W+1+j}               dbias = sum_t dp_t

x is [B,R,L] (batch, channels, length), weight is [G,R,W] (groups, channels, kernel width), and y is [B,G,R,L].

A *task* handles 16 channels (one SIMD vector, see `lanes`) of one batch entry. It copies their whole sequence into a
*tile*, a block of scratch memory with one vector for each position. Each group then convolves that tile in its own scan
order: with W = 2 and the order 2, 0, 1, the output at position 0 is computed from x at the positions 2 and 0.

A *position* is an index into L as it lies in memory; a *step* is an index into a group's scan order. Steps are
processed in *chunks* of `CHUNK`. `gather` copies a chunk from a tensor into a tile, and `scatter` copies it back; both
need the chunk's positions, which `fill_positions` writes to the buffer ``positions``. ``channel`` is the first of a
task's channels, and ``num_valid`` their number, which is below 16 only in the last vector.

Kernel arguments of type ``int`` that are named after a tensor or a tile are its address; 0 means absent. Addresses are
in bytes, whereas the offsets given to `load` and `store` are in elements: ``load(tile, row * LANES)`` is one row.
"""

from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from medvid_scan.activations_cpu import sigmoid
from medvid_scan.lanes import (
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
from medvid_scan.scan_op import CHUNK, LANES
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

ZERO = np.float32(0)
ONE = np.float32(1)

_MEMORY_ORDER = 0  # in place of the address of a scan order: step s is position s
_ONLY_GROUP = 0  # x and dx have no groups, and are passed as [B,1,R,L]


class _KernelInputs(NamedTuple):
    """The inputs as kernel arguments.

    Attributes:
        sizes: B, G, R, L and W.
        addresses: those of x (with its strides), weight, bias and order.
        tensors: the tensors at these addresses, which must stay alive during the call.
        num_tasks: the number of tasks.
    """

    sizes: tuple[int, int, int, int, int]
    addresses: tuple[StridedTensor, int, int, int]
    tensors: tuple[Tensor | None, ...]
    num_tasks: int


def forward(x: Tensor, weight: Tensor, bias: Tensor, order: Tensor | None, y: Tensor) -> None:
    """Fill y; see `conv.grouped_causal_conv`."""
    require_order(order, weight.shape[0], x.shape[2])
    inputs = _prepare_inputs(x, weight, bias, order)
    batch, groups, channels, length, width = inputs.sizes

    def run(first: int, end: int) -> None:
        memory = allocate_scratch(_count_scratch_elements(length, width))
        _forward(first, end, inputs.sizes, *inputs.addresses, describe_strides(y), get_address(memory))

    run_in_parallel(run, inputs.num_tasks, work=batch * groups * channels * length // LANES)


def backward(
    grad_y: Tensor,
    x: Tensor,
    weight: Tensor,
    bias: Tensor,
    order: Tensor | None,
    dx: Tensor,
    dweight: Tensor,
    dbias: Tensor,
) -> None:
    """Fill dx, dweight and dbias."""
    inputs = _prepare_inputs(x, weight, bias, order)
    batch, groups, channels, length, width = inputs.sizes
    parameter_grads = allocate_scratch(batch, groups, channels, width + 1)  # dweight and dbias of each batch entry

    def run(first: int, end: int) -> None:
        memory = allocate_scratch(_count_scratch_elements(length, width))
        outputs = (describe_strides(dx[:, None]), get_address(parameter_grads))
        _backward(first, end, inputs.sizes, *inputs.addresses, describe_strides(grad_y), *outputs, get_address(memory))

    run_in_parallel(run, inputs.num_tasks, work=3 * batch * groups * channels * length // LANES)
    summed = parameter_grads.sum(0)
    dweight.copy_(summed[..., :width])
    dbias.copy_(summed[..., width])


def _count_scratch_elements(length: int, width: int) -> int:
    """Return the size of a thread's scratch memory, which holds the tiles of `_forward` or of `_backward`."""
    sequence_rows = 2 * (length + width)  # x and dx, with room for their row of padding
    parameter_rows = 3 * width + 2  # weight, dweight and its sum over a chunk; bias, and a spare row
    chunk_rows = CHUNK  # y or dy
    num_positions = CHUNK
    return (sequence_rows + parameter_rows + chunk_rows) * LANES + num_positions


def _prepare_inputs(x: Tensor, weight: Tensor, bias: Tensor, order: Tensor | None) -> _KernelInputs:
    batch, channels, length = x.shape
    groups, _, width = weight.shape
    weight = weight.contiguous()
    bias = bias.contiguous()
    order = None if order is None else order.contiguous()
    addresses = (describe_strides(x[:, None]), get_address(weight), get_address(bias), get_address(order))
    num_vectors = -(-channels // LANES)
    return _KernelInputs(
        sizes=(batch, groups, channels, length, width),
        addresses=addresses,
        tensors=(weight, bias, order),
        num_tasks=batch * num_vectors,
    )


@kernel
def _load_sequence(
    x: StridedTensor, batch: int, channel: int, num_valid: int, length: int, positions: int, out_tile: int
) -> None:
    """Copy all positions of 16 channels, in memory order, into the tile `out_tile` [L,16]."""
    for first in range(0, length, CHUNK):
        steps = min(CHUNK, length - first)
        chunk_tile = out_tile + first * VECTOR_BYTES
        fill_positions(_MEMORY_ORDER, _ONLY_GROUP, length, first, steps, positions)
        gather(x, batch, _ONLY_GROUP, channel, num_valid, _MEMORY_ORDER, positions, steps, chunk_tile)


@kernel
def _store_sequence(
    dx: StridedTensor, batch: int, channel: int, num_valid: int, length: int, positions: int, source_tile: int
) -> None:
    """Copy the tile `source_tile` [L,16] to all positions of 16 channels; the inverse of `_load_sequence`."""
    for first in range(0, length, CHUNK):
        steps = min(CHUNK, length - first)
        chunk_tile = source_tile + first * VECTOR_BYTES
        fill_positions(_MEMORY_ORDER, _ONLY_GROUP, length, first, steps, positions)
        scatter(dx, batch, _ONLY_GROUP, channel, num_valid, _MEMORY_ORDER, positions, steps, chunk_tile)


@kernel
def _zero_tile(tile: int, num_rows: int) -> None:
    for row in range(num_rows):
        store(tile, row * LANES, splat(ZERO))


@kernel
def _add_product(tile: int, row: int, a: Any, b: Any) -> None:
    """Compute ``tile[row] += a * b`` for vectors a and b."""
    store(tile, row * LANES, fma(a, b, load(tile, row * LANES)))


@kernel
def _silu_derivative(p: Any) -> Any:
    """Return silu'(p) = silu(p) (1 - sigmoid(p)) + sigmoid(p)."""
    sigmoid_p = sigmoid(p)
    return fma(p * sigmoid_p, splat(ONE) - sigmoid_p, sigmoid_p)


@kernel
def _get_position(order: int, group: int, length: int, s: int) -> int:
    """Return the position of step s in a group's scan order. Negative steps map to the extra row of zeros."""
    if s < 0:
        return length
    return load_int(order, group * length + s) if order else s


@kernel
def _compute_pre_activation(
    order: int, group: int, length: int, step: int, width: int, weight_tile: int, bias_tile: int, x_tile: int
) -> Any:
    """Return p, the convolution before SiLU, at one step of a group's scan order."""
    result = load(bias_tile, 0)
    for j in range(width):
        row = _get_position(order, group, length, step - width + 1 + j)
        result = fma(load(weight_tile, j * LANES), load(x_tile, row * LANES), result)
    return result


@kernel
def _forward(
    first_task: int,
    end_task: int,
    sizes: tuple[int, int, int, int, int],
    x: StridedTensor,
    weight: int,
    bias: int,
    order: int,
    y: StridedTensor,
    scratch: int,
) -> None:
    """Compute y for a range of tasks, with the memory at `scratch` divided into tiles."""
    _, groups, channels, length, width = sizes
    num_vectors = -(-channels // LANES)
    x_tile = scratch  # [L+1,16], the last row zeros
    weight_tile = x_tile + (length + 1) * VECTOR_BYTES  # [W,16]
    bias_tile = weight_tile + width * VECTOR_BYTES  # [16]
    out_tile = bias_tile + VECTOR_BYTES  # [CHUNK,16]
    positions = out_tile + CHUNK * VECTOR_BYTES  # [CHUNK], the position of each step
    for task in range(first_task, end_task):
        batch = task // num_vectors
        channel = (task % num_vectors) * LANES
        num_valid = min(LANES, channels - channel)  # the last vector may not be full
        # Load the sequence once; every group then convolves it in its own order, a chunk at a time.
        _load_sequence(x, batch, channel, num_valid, length, positions, x_tile)
        store(x_tile, length * LANES, splat(ZERO))
        for group in range(groups):
            load_transposed(weight, group * channels + channel, num_valid, width, weight_tile)
            load_transposed(bias, group * channels + channel, num_valid, 1, bias_tile)
            for first_step in range(0, length, CHUNK):
                steps = min(CHUNK, length - first_step)
                fill_positions(order, group, length, first_step, steps, positions)
                for s in range(steps):
                    step = first_step + s
                    p = _compute_pre_activation(order, group, length, step, width, weight_tile, bias_tile, x_tile)
                    store(out_tile, s * LANES, p * sigmoid(p))
                scatter(y, batch, group, channel, num_valid, order, positions, steps, out_tile)


@kernel
def _backward(
    first_task: int,
    end_task: int,
    sizes: tuple[int, int, int, int, int],
    x: StridedTensor,
    weight: int,
    bias: int,
    order: int,
    grad_y: StridedTensor,
    dx: StridedTensor,
    parameter_grads: int,
    scratch: int,
) -> None:
    """Compute dx, and per batch entry dweight and dbias in `parameter_grads` [B,G,R,W+1], for a range of tasks."""
    _, groups, channels, length, width = sizes
    num_vectors = -(-channels // LANES)
    tile_bytes = (length + 1) * VECTOR_BYTES
    # Both are [L+1,16]. The last row stands for the zero padding before the start, and absorbs its gradient.
    x_tile, dx_tile = scratch, scratch + tile_bytes
    weight_tile = dx_tile + tile_bytes  # [W,16], like the next two
    dweight_tile = weight_tile + width * VECTOR_BYTES
    dweight_chunk = dweight_tile + width * VECTOR_BYTES  # the terms of the current chunk
    bias_tile = dweight_chunk + width * VECTOR_BYTES  # [16]
    dy_tile = bias_tile + VECTOR_BYTES  # [CHUNK,16]
    positions = dy_tile + CHUNK * VECTOR_BYTES
    for task in range(first_task, end_task):
        batch = task // num_vectors
        channel = (task % num_vectors) * LANES
        num_valid = min(LANES, channels - channel)
        # Load the sequence, and set dx to zero: all groups add to it.
        _load_sequence(x, batch, channel, num_valid, length, positions, x_tile)
        store(x_tile, length * LANES, splat(ZERO))
        _zero_tile(dx_tile, length + 1)
        for group in range(groups):
            load_transposed(weight, group * channels + channel, num_valid, width, weight_tile)
            load_transposed(bias, group * channels + channel, num_valid, 1, bias_tile)
            _zero_tile(dweight_tile, width)
            dbias = splat(ZERO)
            for first_step in range(0, length, CHUNK):
                # Sum chunk by chunk, which loses less precision than one running sum.
                _zero_tile(dweight_chunk, width)
                dbias_chunk = splat(ZERO)
                steps = min(CHUNK, length - first_step)
                fill_positions(order, group, length, first_step, steps, positions)
                gather(grad_y, batch, group, channel, num_valid, order, positions, steps, dy_tile)
                for s in range(steps):
                    # Recompute p_t to get dp_t, and add its terms to dbias, dweight and dx.
                    step = first_step + s
                    p = _compute_pre_activation(order, group, length, step, width, weight_tile, bias_tile, x_tile)
                    dp = load(dy_tile, s * LANES) * _silu_derivative(p)
                    dbias_chunk = dbias_chunk + dp
                    for j in range(width):
                        position = _get_position(order, group, length, step - width + 1 + j)
                        _add_product(dweight_chunk, j, dp, load(x_tile, position * LANES))
                        _add_product(dx_tile, position, dp, load(weight_tile, j * LANES))
                for j in range(width):
                    store(dweight_tile, j * LANES, load(dweight_tile, j * LANES) + load(dweight_chunk, j * LANES))
                dbias = dbias + dbias_chunk
            dbias_tile = bias_tile  # this group's bias is no longer needed
            store(dbias_tile, 0, dbias)
            first_row = (batch * groups + group) * channels + channel
            _store_parameter_grads(parameter_grads, first_row, num_valid, width, dweight_tile, dbias_tile)
        _store_sequence(dx, batch, channel, num_valid, length, positions, dx_tile)


@kernel
def _store_parameter_grads(
    parameter_grads: int, first_row: int, num_valid: int, width: int, dweight_tile: int, dbias_tile: int
) -> None:
    """Write one row of `parameter_grads` [B*G*R,W+1] for each channel: its W values of dweight, and then its dbias."""
    for lane in range(num_valid):
        row_start = (first_row + lane) * (width + 1)
        for j in range(width):
            store_float(parameter_grads, row_start + j, load_float(dweight_tile, j * LANES + lane))
        store_float(parameter_grads, row_start + width, load_float(dbias_tile, lane))
