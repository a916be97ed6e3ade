"""The base class of models with a pretrained encoder (frozen, LoRA or fully trained), and their feature cache.

A clip of T frames is cut into *windows*, the frames that the encoder reads at once. For each window, the encoder
returns a grid of tokens per *time step*, and one pooled vector. The *features* that a head reads are one or the other.
For a clip of 32 frames, and an encoder with a window of 16 frames in which a token spans 2 frames::

    tokens           step = 2     features [B,16,rows·columns,width]
    pooled vectors   step = 16    features [B,2,1,width]
"""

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
        if pooled:
            self.step = encoder.window
            self.grid = (1, 1)
            self.width = encoder.pooled_width
        else:
            self.step = encoder.time_stride
            self.grid = _limit_token_grid(encoder, max_side=grid)
            self.width = encoder.width
        encoder.requires_grad_(config.tuning == "full")
        if config.tuning == "lora":
            _add_adapters(encoder, config.rank)
        self.train()  # puts an encoder that is not fully fine-tuned into evaluation mode

    def train(self, mode: bool = True) -> Self:
        """Set the mode, but keep the encoder in evaluation mode unless it is fully fine-tuned."""
        super().train(mode)
        self.encoder.train(mode and self.config.tuning == "full")
        return self

    def encode(self, video: Tensor) -> Tensor:
        """Normalised RGB clips [B,T,3,H,W] -> features [B,T/step,rows·columns,width], window by window."""
        encoder = self.encoder
        windows = video.reshape(-1, encoder.window, *video.shape[2:])
        if encoder.design.bgr:
            windows = windows.flip(2)
        tokens, pooled_vectors = encoder(windows)
        features: Tensor = pooled_vectors if self.pooled else self._pool_to_grid(tokens)
        return features.reshape(video.shape[0], video.shape[1] // self.step, -1, self.width)

    def _pool_to_grid(self, tokens: Tensor) -> Tensor:
        """Average tokens [B,T',N,D] from the encoder's grid down to `grid`.

        This is adaptive average pooling as a matrix product: Apple's GPU lacks the operation for sizes that do not
        divide.
        """
        if self.grid == self.encoder.grid:
            return tokens
        # Pooling is linear, so pooling a one-hot map for each of the N positions gives its matrix.
        one_hot_maps = torch.eye(tokens.shape[2]).view(-1, *self.encoder.grid)
        pooling_matrix = F.adaptive_avg_pool2d(one_hot_maps, self.grid).flatten(1).T  # [rows·columns,N]
        return pooling_matrix.to(tokens) @ tokens

    def features(self, batch: Mapping[str, Any]) -> tuple[Tensor, Tensor]:
        """Return the features of a batch, 0 for padding, and a mask of the time steps that are real [B,T/step]."""
        features = batch["features"] if "features" in batch else self.encode(batch["video"])
        if "frame_real" not in batch:
            return features, features.new_ones(features.shape[:2], dtype=torch.bool)
        is_real_frame = batch["frame_real"]  # [B,T], False for padding
        real = is_real_frame.view(features.shape[0], -1, self.step).any(2)
        return features * real[..., None, None], real

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Return how the loader is to read clips: as cached features if the encoder is frozen, or else unchanged."""
        if self.config.tuning != "frozen" or self.config.cache == "none":
            return clips
        return EncoderFeatureCache(self, clips).plan(self.reads_pixels)


def _limit_token_grid(encoder: Encoder, max_side: int) -> tuple[int, int]:
    """Return the rows and columns of an encoder's tokens, each at most ``max_side``; 0 sets no limit."""
    tokens_cover_patches = bool(encoder.patch)
    if not tokens_cover_patches:
        raise ConfigError("PanEcho's tokens do not correspond to frames or positions. Use encoder=panecho-frames.")
    rows, columns = encoder.grid
    if max_side == 0:
        return rows, columns
    return min(rows, max_side), min(columns, max_side)


def _add_adapters(encoder: Encoder, rank: int) -> None:
    """Add low-rank adapters to the linear layers of the library's network or, if it has none, to its convolutions."""
    peft = import_library("peft")
    ungrouped_layers = {
        name: layer for name, layer in encoder.network.named_modules() if getattr(layer, "groups", 1) == 1
    }
    has_linear = any(isinstance(layer, nn.Linear) for layer in ungrouped_layers.values())
    layer_types = nn.Linear if has_linear else (nn.Conv2d, nn.Conv3d)
    # A single regular expression, because peft would match a list of names by their suffixes.
    name_pattern = "|".join(name for name, layer in ungrouped_layers.items() if isinstance(layer, layer_types))
    peft.inject_adapter_in_model(peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=name_pattern), encoder.network)


class EncoderFeatureCache(prepare.CachedFeatures):
    """The cached features of a model's frozen encoder."""

    def __init__(self, model: EncoderModel, clips: ClipPlan) -> None:
        self.model = model
        super().__init__(
            encoder=model.encoder,
            encode=model.encode,
            clips=clips,
            settings=_collect_cache_key_settings(model, clips),
            window=model.encoder.window,
            dtype=model.config.cache,
        )

    def _make_zero_features(self, video: Tensor) -> Tensor:
        model = self.model
        return torch.zeros(len(video) // model.step, model.grid[0] * model.grid[1], model.width)


def _collect_cache_key_settings(model: EncoderModel, clips: ClipPlan) -> dict[str, Any]:
    """Return the model's settings on which its features depend. They are hashed into every cache key."""
    config = model.config
    crop = "whole"
    study_layout: tuple[object, ...] = ()
    if isinstance(config, ProbeConfig):
        crop = config.crop
        if config.views:  # a multi-view study with another layout must miss the cache, to be read again and rejected
            study_layout = (config.layout, clips.config.frames, clips.config.stride)
    return {
        "encoder": dataclasses.asdict(model.encoder.design) | {"backbone": config.encoder},
        "features": (model.pooled, model.grid, config.cache),
        "crop": crop,
        "study": study_layout,
    }
