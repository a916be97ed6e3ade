"""The selective scan of Mamba (Gu and Dao, 2023, algorithm 2), with the semantics of mamba-ssm's ``selective_scan_fn``.

It is a state space model (SSM) whose step size delta and matrices B and C depend on the input u. For every batch entry,
channel d and state n, with h_0 the initial state (zero unless given):

    h_t = exp(delta_t A) h_{t-1} + delta_t B_t u_t          y_t = sum_n C_t h_t  (+ D u_t)  (* silu(z_t))

exp(delta_t A) and delta_t B_t are the paper's discretised A and B. Letters in brackets are sizes, not these tensors:
[B,D,L] is batch x channels x length, and N is the state size.

`selective_scan` is for users. It calls `grouped_scan`, which layers use to run several scans at once, and which passes
the work to a backend:

    cpu, triton         compiled kernels, through `scan_op.scan`
    torch, reference    a `Recurrence` in plain PyTorch
    mamba_ssm           the kernel of that package

Half-precision inputs are computed in float32, also under autocast.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_scan import scan_op
from medvid_scan.backends import choose_backend, reject_forward_mode
from medvid_scan.errors import ScanError
from medvid_scan.scan_op import ScanInputs
from medvid_scan.scan_torch import chunked_scan

Recurrence = Callable[[Tensor, Tensor, Tensor, Tensor, Tensor, Tensor], tuple[Tensor, Tensor]]
"""u, delta [B,D,L], A [D,N], B, C [B,G,N,L], initial_state [B,D,N] -> y [B,D,L], last_state [B,D,N]."""


def reference_scan(
    u: Tensor, delta: Tensor, A: Tensor, B: Tensor, C: Tensor, initial_state: Tensor
) -> tuple[Tensor, Tensor]:
    """The reference implementation: a loop over time, with gradients by autograd. Shapes as in `Recurrence`."""
    per_group = u.shape[1] // B.shape[1]
    B = B.repeat_interleave(per_group, dim=1)  # [B,D,N,L]
    C = C.repeat_interleave(per_group, dim=1)
    state = initial_state
    outputs = []
    # unbind, not indexing: the backward of L indexings would be quadratic in L
    steps = zip(u.unbind(-1), delta.unbind(-1), B.unbind(-1), C.unbind(-1), strict=True)
    for u_t, delta_t, B_t, C_t in steps:
        state = torch.exp(delta_t[..., None] * A) * state + (delta_t * u_t)[..., None] * B_t
        outputs.append((state * C_t).sum(-1))
    return torch.stack(outputs, dim=-1), state


RECURRENCES: dict[str, Recurrence] = {"reference": reference_scan, "torch": chunked_scan}


def selective_scan(
    u: Tensor,
    delta: Tensor,
    A: Tensor,
    B: Tensor,
    C: Tensor,
    D: Tensor | None = None,
    z: Tensor | None = None,
    delta_bias: Tensor | None = None,
    delta_softplus: bool = False,
    return_last_state: bool = False,
    initial_state: Tensor | None = None,
    backend: str = "auto",
) -> Tensor | tuple[Tensor, Tensor]:
    """Run the recurrence above along the last axis.

    Args:
        u: input [B,D,L], L at least 1.
        delta: step sizes [B,D,L], before bias and softplus.
        A: the diagonal state matrix [D,N], real, and negative where states should decay.
        B: the input matrix [B,N,L], or [B,G,N,L] where D/G successive channels share a group.
        C: the output matrix, shaped as B.
        D: skip weights [D].
        z: gate [B,D,L]; the output is multiplied by silu(z).
        delta_bias: [D], added to delta before softplus.
        delta_softplus: whether delta passes through softplus (threshold 20).
        return_last_state: return ``(y, h_L)`` instead of y.
        initial_state: h_0 [B,D,N].
        backend: ``auto`` or a key of `BACKENDS`.

    Returns:
        y [B,D,L] in u's type; with return_last_state also h_L [B,D,N] in the type of the computation, which is float64
        if u is and float32 otherwise.

    Raises:
        ValueError: a shape, type or device does not fit; the message names the argument.
        ScanError: the backend is unknown, not available, or does not take such tensors.
    """
    B, C = (x[:, None] if x.dim() == 3 else x for x in (B, C))
    _check_inputs(u, delta, A, B, C, D, z, delta_bias, initial_state)
    groups = B.shape[1]

    def split_groups(x: Tensor | None, axis: int) -> Any:
        return None if x is None else torch.unflatten(x, axis, (groups, -1))

    y, last_state = grouped_scan(
        split_groups(u, 1),
        split_groups(delta, 1),
        split_groups(A, 0),
        B,
        C,
        D=split_groups(D, 0),
        z=split_groups(z, 1),
        delta_bias=split_groups(delta_bias, 0),
        delta_softplus=delta_softplus,
        initial_state=split_groups(initial_state, 1),
        backend=backend,
    )
    y = y.flatten(1, 2)
    return (y, last_state.flatten(1, 2)) if return_last_state else y


def grouped_scan(
    u: Tensor,
    delta: Tensor,
    A: Tensor,
    B: Tensor,
    C: Tensor,
    D: Tensor | None = None,
    z: Tensor | None = None,
    delta_bias: Tensor | None = None,
    delta_softplus: bool = False,
    initial_state: Tensor | None = None,
    order: Tensor | None = None,
    backend: str = "auto",
) -> tuple[Tensor, Tensor]:
    """`selective_scan` for G groups of R channels, each of which may scan the positions in a different order.

    Args:
        u: [B,G,R,L], of any strides, which y gets too; delta and z may also have any strides.
        delta: [B,G,R,L].
        A: [G,R,N].
        B: [B,G,N,L]; fastest on a CPU if the states of a position are contiguous.
        C: as B.
        D: [G,R].
        z: [B,G,R,L].
        delta_bias: [G,R].
        delta_softplus: as in `selective_scan`.
        initial_state: [B,G,R,N].
        order: int32 [G,L], a permutation of 0 … L-1 for each group: the order in which its scan visits the positions.
            Inputs and outputs stay at their positions. None: the order in memory.
        backend: as in `selective_scan`.

    Returns:
        y [B,G,R,L] in u's type, and the state after the last visited position [B,G,R,N].

    Raises:
        ValueError: a shape or device does not fit (the message names the argument), or an order is not a permutation
            (checked by backend ``cpu`` only).
        ScanError: as `selective_scan`.
    """
    inputs = ScanInputs(u, delta, A, B, C, D, z, delta_bias, initial_state, order, delta_softplus)
    _check_grouped_inputs(inputs)
    backend_name = choose_backend(backend, u.device, u.dtype).name
    if backend_name == "mamba_ssm" and backend == "auto" and initial_state is not None:
        backend_name = "torch"  # the next of `PREFERRED_BACKENDS`: mamba-ssm's kernel cannot start from a state
    if backend_name != "reference":
        reject_forward_mode(u, delta, A, B, C, D, z, delta_bias, initial_state)
    y, last_state = _run_backend(backend_name, _cast_inputs(inputs, backend_name))
    return y.to(u.dtype), last_state


def _cast_inputs(inputs: ScanInputs, backend_name: str) -> ScanInputs:
    """Convert the tensors to the type of the computation: float64 if u is, and float32 otherwise."""
    u, delta, A, B, C, D, z, delta_bias, initial_state, order, softplus = inputs
    compute_dtype = torch.float64 if u.dtype == torch.float64 else torch.float32

    def cast(x: Any) -> Any:
        return None if x is None else x.to(compute_dtype)

    if backend_name != "triton":  # its kernels read half precision directly
        u, delta, B, C, z = (cast(x) for x in (u, delta, B, C, z))
    A, D, delta_bias, initial_state = (cast(x) for x in (A, D, delta_bias, initial_state))
    return ScanInputs(u, delta, A, B, C, D, z, delta_bias, initial_state, order, softplus)


def _run_backend(name: str, inputs: ScanInputs) -> tuple[Tensor, Tensor]:
    """Return y and the last state, as this backend computes them."""
    if name in scan_op.MODULES:
        tensors = (x for x in inputs if isinstance(x, Tensor))
        saves_states = torch.is_grad_enabled() and any(x.requires_grad for x in tensors)
        y, last_state, _ = scan_op.scan(*inputs, name, saves_states)
        return y, last_state
    if name == "mamba_ssm":
        return _scan_in_order(_scan_with_mamba_ssm, inputs)
    return _scan_in_order(functools.partial(_scan_with_recurrence, RECURRENCES[name]), inputs)


def _scan_with_recurrence(recurrence: Recurrence, inputs: ScanInputs) -> tuple[Tensor, Tensor]:
    """Run a bare recurrence, adding the delta bias, softplus, skip connection and gate in plain PyTorch."""
    u, delta, A, B, C, D, z, delta_bias, initial_state, _, softplus = inputs
    if delta_bias is not None:
        delta = delta + delta_bias[..., None]
    if softplus:
        delta = F.softplus(delta)  # PyTorch's default threshold is 20, as required
    if initial_state is None:
        initial_state = u.new_zeros(*u.shape[:3], A.shape[-1])
    y, last_state = recurrence(u.flatten(1, 2), delta.flatten(1, 2), A.flatten(0, 1), B, C, initial_state.flatten(1, 2))
    y = y.view(u.shape)
    last_state = last_state.view(initial_state.shape)
    if D is not None:
        y = torch.addcmul(y, u, D[..., None])
    if z is not None:
        y = y * F.silu(z)
    return y, last_state


def _scan_with_mamba_ssm(inputs: ScanInputs) -> tuple[Tensor, Tensor]:
    """Run mamba-ssm's kernel, which takes contiguous tensors whose groups and channels are one axis."""
    from mamba_ssm.ops.selective_scan_interface import selective_scan_fn

    if inputs.initial_state is not None:
        raise ScanError("Scan backend 'mamba_ssm' cannot start from a state. Choose triton or torch.")
    u, delta, z = (None if x is None else x.flatten(1, 2).contiguous() for x in (inputs.u, inputs.delta, inputs.z))
    A, D, bias = (None if x is None else x.flatten(0, 1).contiguous() for x in (inputs.A, inputs.D, inputs.delta_bias))
    B = inputs.B.contiguous()
    C = inputs.C.contiguous()
    y, last_state = selective_scan_fn(u, delta, A, B, C, D, z, bias, inputs.softplus, return_last_state=True)
    return y.view(inputs.u.shape), _RejectGradient.apply(last_state.view(*inputs.u.shape[:3], -1))


class _RejectGradient(torch.autograd.Function):
    """An identity whose backward pass raises: mamba-ssm ignores the last state's gradient, which would be wrong."""

    @staticmethod
    def forward(ctx: Any, last: Tensor) -> Tensor:
        return last.view_as(last)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        raise ScanError("Scan backend 'mamba_ssm' gives no gradient through the last state. Choose triton or torch.")


def _scan_in_order(run: Callable[[ScanInputs], tuple[Tensor, Tensor]], inputs: ScanInputs) -> tuple[Tensor, Tensor]:
    """Permute the sequences into scan order and the output back, for backends that only scan forward."""
    if inputs.order is None:
        return run(inputs)
    positions = inputs.order.long()[None, :, None]  # [1,G,1,L]

    def reorder(x: Any) -> Any:
        return None if x is None else torch.take_along_dim(x, positions, -1)

    u, delta, B, C, z = (reorder(x) for x in (inputs.u, inputs.delta, inputs.B, inputs.C, inputs.z))
    y, last_state = run(inputs._replace(u=u, delta=delta, B=B, C=C, z=z, order=None))
    inverse_positions = positions.argsort(-1)
    return torch.take_along_dim(y, inverse_positions, -1), last_state


def _check_grouped_inputs(inputs: ScanInputs) -> None:
    """Reject inconsistent inputs, since the kernels take all sizes from u and A."""
    batch, groups, channels, length = inputs.u.shape
    states = inputs.A.shape[-1]
    shapes = {
        "u": inputs.u.shape,
        "delta": inputs.u.shape,
        "A": (groups, channels, states),
        "B": (batch, groups, states, length),
        "C": (batch, groups, states, length),
        "D": (groups, channels),
        "z": inputs.u.shape,
        "delta_bias": (groups, channels),
        "initial_state": (batch, groups, channels, states),
        "order": (groups, length),
    }
    if inputs.order is not None and tuple(inputs.order.shape) != (groups, length):
        raise ValueError(f"order must hold a permutation of 0 … {length - 1} for each of {groups} groups, as int32.")
    # The last field, softplus, is no tensor.
    for name, x in zip(ScanInputs._fields[:-1], inputs[:-1], strict=True):
        _check_tensor(name, x, shapes[name], inputs.u.device)


def _check_tensor(name: str, x: Tensor | None, shape: tuple[int, ...], device: torch.device) -> None:
    """Reject a tensor of another shape or on another device; None passes."""
    if x is None:
        return
    if tuple(x.shape) != tuple(shape):
        raise ValueError(f"{name} must have shape {tuple(shape)}; got {tuple(x.shape)}.")
    if x.device != device:
        raise ValueError(f"{name} must be on {device}, as u is; got {x.device}.")


def _check_inputs(
    u: Tensor,
    delta: Tensor,
    A: Tensor,
    B: Tensor,
    C: Tensor,
    D: Tensor | None,
    z: Tensor | None,
    delta_bias: Tensor | None,
    initial_state: Tensor | None,
) -> None:
    """Reject inconsistent inputs of `selective_scan`; B and C already have their group axis."""
    if u.dim() != 3 or u.shape[-1] < 1:
        raise ValueError(f"u must have shape [B,D,L] with L at least 1; got {tuple(u.shape)}.")
    batch, channels, length = u.shape
    if A.dim() != 2 or A.shape[0] != channels:
        raise ValueError(f"A must have shape [D,N] with D = {channels}; got {tuple(A.shape)}.")
    states = A.shape[1]
    if states < 1:
        raise ValueError(f"A must have shape [D,N] with N at least 1; got {tuple(A.shape)}.")
    if B.dim() != 4 or B.shape[1] < 1 or channels % B.shape[1] != 0:
        raise ValueError(f"B must be [B,N,L], or [B,G,N,L] with G dividing D = {channels}; got {tuple(B.shape)}.")
    groups = B.shape[1]
    expected_shapes: list[tuple[str, Tensor | None, tuple[int, ...]]] = [
        ("u", u, (batch, channels, length)),
        ("delta", delta, (batch, channels, length)),
        ("A", A, (channels, states)),
        ("B", B, (batch, groups, states, length)),
        ("C", C, (batch, groups, states, length)),
        ("D", D, (channels,)),
        ("z", z, (batch, channels, length)),
        ("delta_bias", delta_bias, (channels,)),
        ("initial_state", initial_state, (batch, channels, states)),
    ]
    for name, tensor, shape in expected_shapes:
        if tensor is not None and not tensor.is_floating_point():
            raise ValueError(f"{name} must be real, of a floating type; got {tensor.dtype}.")
        _check_tensor(name, tensor, shape, u.device)
