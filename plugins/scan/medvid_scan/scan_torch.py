"""Backend ``torch``: the selective scan as a chunked scan in plain PyTorch; exact, fast on a CPU, and lean in memory.

The recurrence is h_t = decay_t h_{t-1} + increment_t, with decay = exp(dt A), increment = dt B u, and the step size dt
(delta). A Python loop over all L steps would be slow. So the sequence is cut into K chunks of S steps (L = 4096 gives
K = S = 64), and each loop runs over the S steps of all chunks at once:

1. Scan every chunk from a zero state, to find what it adds to the state.
2. Combine these into the state *entering* each chunk, by a prefix scan over the chunks.
3. Scan every chunk again, from that state, and compute y.

The backward pass takes the same steps in reverse for the *adjoint*, the gradient with respect to the state. Only the
entering states are saved for it, and the others are recomputed.

*Packed* tensors are [S,N,Q,R,K], or have some of these axes, so that every operation runs over contiguous memory:

    S  steps of a chunk     N  states     Q  batch x groups     R  channels of a group     K  chunks

A *tile* is a slice of Q and R that is small enough to stay in the processor's cache. Tiles are computed one by one.

There is no division and no cumulative product over a chunk, so nothing is lost when exp(delta A) underflows. The order
of every sum depends on the shapes alone, so results are the same from run to run and for any number of threads.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_scan.scan_op import count_flops, register_flops

MAX_STEPS = 64
"""Longest chunk S. Longer chunks would push a tile out of the cache."""

MIN_CHUNKS = 32
"""The least number of chunks K, if L is long enough: the innermost loops run over them."""

CPU_TILE = 1 << 17
"""State elements in one step of a tile: with two threads, each gets two of PyTorch's pieces of 32768."""

DEVICE_TILE = 1 << 23
"""The same on an accelerator, where launches cost more than memory traffic."""


def chunked_scan(
    u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor, initial_state: Tensor
) -> tuple[Tensor, Tensor]:
    """Backend ``torch``: u, delta [B,D,L], A [D,N], B, C [B,G,N,L], initial_state [B,D,N] -> y, last_state."""
    y, last_state, _ = _scan(u, delta, A, B, C, initial_state)
    return y, last_state


@dataclass(frozen=True)
class _ChunkPlan:
    """A scan's sizes, and its division into K `chunks` of S `steps`. `tile_size` is `CPU_TILE` or `DEVICE_TILE`."""

    batch: int
    groups: int
    channels_per_group: int
    states: int
    length: int
    steps: int
    chunks: int
    tile_size: int

    @classmethod
    def from_inputs(cls, u: Tensor, B: Tensor) -> _ChunkPlan:
        batch, groups, states, length = B.shape
        steps = length if length <= MAX_STEPS else min(MAX_STEPS, -(-length // MIN_CHUNKS))
        chunks = -(-length // steps)
        return cls(
            batch=batch,
            groups=groups,
            channels_per_group=u.shape[1] // groups,
            states=states,
            length=length,
            steps=steps,
            chunks=chunks,
            tile_size=CPU_TILE if u.device.type == "cpu" else DEVICE_TILE,
        )

    def iterate_tiles(self) -> Iterator[tuple[slice, slice]]:
        """Yield each tile as a slice of Q and a slice of R: either several whole groups, or a part of one."""
        channels_per_tile = max(1, self.tile_size // (self.states * self.chunks))
        q_step = max(1, channels_per_tile // self.channels_per_group)
        r_step = min(channels_per_tile, self.channels_per_group)
        for q in range(0, self.batch * self.groups, q_step):
            for r in range(0, self.channels_per_group, r_step):
                yield slice(q, q + q_step), slice(r, r + r_step)

    def pack(self, x: Tensor, rows: int) -> Tensor:
        """Pack a sequence [B, groups*rows, L] as [S,Q,rows,K]; `rows` is R or N.

        The last chunk is filled up with zeros: dt = 0 leaves a state as it is.
        """
        x = x.reshape(self.batch * self.groups, rows, self.length)
        x = F.pad(x, (0, self.steps * self.chunks - self.length))
        return x.view(-1, rows, self.chunks, self.steps).permute(3, 0, 1, 2).contiguous()

    def pack_b_or_c(self, x: Tensor) -> Tensor:
        """B or C [B,G,N,L] -> [S, N, Q, 1, K]."""
        return self.pack(x, self.states).transpose(1, 2).contiguous().unsqueeze(3)

    def unpack(self, x: Tensor, rows: int) -> Tensor:
        """Undo `pack`: [S, Q, rows, K] -> [B, groups*rows, L]."""
        x = x.permute(1, 2, 3, 0).reshape(self.batch, self.groups * rows, self.steps * self.chunks)
        return x[..., : self.length]

    def pack_states(self, states: Tensor) -> Tensor:
        """[B,D,N] -> [N,Q,R,1]."""
        grouped = states.reshape(self.batch * self.groups, self.channels_per_group, self.states)
        return grouped.permute(2, 0, 1).unsqueeze(-1).contiguous()

    def unpack_states(self, packed: Tensor) -> Tensor:
        """[N,Q,R] -> [B,D,N]."""
        return packed.permute(1, 2, 0).reshape(self.batch, -1, self.states)


class _ScratchBuffer:
    """Memory reused for every tile: fresh pages would cost more than the arithmetic."""

    def __init__(self, like: Tensor) -> None:
        self._flat = like.new_empty(0)

    def get_view(self, *shape: int) -> Tensor:
        size = math.prod(shape)
        if self._flat.numel() < size:
            self._flat = self._flat.new_empty(size)
        return self._flat[:size].view(shape)


# -- The forward pass


@torch.library.custom_op(
    "medvid::chunked_scan",
    mutates_args=(),
    schema="(Tensor u, Tensor delta, Tensor A, Tensor B, Tensor C, Tensor start) -> (Tensor, Tensor, Tensor)",
)
def _scan(
    u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor, initial_state: Tensor
) -> tuple[Tensor, Tensor, Tensor]:
    """y [B,D,L], the last state [B,D,N], and the states entering the chunks [N,Q,R,K]."""
    plan = _ChunkPlan.from_inputs(u, B)
    dt = plan.pack(delta, plan.channels_per_group)
    dt_u = plan.pack(delta * u, plan.channels_per_group)
    B_packed = plan.pack_b_or_c(B)
    C_packed = plan.pack_b_or_c(C)
    A_packed = plan.pack_states(A.expand(plan.batch, -1, -1))
    initial_packed = plan.pack_states(initial_state)

    y = torch.empty_like(dt)
    last = torch.empty_like(initial_packed)
    entering = initial_packed.new_empty(*initial_packed.shape[:-1], plan.chunks)
    decay_buffer = _ScratchBuffer(u)
    state_buffer = _ScratchBuffer(u)
    for q, r in plan.iterate_tiles():
        tile_dt = dt[:, q, r]
        tile_A = A_packed[:, q, r]
        decay, increments = _discretise(tile_dt, dt_u[:, q, r], tile_A, B_packed[:, :, q], decay_buffer, state_buffer)
        # Steps 1 and 2: find the state that enters each chunk.
        if plan.chunks == 1:
            tile_entering = initial_packed[:, q, r]
        else:
            chunk_decay = torch.exp(tile_A * tile_dt.sum(0))
            chunk_increments = _compute_chunk_increments(decay, increments)
            tile_entering = _compute_entering_states(chunk_decay, chunk_increments, initial_packed[:, q, r])
        entering[:, q, r] = tile_entering
        # Step 3: scan all chunks from those states, and compute y_t = sum_n C_t h_t.
        states = _scan_chunks_in_place(decay, increments, tile_entering)
        last[:, q, r] = states[-1, ..., -1:]
        y[:, q, r] = states.mul_(C_packed[:, :, q]).sum(1)

    last = last.squeeze(-1).permute(1, 2, 0).reshape(initial_state.shape)
    return plan.unpack(y, plan.channels_per_group).contiguous(), last.contiguous(), entering


def _discretise(
    dt: Tensor, dt_u: Tensor, A: Tensor, B: Tensor, decay_buffer: _ScratchBuffer, state_buffer: _ScratchBuffer
) -> tuple[Tensor, Tensor]:
    """Return the decay exp(dt A) and the increments dt B u of one tile, both [S,N,Q,R,K].

    dt and dt_u (dt times u) are [S,Q,R,K], A is [N,Q,R,1], and B is [S,N,Q,1,K].
    """
    shape = (dt.shape[0], A.shape[0], *dt.shape[1:])
    decay = torch.mul(dt.unsqueeze(1), A, out=decay_buffer.get_view(*shape)).exp_()
    increments = torch.mul(dt_u.unsqueeze(1), B, out=state_buffer.get_view(*shape))
    return decay, increments


def _compute_chunk_increments(decay: Tensor, increments: Tensor) -> Tensor:
    """Return the last state [N,Q,R,K] of each chunk when it starts from a zero state."""
    state = increments[0].clone()
    for step_decay, increment in zip(decay.unbind(0)[1:], increments.unbind(0)[1:], strict=True):
        torch.addcmul(increment, step_decay, state, out=state)
    return state


def _compute_entering_states(decay: Tensor, increments: Tensor, initial: Tensor) -> Tensor:
    """Return the state entering each chunk, by a parallel prefix scan (Hillis and Steele) over the chunks.

    Args:
        decay: the factor each chunk applies to its entering state [..., K].
        increments: the last state of each chunk when it starts from zero [..., K].
        initial: the state entering the first chunk [..., 1].

    Returns:
        h [..., K] with h_0 = initial and h_k = decay_{k-1} h_{k-1} + increments_{k-1}. In each round the stride
        doubles, and every entry accounts for twice as many chunks before it.
    """
    decay = torch.cat([torch.ones_like(initial), decay[..., :-1]], dim=-1)
    state = torch.cat([initial, increments[..., :-1]], dim=-1)
    stride = 1
    while stride < state.shape[-1]:
        # compute the right-hand sides completely before writing: source and target overlap
        state[..., stride:] += decay[..., stride:] * state[..., :-stride]
        decay[..., stride:] = decay[..., stride:] * decay[..., :-stride]
        stride *= 2
    return state


def _scan_chunks_in_place(decay: Tensor, increments: Tensor, entering: Tensor) -> Tensor:
    """Return all states [S,N,Q,R,K], given those that enter the chunks. They overwrite `increments`."""
    state = entering
    for step_decay, increment in zip(decay.unbind(0), increments.unbind(0), strict=True):
        state = torch.addcmul(increment, step_decay, state, out=increment)
    return increments


# -- The backward pass


class _TileInputs(NamedTuple):
    """One tile of the packed inputs of the backward pass."""

    dt: Tensor  # [S,Q,R,K]
    dt_u: Tensor  # [S,Q,R,K]
    A: Tensor  # [N,Q,R,1]
    B: Tensor  # [S,N,Q,1,K]
    C: Tensor  # [S,N,Q,1,K]
    grad_out: Tensor  # [S,Q,R,K]


@torch.library.custom_op(
    "medvid::chunked_scan_backward",
    mutates_args=(),
    schema="(Tensor grad_y, Tensor grad_last, Tensor entering, Tensor u, Tensor delta, Tensor A, Tensor B, Tensor C) "
    "-> Tensor[]",
)
def _scan_backward(
    grad_y: Tensor, grad_last: Tensor, entering: Tensor, u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor
) -> list[Tensor]:
    """Gradients of u, delta, A, B, C and the initial state."""
    plan = _ChunkPlan.from_inputs(u, B)
    dt = plan.pack(delta, plan.channels_per_group)
    dt_u = plan.pack(delta * u, plan.channels_per_group)
    grad_out = plan.pack(grad_y, plan.channels_per_group)
    B_packed = plan.pack_b_or_c(B)
    C_packed = plan.pack_b_or_c(C)
    A_packed = plan.pack_states(A.expand(plan.batch, -1, -1))
    grad_last_packed = plan.pack_states(grad_last)

    grads = _PackedGradients(dt, A_packed, B_packed)
    decay_buffer = _ScratchBuffer(u)
    state_buffer = _ScratchBuffer(u)
    gradient_buffer = _ScratchBuffer(u)
    for q, r in plan.iterate_tiles():
        tile = _TileInputs(
            dt=dt[:, q, r],
            dt_u=dt_u[:, q, r],
            A=A_packed[:, q, r],
            B=B_packed[:, :, q],
            C=C_packed[:, :, q],
            grad_out=grad_out[:, q, r],
        )
        # Recompute the states from those that enter the chunks.
        decay, increments = _discretise(tile.dt, tile.dt_u, tile.A, tile.B, decay_buffer, state_buffer)
        states = _scan_chunks_in_place(decay, increments, entering[:, q, r])
        adjoint = _compute_entering_adjoints(tile, decay, grad_last_packed[:, q, r])
        grads.accumulate(q, r, tile, decay, states, entering[:, q, r], adjoint, gradient_buffer)

    grad_dt_u = plan.unpack(grads.dt_u, plan.channels_per_group)
    grad_delta = plan.unpack(grads.dt, plan.channels_per_group) + grad_dt_u * u
    grad_A_by_batch = plan.unpack_states(grads.A)
    grad_initial = plan.unpack_states(grads.initial_state)
    grad_B = plan.unpack(grads.B.transpose(1, 2), plan.states).reshape(B.shape)
    grad_C = plan.unpack(grads.C.transpose(1, 2), plan.states).reshape(B.shape)
    results = (grad_dt_u * delta, grad_delta, grad_A_by_batch.sum(0), grad_B, grad_C, grad_initial)
    return [x.contiguous() for x in results]


def _compute_entering_adjoints(tile: _TileInputs, decay: Tensor, grad_last: Tensor) -> Tensor:
    """Return the adjoint [N,Q,R,K] that enters each chunk from behind: the forward pass's prefix scan, in reverse."""
    num_chunks = decay.shape[-1]
    if num_chunks == 1:
        return grad_last.clone()
    chunk_decay = torch.exp(tile.A * tile.dt.sum(0)).flip(-1)
    chunk_adjoints = _compute_chunk_adjoints(decay, tile.C, tile.grad_out).flip(-1)
    return _compute_entering_states(chunk_decay, chunk_adjoints, grad_last).flip(-1)


def _compute_chunk_adjoints(decay: Tensor, C: Tensor, grad_out: Tensor) -> Tensor:
    """Gradient with respect to the state entering each chunk, if no gradient comes from later chunks."""
    adjoint = C[-1] * grad_out[-1] * decay[-1]
    for s in range(decay.shape[0] - 2, -1, -1):
        torch.addcmul(adjoint, C[s], grad_out[s], out=adjoint).mul_(decay[s])
    return adjoint


class _PackedGradients:
    """The results of the backward pass, laid out as in the tiles.

    With g_t the gradient of h_t, e_t = exp(delta_t A) g_t the part that flows on to h_{t-1}, and x_t = delta_t u_t:

        g_t = C_t dy_t + e_{t+1}                dx_t = sum_n g_t B_t       ddelta_t = sum_n e_t h_{t-1} A
        dB_t = sum_d g_t x_t                    dC_t = sum_d h_t dy_t      dA = sum_t e_t h_{t-1} delta_t
    """

    def __init__(self, dt: Tensor, A: Tensor, B: Tensor) -> None:
        self.dt_u = torch.empty_like(dt)
        self.dt = torch.empty_like(dt)
        self.B = torch.zeros_like(B).squeeze(3)  # [S,N,Q,K], summed over the tiles of a group
        self.C = torch.zeros_like(B).squeeze(3)
        self.A = torch.empty_like(A).squeeze(-1)
        self.initial_state = torch.empty_like(A).squeeze(-1)

    def accumulate(
        self,
        q: slice,
        r: slice,
        tile: _TileInputs,
        decay: Tensor,
        states: Tensor,
        entering: Tensor,
        adjoint: Tensor,
        buffer: _ScratchBuffer,
    ) -> None:
        """Walk one tile backwards; `adjoint` [N,Q,R,K] is e of the first step after each chunk, and is overwritten."""
        dt, dt_u, A, B, C, grad_out = tile
        scratch, grad_A = buffer.get_view(2, *adjoint.shape).unbind(0)
        grad_A.zero_()
        for s in range(dt.shape[0] - 1, -1, -1):
            previous = states[s - 1] if s > 0 else entering
            torch.mul(states[s], grad_out[s], out=scratch)
            self.C[s, :, q] += scratch.sum(2)  # dC_t
            g = torch.addcmul(adjoint, C[s], grad_out[s], out=adjoint)
            torch.mul(g, dt_u[s], out=scratch)
            self.B[s, :, q] += scratch.sum(2)  # dB_t
            torch.mul(g, B[s], out=scratch)
            self.dt_u[s, q, r] = scratch.sum(0)  # dx_t
            e = g.mul_(decay[s])
            torch.mul(e, previous, out=scratch)
            grad_A.addcmul_(scratch, dt[s])  # dA
            self.dt[s, q, r] = scratch.mul_(A).sum(0)  # ddelta_t
        self.A[:, q, r] = grad_A.sum(-1)
        self.initial_state[:, q, r] = adjoint[..., 0]


# -- Registration with PyTorch: shapes for tracing, autograd, and the FLOP counter


@torch.library.register_fake(_scan)
def _(
    u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor, initial_state: Tensor
) -> tuple[Tensor, Tensor, Tensor]:
    plan = _ChunkPlan.from_inputs(u, B)
    entering = u.new_empty(plan.states, plan.batch * plan.groups, plan.channels_per_group, plan.chunks)
    return u.new_empty(u.shape), initial_state.new_empty(initial_state.shape), entering


@torch.library.register_fake(_scan_backward)
def _(
    grad_y: Tensor, grad_last: Tensor, entering: Tensor, u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor
) -> list[Tensor]:
    return [x.new_empty(x.shape) for x in (u, delta, A, B, C, grad_last)]


def _setup_context(ctx: Any, inputs: tuple[Tensor, ...], output: tuple[Tensor, Tensor, Tensor]) -> None:
    u, delta, A, B, C, _ = inputs
    _, _, entering = output
    ctx.save_for_backward(entering, u, delta, A, B, C)


def _backward(ctx: Any, grad_y: Tensor, grad_last: Tensor, _: Tensor) -> tuple[Tensor, ...]:
    return tuple(_scan_backward(grad_y, grad_last, *ctx.saved_tensors))


torch.library.register_autograd(_scan, _backward, setup_context=_setup_context)
register_flops(
    torch.ops.medvid.chunked_scan, torch.ops.medvid.chunked_scan_backward, count_flops, num_extra_arguments=3
)
