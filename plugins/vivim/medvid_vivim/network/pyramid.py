"""Vivim on a timm feature pyramid: our own variant, for pretrained encoders other than SegFormer.

The steps of the network, in order; those in brackets are optional:

    encoder             timm's feature maps of each frame, at several *levels* from fine to coarse
    [maxima]            add each pixel's maximum over the clip, at every level
    [statistics]        add each pixel's mean and standard deviation over the clip, at all levels but the coarsest
    stages              Mamba layers over the clip, at the four coarsest levels
    decoder             U-Net's up path
    [motion]            add features of the decoder's mean and standard deviation over the clip
    out                 the pixel classifier
    [temporal_stage]    refine the logits over time; all steps above then see each frame as a clip of its own

The optional ``edgeocr_cls_head``, named as in the original Vivim, predicts edges from one of the levels.

Shapes: B clips of T frames of H x W pixels, feature maps with C channels on an h x w grid, and K classes.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Pyramid, StageState, UpPath, Video, as_batch, resized
from medvid_vivim.config import NUM_LEVELS, VivimConfig
from medvid_vivim.network.details import MotionUNet, add_to_frames, compute_temporal_statistics
from medvid_vivim.network.edge import EDGE_OUTPUT, build_edge_head, count_edge_channels
from medvid_vivim.network.mamba import MambaLayer, apply_over_clips, build_mamba_levels, build_temporal_stage

NOT_CAUSAL_MESSAGE = (
    "This Vivim is not causal and cannot stream. Use medvid-run predict, or train it with preset=auto "
    "model.causal=true."
)


class ClipMaximum(nn.Module):
    """Adds to the features of each frame a projection of their maximum over the clip, pixel by pixel."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.projection = nn.Linear(width, width)

    def forward(self, maps: Tensor, num_frames: int) -> Tensor:
        """[B*T,C,h,w] -> [B*T,C,h,w]. The channels stay last in memory."""
        clips = torch.unflatten(maps.permute(0, 2, 3, 1), 0, (-1, num_frames))
        combined: Tensor = clips + self.projection(clips.amax(1, keepdim=True))
        return combined.flatten(0, 1).permute(0, 3, 1, 2)


class ClipStatistics(nn.Module):
    """Adds to the features of each frame a convolution of their mean and standard deviation over the clip."""

    def __init__(self, width: int) -> None:
        super().__init__()
        convolution = nn.Conv2d(2 * width, width, 3, padding=1, bias=False)
        self.layers = nn.Sequential(convolution, nn.BatchNorm2d(width), nn.ReLU(inplace=True))

    def forward(self, maps: Tensor, is_real: Tensor) -> Tensor:
        """Maps [B*T,C,h,w] -> [B*T,C,h,w]. ``is_real`` [B,T] is False for padding."""
        clips = torch.unflatten(maps, 0, is_real.shape)
        mean, deviation = compute_temporal_statistics(clips, is_real)
        statistics = torch.cat([mean, deviation], 1).to(maps.dtype)
        clip_features = self.layers(statistics.contiguous(memory_format=torch.channels_last))
        return add_to_frames(maps, clip_features).contiguous(memory_format=torch.channels_last)


class PyramidVivim(nn.Module):
    """An image encoder, Vivim's Mamba layers over the clip at its four coarsest levels, and U-Net's decoder.

    The Mamba layers lie between encoder and decoder, not within the encoder, so that its pretrained levels get the
    input that they were trained on. With a `TemporalStage` (temporal refinement of the masks), any such layers scan
    each frame independently, and only the temporal stage scans over time.
    """

    def __init__(self, config: VivimConfig, output: OutputSpec) -> None:
        super().__init__()
        self.output_name = output.name
        self.shuffle_frames = config.shuffle_frames
        self.encoder = Pyramid(
            config.encoder,
            config.in_channels,
            config.fused_width,
            coarsest=config.coarsest,
            standardise=config.standardise,
            full_resolution=config.full_resolution,
            local_contrast=config.local_contrast,
        )
        self.widths = tuple(self.encoder.widths)  # the channels of each level
        self.width = self.widths[0]  # the channels of the decoder's output

        self.stages = build_mamba_levels(config, self.widths[-NUM_LEVELS:])
        if config.mamba_start == "identity":
            self._init_mamba_as_identity()

        self.maxima = nn.ModuleList()
        if config.clip_maximum:
            self.maxima.extend(ClipMaximum(width) for width in self.widths)

        self.decoder = UpPath(self.encoder.widths)
        self.out = nn.Conv2d(self.width, len(output.classes), 1)

        self.statistics = nn.ModuleList()
        self.motion: MotionUNet | None = None
        if config.clip_statistics:
            self.statistics.extend(ClipStatistics(width) for width in self.widths[:-1])
            self.motion = MotionUNet(self.width, self.width)

        self.temporal_stage = build_temporal_stage(config) if config.temporal_stage else None

        self.edge_channels = count_edge_channels(config)
        self.edge_level = _choose_edge_level(strides=self.encoder.reductions)
        self.edgeocr_cls_head = build_edge_head(config, self.widths[self.edge_level]) if config.edge else None

    def _init_mamba_as_identity(self) -> None:
        """Zero the outputs of both residual branches of every Mamba layer."""
        for layer in self.stages.modules():
            if isinstance(layer, MambaLayer):
                nn.init.zeros_(layer.get_parameter("mamba.out_proj.weight"))
                nn.init.zeros_(layer.mlp.fc2.weight)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """``video`` [B,T,C,H,W] -> logits [B,T,K,H,W] (and ``edge`` logits [B,T,C,H,W])."""
        if self.temporal_stage is not None:
            return {self.output_name: self._segment_and_refine(batch)}
        video: Tensor = batch["video"]
        is_real = batch.get("frame_real", torch.ones(video.shape[:2], dtype=torch.bool, device=video.device))
        if self.training and self.shuffle_frames:
            return self._segment_shuffled(video, is_real)
        return self._segment(video, is_real)

    def features(self, video: Video) -> Tensor:
        """Return the decoder's maps [B,T,C,h,w], the input of the pixel classifier, before any temporal stage."""
        batch = as_batch(self, video)
        clips = batch["video"]
        is_real = batch.get("frame_real", clips.new_ones(clips.shape[:2], dtype=torch.bool))
        if self.temporal_stage is None:
            maps, _ = self._encode(clips, is_real)
        else:
            single_frame_clips = clips.flatten(0, 1)[:, None]  # [B*T,1,C,H,W]
            all_real = is_real.new_ones(is_real.numel(), 1)
            maps, _ = self._encode(single_frame_clips, all_real)
        return torch.unflatten(maps, 0, clips.shape[:2])

    def initial_state(self, clips: int) -> StageState:
        """Return the state before the first frame of a stream.

        Raises:
            ConfigError: the network is not causal.
        """
        if self.temporal_stage is None or not self.temporal_stage.causal:
            raise ConfigError(NOT_CAUSAL_MESSAGE)
        return {}

    def step(self, batch: Mapping[str, Any], state: StageState) -> tuple[dict[str, Tensor], StageState]:
        """Segment the next frames of a stream, and return the state after them."""
        next_state = dict(state)  # a copy, which the temporal stage updates in place
        logits = self._segment_and_refine(batch, next_state)
        return {self.output_name: logits}, next_state

    def _segment_and_refine(self, batch: Mapping[str, Any], state: StageState | None = None) -> Tensor:
        """Segment each frame independently, and refine the logits with the temporal stage."""
        assert self.temporal_stage is not None
        video = batch["video"]
        # Stages that release 0.5.0 trained expect the frames to be warped for segmentation, as a test-time
        # augmentation. For other stages, `warp` and `unwarp` return their input.
        views = self.temporal_stage.choose_views(batch)
        single_frame_clips = views.warp(video.flatten(0, 1))[:, None]  # [B*T,1,C,H,W]
        all_real = single_frame_clips.new_ones(single_frame_clips.shape[:2], dtype=torch.bool)
        outputs = self._segment(single_frame_clips, all_real)
        frame_logits = views.unwarp(outputs[self.output_name][:, 0])  # [B*T,K,H,W]
        clip_logits = torch.unflatten(frame_logits, 0, video.shape[:2])
        logits: Tensor = self.temporal_stage(video, clip_logits, batch.get("frame_real"), state)
        return logits

    def _segment_shuffled(self, video: Tensor, is_real: Tensor) -> dict[str, Tensor]:
        """Segment the frames in random order, and restore their order in the outputs."""
        order = torch.rand(video.shape[1], device=video.device).argsort()
        outputs = self._segment(video.index_select(1, order), is_real.index_select(1, order))
        inverse_order = order.argsort()
        return {name: logits.index_select(1, inverse_order) for name, logits in outputs.items()}

    def _segment(self, video: Tensor, is_real: Tensor) -> dict[str, Tensor]:
        features, levels = self._encode(video, is_real)
        outputs = {self.output_name: resize_to_clips(self.out(features), video)}
        if self.edgeocr_cls_head is not None:
            outputs[EDGE_OUTPUT] = resize_to_clips(self.edgeocr_cls_head(levels[self.edge_level]), video)
        return outputs

    def _encode(self, video: Tensor, is_real: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Return the decoder's output maps [B*T,C,h,w], and its input maps at each encoder level."""
        num_frames = video.shape[1]
        levels = self.encoder(video.flatten(0, 1))
        for level, maximum in enumerate(self.maxima):
            levels[level] = maximum(levels[level], num_frames)
        for level, statistics in enumerate(self.statistics):
            levels[level] = statistics(levels[level], is_real)
        first_mamba_level = len(levels) - len(self.stages)
        for level, layers in enumerate(self.stages, start=first_mamba_level):
            levels[level] = apply_over_clips(layers, levels[level], num_frames)
        features: Tensor = self.decoder(levels)
        if self.motion is not None:
            clip_features = torch.unflatten(features, 0, is_real.shape)  # [B,T,C,h,w]
            features = add_to_frames(features, self.motion(clip_features, is_real))
        return features, levels


def _choose_edge_level(strides: Sequence[int]) -> int:
    """Return the coarsest level with at least a quarter of the frame's resolution, or else the finest level."""
    return max((level for level, stride in enumerate(strides) if stride <= 4), default=0)


def resize_to_clips(logits: Tensor, video: Tensor) -> Tensor:
    """Resize logits [B*T,K,h,w] to the video's resolution, and group them into clips [B,T,K,H,W]."""
    logits = resized(logits.contiguous(), video)
    return logits.view(*video.shape[:2], *logits.shape[1:])
