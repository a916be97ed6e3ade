"""The mask decoder's upsampling layers, which turn the coarse image embedding into per-pixel features.

There are two alternatives, selected by ``model.up_path``:

- `GatedUpPath` (``mhca``) is the U-Net decoder of MediViSTA-SAM (Kim et al., arXiv 2309.13539). At each level,
  `GatedAttention` weights the skip features from the encoder's convolutional stem.
- `make_transposed_convs` (``sam``) builds SAM's stack of transposed convolutions.

Shapes: M frames of H x W pixels; N tokens per frame; C, c or D channels.
"""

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

NUM_UP_LEVELS = 3
NUM_SAM_UPSAMPLING_STEPS = 2


class QuerySoftmax(torch.autograd.Function):
    """Attention whose softmax runs over the queries instead of the keys, with memory linear in the number of tokens.

    It computes the same as::

        logits = k @ q.mT / sqrt(c)     # [M, keys, queries]
        weights = logits.softmax(-1)    # each key distributes its value among the queries
        output = weights.mT @ v

    The rows of ``weights`` are independent, so they are computed for one block of keys at a time, and the blocks'
    outputs are summed. The backward pass recomputes each block's weights instead of storing them.
    """

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Queries, keys and values, each [M,N,c] -> [M,N,c]."""
        ctx.save_for_backward(q, k, v)
        output = torch.zeros_like(q)
        scale = q.shape[-1] ** -0.5
        scaled_queries = (q * scale).transpose(1, 2)  # [M,c,N]
        for frame_slice, key_slice in _iterate_blocks(q):
            weights = (k[frame_slice, key_slice] @ scaled_queries[frame_slice]).softmax(-1)
            output[frame_slice].baddbmm_(weights.transpose(1, 2), v[frame_slice, key_slice])  # += weights.mT @ v
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the gradients of queries, keys and values."""
        q, k, v = ctx.saved_tensors
        scale = q.shape[-1] ** -0.5
        grad_q = torch.zeros_like(q)
        grad_k = torch.empty_like(k)
        grad_v = torch.empty_like(v)
        scaled_queries = (q * scale).transpose(1, 2)
        with full_precision(q):
            for frame_slice, key_slice in _iterate_blocks(q):
                block = (frame_slice, key_slice)
                weights = (k[block] @ scaled_queries[frame_slice]).softmax(-1)
                grad_v[block] = weights @ grad_output[frame_slice]
                # The softmax's gradient is weights * (grad_weights - row_mean). Here grad_weights = v @ grad_output.mT,
                # and row_mean is its weighted mean over the queries, which equals the dot product of v and grad_v.
                row_mean = (v[block] * grad_v[block]).sum(-1, keepdim=True)
                centred_grad_weights = torch.baddbmm(-row_mean, v[block], grad_output[frame_slice].transpose(1, 2))
                grad_logits = centred_grad_weights.mul_(weights)
                grad_k[block] = grad_logits @ q[frame_slice] * scale
                grad_q[frame_slice].baddbmm_(grad_logits.transpose(1, 2), k[block], alpha=scale)
        return grad_q, grad_k, grad_v


def _iterate_blocks(q: Tensor) -> Iterator[tuple[slice, slice]]:
    """Yield the slices of frames and keys whose attention weights are computed together."""
    num_frames, num_tokens = q.shape[:2]
    max_weights = MAX_WEIGHTS_PER_BLOCK.get(q.device.type, MAX_WEIGHTS_PER_BLOCK["cpu"])
    keys_per_block = min(num_tokens, max(1, max_weights // num_tokens))
    frames_per_block = max(1, max_weights // (num_tokens * keys_per_block))
    for first_frame in range(0, num_frames, frames_per_block):
        for first_key in range(0, num_tokens, keys_per_block):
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

    Queries and keys come from the deep features (Y in the paper). Values come from the skip features (S), pooled to the
    same grid. The attention's output is upsampled and multiplied with the skip features, and the result is concatenated
    with the upsampled deep features. The softmax runs over the queries, as in the published code.

    Args:
        deep_channels: channels of the deep features, twice those of the skip features.
    """

    def __init__(self, deep_channels: int) -> None:
        super().__init__()
        fine_channels = deep_channels // 2
        self.fine_in = nn.Sequential(*conv_relu(fine_channels, fine_channels, 1))
        self.deep_in = nn.Sequential(*conv_relu(deep_channels, fine_channels, 1))
        # These matrices are applied as x @ W, so they are transposed relative to the weight of an nn.Linear.
        self.query, self.key, self.value = (nn.Parameter(torch.empty(fine_channels, fine_channels)) for _ in range(3))
        for weight in (self.query, self.key, self.value):
            nn.init.uniform_(weight, -(fine_channels**-0.5), fine_channels**-0.5)
        self.gate = nn.Sequential(*conv_relu(fine_channels, fine_channels, 1))
        self.deep_out = nn.Sequential(
            nn.Conv2d(deep_channels, deep_channels, 3, padding=1), *conv_relu(deep_channels, fine_channels, 1)
        )

    def forward(self, deep: Tensor, skip: Tensor) -> Tensor:
        """Deep features [M,2C,h,w] and skip features [M,C,2h,2w] -> [M,2C,2h,2w]."""
        skip = skip + compute_sinusoidal_positions(skip)
        deep = deep + compute_sinusoidal_positions(deep)
        deep_tokens = self.deep_in(deep).flatten(2).transpose(1, 2)  # [M,h*w,C]
        skip_tokens = self.fine_in(F.max_pool2d(skip, 2)).flatten(2).transpose(1, 2)  # [M,h*w,C]
        attended = query_softmax(deep_tokens @ self.query, deep_tokens @ self.key, skip_tokens @ self.value)
        attended = torch.unflatten(attended.transpose(1, 2), 2, deep.shape[2:])  # [M,C,h,w]
        gated_skip = upsample_2x(self.gate(attended)) * skip
        upsampled_deep = self.deep_out(upsample_2x(deep))
        return torch.cat([gated_skip, upsampled_deep], 1)


class UpLevel(nn.Module):
    """Doubles the resolution: gated attention and two convolutions."""

    def __init__(self, deep_channels: int) -> None:
        super().__init__()
        self.attention = GatedAttention(deep_channels)
        self.merge = double_conv(deep_channels, deep_channels // 2)

    def forward(self, deep: Tensor, skip: Tensor) -> Tensor:
        """Deep features [M,2C,h,w] and skip features [M,C,2h,2w] -> [M,C,2h,2w]."""
        return cast(Tensor, self.merge(self.attention(deep, skip)))


class GatedUpPath(nn.Module):
    """A U-Net decoder that turns the image embedding and the stem's skip features into per-pixel features.

    Three levels use the skip features at an eighth, a quarter and half the resolution, and each halves the channels.
    A transposed convolution then reaches the full resolution. (The paper's figure has a fourth level, which the
    published code never calls.)
    """

    WIDTH = 64
    """Input channels of the first level."""
    channels = 8
    """Output channels."""

    def __init__(self, embedding: int) -> None:
        super().__init__()
        self.adjust = nn.Sequential(*conv_relu(embedding, self.WIDTH, 3))
        self.levels = nn.ModuleList(UpLevel(self.WIDTH // 2**level) for level in range(NUM_UP_LEVELS))
        final_upsampling = nn.ConvTranspose2d(self.channels, self.channels, 2, stride=2)
        self.final = nn.Sequential(final_upsampling, nn.BatchNorm2d(self.channels), nn.ReLU(inplace=True))

    def forward(self, image: Tensor, skips: Skips, checkpointing: bool = False) -> Tensor:
        """[M,D,H/16,W/16] -> [M,8,H,W]."""
        x = self.adjust(image)
        for level, skip in zip(self.levels, reversed(skips), strict=True):
            x = run_module(level, checkpointing, x, skip)
        return cast(Tensor, run_module(self.final, checkpointing, x))


def make_transposed_convs(embedding: int, num_steps: int, is_smooth: bool = False) -> nn.Sequential:
    """Build SAM's upsampling: each step doubles the resolution, from D to D/4, D/8, ... channels.

    Args:
        embedding: channels D of the image embedding.
        num_steps: 2 in SAM; 4 in the second MediViSTA paper, whose masks have the size of the frame.
        is_smooth: initialise the steps after SAM's two with the same weights for all four new pixels, which avoids
            checkerboard artefacts (ICNR; Aitken et al., arXiv 1707.02937).
    """
    widths = [embedding, *(embedding // 4 // 2**step for step in range(num_steps))]
    layers: list[nn.Module] = []
    for index, (in_channels, out_channels) in enumerate(itertools.pairwise(widths)):
        layer = nn.ConvTranspose2d(in_channels, out_channels, 2, stride=2)
        layers.append(layer)
        if is_smooth and index >= NUM_SAM_UPSAMPLING_STEPS:
            shared_weight = torch.randn(in_channels, out_channels, 1, 1) * (2 / in_channels) ** 0.5
            layer.weight.data.copy_(shared_weight)  # broadcast over the 2x2 kernel
            nn.init.zeros_(cast(Tensor, layer.bias))
        if index < num_steps - 1:
            layers.append(LayerNorm2d(out_channels))
        layers.append(nn.GELU())
    return nn.Sequential(*layers)
