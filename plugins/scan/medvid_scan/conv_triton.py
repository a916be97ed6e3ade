"""Backend ``triton`` of the causal convolution: every group reads the same sequence in a different scan order.

    p_t = bias + sum_j weight_j x_{t-W+1+j}          y_t = silu(p_t)
    dp_t = dy_t silu'(p_t)                           dx_t = sum_groups sum_j weight_j dp_{t+W-1-j}
    dweight_j = sum_t dp_t x_{t-W+1+j}               dbias = sum_t dp_t

x is [B,R,L] (batch, channels, length), weight is [G,R,W] (groups, channels, kernel width), and y is [B,G,R,L].

A *position* indexes the sequence in memory, and a *time* is the step at which a group's order visits it: with the order
[2, 0, 1], time 0 is position 2. A Triton program computes a tile [BLOCK_T, BLOCK_R]: one *span* of consecutive times
``t``, and one *block* of consecutive channels ``r``.

The backward pass takes two kernels: the first writes dp and partial sums of dweight and dbias, and the second dx. Sums
have a fixed order, so results are bit-identical from run to run.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import triton
import triton.language as tl
from torch import Tensor

jit: Callable[[Callable[..., Any]], Any] = triton.jit

BLOCK_T = 32
"""Positions per program."""
MAX_BLOCK_R = 64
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
    r: tl.tensor,
    length: tl.tensor,
    channels: tl.tensor,
) -> tl.tensor:
    """Load the sequence x [B,R,L] at times t of a group, as a tile [BLOCK_T, BLOCK_R]; zero outside the sequence."""
    batch_stride, channel_stride, position_stride = strides
    x += batch.to(tl.int64) * batch_stride
    positions = load_positions(order, group, t, length)
    offsets = positions[:, None] * position_stride + r.to(tl.int64)[None, :] * channel_stride
    mask = ((t >= 0) & (t < length))[:, None] & (r < channels)[None, :]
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
    r: tl.tensor,
    length: tl.tensor,
    channels: tl.tensor,
    WIDTH: tl.constexpr,
) -> tl.tensor:
    """Return the convolution at times t, before SiLU, [BLOCK_T, BLOCK_R]."""
    channel_mask = r < channels
    channel_index = group * channels + r
    # Adding zeros broadcasts a row to the shape of the tile.
    total = tl.load(bias + channel_index, mask=channel_mask, other=0.0)[None, :] + tl.zeros([t.shape[0], 1], tl.float32)
    for j in tl.static_range(WIDTH):
        w = tl.load(weight + channel_index * WIDTH + j, mask=channel_mask, other=0.0)[None, :]
        value = load_inputs(x, strides, order, batch, group, t - (WIDTH - 1) + j, r, length, channels)
        total = tl.fma(w + tl.zeros(value.shape, tl.float32), value, total)
    return total


@jit
def split_program_id(program: tl.tensor, groups: tl.tensor, num_spans: tl.tensor, num_blocks: tl.tensor) -> tl.tuple:
    """Decompose a program id into its batch entry, group, span of times and block of channels."""
    block = program % num_blocks
    program = program // num_blocks
    span = program % num_spans
    program = program // num_spans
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
    num_spans: tl.tensor,
    num_blocks: tl.tensor,
    WIDTH: tl.constexpr,
    BLOCK_T: tl.constexpr,
    BLOCK_R: tl.constexpr,
) -> None:
    """Forward kernel: write y [B,G,R,L] = silu(causal convolution of x)."""
    batch, group, span, block = split_program_id(tl.program_id(0), groups, num_spans, num_blocks)
    t = span * BLOCK_T + tl.arange(0, BLOCK_T)
    r = block * BLOCK_R + tl.arange(0, BLOCK_R)
    p = compute_pre_activation(x, x_strides, weight, bias, order, batch, group, t, r, length, channels, WIDTH)
    batch_stride, group_stride, channel_stride, position_stride = y_strides
    y += batch.to(tl.int64) * batch_stride + group.to(tl.int64) * group_stride
    positions = load_positions(order, group, t, length)
    offsets = positions[:, None] * position_stride + r.to(tl.int64)[None, :] * channel_stride
    mask = (t < length)[:, None] & (r < channels)[None, :]
    tl.store(y + offsets, (p / (1.0 + tl.exp(-p))).to(y.dtype.element_ty), mask=mask)


@jit
def backpropagate_silu(
    dy: tl.tensor,
    dy_strides: tl.tuple,
    x: tl.tensor,
    x_strides: tl.tuple,
    weight: tl.tensor,
    bias: tl.tensor,
    order: tl.tensor,
    dp_buffer: tl.tensor,
    parameter_grads: tl.tensor,
    inverse_order: tl.tensor,
    groups: tl.tensor,
    channels: tl.tensor,
    length: tl.tensor,
    num_spans: tl.tensor,
    num_blocks: tl.tensor,
    WIDTH: tl.constexpr,
    BLOCK_T: tl.constexpr,
    BLOCK_R: tl.constexpr,
) -> None:
    """First backward kernel: write dp to `dp_buffer` [B,G,L,R], in scan order.

    `parameter_grads` [B,G,num_spans,WIDTH+1,R] gets each span's dweight, then its dbias. `inverse_order` [G,L] gets the
    time at which each position is visited, for the second kernel.
    """
    batch, group, span, block = split_program_id(tl.program_id(0), groups, num_spans, num_blocks)
    t = span * BLOCK_T + tl.arange(0, BLOCK_T)
    r = block * BLOCK_R + tl.arange(0, BLOCK_R)
    channel_mask = r < channels
    mask = (t < length)[:, None] & channel_mask[None, :]
    positions = load_positions(order, group, t, length)
    if order is not None:  # known at compile time  # noqa: SIM102
        if batch + block == 0:  # all batch entries and blocks share the order, so only the first writes it
            tl.store(inverse_order + group.to(tl.int64) * length + positions, t, mask=t < length)
    # Recompute p, and apply silu'(p) = sigmoid(p) (1 + p (1 - sigmoid(p))).
    p = compute_pre_activation(x, x_strides, weight, bias, order, batch, group, t, r, length, channels, WIDTH)
    batch_stride, group_stride, channel_stride, position_stride = dy_strides
    dy += batch.to(tl.int64) * batch_stride + group.to(tl.int64) * group_stride
    offsets = positions[:, None] * position_stride + r.to(tl.int64)[None, :] * channel_stride
    sigmoid = 1.0 / (1.0 + tl.exp(-p))
    dp = tl.load(dy + offsets, mask=mask, other=0.0).to(tl.float32) * sigmoid * tl.fma(p, 1.0 - sigmoid, 1.0)
    dp = tl.where(mask, dp, 0.0)
    sequence_index = batch.to(tl.int64) * groups + group
    tl.store(
        dp_buffer + (sequence_index * length + t[:, None]) * channels + r[None, :],
        dp,
        mask=mask,
    )
    # Sum dweight and dbias over this span of times.
    parameter_grads += (sequence_index * num_spans + span) * (WIDTH + 1) * channels + r
    for j in tl.static_range(WIDTH):
        value = load_inputs(x, x_strides, order, batch, group, t - (WIDTH - 1) + j, r, length, channels)
        tl.store(parameter_grads + j * channels, tl.sum(dp * value, 0), mask=channel_mask)
    tl.store(parameter_grads + WIDTH * channels, tl.sum(dp, 0), mask=channel_mask)


@jit
def compute_input_gradient(
    dp_buffer: tl.tensor,
    weight: tl.tensor,
    inverse_order: tl.tensor,
    dx: tl.tensor,
    dx_strides: tl.tuple,
    groups: tl.tensor,
    channels: tl.tensor,
    length: tl.tensor,
    num_spans: tl.tensor,
    num_blocks: tl.tensor,
    WIDTH: tl.constexpr,
    BLOCK_T: tl.constexpr,
    BLOCK_R: tl.constexpr,
) -> None:
    """Second backward kernel: write dx [B,R,L], the sum over the groups and taps of weight times dp [B,G,L,R]."""
    batch, _, span, block = split_program_id(tl.program_id(0), 1, num_spans, num_blocks)
    position = span * BLOCK_T + tl.arange(0, BLOCK_T)
    r = block * BLOCK_R + tl.arange(0, BLOCK_R)
    channel_mask = r < channels
    mask = (position < length)[:, None] & channel_mask[None, :]
    total = tl.zeros([BLOCK_T, BLOCK_R], tl.float32)
    for group in range(groups):
        sequence_index = batch.to(tl.int64) * groups + group
        t = load_positions(inverse_order, tl.cast(group, tl.int32), position, length)
        for j in tl.static_range(WIDTH):
            output_times = t + (WIDTH - 1) - j  # the outputs whose tap j has read this input
            dp_pointers = dp_buffer + (sequence_index * length + output_times[:, None]) * channels + r[None, :]
            w = tl.load(weight + (group * channels + r) * WIDTH + j, mask=channel_mask, other=0.0)[None, :]
            dp = tl.load(dp_pointers, mask=mask & (output_times < length)[:, None], other=0.0)
            total = tl.fma(w + tl.zeros(dp.shape, tl.float32), dp, total)
    batch_stride, channel_stride, position_stride = dx_strides
    dx += batch.to(tl.int64) * batch_stride
    offsets = position.to(tl.int64)[:, None] * position_stride + r.to(tl.int64)[None, :] * channel_stride
    tl.store(dx + offsets, total.to(dx.dtype.element_ty), mask=mask)


def forward(x: Tensor, weight: Tensor, bias: Tensor, order: Tensor | None, y: Tensor) -> None:
    """Fill y; see `conv.grouped_causal_conv`."""
    launch = _plan_launch(x, weight)
    with torch.cuda.device_of(x):  # type: ignore[no-untyped-call]
        convolve[(launch.groups * launch.programs_per_group,)](
            x,
            x.stride(),
            weight.contiguous(),
            bias.contiguous(),
            _make_contiguous(order),
            y,
            y.stride(),
            *launch.sizes,
            **launch.options,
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
    launch = _plan_launch(x, weight)
    batch, channels, length = x.shape
    groups, _, width = weight.shape
    weight = weight.contiguous()
    order = _make_contiguous(order)
    dp_buffer = weight.new_empty(batch, groups, length, channels)
    parameter_grads = weight.new_empty(batch, groups, launch.num_spans, width + 1, channels)
    inverse_order = None if order is None else torch.empty_like(order)
    with torch.cuda.device_of(x):  # type: ignore[no-untyped-call]
        backpropagate_silu[(groups * launch.programs_per_group,)](
            grad_y,
            grad_y.stride(),
            x,
            x.stride(),
            weight,
            bias.contiguous(),
            order,
            dp_buffer,
            parameter_grads,
            inverse_order,
            *launch.sizes,
            **launch.options,
        )
        compute_input_gradient[(launch.programs_per_group,)](
            dp_buffer, weight, inverse_order, dx, dx.stride(), *launch.sizes, **launch.options
        )
    summed = parameter_grads.sum((0, 2))  # over batch entries and spans: [G,W+1,R]
    dweight.copy_(summed[:, :-1].transpose(1, 2))
    dbias.copy_(summed[:, -1])


class _Launch(NamedTuple):
    """How the work is divided, and the arguments that all three kernels share.

    Attributes:
        groups: G.
        num_spans: the number of spans in a sequence.
        programs_per_group: one for each batch entry, span and block.
        sizes: the kernels' arguments ``groups``, ``channels``, ``length``, ``num_spans`` and ``num_blocks``.
        options: their constexprs and compiler options.
    """

    groups: int
    num_spans: int
    programs_per_group: int
    sizes: tuple[int, ...]
    options: dict[str, Any]


def _plan_launch(x: Tensor, weight: Tensor) -> _Launch:
    batch, channels, length = x.shape
    groups, _, width = weight.shape
    block_channels = min(MAX_BLOCK_R, triton.next_power_of_2(channels))
    num_spans = (length + BLOCK_T - 1) // BLOCK_T
    num_blocks = (channels + block_channels - 1) // block_channels
    return _Launch(
        groups=groups,
        num_spans=num_spans,
        programs_per_group=batch * num_spans * num_blocks,
        sizes=(groups, channels, length, num_spans, num_blocks),
        options={"WIDTH": width, "BLOCK_T": BLOCK_T, "BLOCK_R": block_channels, "enable_fp_fusion": True},
    )


def _make_contiguous(x: Tensor | None) -> Tensor | None:
    return None if x is None else x.contiguous()
