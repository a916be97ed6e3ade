"""The model ``segmenter``: decodes an encoder's grid of tokens into masks, or into heatmaps of points."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.specs import ClipSpec, OutputSpec
from medvid_encoders.config import SegmenterConfig
from medvid_encoders.features import EncoderModel


def _make_conv_block(in_channels: int, out_channels: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(in_channels, out_channels, 3, stride, 1), nn.GroupNorm(4, out_channels), nn.GELU())


class Segmenter(EncoderModel):
    """An encoder with a progressive upsampling decoder, as in SETR-PUP (Zheng et al., CVPR 2021).

    A token that spans several frames is first expanded into one token per frame. The encoder gets whole frames: its
    published crop would cut off a part of the mask.
    """

    reads_pixels = True

    def __init__(self, config: SegmenterConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> None:
        super().__init__(config, clip)
        self.classes = {output.name: len(output.classes) for output in outputs}
        width = config.width
        fine_width = config.width // 4
        self.head = nn.ModuleDict(
            {
                "unfold": nn.Sequential(nn.LayerNorm(self.width), nn.Linear(self.width, self.step * width)),
                "eighth": _make_conv_block(width, width // 2),
                "quarter": _make_conv_block(width // 2, fine_width),
                **({"details": _make_conv_block(3, fine_width, stride=2)} if config.details else {}),
                "half_size": _make_conv_block(2 * fine_width if config.details else fine_width, fine_width),
                "logits": nn.Conv2d(fine_width, sum(self.classes.values()), 1),
            }
        )

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return logits [B,T,K,H,W] for every output of a batch with ``video`` [B,T,3,H,W]."""
        head = self.head
        frames = batch["video"].flatten(0, 1)

        def resize_to_stride(maps: Tensor, stride: int) -> Tensor:
            return F.interpolate(maps, [side // stride for side in frames.shape[2:]], mode="bilinear")

        features, _ = self.features(batch)
        maps = head["unfold"](features).mT.reshape(frames.shape[0], -1, *self.grid)
        maps = head["eighth"](resize_to_stride(maps.contiguous(memory_format=torch.channels_last), 8))
        maps = resize_to_stride(head["quarter"](resize_to_stride(maps, 4)), 2)
        if "details" in head:
            maps = torch.cat([maps, head["details"](frames.contiguous(memory_format=torch.channels_last))], 1)
        logits = resize_to_stride(head["logits"](head["half_size"](maps)).contiguous(), 1)
        logits = logits.view(*batch["video"].shape[:2], *logits.shape[1:])
        return dict(zip(self.classes, torch.split(logits, list(self.classes.values()), 2), strict=True))
