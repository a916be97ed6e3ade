"""Vivim on a timm feature pyramid: our own variant, for pretrained encoders other than SegFormer."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Pyramid, StageState, UpPath, Video, as_batch, resized
from medvid_vivim.config import VivimConfig
from medvid_vivim.network.details import Motion, add_to_frames, over_time
from medvid_vivim.network.edge import EDGE_OUTPUT, build_edge_head, count_edge_channels
from medvid_vivim.network.mamba import MambaLayer, build_temporal_stage, mamba_stages, over_clips

NOT_CAUSAL = (
    "This Vivim is not causal and cannot stream. Use medvid-run predict, or train it with preset=auto "
    "model.causal=true."
)


class ClipMaximum(nn.Module):
    """Adds to the features of each frame a projection of their maximum over the clip, pixel by pixel."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.projection = nn.Linear(width, width)

    def forward(self, maps: Tensor, frames: int) -> Tensor:
        """[B*T,C,h,w] -> [B*T,C,h,w]. The channels stay last in memory."""
        clips = torch.unflatten(maps.permute(0, 2, 3, 1), 0, (-1, frames))
        gathered: Tensor = clips + self.projection(clips.amax(1, keepdim=True))
        return gathered.flatten(0, 1).permute(0, 3, 1, 2)


class ClipStatistics(nn.Module):
    """Adds to the features of each frame a convolution of their mean and standard deviation over the clip."""

    def __init__(self, width: int) -> None:
        super().__init__()
        convolution = nn.Conv2d(2 * width, width, 3, padding=1, bias=False)
        self.layers = nn.Sequential(convolution, nn.BatchNorm2d(width), nn.ReLU(inplace=True))

    def forward(self, maps: Tensor, real: Tensor) -> Tensor:
        """Maps [B*T,C,h,w], and which frames are no padding [B,T] -> [B*T,C,h,w]."""
        statistics = torch.cat(over_time(torch.unflatten(maps, 0, real.shape), real), 1).to(maps.dtype)
        gathered = self.layers(statistics.contiguous(memory_format=torch.channels_last))
        return add_to_frames(maps, gathered).contiguous(memory_format=torch.channels_last)


class PyramidVivim(nn.Module):
    """An image encoder, Vivim's Mamba layers over the clip at its four coarsest levels, and U-Net's decoder.

    The Mamba layers lie between encoder and decoder, not within the encoder: its pretrained stages get the input that
    they were trained on. With a `TemporalStage`, any such layers scan each frame alone, and the stage scans time.
    """

    def __init__(self, config: VivimConfig, output: OutputSpec) -> None:
        super().__init__()
        self.output_name, self.shuffle_frames = output.name, config.shuffle_frames
        self.encoder = Pyramid(
            config.encoder,
            config.in_channels,
            config.fused_width,
            config.coarsest,
            config.standardise,
            config.full_resolution,
            config.local_contrast,
        )
        self.widths = tuple(self.encoder.widths)
        self.width = self.widths[0]
        self.stages = mamba_stages(config, self.encoder.widths[-len(config.mamba_depths) :])
        if config.mamba_start == "identity":
            for layer in self.stages.modules():
                if isinstance(layer, MambaLayer):
                    nn.init.zeros_(layer.get_parameter("mamba.out_proj.weight"))
                    nn.init.zeros_(layer.mlp.fc2.weight)
        self.maxima = nn.ModuleList(map(ClipMaximum, self.encoder.widths if config.clip_maximum else ()))
        self.decoder = UpPath(self.encoder.widths)
        self.out = nn.Conv2d(self.encoder.widths[0], len(output.classes), 1)
        self.statistics = nn.ModuleList(map(ClipStatistics, self.encoder.widths[:-1] if config.clip_statistics else ()))
        self.motion = Motion(self.encoder.widths[0], self.encoder.widths[0]) if config.clip_statistics else None
        self.temporal_stage = build_temporal_stage(config) if config.temporal_stage else None
        self.edge_channels = count_edge_channels(config)
        self.edge_level = max(0, sum(reduction <= 4 for reduction in self.encoder.reductions) - 1)
        self.edgeocr_cls_head = build_edge_head(config, self.widths[self.edge_level]) if config.edge else None

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """``video`` [B,T,C,H,W] -> logits [B,T,K,H,W] (and ``edge`` logits [B,T,C,H,W])."""
        if self.temporal_stage is not None:
            return {self.output_name: self._segment_and_follow(batch)}
        video: Tensor = batch["video"]
        real = batch.get("frame_real", torch.ones(video.shape[:2], dtype=torch.bool, device=video.device))
        if not (self.training and self.shuffle_frames):
            return self._segment(video, real)
        order = torch.rand(video.shape[1], device=video.device).argsort()
        outputs = self._segment(video.index_select(1, order), real.index_select(1, order))
        return {name: logits.index_select(1, order.argsort()) for name, logits in outputs.items()}

    def features(self, video: Video) -> Tensor:
        """Return the decoder's maps [B,T,C,h,w], which the classifier of pixels reads. A temporal stage comes later."""
        batch = as_batch(self, video)
        clips = batch["video"]
        real = batch.get("frame_real", clips.new_ones(clips.shape[:2], dtype=torch.bool))
        if self.temporal_stage is None:
            maps = self._encode(clips, real)[0]
        else:
            maps = self._encode(clips.flatten(0, 1)[:, None], real.new_ones(real.numel(), 1))[0]
        return torch.unflatten(maps, 0, clips.shape[:2])

    def initial_state(self, clips: int) -> StageState:
        """Return the state before the first frame of a stream. ConfigError: the network is not causal."""
        if self.temporal_stage is None or not self.temporal_stage.causal:
            raise ConfigError(NOT_CAUSAL)
        return {}

    def step(self, batch: Mapping[str, Any], state: StageState) -> tuple[dict[str, Tensor], StageState]:
        """Segment the next frames of a stream, and return the state after them."""
        state = dict(state)
        return {self.output_name: self._segment_and_follow(batch, state)}, state

    def _segment_and_follow(self, batch: Mapping[str, Any], state: StageState | None = None) -> Tensor:
        """Segment each frame alone, and let the temporal stage correct the logits."""
        assert self.temporal_stage is not None
        video, views = batch["video"], self.temporal_stage.choose_views(batch)
        frames = views.bend(video.flatten(0, 1))[:, None]
        outputs = self._segment(frames, frames.new_ones(frames.shape[:2], dtype=torch.bool))
        single = views.unbend(outputs[self.output_name][:, 0])
        logits: Tensor = self.temporal_stage(
            video, torch.unflatten(single, 0, video.shape[:2]), batch.get("frame_real"), state
        )
        return logits

    def _segment(self, video: Tensor, real: Tensor) -> dict[str, Tensor]:
        features, levels = self._encode(video, real)
        outputs = {self.output_name: resize_to_clips(self.out(features), video)}
        if self.edgeocr_cls_head is not None:
            outputs[EDGE_OUTPUT] = resize_to_clips(self.edgeocr_cls_head(levels[self.edge_level]), video)
        return outputs

    def _encode(self, video: Tensor, real: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Return the maps [B*T,C,h,w] of the decoder, and those of the levels that it has read."""
        levels = self.encoder(video.flatten(0, 1))
        for level, maximum in enumerate(self.maxima):
            levels[level] = maximum(levels[level], video.shape[1])
        for level, statistics in enumerate(self.statistics):
            levels[level] = statistics(levels[level], real)
        for level, layers in enumerate(self.stages, len(levels) - len(self.stages)):
            levels[level] = over_clips(layers, levels[level], video.shape[1])
        features: Tensor = self.decoder(levels)
        if self.motion is not None:
            features = add_to_frames(features, self.motion(torch.unflatten(features, 0, real.shape), real))
        return features, levels


def resize_to_clips(logits: Tensor, video: Tensor) -> Tensor:
    """[B*T,K,h,w] -> [B,T,K,H,W] of the video."""
    logits = resized(logits.contiguous(), video)
    return logits.view(*video.shape[:2], *logits.shape[1:])
