"""The causal convolution that precedes the scan, and ``medvid::causal_conv``, which runs it for several scan orders."""

import importlib
from types import ModuleType
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_scan.backends import choose_backend, reject_forward_mode
from medvid_scan.scan_op import register_flops

MODULES = {"cpu": "medvid_scan.conv_cpu", "triton": "medvid_scan.conv_triton"}


def causal_conv1d(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Causal depth-wise convolution (cross-correlation): each output depends only on current and earlier inputs.

    y_t = bias + sum_j weight_j x_{t-W+1+j}, with zeros before the start.

    Args:
        x: [B,D,L].
        weight: [D,W].
        bias: [D].

    Returns:
        [B,D,L].
    """
    channels, width = weight.shape
    return F.conv1d(F.pad(x, (width - 1, 0)), weight[:, None], bias, groups=channels)


def grouped_causal_conv(
    x: Tensor, weight: Tensor, bias: Tensor, order: Tensor | None = None, backend: str = "auto"
) -> Tensor:
    """Apply G causal convolutions to one sequence, each along a different scan order, followed by SiLU.

    B is the batch size, R the number of channels, L the length, and W the kernel width.

    Args:
        x: [B,R,L], of any strides; fastest on a CPU if the channels of a position are contiguous.
        weight: [G,R,W].
        bias: [G,R].
        order: int32 [G,L], a permutation of 0 … L-1 for each group: the order in which it visits the positions, so that
            "past" means visited before. None: the order in memory.
        backend: the backend of the scan that follows. Those without a convolution kernel use PyTorch's.

    Returns:
        [B,G,R,L] in x's type, positions in x's order; in memory [G,B,L,R].

    Raises:
        ValueError: a shape does not fit (the message names the argument), or an order is not a permutation.
    """
    if weight.dim() != 3 or weight.shape[1] != x.shape[1]:
        raise ValueError(f"weight must have shape [G,R,W] with R = {x.shape[1]}; got {tuple(weight.shape)}.")
    if bias.shape != weight.shape[:2]:
        raise ValueError(f"bias must have shape {tuple(weight.shape[:2])}; got {tuple(bias.shape)}.")
    if order is not None and tuple(order.shape) != (weight.shape[0], x.shape[2]):
        raise ValueError(f"order must have shape {(weight.shape[0], x.shape[2])}; got {tuple(order.shape)}.")
    name = choose_backend(backend, x.device, x.dtype).name
    if name in MODULES:
        reject_forward_mode(x, weight, bias)
        compute_dtype = torch.float32 if name == "cpu" else x.dtype
        return cast(Tensor, _conv(x.to(compute_dtype), weight.float(), bias.float(), order, name)).to(x.dtype)
    groups = weight.shape[0]
    sequences = x[:, None].expand(-1, groups, -1, -1)
    if order is not None:
        sequences = torch.take_along_dim(sequences, order.long()[None, :, None], -1)
    y = F.silu(causal_conv1d(sequences.flatten(1, 2), weight.flatten(0, 1), bias.flatten())).view(sequences.shape)
    return y if order is None else torch.take_along_dim(y, order.long().argsort(-1)[None, :, None], -1)


def _import_backend(backend: str) -> ModuleType:
    return importlib.import_module(MODULES[backend])


def _allocate_output(x: Tensor, weight: Tensor) -> Tensor:
    batch, channels, length = x.shape
    return x.new_empty(weight.shape[0], batch, length, channels).permute(1, 0, 3, 2)


@torch.library.custom_op(
    "medvid::causal_conv",
    mutates_args=(),
    schema="(Tensor x, Tensor weight, Tensor bias, Tensor? order, str backend) -> Tensor",
)
def _conv(x: Tensor, weight: Tensor, bias: Tensor, order: Tensor | None, backend: str) -> Tensor:
    y = _allocate_output(x, weight)
    _import_backend(backend).forward(x, weight, bias, order, y)
    return y


@torch.library.register_fake(_conv)
def _(x: Tensor, weight: Tensor, *rest: Any) -> Tensor:
    return _allocate_output(x, weight)


@torch.library.custom_op(
    "medvid::causal_conv_backward",
    mutates_args=(),
    schema="(Tensor grad_y, Tensor x, Tensor weight, Tensor bias, Tensor? order, str backend) "
    "-> (Tensor, Tensor, Tensor)",
)
def _conv_backward(
    grad_y: Tensor, x: Tensor, weight: Tensor, bias: Tensor, order: Tensor | None, backend: str
) -> tuple[Tensor, Tensor, Tensor]:
    grads = torch.empty_like(x), torch.empty_like(weight), torch.empty_like(bias)
    _import_backend(backend).backward(grad_y, x, weight, bias, order, *grads)
    return grads


@torch.library.register_fake(_conv_backward)
def _(grad_y: Tensor, x: Tensor, weight: Tensor, bias: Tensor, *rest: Any) -> tuple[Tensor, Tensor, Tensor]:
    return torch.empty_like(x), torch.empty_like(weight), torch.empty_like(bias)


def _setup_context(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
    *tensors, ctx.backend = inputs
    ctx.save_for_backward(*tensors)


def _backward(ctx: Any, grad_y: Tensor) -> tuple[Any, ...]:
    return (*_conv_backward(grad_y, *ctx.saved_tensors, ctx.backend), None, None)


torch.library.register_autograd(_conv, _backward, setup_context=_setup_context)


def _count_flops(x_shape: tuple[int, ...], weight_shape: tuple[int, ...], *rest: Any) -> int:
    batch, _, length = x_shape
    groups, channels, width = weight_shape
    return 2 * batch * length * groups * channels * width


register_flops(torch.ops.medvid.causal_conv, torch.ops.medvid.causal_conv_backward, _count_flops, num_extra_arguments=1)
