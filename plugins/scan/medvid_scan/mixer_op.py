"""The fused operator ``medvid::mixer_scan``: all of a Mamba mixer between in_proj and out_proj, for backend ``triton``.

At most sizes, a layer takes longer to launch than to compute. The operators are therefore registered without the Python
wrappers that ``torch.library.custom_op`` adds, and a single autograd function serves all parameters.
"""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from medvid_scan.mixer_layout import MixerLayout
from medvid_scan.orders import ScanOrder
from medvid_scan.scan_op import register_flops, scan_flops

MAX_STATES = 32
MAX_RANK = 64
"""Beyond these, a tile of the projections may not fit a GPU's shared memory."""


def run_fused_mixer(
    xz: Tensor,
    parameters: Sequence[Tensor],
    orders: Sequence[ScanOrder],
    chunks: int = 1,
    valid_mask: Tensor | None = None,
    hidden: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    """Convolve, project and scan the tokens in every order; average the outputs, and gate them.

    Args:
        xz: the output of in_proj, [B,L,2E].
        parameters: for one branch after the other: the convolution's weight [E,1,W] and bias [E], x_proj's weight
            [R+2N,E], dt_proj's weight [E,R] and bias [E], A_log [E,N], and D [E].
        orders: the order of each branch.
        chunks: the number of chunks of an interleaved order. It divides L.
        valid_mask: bool [B,L]; False for padding, which is not convolved and leaves the states as they are.
        hidden: the states [K*B,E,N] from which a stream continues. Its first W-1 tokens are then those before the
            states: they are only convolved, and their outputs are meaningless.

    Returns:
        The outputs [B,L,E], and the last states [K*B,E,N] if `hidden` is given; otherwise an empty tensor.
    """
    conv_weight, _, _, dt_weight, _, A_log, *_ = parameters
    width = conv_weight.shape[2]
    layout = MixerLayout(
        branches=len(orders),
        rank=dt_weight.shape[1],
        states=A_log.shape[1],
        width=width,
        reversed_bits=sum(1 << branch for branch, order in enumerate(orders) if order is ScanOrder.REVERSED),
        interleaved_bits=sum(1 << branch for branch, order in enumerate(orders) if order is ScanOrder.INTERLEAVED),
        chunks=chunks,
        context=0 if hidden is None else width - 1,
    )
    if valid_mask is not None:
        valid_mask = valid_mask.expand(xz.shape[:2]).contiguous()
    gated, last = _MixerScan.apply(xz.contiguous(), valid_mask, hidden, [*layout], *parameters)
    return gated, last


class _MixerScan(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, xz: Tensor, valid_mask: Tensor | None, hidden: Tensor | None, layout: list[int], *parameters: Tensor
    ) -> tuple[Tensor, Tensor]:
        gated, last, *saved = torch.ops.medvid.mixer_scan.default(xz, layout, valid_mask, hidden, parameters)
        ctx.save_for_backward(xz, valid_mask, *saved)
        ctx.layout = layout
        ctx.is_stream = hidden is not None
        ctx.shapes = [parameter.shape for parameter in parameters]
        return gated, last

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_gated: Tensor, grad_last: Tensor) -> tuple[Tensor | None, ...]:
        xz, valid_mask, *saved = ctx.saved_tensors
        grad_xz, grad_hidden, grad_vector = torch.ops.medvid.mixer_scan_backward.default(
            grad_gated, grad_last if ctx.is_stream else None, xz, ctx.layout, valid_mask, saved
        )
        flat_grads = grad_vector.split_with_sizes([shape.numel() for shape in ctx.shapes])
        grads = [
            grad if len(shape) == 1 else grad.view(shape) for grad, shape in zip(flat_grads, ctx.shapes, strict=True)
        ]
        return grad_xz, None, grad_hidden if ctx.is_stream else None, None, *grads


torch.library.define(
    "medvid::mixer_scan", "(Tensor xz, SymInt[] layout, Tensor? real, Tensor? hidden, Tensor[] parameters) -> Tensor[]"
)
torch.library.define(
    "medvid::mixer_scan_backward",
    "(Tensor grad_gated, Tensor? grad_last, Tensor xz, SymInt[] layout, Tensor? real, Tensor[] saved) "
    "-> (Tensor, Tensor, Tensor)",
)


def _run_forward(
    xz: Tensor, layout: list[int], real: Tensor | None, hidden: Tensor | None, parameters: list[Tensor]
) -> list[Tensor]:
    from medvid_scan import mixer_triton

    return mixer_triton.forward(xz, MixerLayout(*layout), real, hidden, parameters)


def _run_backward(
    grad_gated: Tensor,
    grad_last: Tensor | None,
    xz: Tensor,
    layout: list[int],
    real: Tensor | None,
    saved: list[Tensor],
) -> tuple[Tensor, Tensor, Tensor]:
    from medvid_scan import mixer_triton

    return mixer_triton.backward(grad_gated.contiguous(), grad_last, xz, MixerLayout(*layout), real, saved)


torch.library.impl("medvid::mixer_scan", "default", _run_forward)
torch.library.impl("medvid::mixer_scan_backward", "default", _run_backward)
# `recurrence_triton.launch` skips the kernels for tensors without data, which leaves the shapes
torch.library.register_fake("medvid::mixer_scan", _run_forward)
torch.library.register_fake("medvid::mixer_scan_backward", _run_backward)


def _count_flops(xz_shape: tuple[int, ...], layout: list[int], *rest: Any) -> int:
    sizes = MixerLayout(*layout)
    elements = sizes.branches * math.prod(xz_shape) // 2
    products = sizes.width + 2 * sizes.rank + 2 * sizes.states  # of the convolution, x_proj and dt_proj
    return 2 * products * elements + scan_flops((elements,), sizes.states)


register_flops(torch.ops.medvid.mixer_scan, torch.ops.medvid.mixer_scan_backward, _count_flops, num_extra_arguments=2)
