# Kernels build up tuples in loops; Triton does not support starred expressions.
# ruff: noqa: RUF005
# mypy: disable-error-code="assignment,misc"
"""The fused mixer's four backward kernels, in the order in which they run. They retrace the forward pass:

    convolved = causal_conv(x)        u = silu(convolved)          dt_low_rank, B, C = x_proj(u)
    delta = dt_proj(dt_low_rank)      A = -exp(A_log)              y = recurrence(u, softplus(delta), A, B, C, D)
    mean = mean of the branches' y    gated = mean silu(z)

The recurrence's own backward pass runs between steps 1 and 2. A ``d`` before a tensor's name means its gradient, as in
dxz; only ``dt`` is the step size.

Shapes: batch B, length L, E channels, N states, and S = branches * B sequences, where a *branch* is one scan order.
Tensors [S,…] are in their branch's scan order, with L and E padded. A *position* is the index of a token, and a *time*
is the step at which a branch visits it. The kernels' last arguments are the package's `MixerSizes` and `MixerWidths`,
and a program's tile size, ROWS times by COLUMNS channels.
"""

import triton.language as tl

from medvid_scan.mixer_triton.indices import (
    UNSPECIALISED_ARGUMENTS,
    describe_order,
    exclude_padding,
    locate_parameters,
    locate_tile,
    locate_times,
    to_times,
)
from medvid_scan.mixer_triton.tiles import (
    add_product,
    convolve,
    load_filter,
    load_row,
    load_tile,
    load_transposed,
    sigmoid,
    silu_slope,
    store_tile,
)
from medvid_scan.recurrence_triton.tiles import BLOCK_CHANNELS, jit_with


@jit_with(do_not_specialize=UNSPECIALISED_ARGUMENTS)
def backpropagate_gate(
    xz: tl.tensor,  # [B,L,2E]: x, then z
    mean: tl.tensor,  # [B,L,E]
    dgated: tl.tensor,  # [B,L,E]
    dxz: tl.tensor,  # out [B,L,2E]: the half of z
    dy: tl.tensor,  # out [S,L,E]
    num_branches: tl.tensor,
    batch_size: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    d_state: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Step 1: write dz = dgated mean silu'(z) into dxz, and dy = dgated silu(z) / branches.

    dy [S,L,E] is in each branch's scan order, and zero in the padding.
    """
    sample, positions, columns = locate_tile(padded_length, padded_channels, ROWS, COLUMNS)
    mask = positions < length
    rows = sample * length + positions
    z = load_tile(xz + channels, 2 * channels, rows, mask, columns, channels).to(tl.float32)
    grad = load_tile(dgated, channels, rows, mask, columns, channels).to(tl.float32)
    output = load_tile(mean, channels, rows, mask, columns, channels).to(tl.float32)
    store_tile(dxz + channels, 2 * channels, rows, mask, columns, channels, grad * output * silu_slope(z))
    grad *= z * sigmoid(z) * (1.0 / num_branches)
    for branch in range(num_branches):
        times = to_times(positions, length, describe_order(branch, length, reversed_bits, interleaved_bits, chunks))
        scan_rows = (branch * batch_size + sample) * padded_length + times
        store_tile(dy, padded_channels, scan_rows, positions < padded_length, columns, padded_channels, grad)


@jit_with(do_not_specialize=UNSPECIALISED_ARGUMENTS)
def sum_over_channels(
    parameters: tl.tensor,  # of all branches, see `locate_parameters`
    ddelta: tl.tensor,  # [S,L,E]
    dBC_by_block: tl.tensor,  # [S,blocks,2N,L]: dB and dC, summed over each block of channels
    dlow_rank: tl.tensor,  # out [S,L,PADDED_RANK]: the gradient of dt_low_rank
    dBC: tl.tensor,  # out [S,L,PADDED_BC]
    num_branches: tl.tensor,
    batch_size: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    d_state: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    CONV_WIDTH: tl.constexpr,
    PADDED_RANK: tl.constexpr,
    PADDED_BC: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
    STAGES: tl.constexpr,
) -> None:
    """Step 2: write the gradients of x_proj's outputs, which are sums over channels.

    `dlow_rank` is ddelta @ dt_proj's weight, and dBC is the sum of `dBC_by_block` over the blocks.
    """
    sequence, times = locate_times(padded_length, ROWS)
    branch = sequence // batch_size
    _, _, _, dt_proj_weight, _, _, _ = locate_parameters(parameters, branch, channels, rank, d_state, CONV_WIDTH)
    rank_index, bc_index = tl.arange(0, PADDED_RANK), tl.arange(0, PADDED_BC)
    rows = sequence * padded_length + times
    time_mask = times < padded_length
    dlow_rank_tile = tl.zeros([ROWS, PADDED_RANK], tl.float32)
    dBC_tile = tl.zeros([PADDED_BC, ROWS], tl.float32)
    blocks = padded_channels // BLOCK_CHANNELS
    for block in tl.range(blocks, num_stages=STAGES):
        columns = block * BLOCK_CHANNELS + tl.arange(0, BLOCK_CHANNELS)
        dt_weight_tile = load_tile(dt_proj_weight, rank, columns, columns < channels, rank_index, rank)
        ddelta_tile = load_tile(ddelta, padded_channels, rows, time_mask, columns, channels)
        dlow_rank_tile = add_product(dlow_rank_tile, ddelta_tile, dt_weight_tile)
        summand = dBC_by_block + (sequence * blocks + block) * 2 * d_state * padded_length
        dBC_tile += load_tile(summand, padded_length, bc_index, bc_index < 2 * d_state, times, padded_length)
    store_tile(dlow_rank, PADDED_RANK, rows, time_mask, rank_index, PADDED_RANK, dlow_rank_tile)
    store_tile(dBC, PADDED_BC, rows, time_mask, bc_index, PADDED_BC, dBC_tile.T)


@jit_with(do_not_specialize=[*UNSPECIALISED_ARGUMENTS, "segment_length", "segments_per_span"])
def backpropagate_projections(
    xz: tl.tensor,  # [B,L,2E]: x, then z
    valid_mask: tl.tensor,  # [B,L], false for padding tokens; or None
    parameters: tl.tensor,  # of all branches, see `locate_parameters`
    u: tl.tensor,  # [S,L,E]
    dt_low_rank: tl.tensor,  # [S,L,PADDED_RANK]
    dlow_rank: tl.tensor,  # [S,L,PADDED_RANK]
    dBC: tl.tensor,  # [S,L,PADDED_BC]
    du: tl.tensor,  # [S,L,E]; in: from the recurrence; out: dconvolved
    ddelta: tl.tensor,  # [S,L,E]
    segment_grads: tl.tensor,  # [S,segments,N+2,E]: the recurrence's `PartialGradients.parameters`
    span_grads: tl.tensor,  # out [S,spans,parameters of a branch]: each span's share of the gradients
    segment_length: tl.tensor,
    segments_per_span: tl.tensor,
    num_branches: tl.tensor,
    batch_size: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    d_state: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    CONV_WIDTH: tl.constexpr,
    PADDED_RANK: tl.constexpr,
    PADDED_BC: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
    STAGES: tl.constexpr,
) -> None:
    """Step 3: backpropagate through the projections and silu, and write the gradients of all parameters.

    du is overwritten with dconvolved = (du + [dlow_rank, dBC] @ x_proj's weight) silu'(causal_conv(x)).

    A program takes COLUMNS channels through a *span*: `segments_per_span` successive segments of the recurrence.
    """
    segments = tl.cdiv(padded_length, segment_length)
    spans = tl.cdiv(segments, segments_per_span)
    blocks = tl.cdiv(channels, COLUMNS)
    span = (tl.program_id(0) // blocks).to(tl.int64)  # counts through all sequences
    columns = tl.program_id(0) % blocks * COLUMNS + tl.arange(0, COLUMNS)
    sequence = span // spans
    first_segment = (span % spans).to(tl.int32) * segments_per_span
    branch, sample = sequence // batch_size, sequence % batch_size
    order = describe_order(branch, length, reversed_bits, interleaved_bits, chunks)
    conv_weight, conv_bias, x_proj_weight, _, _, A_log, _ = locate_parameters(
        parameters, branch, channels, rank, d_state, CONV_WIDTH
    )
    rank_index, bc_index = tl.arange(0, PADDED_RANK), tl.arange(0, PADDED_BC)
    conv_filter = load_filter(conv_weight, conv_bias, columns, channels, CONV_WIDTH)
    dtype = dt_low_rank.dtype.element_ty
    # x_proj's weight has `rank` rows that give dt_low_rank, followed by 2N rows that give B and C.
    x_weight_dt = load_tile(x_proj_weight, channels, rank_index, rank_index < rank, columns, channels).to(dtype)
    x_weight_BC = load_tile(x_proj_weight, channels, rank + bc_index, bc_index < 2 * d_state, columns, channels).to(
        dtype
    )

    # 1. Walk through the span, ROWS times at once: update du, and accumulate the gradients of the weights.
    grad_x_weight_dt = tl.zeros([PADDED_RANK, COLUMNS], tl.float32)
    grad_dt_weight = tl.zeros([PADDED_RANK, COLUMNS], tl.float32)
    grad_x_weight_BC = tl.zeros([PADDED_BC, COLUMNS], tl.float32)
    zero = tl.zeros([ROWS, COLUMNS], tl.float32)
    grad_conv_bias = zero
    grad_conv_weight = (zero,) * CONV_WIDTH
    stop = tl.minimum((first_segment + segments_per_span) * segment_length, length)
    for start in tl.range(first_segment * segment_length, stop, ROWS, num_stages=STAGES):
        times = start + tl.arange(0, ROWS)
        rows = sequence * padded_length + times
        mask = times < stop
        dlow_rank_tile = load_tile(dlow_rank, PADDED_RANK, rows, mask, rank_index, PADDED_RANK)
        dBC_tile = load_tile(dBC, PADDED_BC, rows, mask, bc_index, PADDED_BC)
        ddelta_tile = load_tile(ddelta, padded_channels, rows, mask, columns, channels)
        du_tile = load_tile(du, padded_channels, rows, mask, columns, channels).to(tl.float32)
        convolved, taps = convolve(
            xz, valid_mask, conv_filter, sample, times, columns, length, channels, order, CONV_WIDTH
        )
        u_tile = load_tile(u, padded_channels, rows, mask, columns, channels)
        grad_x_weight_dt = add_product(grad_x_weight_dt, load_transposed(dlow_rank, rows, mask, PADDED_RANK), u_tile)
        grad_x_weight_BC = add_product(grad_x_weight_BC, load_transposed(dBC, rows, mask, PADDED_BC), u_tile)
        grad_dt_weight = add_product(grad_dt_weight, load_transposed(dt_low_rank, rows, mask, PADDED_RANK), ddelta_tile)
        du_tile = add_product(du_tile, dlow_rank_tile, x_weight_dt)
        du_tile = add_product(du_tile, dBC_tile, x_weight_BC)
        dconvolved = du_tile * silu_slope(convolved)
        store_tile(du, padded_channels, rows, mask, columns, channels, dconvolved)
        grad_conv_bias += dconvolved
        new_grad_conv_weight = ()
        for j in tl.static_range(CONV_WIDTH):
            new_grad_conv_weight = new_grad_conv_weight + (grad_conv_weight[j] + dconvolved * taps[j].to(tl.float32),)
        grad_conv_weight = new_grad_conv_weight

    # 2. Store these sums, in the layout of the parameter vector.
    dconv_weight, dconv_bias, dx_proj_weight, ddt_proj_weight, ddt_bias, dA_log, dD = locate_parameters(
        span_grads, span, channels, rank, d_state, CONV_WIDTH
    )
    is_channel = columns < channels
    for j in tl.static_range(CONV_WIDTH):
        tl.store(dconv_weight + columns * CONV_WIDTH + j, tl.sum(grad_conv_weight[j], 0), mask=is_channel)
    tl.store(dconv_bias + columns, tl.sum(grad_conv_bias, 0), mask=is_channel)
    store_tile(dx_proj_weight, channels, rank_index, rank_index < rank, columns, channels, grad_x_weight_dt)
    store_tile(dx_proj_weight, channels, rank + bc_index, bc_index < 2 * d_state, columns, channels, grad_x_weight_BC)
    store_tile(ddt_proj_weight, rank, columns, is_channel, rank_index, rank, grad_dt_weight.T)

    # 3. Sum the recurrence's gradients over the segments: N rows of dA, then dD, then that of dt's bias. dA_log = dA A.
    total = tl.zeros([PADDED_BC, COLUMNS], tl.float32)
    for segment in range(first_segment, tl.minimum(first_segment + segments_per_span, segments)):
        summand = segment_grads + (sequence * segments + segment) * (d_state + 2) * padded_channels
        total += load_tile(summand, padded_channels, bc_index, bc_index < d_state + 2, columns, channels)
    A_tile = -tl.exp(load_tile(A_log, d_state, columns, is_channel, bc_index, d_state).to(tl.float32))
    store_tile(dA_log, d_state, columns, is_channel, bc_index, d_state, total.T * A_tile)
    # Each of these two stores picks one row of `total` by its mask, so the stride of the rows is 0.
    store_tile(dD, 0, bc_index, bc_index == d_state, columns, channels, total)
    store_tile(ddt_bias, 0, bc_index, bc_index == d_state + 1, columns, channels, total)


@jit_with(do_not_specialize=UNSPECIALISED_ARGUMENTS)
def backpropagate_convolutions(
    dconvolved: tl.tensor,  # [S,L,E]
    valid_mask: tl.tensor,  # [B,L], false for padding tokens; or None
    parameters: tl.tensor,  # of all branches, see `locate_parameters`
    dxz: tl.tensor,  # out [B,L,2E]: the half of x
    num_branches: tl.tensor,
    batch_size: tl.tensor,
    length: tl.tensor,
    padded_length: tl.tensor,
    channels: tl.tensor,
    padded_channels: tl.tensor,
    rank: tl.tensor,
    d_state: tl.tensor,
    reversed_bits: tl.tensor,
    interleaved_bits: tl.tensor,
    chunks: tl.tensor,
    CONV_WIDTH: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Step 4: write dx_t = sum_branches sum_j weight_j dconvolved_{t+CONV_WIDTH-1-j}."""
    sample, positions, columns = locate_tile(length, channels, ROWS, COLUMNS)
    is_valid = exclude_padding(valid_mask, sample, positions, length, positions < length)
    total = tl.zeros([ROWS, COLUMNS], tl.float32)
    for branch in range(num_branches):
        conv_weight, _, _, _, _, _, _ = locate_parameters(parameters, branch, channels, rank, d_state, CONV_WIDTH)
        times = to_times(positions, length, describe_order(branch, length, reversed_bits, interleaved_bits, chunks))
        grads = dconvolved + (branch * batch_size + sample) * padded_length * padded_channels
        for j in tl.static_range(CONV_WIDTH):
            output_times = times + (CONV_WIDTH - 1 - j)
            grad = load_tile(
                grads, padded_channels, output_times, is_valid & (output_times < length), columns, channels
            )
            total += load_row(conv_weight + j, CONV_WIDTH, columns, channels) * grad.to(tl.float32)
    store_tile(dxz, 2 * channels, sample * length + positions, positions < length, columns, channels, total)
