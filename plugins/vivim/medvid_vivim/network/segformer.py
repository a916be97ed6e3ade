"""The Mix Transformer encoder of SegFormer (Xie et al., NeurIPS 2021), under Hugging Face's parameter names.

Shapes: B clips of T frames. Frames are independent here, so M = B*T of them form the batch. At each of the encoder's
four *levels* (resolutions), a frame is an h x w grid of L = h*w tokens with C channels. `DropPath` and `GridConv` also
serve Vivim's Mamba layers, which work on whole clips.

All layer norms have eps 1e-5, which the published checkpoints actually use, although their configuration says 1e-6.
"""

import math
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_scan import depthwise_conv
from medvid_vivim.config import VivimConfig

LAYER_NORM_EPS = 1e-5

Grid = tuple[int, int, int]
"""Grid of a clip's tokens: T, h, w."""


class DropPath(nn.Module):
    """Stochastic depth: in training, zero a sample's residual with probability p and scale the others by 1/(1-p)."""

    def __init__(self, probability: float) -> None:
        super().__init__()
        self.probability = probability

    def forward(self, residual: Tensor) -> Tensor:
        """[M, ...] -> [M, ...]."""
        if not self.training or self.probability == 0:
            return residual
        keep_probability = 1 - self.probability
        keep_mask = residual.new_empty(residual.shape[0], *[1] * (residual.dim() - 1)).bernoulli_(keep_probability)
        return residual * (keep_mask / keep_probability)

    def extra_repr(self) -> str:
        """Show the probability in the module's text."""
        return f"{self.probability:.4f}"


def compute_drop_path_rate(final_rate: float, block_index: int, num_blocks: int) -> float:
    """Return a block's drop-path probability, which rises linearly from 0 at the first block to ``final_rate``."""
    return final_rate * block_index / max(1, num_blocks - 1)


def reshape_to_grid(tokens: Tensor, *grid: int) -> Tensor:
    """Lay tokens [M,L,C] out on their grid, without copying: [M,C,*grid] where the product of `grid` is L."""
    return tokens.transpose(1, 2).view(tokens.shape[0], tokens.shape[2], *grid)


class PatchEmbedding(nn.Module):
    """Overlapping patches: [M,C,H,W] -> tokens [M,h*w,C'] in raster order, h and w."""

    def __init__(self, in_channels: int, channels: int, kernel: int, stride: int) -> None:
        super().__init__()
        self.proj = nn.Conv2d(in_channels, channels, kernel, stride, padding=kernel // 2)
        self.layer_norm = nn.LayerNorm(channels, eps=LAYER_NORM_EPS)

    def forward(self, x: Tensor) -> tuple[Tensor, int, int]:
        """Return the tokens, and the height and width of their grid."""
        x = self.proj(x)
        height, width = x.shape[2:]
        return self.layer_norm(x.flatten(2).transpose(1, 2)), height, width


class EfficientSelfAttention(nn.Module):
    """Attention whose keys and values come from the grid reduced by a strided convolution."""

    def __init__(self, channels: int, heads: int, reduction: int) -> None:
        super().__init__()
        self.heads = heads
        self.reduction = reduction
        self.query = nn.Linear(channels, channels)
        self.key = nn.Linear(channels, channels)
        self.value = nn.Linear(channels, channels)
        if reduction > 1:
            self.sr = nn.Conv2d(channels, channels, reduction, reduction)
            self.layer_norm = nn.LayerNorm(channels, eps=LAYER_NORM_EPS)

    def forward(self, tokens: Tensor, height: int, width: int) -> Tensor:
        """Tokens [M,h*w,C] -> [M,h*w,C]."""
        context = tokens
        if self.reduction > 1:
            if min(height, width) < self.reduction:
                raise ConfigError(
                    f"Frames are too small: a grid of {height}x{width} cannot be reduced by {self.reduction} "
                    "(model.reductions). Frames of at least 32x32 pixels work with the default ones (clip.size)."
                )
            grid = reshape_to_grid(tokens, height, width)
            context = self.layer_norm(self.sr(grid).flatten(2).transpose(1, 2))
        query = self._split_heads(self.query(tokens))
        key = self._split_heads(self.key(context))
        value = self._split_heads(self.value(context))
        return F.scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2)

    def _split_heads(self, x: Tensor) -> Tensor:
        """[M,L,C] -> [M,heads,L,C/heads]."""
        return x.view(*x.shape[:2], self.heads, -1).transpose(1, 2)


class Attention(nn.Module):
    """Self-attention and its output projection, named as in the checkpoints."""

    def __init__(self, channels: int, heads: int, reduction: int) -> None:
        super().__init__()
        # the checkpoints call it `self`, which cannot be written as an attribute
        self.add_module("self", EfficientSelfAttention(channels, heads, reduction))
        self.output = nn.ModuleDict({"dense": nn.Linear(channels, channels)})

    def forward(self, tokens: Tensor, height: int, width: int) -> Tensor:
        """Tokens [M,h*w,C] -> [M,h*w,C]."""
        attended = self.get_submodule("self")(tokens, height, width)
        return cast(Tensor, self.output["dense"](attended))


class GridConv(nn.Module):
    """Applies a zero-padded depth-wise convolution to tokens on their grid: 2D within frames, or 3D over clips.

    ``dwconv`` only holds the parameters; `depthwise_conv` computes the result, on channels-last tensors.
    """

    def __init__(self, dwconv: nn.Conv2d | nn.Conv3d) -> None:
        super().__init__()
        self.dwconv = dwconv

    def forward(self, tokens: Tensor, grid: Grid) -> Tensor:
        """Tokens [B,T*h*w,C] -> [B,T*h*w,C]."""
        # Both kernels become [C,frames,3,3]: a 2D one already is [C,1,3,3], and a 3D one goes from [C,1,3,3,3].
        weight = self.dwconv.weight.flatten(1, -3)
        bias = cast(Tensor, self.dwconv.bias)
        volume = torch.unflatten(tokens, 1, grid)  # [B,T,h,w,C]
        return depthwise_conv(volume, weight, bias).flatten(1, 3)


class MixFFN(nn.Module):
    """Feed-forward layer with a depth-wise convolution and exact GELU, fourfold hidden width."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        hidden_channels = 4 * channels
        self.dense1 = nn.Linear(channels, hidden_channels)
        self.dwconv = GridConv(nn.Conv2d(hidden_channels, hidden_channels, 3, padding=1, groups=hidden_channels))
        self.dense2 = nn.Linear(hidden_channels, channels)

    def forward(self, tokens: Tensor, height: int, width: int) -> Tensor:
        """Tokens [M,h*w,C] -> [M,h*w,C]."""
        single_frame_grid = (1, height, width)
        hidden = self.dwconv(self.dense1(tokens), single_frame_grid)
        return cast(Tensor, self.dense2(F.gelu(hidden)))


class SegformerLayer(nn.Module):
    """x + Attention(LN x), then x + MixFFN(LN x); drop-path acts frame by frame."""

    def __init__(self, channels: int, heads: int, reduction: int, drop_path: float = 0.0) -> None:
        super().__init__()
        self.layer_norm_1 = nn.LayerNorm(channels, eps=LAYER_NORM_EPS)
        self.attention = Attention(channels, heads, reduction)
        self.drop_path = DropPath(drop_path)
        self.layer_norm_2 = nn.LayerNorm(channels, eps=LAYER_NORM_EPS)
        self.mlp = MixFFN(channels)

    def forward(self, tokens: Tensor, height: int, width: int) -> Tensor:
        """Tokens [M,h*w,C] -> [M,h*w,C]."""
        tokens = tokens + self.drop_path(self.attention(self.layer_norm_1(tokens), height, width))
        return cast(Tensor, tokens + self.drop_path(self.mlp(self.layer_norm_2(tokens), height, width)))


class MixTransformer(nn.Module):
    """Patch embeddings and blocks of the four encoder levels. Vivim puts its Mamba layers between them.

    SegFormer's layer norm at the end of each level is omitted, as in the original Vivim.
    """

    def __init__(self, config: VivimConfig) -> None:
        super().__init__()
        widths = config.level_widths
        input_widths = (config.in_channels, *widths[:-1])
        kernels_and_strides = ((7, 4), (3, 2), (3, 2), (3, 2))
        self.patch_embeddings = nn.ModuleList(
            PatchEmbedding(in_channels, width, kernel, stride)
            for in_channels, width, (kernel, stride) in zip(input_widths, widths, kernels_and_strides, strict=True)
        )
        self.block = nn.ModuleList(_build_blocks(config, level) for level in range(len(widths)))
        self.apply(init_segformer)

    def forward(self, x: Tensor, level: int, extra_tokens: Tensor | None = None) -> Tensor:
        """Run one level, [M,C,H,W] -> [M,C',h,w]. ``extra_tokens`` [M,h*w,C'] are added to the patch embeddings."""
        tokens, height, width = self.patch_embeddings[level](x)
        if extra_tokens is not None:
            tokens = tokens + extra_tokens
        for layer in cast(nn.ModuleList, self.block[level]):
            tokens = layer(tokens, height, width)
        return reshape_to_grid(tokens, height, width)


def _build_blocks(config: VivimConfig, level: int) -> nn.ModuleList:
    """Build the blocks of one level. Their drop-path rate rises over the blocks of all levels."""
    depths = config.level_depths
    first_block = sum(depths[:level])
    blocks = nn.ModuleList()
    for block_index in range(first_block, first_block + depths[level]):
        drop_path = compute_drop_path_rate(config.encoder_drop_path, block_index, num_blocks=sum(depths))
        blocks.append(
            SegformerLayer(config.level_widths[level], config.heads[level], config.reductions[level], drop_path)
        )
    return blocks


def init_segformer(module: nn.Module) -> None:
    """SegFormer's initialisation: linear weights normal with 0.02, convolutions with sqrt(2 / fan out), biases zero.

    The original Vivim never uses it: it always loads published weights.
    """
    if isinstance(module, nn.Linear):
        nn.init.trunc_normal_(module.weight, std=0.02)
    elif isinstance(module, nn.Conv2d):
        fan_out = module.out_channels * math.prod(module.kernel_size) // module.groups
        nn.init.normal_(module.weight, std=math.sqrt(2 / fan_out))
    else:
        return
    if module.bias is not None:
        nn.init.zeros_(module.bias)
