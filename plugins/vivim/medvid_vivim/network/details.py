"""The optional detail branch (``model.details``), which is not part of the published Vivim.

SegFormer's first tokens cover 4x4 pixels each, so they miss thin outlines and smaller motion. This branch computes
features at half the frame's resolution, and corrects the logits with them.

Shapes: B clips of T frames, M = B*T frames of H x W pixels, and K classes.
"""

from itertools import pairwise
from typing import cast

import torch
from torch import Tensor, nn

from medvid_standard.layers import resized
from medvid_vivim.network.segformer import LAYER_NORM_EPS

NUM_MOTION_LEVELS = 4
"""The number of resolutions of `MotionUNet`."""

# These factors bring the inputs of that U-Net to a similar range.
_FEATURE_GAIN = 0.3
_DEVIATION_GAIN = 3.0

_VARIANCE_EPS = 1e-4


class DetailEncoder(nn.Module):
    """A convolutional stem that computes features of each frame at half its resolution.

    Args:
        in_channels: image channels.
        width: D, channels of the features.
        token_width: C', channels of the network's first tokens, to which the features are added.
    """

    def __init__(self, in_channels: int, width: int, token_width: int) -> None:
        super().__init__()
        self.stem = _build_downsampling_block(in_channels, width)
        self.to_tokens = nn.Conv2d(width, token_width, 3, stride=2, padding=1)
        self.norm = nn.LayerNorm(token_width, eps=LAYER_NORM_EPS)

    def forward(self, video: Tensor) -> tuple[Tensor, Tensor]:
        """Clips [B,T,C,H,W] -> features [B*T,D,H/2,W/2] and tokens [B*T,H/4*W/4,C']; sizes are rounded up."""
        details = self.stem(_to_channels_last(video.flatten(0, 1)))
        return details, self.norm(self.to_tokens(details).flatten(2).transpose(1, 2))


class MotionUNet(nn.Module):
    """A small 2D U-Net on the per-pixel mean and standard deviation of a clip over time.

    A moving border leaves a band of high standard deviation, as wide as its excursion. Where part of the border does
    not move, the band has a gap.

    Args:
        in_channels: channels of the maps.
        width: channels of the result; each coarser level adds as many.
    """

    def __init__(self, in_channels: int, width: int) -> None:
        super().__init__()
        widths = [width * (level + 1) for level in range(NUM_MOTION_LEVELS)]
        width_pairs = list(pairwise(widths))
        self.first = _build_conv_block(2 * in_channels, widths[0])
        self.down = nn.ModuleList(_build_downsampling_block(fine, coarse) for fine, coarse in width_pairs)
        self.up = nn.ModuleList(MergeBlock(coarse, fine) for fine, coarse in reversed(width_pairs))

    def forward(self, maps: Tensor, is_real: Tensor) -> Tensor:
        """Maps [B,T,C,h,w] -> [B,width,h,w]. ``is_real`` [B,T] is False for padding."""
        mean, deviation = compute_temporal_statistics(maps, is_real)
        x = self.first(_to_channels_last(torch.cat([mean, _DEVIATION_GAIN * deviation], 1).to(maps.dtype)))
        skips = []
        for layer in self.down:
            skips.append(x)
            x = layer(x)
        for layer in self.up:
            x = layer(x, skips.pop())
        return cast(Tensor, x)


class OutlineRefiner(nn.Module):
    """Corrects the logits twice: from the detail features of each frame, then from the motion of the resulting masks.

    Args:
        fused_width: E, channels of the decoder.
        width: D, channels of the details.
        num_classes: K.
    """

    def __init__(self, fused_width: int, width: int, num_classes: int) -> None:
        super().__init__()
        self.merge = MergeBlock(fused_width, width)
        self.motion = MotionUNet(num_classes + width, 2 * width)
        self.to_frames = nn.Conv2d(2 * width, width, 1)
        self.join = _build_conv_block(width, width)
        widths = {"frame": width, "clip": 2 * width, "both": width}
        self.heads = nn.ModuleDict({name: nn.Conv2d(inputs, num_classes, 1) for name, inputs in widths.items()})

    def forward(self, coarse_logits: Tensor, fused: Tensor, details: Tensor, is_real: Tensor) -> Tensor:
        """Return the correction to add to the logits, [B*T,K,h,w].

        Args:
            coarse_logits: logits of the published network [B*T,K,h',w'].
            fused: features of its decoder [B*T,E,h',w'].
            details: [B*T,D,h,w].
            is_real: which frames are not padding [B,T].
        """
        features = self.merge(fused, details)
        frame_correction = self.heads["frame"](features)
        logits = (resized(coarse_logits, details) + frame_correction).contiguous()
        masks = logits.sigmoid() if logits.shape[1] == 1 else logits.softmax(1)
        maps = torch.cat([masks, _FEATURE_GAIN * features.contiguous()], 1)
        motion = self.motion(torch.unflatten(maps, 0, is_real.shape), is_real)
        joint_features = self.join(add_to_frames(features, self.to_frames(motion)))
        return add_to_frames(frame_correction + self.heads["both"](joint_features), self.heads["clip"](motion))


class MergeBlock(nn.Module):
    """Adds upsampled coarse features to fine ones, and convolves the sum."""

    def __init__(self, coarse_width: int, fine_width: int) -> None:
        super().__init__()
        self.narrow = nn.Conv2d(coarse_width, fine_width, 1)
        self.join = _build_conv_block(fine_width, fine_width)

    def forward(self, coarse: Tensor, fine: Tensor) -> Tensor:
        """[M,C',h',w'] and [M,C,h,w] -> [M,C,h,w]."""
        return cast(Tensor, self.join(fine + resized(self.narrow(coarse), fine)))


class InstanceNorm(nn.GroupNorm):
    """Instance normalisation that, unlike InstanceNorm2d, preserves the channels-last memory format."""

    def __init__(self, channels: int) -> None:
        super().__init__(channels, channels)

    def forward(self, input: Tensor) -> Tensor:
        """[M,C,h,w] -> [M,C,h,w]."""
        if input.requires_grad and input.device.type == "cpu":  # with the channels last, its gradient is very slow
            return _to_channels_last(super().forward(input.contiguous()))
        return super().forward(input)


def compute_temporal_statistics(maps: Tensor, is_real: Tensor) -> tuple[Tensor, Tensor]:
    """Return mean and standard deviation [B,C,h,w] of maps [B,T,C,h,w] over the real frames [B,T].

    `_VARIANCE_EPS` is added to the variance, so that its square root has a finite gradient where nothing moves.
    """
    maps = maps.to(torch.promote_types(maps.dtype, torch.float32))
    weights = (is_real / is_real.sum(1, keepdim=True).clamp(min=1)).to(maps.dtype)[:, :, None, None, None]
    mean = (weights * maps).sum(1)
    variance = (weights * (maps - mean[:, None]).square()).sum(1)
    return mean, (variance + _VARIANCE_EPS).sqrt()


def add_to_frames(frames: Tensor, clips: Tensor) -> Tensor:
    """Add each clip's maps [B,C,h,w] to the maps of all its frames [B*T,C,h,w]."""
    return (torch.unflatten(frames, 0, (clips.shape[0], -1)) + clips[:, None]).flatten(0, 1)


def _to_channels_last(x: Tensor) -> Tensor:
    return x.contiguous(memory_format=torch.channels_last)


def _build_downsampling_block(in_channels: int, out_channels: int) -> nn.Module:
    return nn.Sequential(
        _build_conv_block(in_channels, out_channels, stride=2), _build_conv_block(out_channels, out_channels)
    )


def _build_conv_block(in_channels: int, out_channels: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(in_channels, out_channels, 3, stride, padding=1, bias=False)
    return nn.Sequential(convolution, InstanceNorm(out_channels), nn.ReLU())
