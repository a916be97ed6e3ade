"""Gather and scatter between tensors and the CPU kernels' scratch tiles, 16 channels of a sequence at a time.

A tile [steps,16] holds one SIMD vector of channels for each step. Addresses are in bytes, hence the factor 4 for
float32; offsets and strides are in elements.
"""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid_scan.lanes import get, get_int, kernel, load, put, put_int, splat, store, transpose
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
def visit(order: int, group: int, length: int, first: int, steps: int, positions: int) -> None:
    """Write to `positions` the positions of `steps` steps of a group's scan order, starting at step `first`."""
    for s in range(steps):
        put_int(positions, s, get_int(order, group * length + first + s) if order else first + s)


@kernel
def gather(
    x: StridedTensor, batch: int, group: int, channel: int, count: int, order: int, positions: int, steps: int, out: int
) -> None:
    """Copy 16 channels at the given positions into the tile `out` [CHUNK,16]. Only `count` channels are valid.

    There are fast paths for contiguous channels and for contiguous time; the rest is copied element by element.
    """
    start = x.address + 4 * (batch * x.batch + group * x.group + channel * x.channel)
    done = 0
    if count == LANES and x.channel == 1:
        for s in range(steps):
            store(out, s * LANES, load(start, get_int(positions, s) * x.time))
        done = steps
    elif count == LANES and x.time == 1 and not order:
        base = start + 4 * get_int(positions, 0)
        while done + LANES <= steps:
            transpose(base + 4 * done, x.channel, out + 4 * done * LANES, LANES)
            done += LANES
    for s in range(done, steps):
        offset = get_int(positions, s) * x.time
        store(out, s * LANES, splat(ZERO))
        for j in range(count):
            put(out, s * LANES + j, get(start, j * x.channel + offset))


@kernel
def scatter(
    x: StridedTensor,
    batch: int,
    group: int,
    channel: int,
    count: int,
    order: int,
    positions: int,
    steps: int,
    source: int,
) -> None:
    """Copy the tile `source` back to the given positions of x; the inverse of `gather`."""
    start = x.address + 4 * (batch * x.batch + group * x.group + channel * x.channel)
    done = 0
    if count == LANES and x.channel == 1:
        for s in range(steps):
            store(start, get_int(positions, s) * x.time, load(source, s * LANES))
        done = steps
    elif count == LANES and x.time == 1 and not order:
        base = start + 4 * get_int(positions, 0)
        while done + LANES <= steps:
            transpose(source + 4 * done * LANES, LANES, base + 4 * done, x.channel)
            done += LANES
    for s in range(done, steps):
        offset = get_int(positions, s) * x.time
        for j in range(count):
            put(start, j * x.channel + offset, get(source, s * LANES + j))


@kernel
def columns(source: int, first: int, count: int, width: int, out: int) -> None:
    """Load `count` rows of a [.., width] matrix as `width` vectors. Missing rows, or a matrix at address 0, are 0."""
    for n in range(width):
        store(out, n * LANES, splat(ZERO))
        if source:
            for j in range(count):
                put(out, n * LANES + j, get(source, (first + j) * width + n))
