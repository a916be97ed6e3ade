"""The published Vivim network, which predicts a segmentation mask for every frame of a clip.

Shapes: B clips of T frames, with C channels of H x W pixels, and K classes.
"""

from collections.abc import Mapping
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Video, as_batch
from medvid_vivim.config import VARIANT_ADVICE, VivimConfig
from medvid_vivim.network.decoder import SegformerDecoder
from medvid_vivim.network.details import DetailEncoder, OutlineRefiner
from medvid_vivim.network.edge import EDGE_OUTPUT, build_edge_head, count_edge_channels
from medvid_vivim.network.mamba import apply_over_clips, build_mamba_levels
from medvid_vivim.network.pyramid import PyramidVivim, resize_to_clips
from medvid_vivim.network.segformer import MixTransformer

_RESIDUAL_OUTPUT_LAYERS = ("attention.output.dense", "mlp.dense2", "mamba.out_proj", "mlp.fc2")
"""The last layer of each residual branch. A block is the identity if these are zero."""


class VivimEncoder(nn.Module):
    """Four levels, each a patch embedding and SegFormer blocks frame by frame, then Mamba layers over the clip."""

    def __init__(self, config: VivimConfig) -> None:
        super().__init__()
        self.downsample_layers = MixTransformer(config)
        self.stages = build_mamba_levels(config, config.level_widths)

    def forward(self, video: Tensor, details: Tensor | None = None) -> list[Tensor]:
        """[B,T,C,H,W] -> [B*T,C_i,h_i,w_i] of each level. A level's output is the next one's input.

        ``details`` [B*T,h_0*w_0,C_0] are added to the first tokens.
        """
        # The token blocks need the channels last. With that memory format, nothing is copied between levels.
        x = video.flatten(0, 1).contiguous(memory_format=torch.channels_last)
        features = []
        for index, layers in enumerate(self.stages):
            extra_tokens = details if index == 0 else None
            x = self.downsample_layers(x, index, extra_tokens)
            x = apply_over_clips(layers, x, video.shape[1])
            features.append(x)
        return features


class Vivim(nn.Module):
    """The network (Yang et al., IEEE TCSVT 2025), under the original's parameter names."""

    def __init__(self, config: VivimConfig, output: OutputSpec) -> None:
        super().__init__()
        self.config = config
        self.output_name = output.name
        self.widths = tuple(config.level_widths)
        self.width = config.fused_width
        self.encoder = VivimEncoder(config)
        self.decoder = SegformerDecoder(
            config.level_widths,
            config.fused_width,
            config.decoder_dropout,
            map_dropout=config.map_dropout,
            channel_dropout=config.channel_dropout,
        )
        self.out = nn.Conv2d(config.fused_width, len(output.classes), 1)
        if config.details:
            self.details = DetailEncoder(config.in_channels, config.details, config.level_widths[0])
            self.outlines = OutlineRefiner(config.fused_width, config.details, len(output.classes))
        if config.edge:
            self.edgeocr_cls_head = build_edge_head(config, config.level_widths[0])
        if config.start == "quick":
            self._init_for_short_runs()

    @torch.no_grad()
    def _init_for_short_runs(self) -> None:
        """Initialise for ``model.start=quick``: every block is the identity, and the masks are mostly background."""
        for name, parameter in self.encoder.named_parameters():
            if name.rpartition(".")[0].endswith(_RESIDUAL_OUTPUT_LAYERS):
                parameter.zero_()
        # Without a bias, the layer norm after the first convolution would remove the brightness of a patch.
        self.get_parameter("encoder.downsample_layers.patch_embeddings.0.proj.bias").normal_(std=0.3)
        self.out.weight.mul_(0.1)
        # With several classes, channel 0 is the background. With one class, it is the foreground.
        self.get_parameter("out.bias")[0] = 2.0 if self.out.out_channels > 1 else -2.0

    @property
    def edge_channels(self) -> int:
        """Channels of the edge output; 0 without one."""
        return count_edge_channels(self.config)

    def initial_state(self, clips: int) -> NoReturn:
        """Raise a `ConfigError`, because this network is not causal and cannot stream."""
        raise ConfigError(
            "Vivim on SegFormer, the published network, is not causal and cannot stream. Use medvid-run predict. Or "
            f"train medvid's variant with model.causal=true: {VARIANT_ADVICE}."
        )

    def zero_detail_branch(self) -> None:
        """Zero the output layers of the detail branch, so that published weights give their original predictions."""
        if self.config.details:
            for output_layer in (self.details.norm, self.outlines.heads):
                for parameter in output_layer.parameters():
                    nn.init.zeros_(parameter)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """``video`` [B,T,C,H,W] -> logits [B,T,K,H,W] (and ``edge`` logits [B,T,C,H,W])."""
        video: Tensor = batch["video"]
        fused, finest, details = self._encode(video)
        coarse_logits = self.out(fused)
        logits = resize_to_clips(coarse_logits, video)
        if details is not None:
            is_real = batch.get("frame_real", torch.ones(video.shape[:2], dtype=torch.bool, device=video.device))
            logits = logits + resize_to_clips(self.outlines(coarse_logits, fused, details, is_real), video)
        outputs = {self.output_name: logits}
        if self.config.edge:
            outputs[EDGE_OUTPUT] = resize_to_clips(self.edgeocr_cls_head(finest), video)
        return outputs

    def features(self, video: Video) -> Tensor:
        """Return the decoder's maps [B,T,C,H/4,W/4], the input of the pixel classifier."""
        clips = as_batch(self, video)["video"]
        return torch.unflatten(self._encode(clips)[0], 0, clips.shape[:2])

    def _encode(self, video: Tensor) -> tuple[Tensor, Tensor, Tensor | None]:
        """Return the maps [B*T,C,h,w] of the decoder, of the first level, and of `DetailEncoder` (None without it)."""
        if video.shape[2] != self.config.in_channels:
            raise ConfigError(
                f"The video has {video.shape[2]} channels, the model is made for {self.config.in_channels}. "
                f"Set model.in_channels={video.shape[2]}."
            )
        details = detail_tokens = None
        if self.config.details:
            details, detail_tokens = self.details(video)
        levels = self.encoder(video, detail_tokens)
        return self.decoder(levels), levels[0], details


def build(config: VivimConfig, outputs: tuple[OutputSpec, ...]) -> Vivim | PyramidVivim:
    """Make the network for one segmentation output.

    Raises:
        ConfigError: other tasks, several outputs, an output with the name of the edge output, or a temporal stage
            without an encoder.
    """
    if len(outputs) != 1 or outputs[0].task != "segmentation":
        requested_outputs = ", ".join(f"{output.name} ({output.task})" for output in outputs) or "none"
        raise ConfigError(f"Vivim predicts exactly one segmentation; asked for: {requested_outputs}.")
    if config.edge and outputs[0].name == EDGE_OUTPUT:
        raise ConfigError(
            f"With model.edge, the output name {EDGE_OUTPUT!r} is reserved; name the segmentation otherwise."
        )
    if (config.causal or config.temporal_stage) and not config.encoder:
        raise ConfigError(
            "Vivim on SegFormer, the published network, has no temporal stage and cannot stream. Leave out "
            f"model.causal and model.temporal_stage. Or, for medvid's variant, {VARIANT_ADVICE}."
        )
    if config.causal and not config.temporal_stage:
        raise ConfigError(
            "Only a Vivim with a temporal stage can be causal. Add preset=auto model.temporal_stage=true."
        )
    if config.encoder:
        return PyramidVivim(config, outputs[0])
    return Vivim(config, outputs[0])
