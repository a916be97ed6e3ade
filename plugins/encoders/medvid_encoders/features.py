"""An encoder under a head: frozen, with adapters or trained; and the cache that runs a frozen one once per window."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
import torch.nn.functional as F
from safetensors.torch import load, save
from torch import Tensor, nn

from medvid_core.config import check_setting
from medvid_core.data.cases import Array, Case, Sample
from medvid_core.data.fan import fan_box
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.errors import ConfigError
from medvid_core.hashes import hash_of
from medvid_core.models import weights_hash
from medvid_core.specs import ClipSpec
from medvid_encoders.backbones import Encoder, build_encoder, library
from medvid_encoders.config import EncoderConfig
from medvid_standard.prepare.cache import Cache, default_root, files_key

VERSION = 1
"""Part of every key. Raise it when the same settings give other features, as after a change to `framing`."""

BLOCK = 16
"""Frames that an image encoder computes and caches together."""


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
        encoder.register_load_state_dict_post_hook(_forget_hash)  # type: ignore[no-untyped-call]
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
        """Take features from the cache if the encoder is frozen; see `ClipPlan.of`."""
        if self.config.tuning != "frozen" or self.config.cache == "none":
            return clips
        return replace(clips, features=CachedFeatures(self, clips), pixels=self.reads_pixels)


def _add_adapters(encoder: Encoder, rank: int) -> None:
    """Add low-rank adapters to the linear layers of the library's network or, if it has none, to its convolutions."""
    peft = library("peft")
    layers = dict(encoder.network.named_modules())
    kind = nn.Linear if any(isinstance(layer, nn.Linear) for layer in layers.values()) else nn.Conv3d
    # as one expression: peft would match a list by its endings
    names = "|".join(name for name, layer in layers.items() if isinstance(layer, kind))
    peft.inject_adapter_in_model(peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=names), encoder.network)


def _forget_hash(encoder: Encoder, _: object) -> None:
    encoder.weights_hash = ""


class CachedFeatures:
    """Reads the features of a clip from the cache, and computes those that are missing.

    An entry holds one window of a video encoder, or a block of frames at a fixed place in the video for an image
    encoder. Each is computed by itself in float32, so it does not depend on the batch that first needed it. The key
    covers the weights' values, the encoder's settings, the preprocessing, the file's content and the frame numbers.
    """

    def __init__(self, model: OnEncoder, clips: ClipPlan) -> None:
        self.model, self.clips = model, clips
        self.cache = Cache((Path(clips.cache).expanduser() if clips.cache else default_root()) / "features")
        encoder, views = model.encoder, getattr(model.config, "views", ())
        encoder.weights_hash = encoder.weights_hash or weights_hash(encoder)
        self.settings = hash_of(
            {
                "version": VERSION,
                "weights": encoder.weights_hash,
                "encoder": dataclasses.asdict(encoder.design) | {"backbone": model.config.encoder},
                "features": (model.pooled, model.grid, model.config.cache),
                "crop": getattr(model.config, "crop", "whole"),
                # a study in another layout must miss the cache, so that its framing refuses it
                "study": (getattr(model.config, "layout", None), clips.config.frames, clips.config.stride)
                if views
                else (),
                "clip": (clips.config.size, clips.config.padding, clips.config.fan_crop),
                **({"black_out": True} if clips.config.black_out else {}),  # older entries stay valid
                "normalisation": (clips.spec.mean, clips.spec.std),
            }
        )

    def __str__(self) -> str:
        return f"the encoder's features are computed when first needed, then read from {self.cache.root}"

    def __call__(self, case: Case, indices: Array, real: Array) -> Sample:
        """Return ``features`` [T/step,rows·columns,width] and ``frame_real`` [T] of a clip.

        Raises:
            DataError: the video cannot be read. CacheError: the cache cannot be written to.
        """
        window = self.model.encoder.window
        if window > 1:
            return self._joined(case, list(zip(indices.reshape(-1, window), real.reshape(-1, window), strict=True)))
        stride, shown = self.clips.config.stride, indices[real]
        frames = np.arange(shown[0] % stride, case.frames, stride)
        first = shown[0] // stride // BLOCK * BLOCK
        blocks = [frames[start : start + BLOCK] for start in range(first, shown[-1] // stride + 1, BLOCK)]
        found = self._joined(case, [(block, np.ones(len(block), bool)) for block in blocks])
        places = torch.from_numpy(indices.clip(shown[0], shown[-1]) // stride - first)
        return {"features": found["features"][places], "frame_real": found["frame_real"][places] & torch.tensor(real)}

    def _joined(self, case: Case, parts: list[tuple[Array, Array]]) -> Sample:
        """Return several entries, each given by its frames and by which of them are real, one after the other."""
        source = case.streams["video"]
        by_frame = source.reader == "frames"  # maybe thousands of files: only those of an entry count
        files = [] if by_frame else files_key(self.cache, source.paths)
        video = hash_of([self.settings, source, files, fan_box(case, self.clips.config.fan_crop)])
        entries = []
        for indices, real in parts:
            own = files_key(self.cache, [source.paths[frame] for frame in indices]) if by_frame else []
            entries.append(self._entry(hash_of([video, own, indices.tolist(), real.tolist()]), case, indices, real))
        features, shown = (torch.cat([entry[name] for entry in entries]) for name in ("features", "frame_real"))
        return {"features": features.float(), "frame_real": shown}

    def _entry(self, key: str, case: Case, indices: Array, real: Array) -> Sample:
        entry = self.cache.find(key)
        if entry is None:
            sample = load_sample(case, indices, real, self.clips, masks=False)
            entry = self.cache.get(key, lambda folder: self._compute(sample, folder))
        found: Sample = load((entry.folder / "features.safetensors").read_bytes())
        return found

    def _compute(self, sample: Sample, folder: Path) -> dict[str, Any]:
        """Write the features of a sample into a folder.

        Raises:
            ConfigError: they do not fit into float16.
        """
        model, real = self.model, sample["frame_real"]
        if real.any():
            with torch.no_grad():
                exact = model.encode(sample["video"][None].to(next(model.parameters()).device))[0].cpu()
        else:  # beyond the video's end, or a view that the study lacks
            exact = torch.zeros(len(real) // model.step, model.grid[0] * model.grid[1], model.width)
        features = exact.to(getattr(torch, model.config.cache)).contiguous()
        if features.isinf().any() and exact.isfinite().all():
            raise ConfigError("This encoder's features are too large for float16. Set model.cache=float32.")
        (folder / "features.safetensors").write_bytes(save({"features": features, "frame_real": real.contiguous()}))
        return {}
