"""The model ``probe``: a small head on an encoder's features, for predictions about clips, frames or studies.

Shapes: B clips, S time steps, N tokens per step, W channels. ``real`` is False for steps that are padding.
"""

import math
from collections.abc import Mapping
from typing import Any, cast

from torch import Tensor, nn

from medvid_core.config.settings import check_setting
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks import task_of
from medvid_encoders.attentive import AttentivePooler, ViewClipEmbedding
from medvid_encoders.backbones import compute_sinusoidal_table
from medvid_encoders.config import ProbeConfig
from medvid_encoders.features import EncoderModel
from medvid_standard.layers import DilatedStack, Heads, LinearProbe, MambaStack, Pool

PooledFeatures = tuple[Tensor | None, Tensor]
"""Features of each time step [B,S,W], if needed, and of the clip [B,W]."""


class MeanPooling(nn.Module):
    """Mean pooling over positions and then over time, which precedes the single layer of a linear probe."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.pool = Pool(width)

    def forward(self, tokens: Tensor, real: Tensor) -> PooledFeatures:
        """Pool tokens [B,S,N,W] over the ``real`` steps [B,S]."""
        return tokens.mean(2), self.pool(tokens.mean(2), real)


class TemporalPooling(nn.Module):
    """Projects each step's tokens to one vector, then runs bidirectional Mamba or dilated convolutions over time."""

    def __init__(self, config: ProbeConfig, width: int, tokens_per_step: int) -> None:
        super().__init__()
        self.join = nn.Linear(tokens_per_step * width, width)
        self.pool = Pool(width)
        self.stack: nn.Module
        if config.head == "mamba":
            self.stack = MambaStack(width, config.layers, bidirectional=True, scan_backend=config.scan_backend)
        else:
            self.stack = DilatedStack(width, config.layers)

    def forward(self, tokens: Tensor, real: Tensor) -> PooledFeatures:
        """Pool tokens [B,S,N,W] over the ``real`` steps [B,S]."""
        steps = self.stack(self.join(tokens.flatten(2)), real)
        return steps, self.pool(steps, real)


class AttentivePooling(nn.Module):
    """The attentive probe. An image encoder's tokens first get a time encoding, and a study's a view embedding."""

    def __init__(self, config: ProbeConfig, width: int, by_step: bool) -> None:
        super().__init__()
        check_setting(width % config.heads == 0, "model.heads", config.heads, f"a divisor of the width, {width}")
        self.adds_time_encoding = config.design.is_image_encoder
        self.by_step = by_step
        self.slots = (
            ViewClipEmbedding(width, len(config.views), config.clips, config.view_dropout) if config.views else None
        )
        self.pooler = AttentivePooler(width, config.heads, config.layers)

    def forward(self, tokens: Tensor, real: Tensor) -> PooledFeatures:
        """Pool tokens [B,S,N,W] over the ``real`` steps [B,S]."""
        if self.adds_time_encoding:
            tokens = tokens + compute_sinusoidal_table(tokens.shape[1], tokens.shape[3]).to(tokens)[:, None]
        if self.slots is not None:
            tokens, real = self.slots(tokens, real)
        pooled: PooledFeatures = self.pooler(tokens, real, self.by_step)
        return pooled


class Probe(EncoderModel):
    """An encoder with a head for every task but masks and points.

    The parts of ``head`` are applied to the encoder's features in this order:

    1. ``enter`` projects the tokens to the head's width.
    2. ``pool`` reduces them to a vector for the clip and, for predictions about frames, one for each time step.
    3. ``unfold`` expands each time step into the frames that it spans.
    4. ``outputs`` holds the last layer of each output.
    5. ``linear``, only with ``model.linear_probe``, is a linear model on the encoder's features. It is fitted after
       training, and its predictions are then blended with those of ``outputs``.

    Raises:
        ConfigError: the encoder cannot take these clips, or the chosen features cannot distinguish frames.
    """

    def __init__(self, config: ProbeConfig, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> None:
        by_frame = any(task_of(output).belongs_to == "frame" for output in outputs)
        super().__init__(config, clip, pooled=_uses_pooled_vector(config, by_frame), grid=config.grid)
        is_projected = config.width > 0 and config.head != "linear"
        width = config.width if is_projected else self.width
        pool = _build_pooling(config, width, math.prod(self.grid), by_frame)
        input_projection: nn.Module = nn.Identity()
        if is_projected:
            input_projection = nn.Sequential(nn.LayerNorm(self.width), nn.Linear(self.width, width))
        self.head = nn.ModuleDict({"enter": input_projection, "pool": pool, "outputs": Heads(width, outputs)})
        expands_steps = by_frame and self.step > 1  # ``step`` is the number of frames in a time step
        self.head["unfold"] = nn.Linear(width, self.step * width) if expands_steps else nn.Identity()
        self.linear_probe = config.linear_probe
        if self.linear_probe:
            self.head["linear"] = LinearProbe(self.width, outputs)

    def after_step(self, step: int) -> None:
        """Reset a linear probe that was loaded with the initial weights; it is fitted anew after training."""
        if self.linear_probe:
            cast(LinearProbe, self.head["linear"]).reset()

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch with ``video`` [B,T,3,H,W] or cached ``features``."""
        features, real = self.features(batch)
        projected = self.head["enter"](features)
        steps, pooled = self.head["pool"](projected, real)
        frames = None
        if steps is not None:
            num_clips, _, width = steps.shape
            frames = self.head["unfold"](steps).reshape(num_clips, -1, width)  # [B,S,W] -> [B,T,W]
        predictions: dict[str, Tensor] = self.head["outputs"](frames, pooled)
        if self.linear_probe:
            linear = cast(LinearProbe, self.head["linear"])
            sums_over_time = linear.sums(features.mean(2), real)
            predictions = linear(predictions, sums_over_time)
        return predictions


def _build_pooling(config: ProbeConfig, width: int, tokens_per_step: int, by_frame: bool) -> nn.Module:
    """Build the module that pools the encoder's tokens, as ``model.head`` selects it."""
    if config.head == "linear":
        return MeanPooling(width)
    if config.head == "attentive":
        return AttentivePooling(config, width, by_step=by_frame)
    return TemporalPooling(config, width, tokens_per_step)


def _uses_pooled_vector(config: ProbeConfig, by_frame: bool) -> bool:
    """Return whether the head reads the encoder's pooled vector instead of its tokens."""
    # A video encoder pools all frames of its window into one vector, which cannot tell these frames apart.
    needs_tokens = by_frame and not config.design.is_image_encoder
    if config.features == "tokens":
        return False
    if config.features == "pooled":
        check_setting(not needs_tokens, "model.features", "pooled", "tokens, to tell frames apart")
        return True
    # model.features=auto
    authors_use_pooled_vector = config.design.one_vector
    return not needs_tokens and (config.head == "linear" or authors_use_pooled_vector)
