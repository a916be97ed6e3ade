# mypy: disable-error-code="assignment,misc"
"""The fused mixer's forward kernels: `prepare_sequences` runs before the SSM recurrence, and `gate_outputs` after it.

    u = silu(causal_conv(x))                         dt_low_rank, B, C = x_proj(u)
    dt = softplus(dt_proj(dt_low_rank))              A = -exp(A_log)
    y = recurrence(u, dt, A, B, C, D)                gated = mean over the branches of y, times silu(z)

Shapes: batch B, length L, E channels, N states, and S = branches * B sequences, where a *branch* is one scan order.
Tensors [S,…] are in their branch's scan order, with L and E padded. A *position* is the index of a token, and a *time*
is the step at which a branch visits it. The kernels' last arguments are the package's `MixerSizes` and `MixerWidths`,
and a program's tile size, ROWS times by COLUMNS channels.
"""

import triton.language as tl

from medvid_scan.activations_triton import compute_softplus
from medvid_scan.mixer_triton.indices import (
    UNSPECIALISED_ARGUMENTS,
    describe_order,
    exclude_padding,
    locate_parameters,
    locate_tile,
    locate_times,
    to_positions,
    to_times,
)
from medvid_scan.mixer_triton.tiles import (
    add_product,
    convolve,
    load_filter,
    load_row,
    load_tile,
    sigmoid,
    store_tile,
)
from medvid_scan.recurrence_triton.tiles import jit_with


@jit_with(do_not_specialize=[*UNSPECIALISED_ARGUMENTS, "context"])
def prepare_sequences(
    xz: tl.tensor,  # [B,L,2E]: x, then z
    valid_mask: tl.tensor,  # [B,L], false for padding tokens; or None
    parameters: tl.tensor,  # of all branches, see `locate_parameters`
    u: tl.tensor,  # out [S,L,E]
    dt: tl.tensor,  # out [S,L,E]
    A: tl.tensor,  # out [branches,N,E]
    BC: tl.tensor,  # out [S,2N,L]: B, then C
    D: tl.tensor,  # out [branches,E]
    dt_low_rank: tl.tensor,  # out [S,L,PADDED_RANK]
    context: tl.tensor,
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
    """Write the recurrence's inputs in scan order, and `dt_low_rank` for the backward pass.

    A program takes ROWS times of one sequence, and loops over the channels. The first `context` times only feed the
    convolution: they belong to the previous call of a stream.
    """
    sequence, times = locate_times(padded_length, ROWS)
    branch, sample = sequence // batch_size, sequence % batch_size
    order = describe_order(branch, length, reversed_bits, interleaved_bits, chunks)
    conv_weight, conv_bias, x_proj_weight, dt_proj_weight, dt_bias, A_log, D_parameter = locate_parameters(
        parameters, branch, channels, rank, d_state, CONV_WIDTH
    )
    rank_index, bc_index = tl.arange(0, PADDED_RANK), tl.arange(0, PADDED_BC)
    time_mask = times < padded_length
    u += sequence * padded_length * padded_channels
    dt += sequence * padded_length * padded_channels

    # 1. Compute u = silu(causal_conv(x)), and accumulate x_proj(u) over the blocks of channels.
    low_rank_tile = tl.zeros([ROWS, PADDED_RANK], tl.float32)
    BC_tile = tl.zeros([ROWS, PADDED_BC], tl.float32)
    for start in tl.range(0, padded_channels, COLUMNS, num_stages=STAGES):
        columns = start + tl.arange(0, COLUMNS)
        conv_filter = load_filter(conv_weight, conv_bias, columns, channels, CONV_WIDTH)
        convolved, _taps = convolve(
            xz, valid_mask, conv_filter, sample, times, columns, length, channels, order, CONV_WIDTH
        )
        u_tile = (convolved * sigmoid(convolved)).to(u.dtype.element_ty)
        store_tile(u, padded_channels, times, time_mask, columns, padded_channels, u_tile)
        # x_proj's weight has `rank` rows that give dt_low_rank, followed by 2N rows that give B and C.
        x_weight_dt = load_tile(x_proj_weight, channels, rank_index, rank_index < rank, columns, channels)
        x_weight_BC = load_tile(x_proj_weight, channels, rank + bc_index, bc_index < 2 * d_state, columns, channels)
        low_rank_tile = add_product(low_rank_tile, u_tile, x_weight_dt.T)
        BC_tile = add_product(BC_tile, u_tile, x_weight_BC.T)
    low_rank_tile = low_rank_tile.to(dt_low_rank.dtype.element_ty)
    store_tile(
        dt_low_rank + sequence * padded_length * PADDED_RANK,
        PADDED_RANK,
        times,
        time_mask,
        rank_index,
        PADDED_RANK,
        low_rank_tile,
    )
    BC += sequence * 2 * d_state * padded_length
    store_tile(BC, padded_length, bc_index, bc_index < 2 * d_state, times, padded_length, BC_tile.T)

    # 2. Compute dt = softplus(dt_proj(dt_low_rank)). For context and padding it is zero, which keeps the state.
    positions = to_positions(times, length, order)
    is_new_token = (times >= context) & (times < length)
    updates_state = exclude_padding(valid_mask, sample, positions, length, is_new_token)
    for start in tl.range(0, padded_channels, COLUMNS, num_stages=STAGES):
        columns = start + tl.arange(0, COLUMNS)
        dt_weight_tile = load_tile(dt_proj_weight, rank, columns, columns < channels, rank_index, rank)
        delta = add_product(tl.zeros([ROWS, COLUMNS], tl.float32), low_rank_tile, dt_weight_tile.T)
        step_sizes = compute_softplus(delta + load_row(dt_bias, 1, columns, channels))
        dt_tile = tl.where(updates_state[:, None], step_sizes, 0.0)
        store_tile(dt, padded_channels, times, time_mask, columns, padded_channels, dt_tile)

    # 3. Write A = -exp(A_log) and D. The programs of a branch divide the channels among them.
    programs_per_branch = batch_size * tl.cdiv(padded_length, ROWS)
    program_in_branch = tl.program_id(0) % programs_per_branch
    for start in range(program_in_branch * COLUMNS, padded_channels, programs_per_branch * COLUMNS):
        columns = start + tl.arange(0, COLUMNS)
        # Here `bc_index` counts the N states.
        A_log_tile = load_tile(A_log, d_state, columns, columns < channels, bc_index, d_state).to(tl.float32)
        A_pointer = A + branch * d_state * padded_channels
        store_tile(
            A_pointer, padded_channels, bc_index, bc_index < d_state, columns, padded_channels, -tl.exp(A_log_tile).T
        )
        tl.store(D + branch * padded_channels + columns[None, :], load_row(D_parameter, 1, columns, channels))


@jit_with(do_not_specialize=UNSPECIALISED_ARGUMENTS)
def gate_outputs(
    xz: tl.tensor,  # [B,L,2E]: x, then z
    y: tl.tensor,  # [S,L,E]
    mean: tl.tensor,  # out [B,L,E]
    gated: tl.tensor,  # out [B,L,E]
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
    """Write the `mean` of the branches' outputs y, and its product with silu(z), both [B,L,E]."""
    sample, positions, columns = locate_tile(length, channels, ROWS, COLUMNS)
    mask = positions < length
    rows = sample * length + positions
    z = load_tile(xz + channels, 2 * channels, rows, mask, columns, channels).to(tl.float32)
    total = tl.zeros([ROWS, COLUMNS], tl.float32)
    for branch in range(num_branches):
        times = to_times(positions, length, describe_order(branch, length, reversed_bits, interleaved_bits, chunks))
        scan_rows = (branch * batch_size + sample) * padded_length + times
        total += load_tile(y, padded_channels, scan_rows, mask, columns, channels).to(tl.float32)
    total *= 1.0 / num_branches
    store_tile(mean, channels, rows, mask, columns, channels, total)
    store_tile(gated, channels, rows, mask, columns, channels, total * z * sigmoid(z))
