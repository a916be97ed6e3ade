"""A light convolutional network that learns from small frames and their changes, wherever in the frame they are."""

import torch
from torch import Tensor, nn

from medvid_standard.layers import MotionCues, resize_frames


class MotionEncoder(nn.Module):
    """Features of the `MotionCues` of each frame, followed by the shift of the whole picture.

    Each feature is pooled over the frame by its maximum, which finds a small figure anywhere.

    Args:
        width: channels of the last layers.
        side: frames are shrunk to a square of this many pixels.
        frame_gain: see `MotionCues`.
    """

    def __init__(self, width: int, side: int, frame_gain: float) -> None:
        super().__init__()
        self.side = side
        self.width = width + 2
        self.cues = MotionCues(frame_gain)
        widths = (3 + MotionCues.ADDED_CHANNELS, max(1, width // 4), max(1, width // 2), width, width)
        layers: list[nn.Module] = []
        for source, target, stride in zip(widths, widths[1:], (2, 2, 2, 1), strict=False):
            convolution = nn.Conv2d(source, target, 3, stride, padding=1, bias=False)
            layers += [convolution, nn.BatchNorm2d(target), nn.ReLU(inplace=True)]
        self.net = nn.Sequential(*layers).to(memory_format=torch.channels_last)
        self.norm = nn.BatchNorm1d(width)

    def forward(self, video: Tensor, before: Tensor | None = None) -> Tensor:
        """Return features [B,T,D] of frames [B,T,C,H,W]; ``before`` is the frame in front of them [B,C,H,W], if any."""
        before = None if before is None else resize_frames(before, self.side)
        cues, shift = self.cues(resize_frames(video, self.side), before)
        maps = self.net(cues.flatten(0, 1).contiguous(memory_format=torch.channels_last))
        return torch.cat([torch.unflatten(self.norm(maps.amax((2, 3))), 0, video.shape[:2]), shift], 2)
