"""MONAI's networks for images, applied to each frame of a video."""

import math

import torch.nn.functional as F
from monai.networks.nets import DynUNet, SegResNet, SwinUNETR
from torch import Tensor, nn

from medvid_core import Batch, ClipSpec, OutputSpec
from medvid_core.losses import segmentation_output
from medvid_monai.config import DynUNetConfig, SegResNetConfig, SwinUNETRConfig


class FrameSegmenter(nn.Module):
    """Maps ``video`` [B,T,C,H,W] of any size to logits [B,T,K,H,W].

    Args:
        network: maps images [N,C,H,W] to logits [N,K,H,W].
        output: the masks that it predicts.
        stride: the factor by which its coarsest level reduces an image. Frames are padded to a multiple of it.
    """

    def __init__(self, network: nn.Module, output: OutputSpec, stride: int) -> None:
        super().__init__()
        self.network = network
        self.output_name = output.name
        self.stride = stride

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Segment every frame."""
        video = batch["video"]
        height, width = video.shape[-2:]
        images = F.pad(video.flatten(0, 1), (0, self._count_padding(width), 0, self._count_padding(height)))
        logits = self.network(images)[..., :height, :width]
        return {self.output_name: logits.unflatten(0, video.shape[:2])}

    def _count_padding(self, length: int) -> int:
        coarsest = max(2, math.ceil(length / self.stride))  # instance normalisation needs more than one pixel
        return coarsest * self.stride - length

    def initial_state(self, clips: int) -> None:
        """Return no state: a frame does not depend on earlier ones."""

    def step(self, batch: Batch, state: None) -> tuple[dict[str, Tensor], None]:
        """Segment the next frames of a stream."""
        return self.forward(batch), None


def build_dynunet(config: DynUNetConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> FrameSegmenter:
    """Build DynUNet for the masks of a data set."""
    output = segmentation_output(outputs)
    halvings = len(config.filters) - 1
    network = DynUNet(
        spatial_dims=2,
        in_channels=clip.channels,
        out_channels=len(output.classes),
        kernel_size=[3] * len(config.filters),
        strides=[1] + [2] * halvings,
        upsample_kernel_size=[2] * halvings,
        filters=config.filters,
        res_block=config.res_block,
    )
    return FrameSegmenter(network, output, stride=2**halvings)


def build_segresnet(config: SegResNetConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> FrameSegmenter:
    """Build SegResNet for the masks of a data set."""
    output = segmentation_output(outputs)
    halvings = len(config.blocks_down) - 1
    network = SegResNet(
        spatial_dims=2,
        in_channels=clip.channels,
        out_channels=len(output.classes),
        init_filters=config.init_filters,
        blocks_down=config.blocks_down,
        blocks_up=(1,) * halvings,
    )
    return FrameSegmenter(network, output, stride=2**halvings)


def build_swinunetr(config: SwinUNETRConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> FrameSegmenter:
    """Build SwinUNETR for the masks of a data set."""
    output = segmentation_output(outputs)
    network = SwinUNETR(
        spatial_dims=2,
        in_channels=clip.channels,
        out_channels=len(output.classes),
        feature_size=config.feature_size,
        depths=config.depths,
        use_v2=config.use_v2,
    )
    return FrameSegmenter(network, output, stride=32)
