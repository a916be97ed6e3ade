"""The slow pathway of SlowFast (Feichtenhofer et al., ICCV 2019) under PyTorchVideo's parameter names."""

from collections import OrderedDict
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_two_stream.network.stream import CheckpointLayout, PooledClassifier, Stream, Window

SPATIAL_STRIDES = (1, 2, 2, 2)
TEMPORAL_KERNELS = (1, 1, 3, 3)

SLOW_MEAN = (0.45, 0.45, 0.45)
SLOW_STD = (0.225, 0.225, 0.225)
"""Mean and standard deviation, for images in [0, 1], that PyTorchVideo's Kinetics weights were trained with."""


class PlanarConv(nn.Conv3d):
    """A 3D convolution over space alone or over time alone, computed as the equivalent 2D convolution.

    Libraries have faster kernels for these on every device. With the channels last in memory, nothing is copied.
    """

    def forward(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,C',T,H',W']."""
        if self.kernel_size[0] == 1:
            images = x.transpose(1, 2).flatten(0, 1)
            y = F.conv2d(images, self.weight.squeeze(2), self.bias, self.stride[1:], self.padding[1:])
            return torch.unflatten(y, 0, (x.shape[0], x.shape[2])).transpose(1, 2)
        if self.kernel_size[1:] == (1, 1):
            y = F.conv2d(x.flatten(3), self.weight.squeeze(3), self.bias, padding=(cast(int, self.padding[0]), 0))
            return torch.unflatten(y, 3, x.shape[3:])
        return super().forward(x)


class SlowStem(nn.Module):
    """The first convolution and max pooling, [B,C,T,H,W] -> [B,width,T,H/4,W/4].

    Args:
        channels: of the input.
        width: of the output.
        temporal_kernel: number of frames that the convolution spans.
    """

    def __init__(self, channels: int, width: int, temporal_kernel: int = 1) -> None:
        super().__init__()
        self.conv = PlanarConv(
            channels, width, (temporal_kernel, 7, 7), (1, 2, 2), (temporal_kernel // 2, 3, 3), bias=False
        )
        self.norm = nn.BatchNorm3d(width)

    def forward(self, x: Tensor) -> Tensor:
        """Convolve, normalise and pool."""
        x = x.contiguous(memory_format=torch.channels_last_3d)
        images = F.relu(self.norm(self.conv(x)), inplace=True).transpose(1, 2).flatten(0, 1)
        return torch.unflatten(F.max_pool2d(images, 3, 2, 1), 0, (x.shape[0], x.shape[2])).transpose(1, 2)


class Bottleneck3d(nn.Module):
    """The bottleneck of a residual block: a temporal (or pointwise), a spatial and a pointwise convolution."""

    def __init__(
        self, in_channels: int, inner_channels: int, out_channels: int, temporal_kernel: int, stride: int
    ) -> None:
        super().__init__()
        self.conv_a = PlanarConv(
            in_channels, inner_channels, (temporal_kernel, 1, 1), padding=(temporal_kernel // 2, 0, 0), bias=False
        )
        self.norm_a = nn.BatchNorm3d(inner_channels)
        self.conv_b = PlanarConv(inner_channels, inner_channels, (1, 3, 3), (1, stride, stride), (0, 1, 1), bias=False)
        self.norm_b = nn.BatchNorm3d(inner_channels)
        self.conv_c = PlanarConv(inner_channels, out_channels, 1, bias=False)
        self.norm_c = nn.BatchNorm3d(out_channels)

    def forward(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,C',T,H/stride,W/stride]."""
        x = F.relu(self.norm_a(self.conv_a(x)), inplace=True)
        x = F.relu(self.norm_b(self.conv_b(x)), inplace=True)
        return cast(Tensor, self.norm_c(self.conv_c(x)))


class Block(nn.Module):
    """A residual block; the first of a stage has a convolution in its shortcut."""

    def __init__(self, in_channels: int, out_channels: int, temporal_kernel: int, stride: int, is_first: bool) -> None:
        super().__init__()
        if is_first:
            self.branch1_conv = PlanarConv(in_channels, out_channels, 1, (1, stride, stride), bias=False)
            self.branch1_norm = nn.BatchNorm3d(out_channels)
        self.has_projection = is_first
        self.branch2 = Bottleneck3d(in_channels, out_channels // 4, out_channels, temporal_kernel, stride)

    def forward(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,C',T,H/stride,W/stride]."""
        shortcut = self.branch1_norm(self.branch1_conv(x)) if self.has_projection else x
        return F.relu(shortcut + self.branch2(x), inplace=True)


def _make_stage(in_channels: int, out_channels: int, num_blocks: int, temporal_kernel: int, stride: int) -> nn.Module:
    """Return residual blocks of one width."""
    first_block = Block(in_channels, out_channels, temporal_kernel, stride, is_first=True)
    other_blocks = (
        Block(out_channels, out_channels, temporal_kernel, 1, is_first=False) for _ in range(num_blocks - 1)
    )
    return nn.Sequential(OrderedDict(res_blocks=nn.Sequential(first_block, *other_blocks)))


class SlowResNet(Stream):
    """SLOW 8x8 in PyTorchVideo's layout: no stride over time, convolutions over time in the last two stages.

    Args:
        channels: of the input.
        head: the classifier, for ``32 * width`` features.
        blocks: residual blocks of each stage.
        width: channels of the stem.
        scratch: whether the stem spans three frames, as in PyTorchVideo's network without published weights.
    """

    published = CheckpointLayout(
        stem="blocks.0.conv.weight", classifier="blocks.5.proj", key_prefix="", mean=SLOW_MEAN, std=SLOW_STD
    )
    head_name = "blocks.5"

    def __init__(
        self, channels: int, head: PooledClassifier, blocks: tuple[int, ...], width: int = 64, scratch: bool = False
    ) -> None:
        super().__init__()
        stages: list[nn.Module] = []
        in_channels = width
        for level, num_blocks in enumerate(blocks):
            out_channels = 4 * width * 2**level
            stages.append(
                _make_stage(in_channels, out_channels, num_blocks, TEMPORAL_KERNELS[level], SPATIAL_STRIDES[level])
            )
            in_channels = out_channels
        stem = SlowStem(channels, width, temporal_kernel=3 if scratch else 1)
        self.blocks = nn.ModuleList([stem, *stages, head])
        for module in self.modules():
            if isinstance(module, nn.Conv3d):
                nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
        self.to(memory_format=torch.channels_last_3d)

    def run_trunk(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,D,T,H/32,W/32]."""
        for block in self.blocks[:5]:  # the stem and the four stages, without the classifier
            x = block(x)
        return x


def get_head_window(scratch: bool) -> Window:
    """Return the window (frames, height, width) over which PyTorchVideo's head pools for images of 224 pixels."""
    return (4 if scratch else 8, 7, 7)
