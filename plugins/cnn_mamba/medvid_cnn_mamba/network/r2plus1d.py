"""R(2+1)D-18 (Tran et al., CVPR 2018), the network of EchoNet-Dynamic (Ouyang et al., Nature 2020)."""

from collections.abc import Mapping
from typing import Any, cast

from torch import Tensor, nn
from torchvision.models.video.resnet import BasicBlock, Conv2Plus1D

from medvid_cnn_mamba.config import R2Plus1DConfig
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.layers import Heads


def _build_stem(in_channels: int, mid_channels: int, out_channels: int) -> nn.Sequential:
    """Return torchvision's stem for any width: 7x7 over space at half size, then 3 over time."""
    return nn.Sequential(
        nn.Conv3d(in_channels, mid_channels, (1, 7, 7), stride=(1, 2, 2), padding=(0, 3, 3), bias=False),
        nn.BatchNorm3d(mid_channels),
        nn.ReLU(inplace=True),
        nn.Conv3d(mid_channels, out_channels, (3, 1, 1), padding=(1, 0, 0), bias=False),
        nn.BatchNorm3d(out_channels),
        nn.ReLU(inplace=True),
    )


def _build_level(in_channels: int, out_channels: int, num_blocks: int, stride: int) -> nn.Sequential:
    downsample = None
    if stride != 1 or in_channels != out_channels:
        downsample = nn.Sequential(
            nn.Conv3d(in_channels, out_channels, 1, stride, bias=False), nn.BatchNorm3d(out_channels)
        )
    first_block = BasicBlock(in_channels, out_channels, Conv2Plus1D, stride, downsample)
    return nn.Sequential(
        first_block, *(BasicBlock(out_channels, out_channels, Conv2Plus1D) for _ in range(num_blocks - 1))
    )


class R2Plus1D(nn.Module):
    """torchvision's ``r2plus1d_18`` up to its classifier, under the same parameter names, and heads.

    Every convolution is one over space followed by one over time, centred: each value depends on frames before and
    after, and only clips have outputs. The network sees the whole clip, including padding, which repeats the nearest
    real frame.

    Args:
        config: sizes; by default those of ``r2plus1d_18``.
        outputs: the requested outputs, all for whole clips.

    Raises:
        ConfigError: an output has a value for every frame.
    """

    attribution_layer = "layer4"
    """The module whose output [B,D,T',h,w] Grad-CAM explains."""

    def __init__(self, config: R2Plus1DConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        for output in outputs:
            if task_of(output).belongs_to == "frame":
                raise ConfigError(
                    f"R(2+1)D gives no value for single frames, as output {output.name!r} ({output.task}) needs: each "
                    "of its values is of several frames at once. Choose another model, or outputs=[…] of whole clips."
                )
        width = config.width
        self.stem = _build_stem(3, max(1, 45 * width // 64), width)  # torchvision has 45 middle channels at width 64
        self.layer1 = _build_level(width, width, config.blocks[0], 1)
        self.layer2 = _build_level(width, 2 * width, config.blocks[1], 2)
        self.layer3 = _build_level(2 * width, 4 * width, config.blocks[2], 2)
        self.layer4 = _build_level(4 * width, 8 * width, config.blocks[3], 2)
        self.heads = Heads(8 * width, outputs, config.dropout)
        for module in self.modules():
            if isinstance(module, nn.Conv3d):
                nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")

    def features(self, video: Tensor) -> Tensor:
        """[B,T,C,H,W] -> mean over time and space of the last level [B,D]."""
        x = self.stem(video.transpose(1, 2))
        x = self.layer4(self.layer3(self.layer2(self.layer1(x))))
        return cast(Tensor, x.mean((2, 3, 4)))

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch with ``video`` [B,T,C,H,W]."""
        return cast(dict[str, Tensor], self.heads(None, self.features(batch["video"])))
