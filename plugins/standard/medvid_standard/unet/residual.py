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
        self.conv = nn.Sequential(OrderedDict((f"unit{number}", each) for number, each in enumerate(convolutions)))
        self.residual = shortcut

    def forward(self, x: Tensor) -> Tensor:
        """Add the results of both ways."""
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
class Layers:
    """Builds the parts of a residual U-Net.

    Attributes:
        spans_time: whether they take clips [B,C,T,H,W], whose length they keep, or else frames [B,C,H,W].
        units: convolutions in each residual unit on the way down; 0 for plain convolutions.
        dropout: the probability, after each normalisation.
    """

    spans_time: bool
    units: int
    dropout: float

    def build_network(self, inputs: int, channels: Sequence[int]) -> nn.Module:
        """Return a U-Net with these channels at each level. Its output has those of the first."""
        if len(channels) < 2:
            raise ValueError("model.channels needs at least two values.")
        return nn.Sequential(OrderedDict(model=self._build_level(inputs, channels[0], channels, is_top=True)))

    def _build_level(self, inputs: int, outputs: int, channels: Sequence[int], is_top: bool = False) -> nn.Module:
        width, *below = channels
        is_last = len(below) == 1
        deeper = self._build_down(width, below[0], halves=False) if is_last else self._build_level(width, width, below)
        down = self._build_down(inputs, width, halves=True)
        up = self._build_up(width + (below[0] if is_last else width), outputs, is_top)
        return nn.Sequential(down, _SkipConnection(deeper), up)

    def _build_down(self, inputs: int, outputs: int, halves: bool) -> nn.Module:
        first = self._activate(self._convolve(inputs, outputs, halves))
        if self.units <= 0:
            return first
        others = [self._activate(self._convolve(outputs, outputs)) for _ in range(self.units - 1)]
        is_same_shape = not halves and inputs == outputs
        shortcut = nn.Identity() if is_same_shape else self._convolve(inputs, outputs, halves, side=3 if halves else 1)
        return ResidualUnit([first, *others], shortcut)

    def _build_up(self, inputs: int, outputs: int, is_top: bool) -> nn.Module:
        enlarging: nn.Module
        if self.spans_time:
            enlarging = nn.ConvTranspose3d(inputs, outputs, 3, (1, 2, 2), padding=1, output_padding=(0, 1, 1))
        else:
            enlarging = nn.ConvTranspose2d(inputs, outputs, 3, 2, padding=1, output_padding=1)
        if self.units <= 0:
            return self._activate(enlarging, is_output=is_top)
        refining = self._activate(self._convolve(outputs, outputs), is_output=is_top)
        return nn.Sequential(self._activate(enlarging), ResidualUnit([refining], nn.Identity()))

    def _convolve(self, inputs: int, outputs: int, halves: bool = False, side: int = 3) -> nn.Module:
        stride = 2 if halves else 1
        if self.spans_time:
            return nn.Conv3d(inputs, outputs, side, (1, stride, stride), side // 2)
        return nn.Conv2d(inputs, outputs, side, stride, side // 2)

    def _activate(self, convolution: nn.Module, is_output: bool = False) -> nn.Module:
        """Follow a convolution with normalisation, dropout and PReLU, unless it gives the network's output."""
        block = nn.Sequential(OrderedDict(conv=convolution))
        if not is_output:
            norm = (nn.InstanceNorm3d if self.spans_time else nn.InstanceNorm2d)(len(convolution.get_parameter("bias")))
            block.add_module("adn", nn.Sequential(OrderedDict(N=norm, D=nn.Dropout(self.dropout), A=nn.PReLU())))
        return block
