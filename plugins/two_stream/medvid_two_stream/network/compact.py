"""A small 3D network that learns from random weights within minutes on a CPU."""

import torch
from torch import Tensor, nn

from medvid_standard.layers import MotionCues
from medvid_two_stream.network.slow import PlanarConv
from medvid_two_stream.network.stream import CheckpointLayout, PooledClassifier, Stream

COMPACT_WIDTH = 64
"""The number of channels in the last layers of `CompactNet`."""


class CompactNet(Stream):
    """Four convolutions over space and two over time, with a maximum over each frame in the head.

    Args:
        channels: of the input.
        head: the classifier, for `COMPACT_WIDTH` features.
        is_rgb: whether the input is an RGB video, to which the network then adds `MotionCues` as channels.
    """

    published = CheckpointLayout("body.0.weight", "head.proj")

    def __init__(self, channels: int, head: PooledClassifier, is_rgb: bool) -> None:
        super().__init__()
        self.cues = MotionCues() if is_rgb else None
        if is_rgb:
            channels += MotionCues.ADDED_CHANNELS
        self.body = nn.Sequential(
            *_build_spatial_conv(channels, COMPACT_WIDTH // 4, stride=2),
            *_build_spatial_conv(COMPACT_WIDTH // 4, COMPACT_WIDTH // 2, stride=2),
            *_build_spatial_conv(COMPACT_WIDTH // 2, COMPACT_WIDTH, stride=2),
            *_build_temporal_conv(COMPACT_WIDTH),
            *_build_spatial_conv(COMPACT_WIDTH, COMPACT_WIDTH, stride=1),
            *_build_temporal_conv(COMPACT_WIDTH),
        )
        self.head = head
        self.to(memory_format=torch.channels_last_3d)

    def run_trunk(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,D,T,H/8,W/8]."""
        if self.cues is not None:
            x = self.cues(x.transpose(1, 2))[0].transpose(1, 2)
        maps: Tensor = self.body(x.contiguous(memory_format=torch.channels_last_3d))
        return maps


def _build_spatial_conv(in_channels: int, out_channels: int, stride: int) -> list[nn.Module]:
    convolution = PlanarConv(in_channels, out_channels, (1, 3, 3), (1, stride, stride), (0, 1, 1), bias=False)
    return [convolution, nn.BatchNorm3d(out_channels), nn.ReLU(inplace=True)]


def _build_temporal_conv(width: int) -> list[nn.Module]:
    convolution = PlanarConv(width, width, (3, 1, 1), padding=(1, 0, 0), bias=False)
    return [convolution, nn.BatchNorm3d(width), nn.ReLU(inplace=True)]
