"""A light convolutional branch on the pixels, and the layers that join it to SAM's decoder without effect at first."""

from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_medivista_sam.network.attention import Clip, TemporalAttention
from medvid_medivista_sam.network.stem import Skips
from medvid_standard.layers import resized

WIDTHS = (16, 32, 64, 128)
"""Channels at half, quarter, eighth and sixteenth resolution; the middle two are those of SAM's upscaling."""

GROUPS = 8
HEADS = 4


def conv_block(source: int, target: int, stride: int = 1) -> list[nn.Module]:
    """3x3 convolution, group norm, ReLU."""
    return [nn.Conv2d(source, target, 3, stride, 1, bias=False), nn.GroupNorm(GROUPS, target), nn.ReLU(inplace=True)]


def silent(source: int, target: int) -> nn.Conv2d:
    """A 1x1 convolution that gives 0 until it is trained."""
    layer = nn.Conv2d(source, target, 1, bias=False)
    nn.init.zeros_(layer.weight)
    return layer


class PixelBranch(nn.Module):
    """Features finer than SAM's patches, and a term for its embedding.

    The coarsest level also reads SAM's tokens from halfway through its encoder, which hold more than the embedding.

    Args:
        dim: channels of SAM's tokens.
        embedding: channels of SAM's embedding.
        temporal: whether each place of the coarsest level attends to itself in the clip's other frames.
        channels: channels C of a frame.
    """

    def __init__(self, dim: int, embedding: int, temporal: bool, channels: int = 1) -> None:
        super().__init__()
        half, quarter, eighth, deepest = WIDTHS
        self.width = deepest
        self.levels = nn.ModuleList(
            [
                nn.Sequential(*conv_block(channels, half, 2)),
                nn.Sequential(*conv_block(half, quarter, 2)),
                nn.Sequential(*conv_block(quarter, eighth, 2), *conv_block(eighth, eighth)),
                nn.Sequential(*conv_block(eighth, deepest, 2)),
            ]
        )
        self.tokens = nn.Sequential(nn.Conv2d(dim, deepest, 1, bias=False), nn.GroupNorm(GROUPS, deepest))
        self.merge = nn.Sequential(*conv_block(deepest, deepest))
        self.temporal = TemporalAttention(deepest, HEADS) if temporal else None
        self.out = silent(deepest, embedding)
        self.up = nn.Conv2d(deepest, eighth, 1, bias=False)

    def forward(self, frames: Tensor, tokens: Tensor, clip: Clip) -> tuple[Tensor, Skips]:
        """Frames [M,C,H,W] and tokens [M,dim,h,w] -> the term [M,embedding,h,w] and the finer features."""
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


class Refinement(nn.Module):
    """Corrects a stage of SAM's upscaling with the branch's features of the same shape."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.GroupNorm(GROUPS, width)
        self.layers = nn.Sequential(*conv_block(width, width), *conv_block(width, width), silent(width, width))

    def forward(self, x: Tensor, fine: Tensor) -> Tensor:
        """Twice [M,C,h,w] -> [M,C,h,w]."""
        return x + cast(Tensor, self.layers(self.norm(x) + fine))
