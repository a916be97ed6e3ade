"""A light convolutional motion network on small frames. Its features do not depend on where the motion is."""

import torch
from torch import Tensor, nn

from medvid_standard.layers import MotionCues, resize_frames


class MotionEncoder(nn.Module):
    """Computes features from the `MotionCues` of each frame, and appends the global shift of the frame.

    Each feature is max-pooled over the frame, so that a small moving object is detected at any position.

    Args:
        width: channels of the last layers.
        side: frames are shrunk to a square of this many pixels.
        frame_gain: see `MotionCues`.
    """

    def __init__(self, width: int, side: int, frame_gain: float) -> None:
        super().__init__()
        self.side = side
        self.width = width + 2  # the global shift has two components
        self.cues = MotionCues(frame_gain)
        widths = (3 + MotionCues.ADDED_CHANNELS, max(1, width // 4), max(1, width // 2), width, width)
        layers: list[nn.Module] = []
        for in_channels, out_channels, stride in zip(widths, widths[1:], (2, 2, 2, 1), strict=False):
            convolution = nn.Conv2d(in_channels, out_channels, 3, stride, padding=1, bias=False)
            layers += [convolution, nn.BatchNorm2d(out_channels), nn.ReLU(inplace=True)]
        self.net = nn.Sequential(*layers).to(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm1d(width)

    def forward(self, video: Tensor, previous_frame: Tensor | None = None) -> Tensor:
        """Return features [B,T,D] of frames [B,T,C,H,W]. ``previous_frame`` [B,C,H,W] precedes them in a stream."""
        if previous_frame is not None:
            previous_frame = resize_frames(previous_frame, self.side)
        cues, shift = self.cues(resize_frames(video, self.side), previous_frame)
        maps = self.net(cues.flatten(0, 1).contiguous(memory_format=torch.channels_last))
        pooled = self.norm(maps.amax((2, 3)))
        return torch.cat([torch.unflatten(pooled, 0, video.shape[:2]), shift], 2)
