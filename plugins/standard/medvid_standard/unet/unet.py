"""A residual U-Net applied to each frame: the baseline for video models."""

import torch
from torch import Tensor, nn

from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError
from medvid_core.losses import segmentation_output
from medvid_core.specs import OutputSpec
from medvid_standard.layers.pyramid import Pyramid, UpPath, resized
from medvid_standard.unet.config import UNetConfig
from medvid_standard.unet.residual import UNetBuilder


class _StreamingUNet(nn.Module):
    """A U-Net that sees each frame alone can run on a stream, and needs no state for that."""

    sees_other_frames = False

    def initial_state(self, clips: int) -> None:
        """Return no state. ConfigError: the network looks at later frames."""
        if self.sees_other_frames:
            raise ConfigError(
                "This U-Net needs whole clips and cannot stream. Use medvid-run predict, or train with model.time=none."
            )

    def step(self, batch: Batch, state: None) -> tuple[dict[str, Tensor], None]:
        """Segment the next frames of a stream."""
        return self.forward(batch), None


class FrameUNet(_StreamingUNet):
    """Segments every frame, by default without seeing the others: ``video`` [B,T,C,H,W] → logits [B,T,K,H,W].

    With residual units, the decoder normalises its final channels. Therefore they are used as features here, and a
    1×1 convolution computes the logits, as in the paper (Ronneberger et al., MICCAI 2015): a separately normalised
    class would cover the same fraction of every frame.
    """

    def __init__(self, config: UNetConfig, output: OutputSpec) -> None:
        super().__init__()
        self.output_name = output.name
        self.is_3d = config.time == "convolutions"
        self.neighbours = config.neighbours if config.time == "channels" else 0
        self.sees_other_frames = self.is_3d or self.neighbours > 0
        builder = UNetBuilder(is_3d=self.is_3d, units=config.residual_units, dropout=config.dropout)
        self.net = builder.build_network(config.in_channels * (1 + 2 * self.neighbours), config.channels)
        self.head = nn.Conv2d(config.channels[0], len(output.classes), 1)

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Segment every frame."""
        video = batch["video"]
        if self.is_3d:
            features = self.net(video.transpose(1, 2)).transpose(1, 2).flatten(0, 1)
        else:
            features = self.net(stack_neighbours(video, self.neighbours).flatten(0, 1))
        return {self.output_name: self.head(features).unflatten(0, video.shape[:2])}


class PyramidUNet(_StreamingUNet):
    """A U-Net whose encoder is a timm network, for pretrained weights: ``video`` [B,T,C,H,W] → logits [B,T,K,H,W]."""

    def __init__(self, config: UNetConfig, output: OutputSpec) -> None:
        super().__init__()
        self.output_name = output.name
        self.encoder = Pyramid(
            config.encoder,
            config.in_channels,
            width=config.channels[0],
            coarsest=config.coarsest,
            standardise=config.standardise,
            full_resolution=config.full_resolution,
            local_contrast=config.local_contrast,
        )
        self.decoder = UpPath(self.encoder.widths)
        self.head = nn.Conv2d(self.encoder.widths[0], len(output.classes), 1)

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Segment every frame."""
        video = batch["video"]
        features = self.decoder(self.encoder(video.flatten(0, 1)))
        logits = resized(self.head(features).contiguous(), video)
        return {self.output_name: torch.unflatten(logits, 0, video.shape[:2])}


def stack_neighbours(video: Tensor, count: int) -> Tensor:
    """Return each frame with those around it as further channels: [B,T,C,H,W] → [B,T,C·(2·count+1),H,W]."""
    if not count:
        return video
    last = video.shape[1] - 1
    frames = torch.arange(last + 1, device=video.device)
    return torch.cat([video[:, (frames + step).clamp(0, last)] for step in range(-count, count + 1)], 2)


def build_points(config: UNetConfig, outputs: tuple[OutputSpec, ...]) -> FrameUNet | PyramidUNet:
    """Build the U-Net with a heatmap for each point of one output. ConfigError: there are several outputs, or none."""
    if len(outputs) != 1:
        names = ", ".join(output.name for output in outputs) or "none"
        raise ConfigError(f"This model finds the points of one output; requested: {names}. Choose with outputs=[…].")
    network_class = PyramidUNet if config.encoder else FrameUNet
    return network_class(config, outputs[0])


def build(config: UNetConfig, outputs: tuple[OutputSpec, ...]) -> FrameUNet | PyramidUNet:
    """Build the per-frame U-Net for one segmentation output."""
    network_class = PyramidUNet if config.encoder else FrameUNet
    return network_class(config, segmentation_output(outputs))
