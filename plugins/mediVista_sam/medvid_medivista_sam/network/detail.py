"""A full-resolution refinement path for SAM's masks, which are four times coarser than the frames."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_medivista_sam.network.attention import ClipLayout
from medvid_medivista_sam.network.branch import make_conv_block, make_zero_conv
from medvid_standard.layers import resized

FULL_RES_CHANNELS = 16
HALF_RES_CHANNELS = 32

LOCAL_MEAN_SIZE = 16
"""Side, in pixels, of the window whose mean is subtracted from the frames (a high-pass filter)."""

SHARPNESS = 4.0
"""Scale of the attention logits. It is high enough that the attention starts close to a maximum over the frames."""


class PixelAttention(nn.Module):
    """Each pixel attends to itself in all frames of the clip, with a head for each channel.

    Frames with stronger features get more weight. All frames share the query, so the cost grows only linearly
    with the clip's length. It suits structures that stand still.
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        self.query = nn.Parameter(torch.ones(width, 1, 1))
        self.out = nn.Conv2d(width, width, 1, bias=False)

    def forward(self, x: Tensor, clip: ClipLayout) -> Tensor:
        """[B*T,C,H,W] -> [B*T,C,H,W]."""
        frames = torch.unflatten(x, 0, (clip.num_clips, clip.num_frames))
        scores = frames * (SHARPNESS * self.query)
        is_visible = clip.compute_attention_mask()
        if is_visible is not None:
            scores = scores.masked_fill(~is_visible[..., None, None, None], -torch.inf)
        pooled: Tensor = self.out((scores.softmax(1) * frames).sum(1))
        return (frames + pooled[:, None]).flatten(0, 1)


class DetailPath(nn.Module):
    """A small CNN that predicts a residual for SAM's upsampled logits from the frames. The residual starts at zero.

    Args:
        classes: K.
        across_frames: whether it has `PixelAttention`.
        channels: channels C of a frame.
    """

    def __init__(self, classes: int, across_frames: bool, channels: int = 1) -> None:
        super().__init__()
        self.full = nn.Sequential(*make_conv_block(channels, FULL_RES_CHANNELS))
        self.half_size = nn.Sequential(
            *make_conv_block(FULL_RES_CHANNELS, HALF_RES_CHANNELS, 2),
            *make_conv_block(HALF_RES_CHANNELS, HALF_RES_CHANNELS),
        )
        self.context = nn.Conv2d(classes, HALF_RES_CHANNELS, 1)
        self.attention = (
            nn.ModuleList([PixelAttention(FULL_RES_CHANNELS), PixelAttention(HALF_RES_CHANNELS)])
            if across_frames
            else None
        )
        self.up = nn.Sequential(*make_conv_block(HALF_RES_CHANNELS, FULL_RES_CHANNELS))
        self.merge = nn.Sequential(
            *make_conv_block(FULL_RES_CHANNELS, FULL_RES_CHANNELS), make_zero_conv(FULL_RES_CHANNELS, classes)
        )

    def forward(self, frames: Tensor, logits: Tensor, clip: ClipLayout) -> Tensor:
        """Frames [M,C,H,W] and logits [M,K,H,W] -> logits [M,K,H,W]."""
        local_mean = resized(F.avg_pool2d(frames, LOCAL_MEAN_SIZE), frames)
        full = self.full(frames - local_mean).contiguous(memory_format=torch.channels_last)
        half = self.half_size(full)
        if self.attention is not None:
            full = self.attention[0](full, clip)
            half = self.attention[1](half, clip)
        half = self.up(half + self.context(resized(logits, half).tanh()))
        correction: Tensor = self.merge(full + resized(half, full))
        return logits + correction
