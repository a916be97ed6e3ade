"""A light convolutional branch on the input frames, joined to SAM's decoder by zero-initialised layers."""

from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_medivista_sam.network.attention import ClipLayout, TemporalAttention
from medvid_medivista_sam.network.stem import Skips
from medvid_standard.layers import resized

WIDTHS = (16, 32, 64, 128)
"""Channels at half, quarter, eighth and sixteenth resolution; the middle two are those of SAM's upscaling."""

NORM_GROUPS = 8
HEADS = 4


def make_conv_block(in_channels: int, out_channels: int, stride: int = 1) -> list[nn.Module]:
    """3x3 convolution, group norm, ReLU."""
    return [
        nn.Conv2d(in_channels, out_channels, 3, stride, 1, bias=False),
        nn.GroupNorm(NORM_GROUPS, out_channels),
        nn.ReLU(inplace=True),
    ]


def make_zero_conv(in_channels: int, out_channels: int) -> nn.Conv2d:
    """Return a zero-initialised 1x1 convolution, which has no effect until it is trained."""
    layer = nn.Conv2d(in_channels, out_channels, 1, bias=False)
    nn.init.zeros_(layer.weight)
    return layer


class PixelBranch(nn.Module):
    """A small CNN that computes features finer than SAM's patches, and a residual for SAM's image embedding.

    The coarsest level also reads the tokens from halfway through SAM's encoder, which retain more information than the
    final embedding.

    Args:
        dim: channels of SAM's tokens.
        embedding: channels of SAM's embedding.
        temporal: whether each position of the coarsest level attends to itself in the clip's other frames.
        channels: channels C of a frame.
    """

    def __init__(self, dim: int, embedding: int, temporal: bool, channels: int = 1) -> None:
        super().__init__()
        half, quarter, eighth, deepest = WIDTHS
        self.width = deepest
        self.levels = nn.ModuleList(
            [
                nn.Sequential(*make_conv_block(channels, half, 2)),
                nn.Sequential(*make_conv_block(half, quarter, 2)),
                nn.Sequential(*make_conv_block(quarter, eighth, 2), *make_conv_block(eighth, eighth)),
                nn.Sequential(*make_conv_block(eighth, deepest, 2)),
            ]
        )
        self.tokens = nn.Sequential(nn.Conv2d(dim, deepest, 1, bias=False), nn.GroupNorm(NORM_GROUPS, deepest))
        self.merge = nn.Sequential(*make_conv_block(deepest, deepest))
        self.temporal = TemporalAttention(deepest, HEADS) if temporal else None
        self.out = make_zero_conv(deepest, embedding)
        self.up = nn.Conv2d(deepest, eighth, 1, bias=False)

    def forward(self, frames: Tensor, tokens: Tensor, clip: ClipLayout) -> tuple[Tensor, Skips]:
        """Frames [M,C,H,W] and tokens [M,dim,h,w] -> the residual [M,embedding,h,w] and the skip features."""
        x = F.group_norm(frames, frames.shape[1])
        levels = []
        for level in self.levels:
            x = level(x).contiguous(memory_format=torch.channels_last)  # the faster layout, and that of SAM's decoder
            levels.append(x)
        x = self.merge(x + self.tokens(tokens))
        if self.temporal is not None:
            x = x + self.temporal(x.flatten(2).transpose(1, 2), clip).transpose(1, 2).reshape(x.shape)
        half, quarter, eighth, _ = levels
        return self.out(x), Skips(half, quarter, eighth + resized(self.up(x), eighth))


class UpscalingRefinement(nn.Module):
    """A residual block that corrects one level of SAM's upscaling with the branch's features of the same shape."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.GroupNorm(NORM_GROUPS, width)
        self.layers = nn.Sequential(
            *make_conv_block(width, width), *make_conv_block(width, width), make_zero_conv(width, width)
        )

    def forward(self, x: Tensor, fine: Tensor) -> Tensor:
        """Upscaled features and the branch's features, both [M,C,h,w] -> [M,C,h,w]."""
        return x + cast(Tensor, self.layers(self.norm(x) + fine))
