"""The embedding of frames as the tokens that the temporal network reads.

Shapes: B clips, T frames, D features of a token, E features of the image encoder.

Motion is read by one of two modules. The *motion branch* (`MotionBranch`) reads differences of downsized frames. With
``model.motion_size``, the *motion network* (`MotionEncoder`) reads frames and their flow instead.

A `ClipPlan` tells the data loader what a batch holds. The features of a frozen encoder can come from a cache:

==============================  =============================================================================
model                           its batches hold
==============================  =============================================================================
trained encoder                 ``video`` [B,T,C,H,W]
frozen encoder                  ``features`` [B,T,E]
frozen encoder, motion branch   ``features``: for each frame, E features and then the downsized frame, flat
frozen encoder, motion network  ``video`` and ``features``; with ``probe_stride``, those of every n-th frame
==============================  =============================================================================

If nothing is cached, as in a stream, a batch holds only ``video``.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from medvid_cnn_mamba.config import VideoNetConfig
from medvid_cnn_mamba.network.encoder import FrameEncoder, MotionBranch, average_pool
from medvid_cnn_mamba.network.motion import MotionEncoder
from medvid_core import on_host
from medvid_core.errors import DataError
from medvid_standard.prepare import CachedFeatures, ClipPlan


class FrameEmbedding(nn.Module):
    """Embeds each frame as one token.

    A token is the sum of up to three projections: of the frame's appearance, of the motion since the previous frame,
    and of the time since that frame. The submodules of an unused part are None.

    Attributes:
        encoder: the image encoder.
        project: projects the encoder's features to a token.
        motion: the motion branch or the motion network.
        project_motion: projects the motion features to a token.
        gap: projects the time since the previous frame to a token.
    """

    def __init__(self, config: VideoNetConfig) -> None:
        super().__init__()
        self.encoder = FrameEncoder(config.encoder, config.drop_path, config.encoder_size, config.frozen)
        self.frozen_norm = config.frozen_norm
        self.motion_size = config.motion_size
        self.probe_stride = config.probe_stride
        self.motion: MotionEncoder | MotionBranch | None = None
        if config.motion_size:
            self.motion = MotionEncoder(config.motion_width, config.motion_size, config.frame_gain)
        elif config.motion:
            self.motion = MotionBranch(config.motion_width)
        self.gap = nn.Linear(1, config.width) if config.time_gaps else None
        self.project: nn.Sequential | None = None
        has_encoder = bool(self.encoder.width)
        only_probe_reads_encoder = bool(config.probe_stride)
        if has_encoder and not only_probe_reads_encoder:
            self.project = nn.Sequential(nn.LayerNorm(self.encoder.width), nn.Linear(self.encoder.width, config.width))
        self.project_motion = None if self.motion is None else nn.Linear(self.motion.width, config.width)
        if self.project is not None and self.motion is not None:
            # A clip's frames look nearly the same. Their projection starts at zero, or it would mask the motion.
            nn.init.zeros_(cast(nn.Linear, self.project[1]).weight)

    def train(self, mode: bool = True) -> FrameEmbedding:
        """Set the mode. With ``frozen_norm``, batch normalisation uses and keeps its stored statistics."""
        super().train(mode)
        for module in self.modules():
            if self.frozen_norm and isinstance(module, nn.modules.batchnorm._BatchNorm):
                module.eval()
        return self

    def forward(self, batch: Mapping[str, Any], previous: FramesState | None = None) -> tuple[Tensor, Tensor]:
        """Return the tokens [B,T,D] of ``video`` [B,T,C,H,W], and the encoder features [B,T,E] that went into them.

        E is 0 if the temporal network does not read the encoder.

        Args:
            batch: the clip.
            previous: the previous frame of a stream.
        """
        video = self._get_motion_input(batch)
        embeddings = []
        encoder_features = video.new_zeros(*video.shape[:2], 0)
        if self.project is not None:
            encoder_features = self.encode(batch)
            embeddings.append(self.project(encoder_features))
        if self.motion is not None and self.project_motion is not None:
            previous_frame = None if previous is None else previous.frame
            embeddings.append(self.project_motion(self.motion(video, previous_frame)))
        if self.gap is not None:
            gaps = self._compute_time_gaps(batch["time_s"], previous)
            embeddings.append(self.gap(gaps.to(embeddings[0])))
        return sum(embeddings[1:], embeddings[0]), encoder_features

    def encode(self, batch: Mapping[str, Any]) -> Tensor:
        """Return the encoder's features of every frame [B,T,E] or, with ``probe_stride``, of every n-th."""
        if "features" in batch:
            return cast(Tensor, batch["features"][..., : self.encoder.width])
        stride = self.probe_stride or 1
        return cast(Tensor, self.encoder(batch["video"][:, ::stride]))

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Return a plan whose clips hold the features of a frozen encoder, and frames only if they are still needed."""
        if not self.encoder.frozen:
            return clips
        has_motion_network = bool(self.motion_size)
        has_motion_branch = self.motion is not None and not has_motion_network
        cache_settings = {"encoder": f"timm {self.encoder.name}", "motion": has_motion_branch}
        if has_motion_network:
            cache = CachedFeatures(
                self.encoder, encode=self.encoder, clips=clips, settings=cache_settings, every=self.probe_stride
            )
            return cache.plan(pixels=True)  # the motion network reads the frames themselves
        cache = CachedFeatures(self.encoder, encode=self._compute_cache_entry, clips=clips, settings=cache_settings)
        return cache.plan()

    def training_clips(self, clips: ClipPlan) -> ClipPlan | None:
        """Return a plan that loads frames at the motion network's size; None if the trained layers need the full size.

        Augmentation then changes these frames. Any cached features are computed from the unaugmented ones.
        """
        if not self.encoder.frozen or not self.motion_size:
            return None
        tokens_need_encoder = not self.probe_stride
        if tokens_need_encoder:  # the encoder cannot read the small frames, so its features must come from the cache
            clips = self.cached_clips(clips)
            if clips.features is None:  # an encoder that a derived model has modified is never cached
                return None
        small_clip_config = replace(clips.config, size=(self.motion_size, self.motion_size))
        return replace(clips, config=small_clip_config)

    def _compute_cache_entry(self, video: Tensor) -> Tensor:
        """Return the features of frames [B,T,E], followed by the downsized frames that the motion branch reads."""
        encoder_features: Tensor = self.encoder(video)
        if self.motion is None:
            return encoder_features
        small_frames = average_pool(video.flatten(0, 1), MotionBranch.SIDE)
        return torch.cat([encoder_features, small_frames.reshape(*video.shape[:2], -1)], 2)

    def _get_motion_input(self, batch: Mapping[str, Any]) -> Tensor:
        """Return the frames [B,T,C,H,W]; if cached features have replaced them, the downsized ones."""
        has_cached_small_frames = "features" in batch and isinstance(self.motion, MotionBranch)
        if not has_cached_small_frames:
            return cast(Tensor, batch["video"])
        small_frames = batch["features"][..., self.encoder.width :]
        return torch.unflatten(small_frames, 2, (-1, MotionBranch.SIDE, MotionBranch.SIDE))

    def _compute_time_gaps(self, times: Tensor, previous: FramesState | None) -> Tensor:
        """Return log(1 + seconds since the previous frame), [B,T,1]; 0 where unknown.

        Raises:
            DataError: a clip has no times at all.
        """
        can_read_values = not times.is_meta and not torch.compiler.is_compiling()
        if can_read_values and on_host(times).isnan().all(1).any():
            raise DataError(
                "model.time_gaps=true needs the times of frames, but a video has neither time stamps nor a frame "
                "rate. Train with model.time_gaps=false, or give the frame rate (column fps of a table of videos)."
            )
        time_before_clip = times[:, 0] if previous is None else previous.time
        previous_times = torch.cat([time_before_clip[:, None], times[:, :-1]], 1)
        return (times - previous_times).nan_to_num(0).clamp(min=0).log1p()[..., None]

    def remember(self, batch: Mapping[str, Any]) -> FramesState:
        """Return the clip's last frame and its time, which the next step of a stream needs."""
        video = self._get_motion_input(batch)
        times = batch["time_s"] if self.gap is not None else video.new_zeros(video.shape[:2])
        return FramesState(video[:, -1], times[:, -1])


class FramesState(NamedTuple):
    """The last frame [B,C,H,W] and its time [B] in seconds."""

    frame: Tensor
    time: Tensor
