"""A timm image network as a feature pyramid encoder, and a U-Net decoder for its levels.

A *level* is a feature map of one size, and its *reduction* is the factor by which it downsamples the frame. M is the
number of frames. For example, `Pyramid` has these levels with ``width=32``:

| reduction | 2 | 4 | 8 | 16 | 32 |
| --- | --- | --- | --- | --- | --- |
| channels | 16 | 32 | 64 | 128 | 128 |
| source, with a ResNet | stem | stage 1 | stage 2 | stage 3 | stage 4 |
| source, with a ViT of 12 blocks | convolutions of the frame | the same | block 4 | block 8 | block 12 |
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_standard.layers.backbone import (
    create_backbone,
    explain_wrong_size,
    fit_frames,
    prune_backbone,
    try_backbone,
)

MIN_LEVELS = 3
"""A network with fewer feature map sizes gets extra fine levels from convolutions of the frame, as a ViT does."""

VIT_REDUCTIONS = (8, 16, 32)
"""The reductions to which a ViT's maps are resized. Finer levels come from convolutions of the frame."""

STANDARDISE_EPS = 1e-3
"""Added to the variance when standardising, so that a blank frame is not amplified. Its root is two grey levels."""

CONTRAST_WINDOW = 15
"""The side, in pixels, of the square whose mean `LocalContrast` subtracts from each pixel."""


class Pyramid(nn.Module):
    """The feature maps of a timm network, from fine to coarse, each projected to fewer channels for the `UpPath`.

    A plain Vision Transformer has maps of one size. Those of evenly spaced blocks are resized to its coarse levels, as
    in DPT (Ranftl et al., ICCV 2021). Two strided convolutions of the frame give the fine levels, which show the edges
    within a patch.

    Args:
        name: timm's name of the network, e.g. ``resnet18`` or ``vit_small_patch14_dinov2``.
        channels: the number of channels of the frames.
        width: channels of the level at a quarter of the frame's size. They double from level to level, up to four
            times as many.
        coarsest: levels that downsample the frame by more than this factor are removed, with their stages.
        standardise: whether each channel of each frame is first scaled to mean 0 and variance 1.
        full_resolution: whether to add a finest level with the size of the frames, which timm's networks lack.
        local_contrast: whether the frames first pass through `LocalContrast`.

    Attributes:
        net: timm's network, under timm's parameter names.
        is_vit: whether ``net`` is treated as a plain Vision Transformer.
        indices: which of timm's feature maps become levels.
        narrow: for each of those maps, a 1x1 projection to the channels of its level.
        details: strided convolutions of the frame, one for each fine level that ``net`` lacks; may be empty.
        finest: the convolutions of the full-resolution level; None without one.
        widths: channels of each level.
        reductions: the factor by which each level downsamples the frame.

    Raises:
        ConfigError: timm has no such network, or it gives no feature maps.
    """

    def __init__(
        self,
        name: str,
        channels: int,
        width: int,
        coarsest: int = 32,
        standardise: bool = False,
        full_resolution: bool = False,
        local_contrast: bool = False,
    ) -> None:
        super().__init__()
        self.standardise = nn.InstanceNorm2d(channels, eps=STANDARDISE_EPS) if standardise else nn.Identity()
        self.local_contrast = LocalContrast() if local_contrast else nn.Identity()
        self.net = create_backbone(name, channels)
        if not hasattr(self.net, "forward_intermediates") or not hasattr(self.net, "prune_intermediate_layers"):
            raise ConfigError(
                f"model.encoder={name!r} gives no feature maps. Choose another network, such as resnet18, "
                "convnext_tiny or vit_small_patch14_dinov2."
            )
        self.is_vit, levels = _select_levels(self.net, channels, coarsest)
        self.indices = [level.timm_index for level in levels]
        prune_backbone(self.net, self.indices, prune_norm=not self.is_vit)
        self.reductions = [level.reduction for level in levels]
        self.widths = [_choose_width(width, level.reduction) for level in levels]
        self.narrow = nn.ModuleList(
            _make_conv_block(level.channels, level_width, kernel_size=1)
            for level, level_width in zip(levels, self.widths, strict=True)
        )
        self.details = nn.ModuleList()
        if self.is_vit or len(levels) < MIN_LEVELS:
            self._prepend_fine_levels(channels, width)
        self.finest: nn.Sequential | None = None
        if full_resolution:
            self._prepend_full_resolution_level(channels, width)
        self.to(memory_format=torch.channels_last)  # a third less time on a CPU

    def _prepend_fine_levels(self, channels: int, width: int) -> None:
        """Fill ``details`` with the levels finer than the network's first, and extend ``reductions`` and ``widths``."""
        fine_reductions = [reduction for reduction in (2, 4, 8, 16) if reduction < self.reductions[0]]
        fine_widths = [_choose_width(width, reduction) for reduction in fine_reductions]
        self.reductions = [*fine_reductions, *self.reductions]
        self.widths = [*fine_widths, *self.widths]
        for in_channels, out_channels in pairwise([channels, *fine_widths]):
            self.details.append(_make_double_conv(in_channels, out_channels, stride=2))

    def _prepend_full_resolution_level(self, channels: int, width: int) -> None:
        """Create ``finest``, and extend ``reductions`` and ``widths``."""
        finest_width = max(1, 3 * width // 8)
        self.reductions.insert(0, 1)
        self.widths.insert(0, finest_width)
        self.finest = _make_double_conv(channels, finest_width)

    def forward(self, frames: Tensor) -> list[Tensor]:
        """[M,C,H,W] -> [M,C_i,h_i,w_i] of each level."""
        frames = self.local_contrast(self.standardise(frames)).contiguous(memory_format=torch.channels_last)
        with explain_wrong_size(self.net, frames):
            maps = self.net.forward_intermediates(
                fit_frames(self.net, frames), indices=self.indices, norm=self.is_vit, intermediates_only=True
            )
        levels = [narrow(level) for narrow, level in zip(self.narrow, maps, strict=True)]
        if self.details:
            levels = self._join_with_fine_levels(frames, levels)
        return levels if self.finest is None else [self.finest(frames), *levels]

    def _join_with_fine_levels(self, frames: Tensor, maps: Sequence[Tensor]) -> list[Tensor]:
        """Return the levels of ``details``, then the network's maps, each resized to half of the level before it."""
        levels = []
        features = frames
        for downsample in self.details:
            features = downsample(features)
            levels.append(features)
        for feature_map in maps:
            size = [(side + 1) // 2 for side in levels[-1].shape[2:]]
            scaled = F.interpolate(feature_map, size, mode="bilinear", align_corners=False)
            levels.append(scaled.contiguous(memory_format=torch.channels_last))
        return levels


class LocalContrast(nn.Module):
    """Subtracts from each pixel the mean of its surroundings, so that the exposure of a video does not matter.

    Unlike standardising a whole frame, this gives the same values inside a patch as in the frame that it is cut from.
    """

    def forward(self, frames: Tensor) -> Tensor:
        """[M,C,H,W] -> [M,C,H,W]."""
        radius = CONTRAST_WINDOW // 2
        # A box filter is separable: first down the columns, then along the rows.
        means = F.avg_pool2d(frames, (CONTRAST_WINDOW, 1), stride=1, padding=(radius, 0), count_include_pad=False)
        means = F.avg_pool2d(means, (1, CONTRAST_WINDOW), stride=1, padding=(0, radius), count_include_pad=False)
        return frames - means


class _Level(NamedTuple):
    """A feature map: its index in timm, its channels, and the factor by which it downsamples the frame."""

    timm_index: int
    channels: int
    reduction: int


def _select_levels(net: Any, channels: int, coarsest: int) -> tuple[bool, list[_Level]]:
    """Return whether a network is treated as a plain ViT, and those of its feature maps that become levels."""
    last_map_by_reduction = {level.reduction: level for level in _list_maps(net, channels)}
    levels = [level for reduction, level in last_map_by_reduction.items() if reduction <= coarsest]
    is_vit = len(last_map_by_reduction) == 1 or not levels
    if is_vit:
        # A ViT's maps are taken after its last norm, which in SAM changes their number of channels.
        levels = _select_vit_blocks(_list_maps(net, channels, norm=True), coarsest)
    return is_vit, levels


def _list_maps(net: Any, channels: int, norm: bool = False) -> list[_Level]:
    """Run a network on a blank frame to measure all its feature maps; with ``norm``, after its last norm."""
    with try_backbone(net, channels) as frame:
        shapes = [maps.shape for maps in net.forward_intermediates(frame, norm=norm, intermediates_only=True)]
    ratios = (frame.shape[-1] / shape[-1] for shape in shapes)
    reductions = [2 ** round(math.log2(ratio)) for ratio in ratios]  # convolutions without padding lose a few pixels
    return [_Level(index, shape[1], reductions[index]) for index, shape in enumerate(shapes)]


def _select_vit_blocks(maps: Sequence[_Level], coarsest: int) -> list[_Level]:
    """Choose a block of a ViT for each coarse level, at even distances up to the last block."""
    reductions = [reduction for reduction in VIT_REDUCTIONS if reduction <= coarsest][: len(maps)]
    levels = []
    for level_number, reduction in enumerate(reductions, 1):
        block_number = len(maps) * level_number // len(reductions)  # 4, 8 and 12 for three levels of 12 blocks
        levels.append(maps[block_number - 1]._replace(reduction=reduction))
    return levels


def _choose_width(width: int, reduction: int) -> int:
    """Return the channels of a level: ``width`` at reduction 4, in proportion elsewhere, and at most 4 × ``width``."""
    return max(1, min(width * reduction // 4, 4 * width))


class UpPath(nn.Module):
    """U-Net's decoder: enlarge the coarse features, join them with the next finer level, and convolve twice.

    Args:
        widths: channels of each level, from fine to coarse.
    """

    def __init__(self, widths: Sequence[int]) -> None:
        super().__init__()
        self.steps = nn.ModuleList(
            _make_double_conv(coarse + fine, fine) for coarse, fine in pairwise(reversed(widths))
        )
        self.to(memory_format=torch.channels_last)

    def forward(self, levels: Sequence[Tensor]) -> Tensor:
        """[M,C_i,h_i,w_i] of each level -> [M,C_0,h_0,w_0]."""
        x, *finer = reversed(levels)
        for step, level in zip(self.steps, finer, strict=True):
            x = step(torch.cat([resized(x, level), level], 1))
        return x


def resized(maps: Tensor, like: Tensor) -> Tensor:
    """Return maps [M,C,h,w] at the height and width of another tensor."""
    return F.interpolate(maps, size=like.shape[-2:], mode="bilinear", align_corners=False)


def _make_double_conv(in_channels: int, out_channels: int, stride: int = 1) -> nn.Sequential:
    """Return two 3x3 convolution blocks, the first with this stride."""
    return nn.Sequential(
        _make_conv_block(in_channels, out_channels, kernel_size=3, stride=stride),
        _make_conv_block(out_channels, out_channels, kernel_size=3),
    )


def _make_conv_block(in_channels: int, out_channels: int, kernel_size: int, stride: int = 1) -> nn.Module:
    """Return a convolution with batch normalisation and ReLU."""
    convolution = nn.Conv2d(in_channels, out_channels, kernel_size, stride, padding=kernel_size // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(out_channels), nn.ReLU(inplace=True))
