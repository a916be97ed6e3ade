"""Encoders of echocardiograms, from torchvision: EchoPrime, PanEcho and EchoNet-Dynamic."""

from collections.abc import Mapping
from typing import ClassVar

from torch import Tensor, nn
from torchvision.models.convnext import CNBlockConfig, ConvNeXt
from torchvision.models.video import mvit_v2_s, r2plus1d_18

from medvid_core.config.settings import check_setting
from medvid_encoders.backbones import Encoder, EncoderOutput, StateDict, compute_sinusoidal_table, rename_keys


class EchoPrime(Encoder):
    """EchoPrime's video encoder (Vukadinovic et al., Nature 2026): MViTv2-S."""

    width = 768
    pooled_width = 512
    time_stride = 2

    def build(self) -> None:
        """Build MViTv2-S. Only the published clip size is accepted, because its position embeddings are fixed."""
        check_setting(tuple(self.size) == (224, 224), "clip.size", list(self.size), "[224,224] for EchoPrime")
        check_setting(self.window == 16, "model.window", self.window, "16 for EchoPrime")
        self.network = mvit_v2_s(num_classes=self.pooled_width)

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the patch tokens after the last norm, and the projected class token."""
        norm_outputs: list[Tensor] = []
        with self.network.norm.register_forward_hook(lambda module, inputs, output: norm_outputs.append(output)):
            pooled = self.network(video.transpose(1, 2))
        patch_tokens = norm_outputs[0][:, 1:]  # the first token is the class token
        return EncoderOutput(self.split_time_steps(patch_tokens), pooled)


class PanEchoFrames(Encoder):
    """PanEcho's image network, ConvNeXt-T, alone. Unlike in `PanEcho`, each input image is one RGB frame."""

    unused: ClassVar[Mapping[str, str]] = {"*_head.*": "its prediction heads", "encoder.t*": "the temporal Transformer"}

    def build(self) -> None:
        """Make ConvNeXt without its last layer."""
        widths = self.design.sizes.get("widths", (96, 192, 384, 768))
        depths = self.design.sizes.get("depths", (3, 3, 9, 3))
        next_widths = (*widths[1:], None)  # the last stage does not downsample
        stages = list(map(CNBlockConfig, widths, next_widths, depths, strict=True))
        self.network = ConvNeXt(stages, stochastic_depth_prob=0.1)
        del self.network.classifier[2]  # the linear layer; the norm and the flattening before it stay
        self.width = self.pooled_width = widths[-1]

    def convert(self, state: StateDict) -> StateDict:
        """Rename the original's keys to those of this module."""
        return rename_keys(state, {r"^encoder\.encoder\.model\.": "network.", r"^encoder\.": ""})

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the last feature map as tokens, and its normalised mean."""
        maps = self.network.features(video[:, 0])
        tokens = maps.flatten(2).mT[:, None]  # [B,D,rows,columns] -> [B,1,N,D]
        pooled = self.network.classifier(self.network.avgpool(maps))
        return EncoderOutput(tokens, pooled)


class PanEcho(PanEchoFrames):
    """PanEcho (Holste et al., JAMA 2025): the image network, then a Transformer."""

    patch = 0
    unused: ClassVar[Mapping[str, str]] = {"*_head.*": "its prediction heads", "*.pe": "computed for any window"}

    def build(self) -> None:
        """Add the Transformer."""
        super().build()
        layer = nn.TransformerEncoderLayer(self.width, nhead=8, dim_feedforward=self.width, dropout=0, batch_first=True)
        self.transformer = nn.TransformerEncoder(layer, num_layers=4)

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the Transformer's tokens, and their mean.

        The original reshapes [B,3,T,H,W] without moving the time axis, so each of its images is three successive
        frames of one colour channel. The weights were trained like this, so the tokens do not correspond to frames.
        """
        images = video.transpose(1, 2).reshape(-1, 3, *video.shape[-2:])
        sequence = self.network(images).view(video.shape[0], self.window, -1)
        tokens = self.transformer(sequence + compute_sinusoidal_table(self.window, self.width).to(sequence))
        return EncoderOutput(tokens[:, :, None], tokens.mean(1))


class EchoNet(Encoder):
    """EchoNet-Dynamic's network for the ejection fraction (Ouyang et al., Nature 2020): R(2+1)D-18."""

    width = 512
    pooled_width = 512
    patch = 16
    time_stride = 8
    unused: ClassVar[Mapping[str, str]] = {"fc.*": "its prediction head"}

    def build(self) -> None:
        """Make the network up to its last stage."""
        self.network = r2plus1d_18()
        del self.network.avgpool, self.network.fc

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the last feature map as tokens, and its mean."""
        maps = video.transpose(1, 2)
        for stage in self.network.children():
            maps = stage(maps)
        return EncoderOutput(self.split_time_steps(maps.flatten(2).mT), maps.mean((2, 3, 4)))
