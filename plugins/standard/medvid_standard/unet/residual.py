"""The residual U-Net of Kerfoot et al. (STACOM 2018), layer for layer and name for name as MONAI's ``UNet``.

Importing any part of MONAI imports all of it, and takes several seconds.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn


class ResidualUnit(nn.Module):
    """Convolutions with a shortcut around them."""

    def __init__(self, convolutions: Sequence[nn.Module], shortcut: nn.Module) -> None:
        super().__init__()
        self.conv = nn.Sequential(
            OrderedDict((f"unit{index}", convolution) for index, convolution in enumerate(convolutions))
        )
        self.residual = shortcut

    def forward(self, x: Tensor) -> Tensor:
        """Return the sum of the convolutions' output and the shortcut's."""
        shortcut: Tensor = self.residual(x)
        convolved: Tensor = self.conv(x)
        return convolved + shortcut


class _SkipConnection(nn.Module):
    def __init__(self, deeper: nn.Module) -> None:
        super().__init__()
        self.submodule = deeper

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([x, self.submodule(x)], 1)


@dataclass(frozen=True)
class UNetBuilder:
    """A builder of the layers of a residual U-Net.

    Attributes:
        is_3d: whether they are 3D and take clips [B,C,T,H,W], whose length they keep, or frames [B,C,H,W].
        units: convolutions in each residual unit of the encoder; 0 for plain convolutions.
        dropout: the probability, after each normalisation.
    """

    is_3d: bool
    units: int
    dropout: float

    def build_network(self, in_channels: int, channels: Sequence[int]) -> nn.Module:
        """Return a U-Net with these channels at each level. Its output has those of the first."""
        if len(channels) < 2:
            raise ValueError("model.channels needs at least two values.")
        return nn.Sequential(OrderedDict(model=self._build_level(in_channels, channels[0], channels, is_top=True)))

    def _build_level(
        self, in_channels: int, out_channels: int, channels: Sequence[int], is_top: bool = False
    ) -> nn.Module:
        """Build one level recursively: downsample, run the deeper levels with a skip connection, and upsample."""
        width, *deeper_channels = channels
        if len(deeper_channels) == 1:  # the bottleneck
            deeper = self._build_down(width, deeper_channels[0], downsamples=False)
            deeper_width = deeper_channels[0]
        else:
            deeper = self._build_level(width, width, deeper_channels)
            deeper_width = width
        down = self._build_down(in_channels, width, downsamples=True)
        up = self._build_up(width + deeper_width, out_channels, is_top)
        return nn.Sequential(down, _SkipConnection(deeper), up)

    def _build_down(self, in_channels: int, out_channels: int, downsamples: bool) -> nn.Module:
        first = self._add_norm_and_activation(self._make_convolution(in_channels, out_channels, downsamples))
        if self.units <= 0:
            return first
        further_convolutions = [
            self._add_norm_and_activation(self._make_convolution(out_channels, out_channels))
            for _ in range(self.units - 1)
        ]
        shortcut: nn.Module
        if not downsamples and in_channels == out_channels:
            shortcut = nn.Identity()
        else:
            shortcut = self._make_convolution(
                in_channels, out_channels, downsamples, kernel_size=3 if downsamples else 1
            )
        return ResidualUnit([first, *further_convolutions], shortcut)

    def _build_up(self, in_channels: int, out_channels: int, is_top: bool) -> nn.Module:
        upsampling: nn.Module
        if self.is_3d:
            upsampling = nn.ConvTranspose3d(
                in_channels, out_channels, 3, (1, 2, 2), padding=1, output_padding=(0, 1, 1)
            )
        else:
            upsampling = nn.ConvTranspose2d(in_channels, out_channels, 3, 2, padding=1, output_padding=1)
        if self.units <= 0:
            return self._add_norm_and_activation(upsampling, is_output=is_top)
        refining = self._add_norm_and_activation(self._make_convolution(out_channels, out_channels), is_output=is_top)
        return nn.Sequential(self._add_norm_and_activation(upsampling), ResidualUnit([refining], nn.Identity()))

    def _make_convolution(
        self, in_channels: int, out_channels: int, downsamples: bool = False, kernel_size: int = 3
    ) -> nn.Module:
        stride = 2 if downsamples else 1
        if self.is_3d:
            return nn.Conv3d(in_channels, out_channels, kernel_size, (1, stride, stride), kernel_size // 2)
        return nn.Conv2d(in_channels, out_channels, kernel_size, stride, kernel_size // 2)

    def _add_norm_and_activation(self, convolution: nn.Module, is_output: bool = False) -> nn.Module:
        """Follow a convolution with normalisation, dropout and PReLU, unless it gives the network's output."""
        block = nn.Sequential(OrderedDict(conv=convolution))
        if not is_output:
            norm_class = nn.InstanceNorm3d if self.is_3d else nn.InstanceNorm2d
            norm = norm_class(len(convolution.get_parameter("bias")))
            block.add_module("adn", nn.Sequential(OrderedDict(N=norm, D=nn.Dropout(self.dropout), A=nn.PReLU())))
        return block
