# mypy: disable-error-code="assignment,misc"
"""Backend ``triton`` of the selective scan on its own: inputs of any strides and order, for `recurrence_triton`.

They are copied to float32 in visiting order. The padding comes before time 0, where it cannot reach a gradient.
The mixers do not come this way: `mixer_triton` writes the same layout directly.
"""

from typing import Any

import torch
import torch.nn.functional as F
import triton.language as tl
from torch import Tensor

from medvid_scan import recurrence_triton as recurrence
from medvid_scan.recurrence_triton import (
    BLOCK,
    TILE,
    Sequences,
    add_channels,
    jit,
    jit_with,
    launch,
    sigmoid,
    silu_slope,
    softplus,
)
from medvid_scan.scan_op import CHUNK, Gradients, Scan


@jit
def locate_elements(order: tl.tensor, groups: tl.tensor, channels: tl.tensor, length: tl.tensor) -> tl.tuple:
    """A program's tile [TILE, BLOCK]: its indices in [B,G,R,L], which of them exist, and its offsets in [S,L,E]."""
    blocks, tiles = tl.cdiv(channels, BLOCK), tl.cdiv(length, TILE)
    tile = (tl.program_id(0) // blocks).to(tl.int64)
    columns = tl.program_id(0) % blocks * BLOCK + tl.arange(0, BLOCK)[None, :]
    sequence, rows = tile // tiles, tl.arange(0, TILE)[:, None]
    positions = (tile % tiles - tiles) * TILE + length + rows
    exists = positions >= 0
    if order is not None:
        positions = tl.load(order + sequence % groups * length + positions, mask=exists, other=0).to(tl.int64)
    indices = (sequence // groups, sequence % groups, columns.to(tl.int64), positions)
    return indices, exists & (columns < channels), (tile * TILE + rows) * blocks * BLOCK + columns


@jit
def point_to(x: tl.tensor, strides: tl.tuple, indices: tl.tuple) -> tl.tensor:
    """Pointers into a tensor [B,G,R,L]."""
    return x + indices[0] * strides[0] + indices[1] * strides[1] + indices[2] * strides[2] + indices[3] * strides[3]


@jit_with(do_not_specialize=["groups"])
def pack_sequences(
    x: tl.tensor,
    x_strides: tl.tuple,
    z: tl.tensor,
    z_strides: tl.tuple,
    bias: tl.tensor,
    packed: tl.tensor,
    order: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    length: tl.tensor,
    SOFTPLUS: tl.constexpr,
) -> None:
    """packed = softplus(x + bias) silu(z), with those of the three that are given."""
    indices, exists, offsets = locate_elements(order, groups, channels, length)
    values = tl.load(point_to(x, x_strides, indices), mask=exists, other=0.0).to(tl.float32)
    if bias is not None:
        values += tl.load(bias + indices[1] * channels + indices[2], mask=indices[2] < channels, other=0.0)
    if SOFTPLUS:
        values = softplus(values)
    if z is not None:
        gates = tl.load(point_to(z, z_strides, indices), mask=exists, other=0.0).to(tl.float32)
        values *= gates * sigmoid(gates)
    tl.store(packed + offsets, tl.where(exists, values, 0.0))


@jit_with(do_not_specialize=["groups"])
def unpack_sequences(
    x: tl.tensor,
    x_strides: tl.tuple,
    z: tl.tensor,
    z_strides: tl.tuple,
    grad: tl.tensor,
    grad_strides: tl.tuple,
    packed: tl.tensor,
    order: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    length: tl.tensor,
) -> None:
    """x = packed; given z, packed silu(z); given also the gradient of that product, x is the gradient of z."""
    indices, exists, offsets = locate_elements(order, groups, channels, length)
    values = tl.load(packed + offsets)
    if z is not None:
        gates = tl.load(point_to(z, z_strides, indices), mask=exists, other=0.0).to(tl.float32)
        if grad is None:
            values *= gates * sigmoid(gates)
        else:
            values *= silu_slope(gates) * tl.load(point_to(grad, grad_strides, indices), mask=exists, other=0.0)
    tl.store(point_to(x, x_strides, indices), values, mask=exists)


def forward(given: Scan, y: Tensor, last: Tensor, states: Tensor) -> None:
    """Fill y, last and, unless it is empty, states; see `scan_op.scan`."""
    with torch.cuda.device_of(y):  # type: ignore[no-untyped-call]
        sequences = _pack_inputs(given)
        first = _pack_state(given.initial_state)
        outputs, entering, leaving = recurrence.forward(sequences, CHUNK, first)
        _unpack(outputs, given.order, y, given.z)
    _unpack_state(leaving[:, -1], last)
    if states.numel():
        states.copy_(entering[..., : states.shape[-1]].reshape(states.shape))


def backward(grad_y: Tensor, grad_last: Tensor | None, states: Tensor, given: Scan, grads: Gradients) -> None:
    """Fill the gradients; see `scan_op.scan_backward`."""
    batch, groups, channels, length = given.u.shape
    with torch.cuda.device_of(grad_y):  # type: ignore[no-untyped-call]
        sequences = _pack_inputs(given)
        entering = add_channels(states.flatten(0, 1))
        dy = _pack(grad_y, given.order, z=given.z)
        outputs = None if given.z is None else torch.empty_like(dy)
        adjoint = _pack_state(grad_last)
        partial = recurrence.backward(sequences, CHUNK, entering, dy, given.softplus, adjoint, outputs)
        _unpack(partial.u, given.order, grads.u)
        _unpack(partial.dt, given.order, grads.delta)
        if outputs is not None:
            _unpack(outputs, given.order, grads.z, given.z, grad_y)
    if given.initial_state is not None:
        _unpack_state(partial.first, grads.initial_state)

    dBC = partial.BC[..., -length:].sum(1).view(batch, groups, -1, length)
    if given.order is not None:
        dBC = torch.empty_like(dBC).scatter_(3, given.order.long()[:, None].expand_as(dBC), dBC)
    for grad, values in zip((grads.B, grads.C), dBC.chunk(2, dim=2), strict=True):
        grad.copy_(values)
    sums = torch.unflatten(partial.parameters[..., :channels], 0, (batch, groups)).sum((0, 2))
    for grad, values in ((grads.A, sums[:, :-2].mT), (grads.D, sums[:, -2]), (grads.delta_bias, sums[:, -1])):
        if grad.numel():
            grad.copy_(values)


def _pack_inputs(given: Scan) -> Sequences:
    batch, groups, channels, length = given.u.shape
    u = _pack(given.u, given.order)
    dt = _pack(given.delta, given.order, bias=given.delta_bias, softplus=given.softplus)
    BC = torch.cat([given.B, given.C], dim=2).float()
    if given.order is not None:
        BC = BC.gather(3, given.order.long()[:, None].expand_as(BC))
    BC = F.pad(BC.flatten(0, 1), (u.shape[1] - length, 0)).contiguous()
    D = given.A.new_zeros(groups, channels) if given.D is None else given.D
    # here a group's sequences are not neighbours, so each gets its own A and D
    A, D = (add_channels(x.expand(batch, *x.shape).flatten(0, 1)) for x in (given.A.mT, D))
    return Sequences(u, dt, A, BC, D)


def _pack_state(state: Tensor | None) -> Tensor | None:
    """[B,G,R,N] -> [S,N,E]."""
    return None if state is None else add_channels(state.flatten(0, 1).mT)


def _unpack_state(packed: Tensor, state: Tensor) -> None:
    state.copy_(packed[..., : state.shape[2]].mT.reshape(state.shape))


def _pack(
    x: Tensor, order: Tensor | None, z: Tensor | None = None, bias: Tensor | None = None, softplus: bool = False
) -> Tensor:
    batch, groups, channels, length = x.shape
    shape = (batch * groups, recurrence.pad_length(length), recurrence.pad_channels(channels))
    packed = x.new_empty(shape, dtype=torch.float32)
    tensors = (*_with_strides(x, z), _contiguous(bias), packed, _contiguous(order))
    launch(pack_sequences, _count_tiles(packed), *tensors, groups, channels, length, softplus)
    return packed


def _unpack(
    packed: Tensor, order: Tensor | None, x: Tensor, z: Tensor | None = None, grad: Tensor | None = None
) -> None:
    tensors = (*_with_strides(x, z, grad), packed, _contiguous(order))
    launch(unpack_sequences, _count_tiles(packed), *tensors, *x.shape[1:])


def _count_tiles(packed: Tensor) -> int:
    return packed.numel() // int(TILE.value * BLOCK.value)


def _contiguous(x: Tensor | None) -> Tensor | None:
    return None if x is None else x.contiguous()


def _with_strides(*tensors: Tensor | None) -> list[Any]:
    """Each tensor followed by its strides."""
    return [argument for x in tensors for argument in (x, (0,) * 4 if x is None else x.stride())]
