"""Gather and scatter between tensors and the CPU kernels' scratch tiles, 16 channels of a sequence at a time.

A tile [steps,16] holds one SIMD vector of channels for each step. Addresses are in bytes, hence the factor 4 for
float32; offsets and strides are in elements.
"""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid_scan.lanes import kernel, load, load_float, load_int, splat, store, store_float, store_int, transpose
from medvid_scan.scan_op import LANES

ZERO = np.float32(0)


class StridedTensor(NamedTuple):
    """A [B,G,R,L] tensor as a kernel argument: its address, and its strides in elements."""

    address: int
    batch: int
    group: int
    channel: int
    time: int


def describe_strides(x: Tensor | None) -> StridedTensor:
    """Describe a float32 tensor [B,G,R,L]; None has address 0."""
    return StridedTensor(0, 0, 0, 0, 0) if x is None else StridedTensor(x.data_ptr(), *x.stride())


def get_address(x: Tensor | None) -> int:
    """The address of a contiguous tensor; 0 for None."""
    return 0 if x is None else x.data_ptr()


def require_order(order: Tensor | None, groups: int, length: int) -> None:
    """Reject an invalid scan order, because the kernels have no bounds checks.

    Raises:
        ValueError: the order is not a permutation for each group.
    """
    if order is None:
        return
    has_right_layout = order.shape == (groups, length) and order.dtype == torch.int32
    is_in_range = has_right_layout and bool(((order >= 0) & (order < length)).all())
    if not (is_in_range and torch.zeros(groups, length, dtype=torch.bool).scatter_(1, order.long(), True).all()):
        raise ValueError(f"order must hold a permutation of 0 … {length - 1} for each of {groups} groups, as int32.")


@kernel
def fill_positions(order: int, group: int, length: int, first: int, steps: int, positions: int) -> None:
    """Write to `positions` the positions of `steps` steps of a group's scan order, starting at step `first`."""
    for s in range(steps):
        store_int(positions, s, load_int(order, group * length + first + s) if order else first + s)


@kernel
def gather(
    x: StridedTensor,
    batch: int,
    group: int,
    channel: int,
    num_valid: int,
    order: int,
    positions: int,
    steps: int,
    out: int,
) -> None:
    """Copy 16 channels at the given positions into the tile `out` [CHUNK,16]. Only `num_valid` channels exist.

    There are fast paths for contiguous channels and for contiguous time; the rest is copied element by element.
    """
    start = x.address + 4 * (batch * x.batch + group * x.group + channel * x.channel)
    steps_done = 0
    if num_valid == LANES and x.channel == 1:
        for s in range(steps):
            store(out, s * LANES, load(start, load_int(positions, s) * x.time))
        steps_done = steps
    elif num_valid == LANES and x.time == 1 and not order:
        base = start + 4 * load_int(positions, 0)
        while steps_done + LANES <= steps:
            transpose(base + 4 * steps_done, x.channel, out + 4 * steps_done * LANES, LANES)
            steps_done += LANES
    for s in range(steps_done, steps):
        offset = load_int(positions, s) * x.time
        store(out, s * LANES, splat(ZERO))
        for j in range(num_valid):
            store_float(out, s * LANES + j, load_float(start, j * x.channel + offset))


@kernel
def scatter(
    x: StridedTensor,
    batch: int,
    group: int,
    channel: int,
    num_valid: int,
    order: int,
    positions: int,
    steps: int,
    source: int,
) -> None:
    """Copy the tile `source` back to the given positions of x; the inverse of `gather`."""
    start = x.address + 4 * (batch * x.batch + group * x.group + channel * x.channel)
    steps_done = 0
    if num_valid == LANES and x.channel == 1:
        for s in range(steps):
            store(start, load_int(positions, s) * x.time, load(source, s * LANES))
        steps_done = steps
    elif num_valid == LANES and x.time == 1 and not order:
        base = start + 4 * load_int(positions, 0)
        while steps_done + LANES <= steps:
            transpose(source + 4 * steps_done * LANES, LANES, base + 4 * steps_done, x.channel)
            steps_done += LANES
    for s in range(steps_done, steps):
        offset = load_int(positions, s) * x.time
        for j in range(num_valid):
            store_float(start, j * x.channel + offset, load_float(source, s * LANES + j))


@kernel
def load_transposed(source: int, first: int, count: int, width: int, out: int) -> None:
    """Load `count` rows of a matrix [.., width], from row `first` on, into the tile `out` [width,16]: a row per lane.

    The other lanes are set to zero, and so is the whole tile if `source` is 0.
    """
    for n in range(width):
        store(out, n * LANES, splat(ZERO))
        if source:
            for j in range(count):
                store_float(out, n * LANES + j, load_float(source, (first + j) * width + n))
