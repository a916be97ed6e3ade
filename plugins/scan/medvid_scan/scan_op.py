"""The selective scan as PyTorch custom operators: ``medvid::selective_scan`` and its backward pass.

A compiled backend is a module with two functions, `forward` and `backward`, called through these operators; shapes for
`torch.compile` and `torch.export`, gradients and the FLOP formula are defined here, once for all backends.

Channels come as G groups of R, with any strides, so that a layer can keep the layout that suits its matrix products
best:

    u, delta, z    [B,G,R,L]                B, C            [B,G,N,L]
    A              [G,R,N] float32          initial_state   [B,G,R,N] float32
    D, delta_bias  [G,R] float32            order           [G,L] int32

`order` holds a permutation for each group: its scan visits position ``order[g, 0]``, then ``order[g, 1]``, and so on;
every tensor, the output too, keeps its layout. None means 0, 1, 2, ….

The forward pass may save the states that enter each chunk of `CHUNK` steps (if L is no multiple, the backend decides
which chunk is short). The backward pass starts from these checkpoints and recomputes the other states, so nothing of
size B*D*L*N is ever materialised.
"""

import importlib
import math
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.flop_counter import register_flop_formula

CHUNK = 64
"""The number of steps between two saved states."""

LANES = 16
"""The SIMD width of the CPU kernels. Channels of the saved states are padded to a multiple of it."""

MODULES = {"cpu": "medvid_scan.scan_cpu", "triton": "medvid_scan.scan_triton"}


def _import_backend(backend: str) -> ModuleType:
    return importlib.import_module(MODULES[backend])


class ScanInputs(NamedTuple):
    """The inputs of a scan, in the shapes above. If `softplus` is set, it is applied to delta + delta_bias."""

    u: Tensor
    delta: Tensor
    A: Tensor
    B: Tensor
    C: Tensor
    D: Tensor | None
    z: Tensor | None
    delta_bias: Tensor | None
    initial_state: Tensor | None
    order: Tensor | None
    softplus: bool


class ScanGradients(NamedTuple):
    """Tensors for the gradients, each of its input's type; empty for an absent input."""

    u: Tensor
    delta: Tensor
    A: Tensor
    B: Tensor
    C: Tensor
    D: Tensor
    z: Tensor
    delta_bias: Tensor
    initial_state: Tensor


_SCHEMA = (
    "Tensor u, Tensor delta, Tensor A, Tensor B, Tensor C, Tensor? D, Tensor? z, Tensor? delta_bias, "
    "Tensor? initial_state, Tensor? order, bool softplus, str backend"
)


@torch.library.custom_op(
    "medvid::selective_scan", mutates_args=(), schema=f"({_SCHEMA}, bool keep) -> (Tensor, Tensor, Tensor)"
)
def scan(*arguments: Any) -> tuple[Tensor, Tensor, Tensor]:
    """Run the scan with one backend.

    Args:
        arguments: the fields of `ScanInputs`; a key of `MODULES`; whether to keep states for the backward pass.

    Returns:
        y [B,G,R,L], of the type and strides of u; the last state [B,G,R,N] float32; the states entering each chunk,
        [B, G, ceil(L/CHUNK), N, R padded to a multiple of LANES] float32, or none of them.
    """
    *inputs, backend, saves_states = arguments
    scan_inputs = ScanInputs(*inputs)
    y, last, states = _allocate_outputs(scan_inputs.u, scan_inputs.A, saves_states)
    _import_backend(backend).forward(scan_inputs, y, last, states)
    return y, last, states


def _allocate_outputs(u: Tensor, A: Tensor, saves_states: bool) -> tuple[Tensor, Tensor, Tensor]:
    batch, groups, channels, length = u.shape
    chunks = -(-length // CHUNK) if saves_states else 0
    last = u.new_empty(batch, groups, channels, A.shape[-1], dtype=torch.float32)
    states = u.new_empty(batch, groups, chunks, A.shape[-1], -(-channels // LANES) * LANES, dtype=torch.float32)
    return torch.empty_like(u), last, states


@torch.library.register_fake(scan)
def _(u: Tensor, delta: Tensor, A: Tensor, *rest: Any) -> tuple[Tensor, Tensor, Tensor]:
    return _allocate_outputs(u, A, rest[-1])


@torch.library.custom_op(
    "medvid::selective_scan_backward",
    mutates_args=(),
    schema=f"(Tensor? grad_y, Tensor? grad_last, Tensor states, {_SCHEMA}) -> Tensor[]",
)
def scan_backward(grad_y: Tensor | None, grad_last: Tensor | None, states: Tensor, *arguments: Any) -> list[Tensor]:
    """Return the fields of `ScanGradients`. ``arguments`` are the fields of `ScanInputs`, followed by a key of
    `MODULES`.
    """
    *inputs, backend = arguments
    scan_inputs = ScanInputs(*inputs)
    if grad_y is None:
        grad_y = torch.zeros_like(scan_inputs.u)
    if states.shape[2] == 0:  # exported without gradients, but differentiated now
        y, last, states = _allocate_outputs(scan_inputs.u, scan_inputs.A, saves_states=True)
        _import_backend(backend).forward(scan_inputs, y, last, states)
    grads = _allocate_gradients(inputs)
    _import_backend(backend).backward(grad_y, grad_last, states, scan_inputs, ScanGradients(*grads))
    return grads


def _allocate_gradients(inputs: Sequence[Any]) -> list[Tensor]:
    tensors = inputs[: len(ScanGradients._fields)]
    return [inputs[0].new_empty(0) if x is None else torch.empty_like(x) for x in tensors]


@torch.library.register_fake(scan_backward)
def _(grad_y: Tensor | None, grad_last: Tensor | None, states: Tensor, *inputs: Any) -> list[Tensor]:
    return _allocate_gradients(inputs)


def _setup_context(ctx: Any, inputs: tuple[Any, ...], output: tuple[Tensor, Tensor, Tensor]) -> None:
    *tensors, ctx.softplus, ctx.backend, _ = inputs
    ctx.save_for_backward(output[2], *tensors)
    ctx.set_materialize_grads(False)


def _backward(ctx: Any, grad_y: Tensor | None, grad_last: Tensor | None, _: Tensor | None) -> tuple[Any, ...]:
    states, *tensors = ctx.saved_tensors
    grads = scan_backward(grad_y, grad_last, states, *tensors, ctx.softplus, ctx.backend)
    is_needed = ctx.needs_input_grad[: len(grads)]
    needed_grads = (grad if needed else None for grad, needed in zip(grads, is_needed, strict=True))
    return (*needed_grads, None, None, None, None)  # order, softplus, backend and keep have no gradient


torch.library.register_autograd(scan, _backward, setup_context=_setup_context)


def scan_flops(u_shape: tuple[int, ...], states: int) -> int:
    """Floating-point operations of the recurrence, 9 for every element of u and state (Liu et al., VMamba, 2024)."""
    return 9 * states * math.prod(u_shape)


def register_flops(forward: Any, backward: Any, count: Callable[..., int], num_extra_arguments: int) -> None:
    """Register an operator with PyTorch's FLOP counter. As for matrix products, the backward pass counts twice.

    Args:
        forward: the operator.
        backward: its backward operator.
        count: returns the FLOPs, given the shapes of the arguments of ``forward``.
        num_extra_arguments: the number of arguments that ``backward`` has in front of those.
    """
    register_flop_formula(forward)(lambda *shapes, **_: count(*shapes))
    register_flop_formula(backward)(lambda *shapes, **_: 2 * count(*shapes[num_extra_arguments:]))


def count_flops(u: tuple[int, ...], delta: Any, A: tuple[int, ...], *rest: Any) -> int:
    """Return `scan_flops`, given the shapes of a scan's arguments."""
    return scan_flops(u, A[-1])


register_flops(
    torch.ops.medvid.selective_scan, torch.ops.medvid.selective_scan_backward, count_flops, num_extra_arguments=3
)
