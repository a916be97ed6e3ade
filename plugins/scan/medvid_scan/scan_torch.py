"""Backend ``torch``: the selective scan as a chunked scan in plain PyTorch; exact, fast on a CPU, and lean in memory.

The sequence of length L is cut into K chunks of S steps. A Python loop walks through the S positions of a chunk, for
all chunks at once: first from a zero state, to find what each chunk adds; then, once the state entering each chunk is
known, to compute the results. Tensors have the position first and the chunks last, ``[S, N, Q, R, K]``, so that every
elementary operation runs over contiguous memory: N states, Q batch-times-group, R channels of the group.

In names, ``dt`` is the step size delta, ``decay`` the discretised A, exp(delta A), and the ``adjoint`` is the gradient
of the loss with respect to the state.

Work is done in tiles over (Q, R) small enough to stay in the processor's cache. Nothing of size B*D*L*N is kept for the
backward pass, only the state entering each chunk (1/S of it); the rest of a tile is recomputed.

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
"""State elements a tile holds per position: with two threads, each gets two of PyTorch's 32768-element pieces."""

DEVICE_TILE = 1 << 23
"""The same on an accelerator, where launches cost more than memory traffic."""


def chunked_scan(
    u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor, initial_state: Tensor
) -> tuple[Tensor, Tensor]:
    """Backend ``torch``: u, delta [B,D,L], A [D,N], B, C [B,G,N,L], initial_state [B,D,N] -> y, last_state."""
    y, last, _ = _scan(u, delta, A, B, C, initial_state)
    return y, last


@dataclass(frozen=True)
class _ChunkPlan:
    """The sizes of a scan, and its division into K `chunks` of S `steps`, and into tiles of state elements."""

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
        tile = CPU_TILE if u.device.type == "cpu" else DEVICE_TILE
        return cls(batch, groups, u.shape[1] // groups, states, length, steps, chunks, tile)

    def iterate_tiles(self) -> Iterator[tuple[slice, slice]]:
        """Slices over Q = batch*groups and R = per_group that cover both."""
        rows = max(1, self.tile_size // (self.states * self.chunks))
        q_step = max(1, rows // self.channels_per_group)
        r_step = min(rows, self.channels_per_group)
        for q in range(0, self.batch * self.groups, q_step):
            for r in range(0, self.channels_per_group, r_step):
                yield slice(q, q + q_step), slice(r, r + r_step)

    def pack(self, x: Tensor, rows: int) -> Tensor:
        """[B, ..., L] with `rows` entries between batch*groups and L -> position first [S, Q, rows, K].

        The tail is filled with zeros: delta = 0 leaves a state as it is.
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

    def pack_states(self, A: Tensor) -> Tensor:
        """[B,D,N] -> [N, Q, R, 1]."""
        return (
            A.reshape(self.batch * self.groups, self.channels_per_group, self.states)
            .permute(2, 0, 1)
            .unsqueeze(-1)
            .contiguous()
        )


class _TileInputs(NamedTuple):
    """One tile of the packed inputs of the backward pass."""

    dt: Tensor  # [S,Q,R,K]
    dt_u: Tensor  # [S,Q,R,K]
    A: Tensor  # [N,Q,R,1]
    B: Tensor  # [S,N,Q,1,K]
    C: Tensor  # [S,N,Q,1,K]
    grad_out: Tensor  # [S,Q,R,K]


class _ScratchBuffer:
    """Memory reused for every tile: fresh pages would cost more than the arithmetic."""

    def __init__(self, like: Tensor) -> None:
        self._flat = like.new_empty(0)

    def get_view(self, *shape: int) -> Tensor:
        size = math.prod(shape)
        if self._flat.numel() < size:
            self._flat = self._flat.new_empty(size)
        return self._flat[:size].view(shape)


def _compute_chunk_initial_states(decay: Tensor, end: Tensor, start: Tensor) -> Tensor:
    """Return the state entering each chunk, by a parallel prefix scan (Hillis and Steele) over the chunks.

    Args:
        decay: the factor each chunk applies to its entering state [..., K].
        end: the last state of each chunk when it starts from zero [..., K].
        start: the state entering the first chunk [..., 1].

    Returns:
        h [..., K] with h_0 = start, h_k = decay_{k-1} h_{k-1} + end_{k-1}, by doubling: after the round with stride s,
        every entry accounts for the 2s chunks up to it.
    """
    decay = torch.cat([torch.ones_like(start), decay[..., :-1]], dim=-1)
    state = torch.cat([start, end[..., :-1]], dim=-1)
    stride = 1
    while stride < state.shape[-1]:
        # compute the right-hand sides completely before writing: source and target overlap
        state[..., stride:] += decay[..., stride:] * state[..., :-stride]
        decay[..., stride:] = decay[..., stride:] * decay[..., :-stride]
        stride *= 2
    return state


def _advance(decay: Tensor, x: Tensor, entering: Tensor) -> None:
    """In place, x_s becomes h_s = decay_s h_{s-1} + x_s, with h_{-1} = entering; x, decay [S, ...]."""
    state = entering
    for decay_s, x_s in zip(decay.unbind(0), x.unbind(0), strict=True):
        state = torch.addcmul(x_s, decay_s, state, out=x_s)


def _compute_chunk_final_states(decay: Tensor, x: Tensor) -> Tensor:
    """The last state that `_advance` would reach from a zero state; x is left unchanged."""
    state = x[0].clone()
    for decay_s, x_s in zip(decay.unbind(0)[1:], x.unbind(0)[1:], strict=True):
        torch.addcmul(x_s, decay_s, state, out=state)
    return state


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
    start = plan.pack_states(initial_state)

    y = torch.empty_like(dt)
    last = torch.empty_like(start)
    entering = start.new_empty(*start.shape[:-1], plan.chunks)
    decay_buffer = _ScratchBuffer(u)
    state_buffer = _ScratchBuffer(u)
    for q, r in plan.iterate_tiles():
        decay, x = _discretise(
            dt[:, q, r], dt_u[:, q, r], A_packed[:, q, r], B_packed[:, :, q], decay_buffer, state_buffer
        )
        # Find the state h that enters each chunk.
        if plan.chunks == 1:
            h = start[:, q, r]
        else:
            chunk_decay = torch.exp(A_packed[:, q, r] * dt[:, q, r].sum(0))
            h = _compute_chunk_initial_states(chunk_decay, _compute_chunk_final_states(decay, x), start[:, q, r])
        entering[:, q, r] = h
        # Scan all chunks from those states, which turns x into the states, and compute y_t = sum_n C_t h_t.
        _advance(decay, x, h)
        last[:, q, r] = x[-1, ..., -1:]
        y[:, q, r] = x.mul_(C_packed[:, :, q]).sum(1)

    last = last.squeeze(-1).permute(1, 2, 0).reshape(initial_state.shape)
    return plan.unpack(y, plan.channels_per_group).contiguous(), last.contiguous(), entering


@torch.library.register_fake(_scan)
def _(
    u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor, initial_state: Tensor
) -> tuple[Tensor, Tensor, Tensor]:
    plan = _ChunkPlan.from_inputs(u, B)
    entering = u.new_empty(plan.states, plan.batch * plan.groups, plan.channels_per_group, plan.chunks)
    return u.new_empty(u.shape), initial_state.new_empty(initial_state.shape), entering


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
    grad_end = plan.pack_states(grad_last)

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
        # Recompute the states, in place, from those that enter the chunks.
        decay, states = _discretise(tile.dt, tile.dt_u, tile.A, tile.B, decay_buffer, state_buffer)
        _advance(decay, states, entering[:, q, r])
        # Find the adjoint at the end of each chunk, by the same prefix scan over the chunks in reverse.
        if plan.chunks == 1:
            adjoint = grad_end[:, q, r].clone()
        else:
            chunk_decay = torch.exp(tile.A * tile.dt.sum(0)).flip(-1)
            local_adjoints = _compute_chunk_adjoints(decay, tile.C, tile.grad_out).flip(-1)
            adjoint = _compute_chunk_initial_states(chunk_decay, local_adjoints, grad_end[:, q, r]).flip(-1)
        grads.accumulate(q, r, tile, decay, states, entering[:, q, r], adjoint, gradient_buffer)

    grad_dt_u = plan.unpack(grads.dt_u, plan.channels_per_group)
    grad_delta = plan.unpack(grads.dt, plan.channels_per_group) + grad_dt_u * u
    grad_A, grad_start = (g.permute(1, 2, 0).reshape(plan.batch, -1, plan.states) for g in (grads.A, grads.start))
    grad_B, grad_C = (plan.unpack(g.transpose(1, 2), plan.states).reshape(B.shape) for g in (grads.B, grads.C))
    results = (grad_dt_u * delta, grad_delta, grad_A.sum(0), grad_B, grad_C, grad_start)
    return [x.contiguous() for x in results]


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


def _discretise(
    dt: Tensor, dt_u: Tensor, A: Tensor, B: Tensor, decay_buffer: _ScratchBuffer, state_buffer: _ScratchBuffer
) -> tuple[Tensor, Tensor]:
    """Return the discretised terms exp(delta A) and delta B u of one tile, both [S,N,Q,R,K].

    dt (delta) and dt_u (delta u) are [S,Q,R,K], A is [N,Q,R,1], and B is [S,N,Q,1,K].
    """
    shape = (dt.shape[0], A.shape[0], *dt.shape[1:])
    decay = torch.mul(dt.unsqueeze(1), A, out=decay_buffer.get_view(*shape)).exp_()
    return decay, torch.mul(dt_u.unsqueeze(1), B, out=state_buffer.get_view(*shape))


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
        self.start = torch.empty_like(A).squeeze(-1)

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
        self.start[:, q, r] = adjoint[..., 0]
