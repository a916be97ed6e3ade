"""Backend ``triton`` of the causal convolution: every group reads the same sequence in a different scan order.

    p_t = bias + sum_j weight_j x_{t-W+1+j}          y_t = silu(p_t)
    dp_t = dy_t silu'(p_t)                           dx_t = sum_groups sum_j weight_j dp_{t+W-1-j}
    dweight_j = sum_t dp_t x_{t-W+1+j}               dbias = sum_t dp_t

x is [B,R,L] (batch, channels, length), weight is [G,R,W] (groups, channels, kernel width), and y is [B,G,R,L].

A *position* indexes the sequence in memory, and a *time* is the step at which a group's order visits it. A Triton
program computes a tile [TIME, ROWS]: one *span* of times and one *block* of channels. The backward pass takes two
kernels: the first writes dp and partial sums of dweight and dbias, and the second dx. Sums have a fixed order, so
results are bit-identical from run to run.
"""

from collections.abc import Callable
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

jit: Callable[[Callable[..., Any]], Any] = triton.jit

TIME = 32
"""Positions per program."""
MAX_ROWS = 64
"""Largest number of channels per program."""


@jit
def load_positions(order: tl.tensor, group: tl.tensor, t: tl.tensor, length: tl.tensor) -> tl.tensor:
    """Return the positions that a group visits at times t; arbitrary for times outside the sequence."""
    t = tl.minimum(tl.maximum(t, 0), length - 1)
    if order is not None:
        t = tl.load(order + group.to(tl.int64) * length + t)
    return t.to(tl.int64)


@jit
def load_inputs(
    x: tl.tensor,
    strides: tl.tuple,
    order: tl.tensor,
    batch: tl.tensor,
    group: tl.tensor,
    t: tl.tensor,
    rows: tl.tensor,
    length: tl.tensor,
    channels: tl.tensor,
) -> tl.tensor:
    """Load the sequence x [B,R,L] at times t of a group, as a tile [TIME, ROWS]; zero outside the sequence."""
    x += batch.to(tl.int64) * strides[0]
    offsets = load_positions(order, group, t, length)[:, None] * strides[2] + rows.to(tl.int64)[None, :] * strides[1]
    mask = ((t >= 0) & (t < length))[:, None] & (rows < channels)[None, :]
    return tl.load(x + offsets, mask=mask, other=0.0).to(tl.float32)


@jit
def compute_pre_activation(
    x: tl.tensor,
    strides: tl.tuple,
    weight: tl.tensor,
    bias: tl.tensor,
    order: tl.tensor,
    batch: tl.tensor,
    group: tl.tensor,
    t: tl.tensor,
    rows: tl.tensor,
    length: tl.tensor,
    channels: tl.tensor,
    WIDTH: tl.constexpr,
) -> tl.tensor:
    """Return the convolution at times t, before SiLU, [TIME, ROWS]."""
    channel_mask = rows < channels
    channel_index = group * channels + rows
    total = tl.load(bias + channel_index, mask=channel_mask, other=0.0)[None, :] + tl.zeros([t.shape[0], 1], tl.float32)
    for j in tl.static_range(WIDTH):
        w = tl.load(weight + channel_index * WIDTH + j, mask=channel_mask, other=0.0)[None, :]
        value = load_inputs(x, strides, order, batch, group, t - (WIDTH - 1) + j, rows, length, channels)
        total = tl.fma(w + tl.zeros(value.shape, tl.float32), value, total)
    return total


@jit
def split_program_id(program: tl.tensor, groups: tl.tensor, spans: tl.tensor, blocks: tl.tensor) -> tl.tuple:
    """Decompose a program id into its batch entry, group, span of times and block of channels."""
    block = program % blocks
    program = program // blocks
    span = program % spans
    program = program // spans
    return program // groups, program % groups, span, block


@jit
def convolve(
    x: tl.tensor,
    x_strides: tl.tuple,
    weight: tl.tensor,
    bias: tl.tensor,
    order: tl.tensor,
    y: tl.tensor,
    y_strides: tl.tuple,
    groups: tl.tensor,
    channels: tl.tensor,
    length: tl.tensor,
    spans: tl.tensor,
    blocks: tl.tensor,
    WIDTH: tl.constexpr,
    TIME: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Forward kernel: write y [B,G,R,L] = silu(causal convolution of x)."""
    batch, group, span, block = split_program_id(tl.program_id(0), groups, spans, blocks)
    t = span * TIME + tl.arange(0, TIME)
    rows = block * ROWS + tl.arange(0, ROWS)
    pre_activation = compute_pre_activation(
        x, x_strides, weight, bias, order, batch, group, t, rows, length, channels, WIDTH
    )
    y += batch.to(tl.int64) * y_strides[0] + group.to(tl.int64) * y_strides[1]
    offsets = (
        load_positions(order, group, t, length)[:, None] * y_strides[3] + rows.to(tl.int64)[None, :] * y_strides[2]
    )
    mask = (t < length)[:, None] & (rows < channels)[None, :]
    tl.store(y + offsets, (pre_activation / (1.0 + tl.exp(-pre_activation))).to(y.dtype.element_ty), mask=mask)


@jit
def backpropagate_silu(
    grad: tl.tensor,
    grad_strides: tl.tuple,
    x: tl.tensor,
    x_strides: tl.tuple,
    weight: tl.tensor,
    bias: tl.tensor,
    order: tl.tensor,
    pre_activation_grads: tl.tensor,
    parameter_grads: tl.tensor,
    inverse_order: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    length: tl.tensor,
    spans: tl.tensor,
    blocks: tl.tensor,
    WIDTH: tl.constexpr,
    TIME: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """First backward kernel: write dp to `pre_activation_grads` [B,G,L,R], in scan order.

    `parameter_grads` [B,G,spans,WIDTH+1,R] gets each span's dweight, then its dbias. `inverse_order` [G,L] gets the
    time at which each position is visited, for the second kernel.
    """
    batch, group, span, block = split_program_id(tl.program_id(0), groups, spans, blocks)
    t = span * TIME + tl.arange(0, TIME)
    rows = block * ROWS + tl.arange(0, ROWS)
    channel_mask = rows < channels
    mask = (t < length)[:, None] & channel_mask[None, :]
    positions = load_positions(order, group, t, length)
    if order is not None:  # known at compile time  # noqa: SIM102
        if batch + block == 0:
            tl.store(inverse_order + group.to(tl.int64) * length + positions, t, mask=t < length)
    # Recompute p, and apply silu'(p) = sigmoid(p) (1 + p (1 - sigmoid(p))).
    pre_activation = compute_pre_activation(
        x, x_strides, weight, bias, order, batch, group, t, rows, length, channels, WIDTH
    )
    grad += batch.to(tl.int64) * grad_strides[0] + group.to(tl.int64) * grad_strides[1]
    offsets = positions[:, None] * grad_strides[3] + rows.to(tl.int64)[None, :] * grad_strides[2]
    sigmoid = 1.0 / (1.0 + tl.exp(-pre_activation))
    grad_pre_activation = (
        tl.load(grad + offsets, mask=mask, other=0.0).to(tl.float32)
        * sigmoid
        * tl.fma(pre_activation, 1.0 - sigmoid, 1.0)
    )
    grad_pre_activation = tl.where(mask, grad_pre_activation, 0.0)
    sequence = batch.to(tl.int64) * groups + group
    tl.store(
        pre_activation_grads + (sequence * length + t[:, None]) * channels + rows[None, :],
        grad_pre_activation,
        mask=mask,
    )
    # Sum dweight and dbias over this span of times.
    parameter_grads += (sequence * spans + span) * (WIDTH + 1) * channels + rows
    for j in tl.static_range(WIDTH):
        value = load_inputs(x, x_strides, order, batch, group, t - (WIDTH - 1) + j, rows, length, channels)
        tl.store(parameter_grads + j * channels, tl.sum(grad_pre_activation * value, 0), mask=channel_mask)
    tl.store(parameter_grads + WIDTH * channels, tl.sum(grad_pre_activation, 0), mask=channel_mask)


@jit
def compute_input_gradient(
    pre_activation_grads: tl.tensor,
    weight: tl.tensor,
    inverse_order: tl.tensor,
    dx: tl.tensor,
    dx_strides: tl.tuple,
    groups: tl.tensor,
    channels: tl.tensor,
    length: tl.tensor,
    spans: tl.tensor,
    blocks: tl.tensor,
    WIDTH: tl.constexpr,
    TIME: tl.constexpr,
    ROWS: tl.constexpr,
) -> None:
    """Second backward kernel: write dx [B,R,L], the sum over the groups and taps of weight times dp [B,G,L,R]."""
    batch, _, span, block = split_program_id(tl.program_id(0), 1, spans, blocks)
    position = span * TIME + tl.arange(0, TIME)
    rows = block * ROWS + tl.arange(0, ROWS)
    channel_mask = rows < channels
    mask = (position < length)[:, None] & channel_mask[None, :]
    total = tl.zeros([TIME, ROWS], tl.float32)
    for group in range(groups):
        sequence = batch.to(tl.int64) * groups + group
        t = load_positions(inverse_order, tl.cast(group, tl.int32), position, length)
        for j in tl.static_range(WIDTH):
            output_times = t + (WIDTH - 1) - j
            offsets = pre_activation_grads + (sequence * length + output_times[:, None]) * channels + rows[None, :]
            w = tl.load(weight + (group * channels + rows) * WIDTH + j, mask=channel_mask, other=0.0)[None, :]
            value = tl.load(offsets, mask=mask & (output_times < length)[:, None], other=0.0)
            total = tl.fma(w + tl.zeros(value.shape, tl.float32), value, total)
    dx += batch.to(tl.int64) * dx_strides[0]
    offsets = position.to(tl.int64)[:, None] * dx_strides[2] + rows.to(tl.int64)[None, :] * dx_strides[1]
    tl.store(dx + offsets, total.to(dx.dtype.element_ty), mask=mask)


def forward(x: Tensor, weight: Tensor, bias: Tensor, order: Tensor | None, y: Tensor) -> None:
    """Fill y; see `conv.grouped_causal_conv`."""
    batch, groups, sizes, options = _plan_launch(x, weight)
    *_, spans, blocks = sizes
    with torch.cuda.device_of(x):  # type: ignore[no-untyped-call]
        convolve[(batch * groups * spans * blocks,)](
            x,
            x.stride(),
            weight.contiguous(),
            bias.contiguous(),
            _make_contiguous(order),
            y,
            y.stride(),
            *sizes,
            **options,
        )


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
    batch, groups, sizes, options = _plan_launch(x, weight)
    _, channels, length, spans, blocks = sizes
    weight = weight.contiguous()
    order = _make_contiguous(order)
    grad_pre_activation = weight.new_empty(batch, groups, length, channels)
    parameter_grads = weight.new_empty(batch, groups, spans, weight.shape[-1] + 1, channels)
    inverse_order = None if order is None else torch.empty_like(order)
    with torch.cuda.device_of(x):  # type: ignore[no-untyped-call]
        backpropagate_silu[(batch * groups * spans * blocks,)](
            *(grad_y, grad_y.stride(), x, x.stride(), weight, bias.contiguous(), order),
            *(grad_pre_activation, parameter_grads, inverse_order),
            *sizes,
            **options,
        )
        compute_input_gradient[(batch * spans * blocks,)](
            grad_pre_activation, weight, inverse_order, dx, dx.stride(), *sizes, **options
        )
    total = parameter_grads.sum((0, 2))
    dweight.copy_(total[:, :-1].transpose(1, 2))
    dbias.copy_(total[:, -1])


def _plan_launch(x: Tensor, weight: Tensor) -> tuple[int, int, tuple[int, ...], dict[str, Any]]:
    """Return the batch size, the number of groups, the size arguments of all kernels, and their constexprs."""
    batch, channels, length = x.shape
    groups, _, width = weight.shape
    rows = min(MAX_ROWS, triton.next_power_of_2(channels))
    sizes = (groups, channels, length, -(-length // TIME), -(-channels // rows))
    return batch, groups, sizes, {"WIDTH": width, "TIME": TIME, "ROWS": rows, "enable_fp_fusion": True}


def _make_contiguous(x: Tensor | None) -> Tensor | None:
    return None if x is None else x.contiguous()
