"""Depth-wise convolution of a channels-last grid of tokens, and its custom operator ``medvid::depthwise_conv``.

On a CPU, PyTorch's convolution takes tens to hundreds of times longer than necessary, above all in the 3D backward
pass.
"""

from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_scan.backends import has_cpu_kernels, is_exporting_onnx, reject_forward_mode
from medvid_scan.scan_op import register_flops


def depthwise_conv(x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    """Convolve (cross-correlate) every channel with its own kernel, zero-padded so that the size stays the same.

    Args:
        x: [B,T,H,W,C], of any strides; fastest if the channels of a position are contiguous.
        weight: [C,kT,kH,kW], of odd sizes.
        bias: [C].

    Returns:
        [B,T,H,W,C]. The CPU kernel returns x's dtype; where PyTorch's convolution is used, autocast applies.

    Raises:
        ValueError: a shape does not fit; the message names the argument.
    """
    if x.dim() != 5:
        raise ValueError(f"x must have shape [B,T,H,W,C]; got {tuple(x.shape)}.")
    channels = x.shape[4]
    if weight.dim() != 4 or weight.shape[0] != channels or not all(size % 2 for size in weight.shape[1:]):
        raise ValueError(
            f"weight must have shape [C,kT,kH,kW] with C = {channels} and odd sizes; got {tuple(weight.shape)}."
        )
    if tuple(bias.shape) != (channels,):
        raise ValueError(f"bias must have shape {(channels,)}; got {tuple(bias.shape)}.")
    suits_kernel = x.device.type == "cpu" and x.dtype in (torch.float32, torch.bfloat16)
    if suits_kernel and has_cpu_kernels() and not is_exporting_onnx():
        reject_forward_mode(x, weight, bias)
        return cast(Tensor, _conv(x.float(), weight.float(), bias.float())).to(x.dtype)
    if weight.shape[1] == 1:  # GPUs have far better kernels in 2D
        return _convolve_frames(x, weight[:, 0], bias)
    if is_exporting_onnx():  # onnxruntime is also faster in 2D: use one convolution for each temporal tap
        return _convolve_by_temporal_taps(x, weight, bias)
    padding = tuple(size // 2 for size in weight.shape[1:])
    y = F.conv3d(x.permute(0, 4, 1, 2, 3), weight[:, None], bias, padding=padding, groups=weight.shape[0])
    return y.permute(0, 2, 3, 4, 1)


def _convolve_by_temporal_taps(x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    """Compute the 3D convolution as a sum of 2D convolutions, one for each shift in time."""
    frames = x.shape[1]
    radius = weight.shape[1] // 2
    padded = F.pad(x, (0, 0, 0, 0, 0, 0, radius, radius))
    y = _convolve_frames(x, weight[:, radius], bias)
    for tap in (*range(radius), *range(radius + 1, weight.shape[1])):
        y = y + _convolve_frames(padded.narrow(1, tap, frames), weight[:, tap], bias=None)
    return y


def _convolve_frames(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Convolve each frame of x [B,T,H,W,C] with weight [C,kH,kW]."""
    padding = tuple(size // 2 for size in weight.shape[1:])
    y = F.conv2d(x.flatten(0, 1).permute(0, 3, 1, 2), weight[:, None], bias, padding=padding, groups=weight.shape[0])
    return y.permute(0, 2, 3, 1).view(x.shape)


@torch.library.custom_op(
    "medvid::depthwise_conv", mutates_args=(), schema="(Tensor x, Tensor weight, Tensor bias) -> Tensor"
)
def _conv(x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    from medvid_scan import depthwise_cpu

    y = torch.empty(x.shape, dtype=x.dtype, device=x.device)
    depthwise_cpu.forward(x, weight, bias, y)
    return y


@torch.library.register_fake(_conv)
def _(x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    return x.new_empty(x.shape)


@torch.library.custom_op(
    "medvid::depthwise_conv_backward",
    mutates_args=(),
    schema="(Tensor grad_y, Tensor x, Tensor weight) -> (Tensor, Tensor, Tensor)",
)
def _conv_backward(grad_y: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    from medvid_scan import depthwise_cpu

    grads = torch.empty(x.shape, dtype=x.dtype), torch.empty_like(weight), weight.new_empty(weight.shape[0])
    depthwise_cpu.backward(grad_y, x, weight, *grads)
    return grads


@torch.library.register_fake(_conv_backward)
def _(grad_y: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    return x.new_empty(x.shape), torch.empty_like(weight), weight.new_empty(weight.shape[0])


def _setup_context(ctx: Any, inputs: tuple[Tensor, ...], output: Tensor) -> None:
    ctx.save_for_backward(*inputs[:2])


def _backward(ctx: Any, grad_y: Tensor) -> tuple[Tensor, ...]:
    return cast(tuple[Tensor, ...], _conv_backward(grad_y, *ctx.saved_tensors))


torch.library.register_autograd(_conv, _backward, setup_context=_setup_context)


def _count_flops(x_shape: tuple[int, ...], weight_shape: tuple[int, ...], *rest: Any) -> int:
    return 2 * torch.Size(x_shape).numel() * torch.Size(weight_shape[1:]).numel()


register_flops(
    torch.ops.medvid.depthwise_conv, torch.ops.medvid.depthwise_conv_backward, _count_flops, num_extra_arguments=1
)
