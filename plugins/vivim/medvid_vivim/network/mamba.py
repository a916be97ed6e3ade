"""Vivim's Mamba layers (Yang et al., IEEE TCSVT 2025), and a Mamba network for temporal refinement.

A "mixer" is the token-mixing module of a layer: here a Mamba selective scan, where a transformer has self-attention.
Mixers are used in two ways:

- `MambaLayer` is the published layer. It mixes all tokens of a clip at one level of the encoder.
- `MambaStage` is medvid's optional temporal refinement. It corrects the masks of a frame-by-frame network with a scan
  along time.

Shapes: B clips of T frames, each an h x w grid of tokens with C channels; L = T*h*w tokens per clip.
"""

import math
from collections.abc import Sequence
from typing import ClassVar, cast

import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.errors import ConfigError
from medvid_scan import BidirectionalMixer, MambaMixer, SpatioTemporalMixer
from medvid_standard.layers import AliasedModule, TemporalStage
from medvid_vivim.config import VivimConfig
from medvid_vivim.network.segformer import (
    LAYER_NORM_EPS,
    DropPath,
    Grid,
    GridConv,
    compute_drop_path_rate,
    reshape_to_grid,
)

_INITIAL_STEP_SIZE_BIAS = -1.0
"""The initial bias of the step size (Mamba's delta) in `MambaStage`, which then starts near softplus(-1) = 0.31."""


class DetailSpecificFFN(nn.Module):
    """The paper's detail-specific feed-forward layer: an MLP with a depth-wise 3x3x3 convolution between its layers."""

    def __init__(self, width: int) -> None:
        super().__init__()
        hidden_width = 4 * width
        self.fc1 = nn.Linear(width, hidden_width)
        self.dwconv = GridConv(nn.Conv3d(hidden_width, hidden_width, 3, padding=1, groups=hidden_width))
        self.fc2 = nn.Linear(hidden_width, width)

    def forward(self, tokens: Tensor, grid: Grid) -> Tensor:
        """Tokens [B,T*h*w,C] -> [B,T*h*w,C]."""
        hidden = self.dwconv(self.fc1(tokens), grid)
        return cast(Tensor, self.fc2(F.gelu(hidden)))


class ClipAttention(nn.Module):
    """Self-attention over all tokens of a clip, with which Vivim's paper compares its mixer."""

    HEAD_WIDTH = 64

    def __init__(self, width: int) -> None:
        super().__init__()
        self.heads = math.gcd(width, max(1, width // self.HEAD_WIDTH))  # the number of heads must divide the width
        self.in_proj = nn.Linear(width, 3 * width)
        self.out_proj = nn.Linear(width, width)

    def forward(self, tokens: Tensor, frames: int) -> Tensor:
        """Tokens [B,L,C] -> [B,L,C]. ``frames`` is unused; all mixers take the same arguments."""
        projections = self.in_proj(tokens).unflatten(2, (3, self.heads, -1))  # [B,L,3,heads,C/heads]
        query, key, value = projections.permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value)
        return cast(Tensor, self.out_proj(attended.transpose(1, 2).flatten(2)))


class MambaLayer(nn.Module):
    """A pre-norm residual block over all tokens of a clip, in (frame, row, column) order.

    It computes ``x = x + mamba(norm1(x))``, and then ``x = x + mlp(norm2(x))``. The mixer ``mamba`` averages up to
    three scans: forwards, backwards, and one that follows each spatial position through time.
    """

    def __init__(self, config: VivimConfig, width: int, drop_path: float = 0.0) -> None:
        super().__init__()
        self.width = width
        self.norm1 = nn.LayerNorm(width, eps=LAYER_NORM_EPS)
        self.mamba: nn.Module
        if config.mixer == "attention":
            self.mamba = ClipAttention(width)
        else:
            self.mamba = SpatioTemporalMixer(
                width,
                d_state=config.state_size,
                d_conv=config.conv_width,
                expand=config.expansion,
                frames=config.frames,
                scan_backend=config.scan_backend,
                scans=config.scans,
            )
        self.drop_path = DropPath(drop_path)
        self.norm2 = nn.LayerNorm(width, eps=LAYER_NORM_EPS)
        self.mlp = DetailSpecificFFN(width)
        self.apply(init_mamba)

    def forward(self, x: Tensor) -> Tensor:
        """[B,C,T,h,w] -> [B,C,T,h,w]."""
        num_frames, height, width = x.shape[2:]
        grid = (num_frames, height, width)
        tokens = x.flatten(2).transpose(1, 2)
        self._check_chunk_count(num_tokens=tokens.shape[1])
        tokens = tokens + self.drop_path(self.mamba(self.norm1(tokens), num_frames))
        tokens = tokens + self.drop_path(self.mlp(self.norm2(tokens), grid))
        return reshape_to_grid(tokens, *grid)

    def _check_chunk_count(self, num_tokens: int) -> None:
        """Check that the tokens can be split evenly if ``model.frames`` fixes the spatial scan's number of chunks."""
        num_chunks = self.mamba.frames if isinstance(self.mamba, SpatioTemporalMixer) else None
        if num_chunks and num_tokens % num_chunks:
            raise ConfigError(
                f"The spatial-first scan cannot split {num_tokens} tokens into {num_chunks} equal chunks. "
                f"Set model.frames=null to follow the clip, or choose a clip length that is a multiple of {num_chunks}."
            )


def build_mamba_levels(config: VivimConfig, widths: Sequence[int]) -> nn.ModuleList:
    """Build the Mamba layers of each encoder level, given the levels' channels.

    An encoder with fewer than four levels uses the last entries of ``config.mamba_depths``.
    """
    num_layers = sum(config.mamba_depths)
    first_level = len(config.mamba_depths) - len(widths)
    levels = nn.ModuleList()
    for level, width in enumerate(widths, first_level):
        layers = nn.Sequential()
        for layer in range(config.mamba_depths[level]):
            rate_index = _get_drop_path_index(config, level, layer)
            drop_path = compute_drop_path_rate(config.mamba_drop_path, rate_index, num_layers)
            # Each layer is wrapped in a Sequential, to match the keys of the original's checkpoints (stages.i.j.0).
            layers.append(nn.Sequential(MambaLayer(config, width, drop_path)))
        levels.append(layers)
    return levels


def apply_over_clips(layers: nn.Module, feature_maps: Tensor, num_frames: int) -> Tensor:
    """Apply the Mamba layers of one level to the maps of all frames, [B*T,C,h,w] -> [B*T,C,h,w]."""
    clips = feature_maps.view(-1, num_frames, *feature_maps.shape[1:]).transpose(1, 2)  # [B,C,T,h,w]
    mixed: Tensor = layers(clips)
    return mixed.transpose(1, 2).flatten(0, 1)


class CausalScan(MambaMixer):
    """A forward-only Mamba scan for a causal `MambaStage`. It accepts and ignores ``frames``, which all mixers take."""

    def forward(self, tokens: Tensor, frames: int) -> Tensor:  # type: ignore[override]
        """Tokens [B,T,C] -> [B,T,C]."""
        return super().forward(tokens)


class BidirectionalScan(BidirectionalMixer):
    """A forward and backward Mamba scan for a non-causal `MambaStage`. It also ignores ``frames``."""

    def forward(self, tokens: Tensor, frames: int, real: Tensor | None = None) -> Tensor:  # type: ignore[override]
        """Tokens [B,T,C] -> [B,T,C]. Frames that are not ``real`` [B,T] are skipped."""
        return super().forward(tokens, real)


class MambaStage(TemporalStage, AliasedModule):
    """Temporal refinement with a Mamba mixer. The base class `TemporalStage` turns masks into tokens and back.

    `ALIASES` makes the submodule ``mixer`` available as ``mamba`` too, its name in `MambaLayer`. Code that replaces
    every ``mamba`` of a network therefore works for both classes.
    """

    ALIASES: ClassVar = {"mamba": "mixer"}

    def mix(self, tokens: Tensor, real: Tensor) -> Tensor:
        """Tokens [B,T,C] -> [B,T,C]. A bidirectional scan skips padding; any other mixer gets zeros in its place."""
        if isinstance(self.mixer, BidirectionalScan):
            return cast(Tensor, self.mixer(tokens, tokens.shape[1], real))
        return cast(Tensor, self.mixer(tokens * real[..., None], tokens.shape[1]))


def build_temporal_stage(config: VivimConfig) -> TemporalStage:
    """Build the temporal stage, which scans each spatial position through time. The scan selects its own backend."""
    mixer_class = CausalScan if config.causal else BidirectionalScan
    mixer = mixer_class(TemporalStage.WIDTH, d_state=8, expand=1)
    # With Mamba's default small step sizes, the hidden state would keep growing for hundreds of frames.
    for direction_suffix in mixer.branches:
        nn.init.constant_(mixer.get_parameter(f"dt_proj{direction_suffix}.bias"), _INITIAL_STEP_SIZE_BIAS)
    return MambaStage(mixer, config.causal)


def _get_drop_path_index(config: VivimConfig, level: int, layer: int) -> int:
    """Return the index of a Mamba layer's drop-path rate among the rates of all layers."""
    if config.mamba_drop_path_by == "stage":  # all layers of a level share one rate
        return min(level, sum(config.mamba_depths) - 1)
    return sum(config.mamba_depths[:level]) + layer


def init_mamba(module: nn.Module) -> None:
    """Initialise as the original Vivim does: linear weights normal with standard deviation 0.02, linear biases zero.

    This also zeroes the bias of the step size (``dt_proj``). Mamba's usual range of initial step sizes is thus lost,
    and all start near softplus(0) = 0.69. Convolutions and the scan's parameters A_log and D keep their initial values.
    """
    if isinstance(module, nn.Linear):
        nn.init.trunc_normal_(module.weight, std=0.02)
        if module.bias is not None:
            nn.init.zeros_(module.bias)
