"""Upsampling from tokens to pixels: cross-attention with the stem's skip features, or SAM's transposed convolutions."""

import itertools
from collections.abc import Iterator
from typing import Any, cast

import torch
import torch.nn.functional as F
from timm.layers import LayerNorm2d
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from medvid_medivista_sam.network.layers import (
    compute_sinusoidal_positions,
    conv_relu,
    double_conv,
    full_precision,
    run_module,
)
from medvid_medivista_sam.network.stem import Skips

MAX_WEIGHTS_PER_BLOCK = {"cpu": 2**19, "cuda": 2**26}
"""Number of attention weights held at a time: on a CPU they fit into its cache, which is faster than all at once."""


class QuerySoftmax(torch.autograd.Function):
    """Attention whose softmax runs over the queries, with memory linear in the number of tokens.

    Z = A V with A_ij = exp(s_ij) / sum_i' exp(s_i'j), s_ij = q_i . k_j / sqrt(c). Each key distributes its value among
    the queries independently of the other keys, so each block of keys can be computed separately with the same result
    as the whole matrix. The backward pass recomputes each block. With P the transpose of A, one row per key:

        Z = sum over blocks of P^T V,  dV = P dZ,  dS = P (V dZ^T - rowsum(V dV)),  dK = dS Q,  dQ = sum of dS^T K
    """

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Queries, keys and values, each [M,N,c] -> [M,N,c]."""
        ctx.save_for_backward(q, k, v)
        z = torch.zeros_like(q)
        scaled = (q * q.shape[-1] ** -0.5).transpose(1, 2)
        for frames, keys in _iterate_blocks(q):
            weights = (k[frames, keys] @ scaled[frames]).softmax(-1)
            z[frames].baddbmm_(weights.transpose(1, 2), v[frames, keys])
        return z

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, dz: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Gradients of queries, keys and values."""
        q, k, v = ctx.saved_tensors
        scale = q.shape[-1] ** -0.5
        dq = torch.zeros_like(q)
        dk = torch.empty_like(k)
        dv = torch.empty_like(v)
        scaled = (q * scale).transpose(1, 2)
        with full_precision(q):
            for frames, keys in _iterate_blocks(q):
                weights = (k[frames, keys] @ scaled[frames]).softmax(-1)
                dv[frames, keys] = weights @ dz[frames]
                mean = (v[frames, keys] * dv[frames, keys]).sum(-1, keepdim=True)
                ds = torch.baddbmm(-mean, v[frames, keys], dz[frames].transpose(1, 2)).mul_(weights)
                dk[frames, keys] = ds @ q[frames] * scale
                dq[frames].baddbmm_(ds.transpose(1, 2), k[frames, keys], alpha=scale)
        return dq, dk, dv


def _iterate_blocks(q: Tensor) -> Iterator[tuple[slice, slice]]:
    """Yield the slices of frames and keys whose attention weights are computed together."""
    num_frames, num_tokens = q.shape[:2]
    limit = MAX_WEIGHTS_PER_BLOCK.get(q.device.type, MAX_WEIGHTS_PER_BLOCK["cpu"])
    keys_per_block = min(num_tokens, max(1, limit // num_tokens))
    frames_per_block = max(1, limit // (num_tokens * keys_per_block))
    for first_frame, first_key in itertools.product(
        range(0, num_frames, frames_per_block), range(0, num_tokens, keys_per_block)
    ):
        yield slice(first_frame, first_frame + frames_per_block), slice(first_key, first_key + keys_per_block)


def query_softmax(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Attention [M,N,c] whose softmax runs over the queries; always in float32, even under autocast."""
    with full_precision(q):
        inputs = (tensor if tensor.dtype == torch.float64 else tensor.float() for tensor in (q, k, v))
        return cast(Tensor, QuerySoftmax.apply(*inputs)).to(q.dtype)


def upsample_2x(x: Tensor) -> Tensor:
    """Upsample to twice the size, bilinear, with aligned corners."""
    return F.interpolate(x, scale_factor=2, mode="bilinear", align_corners=True)


class GatedAttention(nn.Module):
    """The paper's multi-head cross-attention (MHCA), with one head: deeper features gate the finer skip features.

    Queries and keys come from the deeper level Y, values from the finer S, pooled to the same grid; the result of the
    attention weights S. Softmax runs over the queries, as in the published code.

    Args:
        deep_channels: channels of Y, twice those of S.
    """

    def __init__(self, deep_channels: int) -> None:
        super().__init__()
        fine_channels = deep_channels // 2
        self.fine_in = nn.Sequential(*conv_relu(fine_channels, fine_channels, 1))
        self.deep_in = nn.Sequential(*conv_relu(deep_channels, fine_channels, 1))
        # applied as x @ W, so transposed relative to a linear layer's
        self.query, self.key, self.value = (nn.Parameter(torch.empty(fine_channels, fine_channels)) for _ in range(3))
        for weight in (self.query, self.key, self.value):
            nn.init.uniform_(weight, -(fine_channels**-0.5), fine_channels**-0.5)
        self.gate = nn.Sequential(*conv_relu(fine_channels, fine_channels, 1))
        self.deep_out = nn.Sequential(
            nn.Conv2d(deep_channels, deep_channels, 3, padding=1), *conv_relu(deep_channels, fine_channels, 1)
        )

    def forward(self, y: Tensor, s: Tensor) -> Tensor:
        """[M,2C,h,w] and [M,C,2h,2w] -> [M,2C,2h,2w]."""
        s = s + compute_sinusoidal_positions(s)
        y = y + compute_sinusoidal_positions(y)
        deep = self.deep_in(y).flatten(2).transpose(1, 2)
        fine = self.fine_in(F.max_pool2d(s, 2)).flatten(2).transpose(1, 2)
        z = query_softmax(deep @ self.query, deep @ self.key, fine @ self.value)
        z = torch.unflatten(z.transpose(1, 2), 2, y.shape[2:])
        return torch.cat([upsample_2x(self.gate(z)) * s, self.deep_out(upsample_2x(y))], 1)


class UpLevel(nn.Module):
    """Doubles the resolution: gated attention and two convolutions."""

    def __init__(self, deep_channels: int) -> None:
        super().__init__()
        self.attention = GatedAttention(deep_channels)
        self.merge = double_conv(deep_channels, deep_channels // 2)

    def forward(self, y: Tensor, s: Tensor) -> Tensor:
        """[M,2C,h,w] and [M,C,2h,2w] -> [M,C,2h,2w]."""
        return cast(Tensor, self.merge(self.attention(y, s)))


class UpPath(nn.Module):
    """A U-Net decoder that turns the image embedding and the stem's skip features into per-pixel features.

    Three levels join the stem's at an eighth, a quarter and half the resolution; a transposed convolution does the
    rest. (The figure has a fourth level; in the published code it is never called.)
    """

    WIDTH = 64
    channels = 8
    """Channels of the result."""

    def __init__(self, embedding: int) -> None:
        super().__init__()
        self.adjust = nn.Sequential(*conv_relu(embedding, self.WIDTH, 3))
        self.levels = nn.ModuleList(UpLevel(self.WIDTH >> index) for index in range(3))
        last = nn.ConvTranspose2d(self.channels, self.channels, 2, stride=2)
        self.final = nn.Sequential(last, nn.BatchNorm2d(self.channels), nn.ReLU(inplace=True))

    def forward(self, image: Tensor, skips: Skips, checkpointing: bool = False) -> Tensor:
        """[M,D,H/16,W/16] -> [M,8,H,W]."""
        x = self.adjust(image)
        for level, skip in zip(self.levels, reversed(skips), strict=True):
            x = run_module(level, checkpointing, x, skip)
        return cast(Tensor, run_module(self.final, checkpointing, x))


def make_transposed_convs(embedding: int, num_steps: int, is_smooth: bool = False) -> nn.Sequential:
    """Build SAM's upsampling: each step doubles the resolution, from D to D/4, D/8, ... channels.

    SAM has two steps, the second version four, so that its masks have the size of the frame. With ``is_smooth``,
    the steps that SAM lacks begin with the same weights for all four new pixels (ICNR; Aitken et al., arXiv
    1707.02937).
    """
    widths = [embedding, *(embedding >> index for index in range(2, num_steps + 2))]
    layers: list[nn.Module] = []
    for index, (in_channels, out_channels) in enumerate(itertools.pairwise(widths)):
        layer = nn.ConvTranspose2d(in_channels, out_channels, 2, stride=2)
        layers.append(layer)
        if is_smooth and index >= 2:
            layer.weight.data.copy_(torch.randn(in_channels, out_channels, 1, 1) * (2 / in_channels) ** 0.5)
            nn.init.zeros_(cast(Tensor, layer.bias))
        if index < num_steps - 1:
            layers.append(LayerNorm2d(out_channels))
        layers.append(nn.GELU())
    return nn.Sequential(*layers)
