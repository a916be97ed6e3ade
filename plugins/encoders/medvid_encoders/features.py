"""An encoder under a head: frozen, with adapters or trained; and the cache that runs a frozen one once per window."""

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
from medvid_encoders.backbones import Encoder, build_encoder, library
from medvid_encoders.config import EncoderConfig
from medvid_standard import prepare


class OnEncoder(nn.Module):
    """The base of models that put a ``head`` on an ``encoder``.

    Args:
        config: the encoder, and how it is trained.
        clip: length and size of the clips.
        pooled: whether the head reads the pooled vector of each window instead of tokens.
        grid: largest number of rows and columns of tokens; 0 keeps all.

    Attributes:
        step: frames per time step of the features.
        grid: their rows and columns.
        width: their channels.
        reads_pixels: whether the head or its loss needs more of a clip than the features.
    """

    reads_pixels = False

    def __init__(self, config: EncoderConfig, clip: ClipSpec, pooled: bool = False, grid: int = 0) -> None:
        super().__init__()
        self.config, self.pooled = config, pooled
        self.encoder = encoder = build_encoder(config.design, config.window, clip.size)
        whole = f"a multiple of the encoder's window, {encoder.window} (model.window)"
        check_setting(clip.frames % encoder.window == 0, "clip.frames", clip.frames, whole)
        if not pooled and not encoder.patch:
            raise ConfigError("PanEcho's tokens belong to no frame and no place. Use encoder=panecho-frames.")
        self.step = encoder.window if pooled else encoder.time_stride
        rows, columns = (min(grid or side, side) for side in encoder.grid)
        self.grid = (1, 1) if pooled else (rows, columns)
        self.width = encoder.pooled_width if pooled else encoder.width
        encoder.requires_grad_(config.tuning == "full")
        if config.tuning == "lora":
            _add_adapters(encoder, config.rank)
        self.train()

    def train(self, mode: bool = True) -> Self:
        """Leave dropout and batch statistics of the encoder alone, unless all of it is trained."""
        super().train(mode)
        self.encoder.train(mode and self.config.tuning == "full")
        return self

    def encode(self, video: Tensor) -> Tensor:
        """Normalised RGB clips [B,T,3,H,W] -> features [B,T/step,rows·columns,width], window by window."""
        encoder = self.encoder
        windows = video.reshape(-1, encoder.window, *video.shape[2:])
        tokens, pooled = encoder(windows.flip(2) if encoder.design.bgr else windows)
        if not self.pooled and self.grid != encoder.grid:
            # adaptive pooling as a product: Apple's GPU lacks the operation for uneven sizes
            places = torch.eye(tokens.shape[2]).view(-1, *encoder.grid)
            tokens = F.adaptive_avg_pool2d(places, self.grid).flatten(1).T.to(tokens) @ tokens
        found: Tensor = pooled if self.pooled else tokens
        return found.reshape(video.shape[0], video.shape[1] // self.step, -1, self.width)

    def features(self, batch: Mapping[str, Any]) -> tuple[Tensor, Tensor]:
        """Return the features of a batch, 0 for padding, and which time steps are real [B,T/step]."""
        found = batch["features"] if "features" in batch else self.encode(batch["video"])
        if "frame_real" not in batch:
            return found, found.new_ones(found.shape[:2], dtype=torch.bool)
        real = batch["frame_real"].view(found.shape[0], -1, self.step).any(2)
        return found * real[..., None, None], real

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Take features from the cache if the encoder is frozen; see `ClipPlan.adapt_to`."""
        if self.config.tuning != "frozen" or self.config.cache == "none":
            return clips
        return CachedFeatures(self, clips).plan(self.reads_pixels)


def _add_adapters(encoder: Encoder, rank: int) -> None:
    """Add low-rank adapters to the linear layers of the library's network or, if it has none, to its convolutions."""
    peft = library("peft")
    layers = dict(encoder.network.named_modules())
    layers = {name: layer for name, layer in layers.items() if getattr(layer, "groups", 1) == 1}
    has_linear = any(isinstance(layer, nn.Linear) for layer in layers.values())
    kind = nn.Linear if has_linear else (nn.Conv2d, nn.Conv3d)
    # as one expression: peft would match a list by its endings
    names = "|".join(name for name, layer in layers.items() if isinstance(layer, kind))
    peft.inject_adapter_in_model(peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=names), encoder.network)


class CachedFeatures(prepare.CachedFeatures):
    """The cached features of a model's frozen encoder."""

    def __init__(self, model: OnEncoder, clips: ClipPlan) -> None:
        self.model = model
        encoder, config = model.encoder, model.config
        # a study in another layout must miss the cache, so that its framing refuses it
        study = (getattr(config, "layout", None), clips.config.frames, clips.config.stride)
        settings = {
            "encoder": dataclasses.asdict(encoder.design) | {"backbone": config.encoder},
            "features": (model.pooled, model.grid, config.cache),
            "crop": getattr(config, "crop", "whole"),
            "study": study if getattr(config, "views", ()) else (),
        }
        super().__init__(encoder, model.encode, clips, settings, encoder.window, config.cache)

    def _absent(self, video: Tensor) -> Tensor:
        model = self.model
        return torch.zeros(len(video) // model.step, model.grid[0] * model.grid[1], model.width)
