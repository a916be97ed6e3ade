"""The base class of models with a pretrained encoder (frozen, LoRA or fully trained), and their feature cache."""

import dataclasses
from collections.abc import Mapping
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.config.settings import check_setting
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import ConfigError
from medvid_core.specs import ClipSpec
from medvid_encoders.backbones import Encoder, build_encoder, import_library
from medvid_encoders.config import EncoderConfig, ProbeConfig
from medvid_standard import prepare


class EncoderModel(nn.Module):
    """The base of models that put a ``head`` on an ``encoder``.

    Args:
        config: the encoder, and how it is trained.
        clip: length and size of the clips.
        pooled: whether the head reads the pooled vector of each window instead of tokens.
        grid: largest number of rows and columns of tokens; 0 keeps all.

    Attributes:
        step: frames per time step of the features.
        grid: rows and columns of the features.
        width: channels of the features.
        reads_pixels: whether the head or its loss needs more of a clip than the features.
    """

    reads_pixels = False

    def __init__(self, config: EncoderConfig, clip: ClipSpec, pooled: bool = False, grid: int = 0) -> None:
        super().__init__()
        self.config = config
        self.pooled = pooled
        encoder = build_encoder(config.design, config.window, clip.size)
        self.encoder = encoder
        requirement = f"a multiple of the encoder's window, {encoder.window} (model.window)"
        check_setting(clip.frames % encoder.window == 0, "clip.frames", clip.frames, requirement)
        if not pooled and not encoder.patch:
            raise ConfigError("PanEcho's tokens do not correspond to frames or positions. Use encoder=panecho-frames.")
        self.step = encoder.window if pooled else encoder.time_stride
        rows, columns = (min(grid or side, side) for side in encoder.grid)
        self.grid = (1, 1) if pooled else (rows, columns)
        self.width = encoder.pooled_width if pooled else encoder.width
        encoder.requires_grad_(config.tuning == "full")
        if config.tuning == "lora":
            _add_adapters(encoder, config.rank)
        self.train()

    def train(self, mode: bool = True) -> Self:
        """Set the mode, but keep the encoder in evaluation mode unless it is fully fine-tuned."""
        super().train(mode)
        self.encoder.train(mode and self.config.tuning == "full")
        return self

    def encode(self, video: Tensor) -> Tensor:
        """Normalised RGB clips [B,T,3,H,W] -> features [B,T/step,rows·columns,width], window by window."""
        encoder = self.encoder
        windows = video.reshape(-1, encoder.window, *video.shape[2:])
        tokens, pooled = encoder(windows.flip(2) if encoder.design.bgr else windows)
        if not self.pooled and self.grid != encoder.grid:
            tokens = self._pool_to_grid(tokens)
        features: Tensor = pooled if self.pooled else tokens
        return features.reshape(video.shape[0], video.shape[1] // self.step, -1, self.width)

    def _pool_to_grid(self, tokens: Tensor) -> Tensor:
        """Average tokens [B,T',N,D] from the encoder's grid down to `grid`.

        This is adaptive average pooling as a matrix product: Apple's GPU lacks the operation for sizes that do not
        divide.
        """
        one_hot_maps = torch.eye(tokens.shape[2]).view(-1, *self.encoder.grid)
        pooling_matrix = F.adaptive_avg_pool2d(one_hot_maps, self.grid).flatten(1).T  # [rows·columns,N]
        return pooling_matrix.to(tokens) @ tokens

    def features(self, batch: Mapping[str, Any]) -> tuple[Tensor, Tensor]:
        """Return the features of a batch, 0 for padding, and a mask of the time steps that are real [B,T/step]."""
        features = batch["features"] if "features" in batch else self.encode(batch["video"])
        if "frame_real" not in batch:
            return features, features.new_ones(features.shape[:2], dtype=torch.bool)
        real = batch["frame_real"].view(features.shape[0], -1, self.step).any(2)
        return features * real[..., None, None], real

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Take features from the cache if the encoder is frozen; see `ClipPlan.adapt_to`."""
        if self.config.tuning != "frozen" or self.config.cache == "none":
            return clips
        return EncoderFeatureCache(self, clips).plan(self.reads_pixels)


def _add_adapters(encoder: Encoder, rank: int) -> None:
    """Add low-rank adapters to the linear layers of the library's network or, if it has none, to its convolutions."""
    peft = import_library("peft")
    layers = dict(encoder.network.named_modules())
    layers = {name: layer for name, layer in layers.items() if getattr(layer, "groups", 1) == 1}
    has_linear = any(isinstance(layer, nn.Linear) for layer in layers.values())
    layer_types = nn.Linear if has_linear else (nn.Conv2d, nn.Conv3d)
    # A single regular expression, because peft would match a list of names by their suffixes.
    name_pattern = "|".join(name for name, layer in layers.items() if isinstance(layer, layer_types))
    peft.inject_adapter_in_model(peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=name_pattern), encoder.network)


class EncoderFeatureCache(prepare.CachedFeatures):
    """The cached features of a model's frozen encoder."""

    def __init__(self, model: EncoderModel, clips: ClipPlan) -> None:
        self.model = model
        encoder = model.encoder
        config = model.config
        # The layout is part of the cache key, so that a study with another layout is read again, and then rejected.
        study_key: tuple[object, ...] = ()
        if isinstance(config, ProbeConfig) and config.views:
            study_key = (config.layout, clips.config.frames, clips.config.stride)
        settings = {
            "encoder": dataclasses.asdict(encoder.design) | {"backbone": config.encoder},
            "features": (model.pooled, model.grid, config.cache),
            "crop": config.crop if isinstance(config, ProbeConfig) else "whole",
            "study": study_key,
        }
        super().__init__(encoder, model.encode, clips, settings, encoder.window, config.cache)

    def _make_zero_features(self, video: Tensor) -> Tensor:
        model = self.model
        return torch.zeros(len(video) // model.step, model.grid[0] * model.grid[1], model.width)
