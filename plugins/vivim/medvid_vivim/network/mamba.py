"""Vivim's Mamba layer (spatio-temporal mixer and detail-specific feed-forward layer), and the temporal stage."""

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

_STAGE_STEP_BIAS = -1.0
"""The initial bias of the temporal stage's step sizes, which then start near softplus(-1) = 0.31."""


class DetailFFN(nn.Module):
    """Feed-forward layer with a convolution over the clip and exact GELU, fourfold hidden width."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.fc1 = nn.Linear(width, 4 * width)
        self.dwconv = GridConv(nn.Conv3d(4 * width, 4 * width, 3, padding=1, groups=4 * width))
        self.fc2 = nn.Linear(4 * width, width)

    def forward(self, tokens: Tensor, grid: Grid) -> Tensor:
        """Tokens [B,T*h*w,C] -> [B,T*h*w,C]."""
        return cast(Tensor, self.fc2(F.gelu(self.dwconv(self.fc1(tokens), grid))))


class ClipAttention(nn.Module):
    """Self-attention over all tokens of a clip, with which Vivim's paper compares its mixer."""

    HEAD_WIDTH = 64

    def __init__(self, width: int) -> None:
        super().__init__()
        self.heads = math.gcd(width, max(1, width // self.HEAD_WIDTH))
        self.in_proj = nn.Linear(width, 3 * width)
        self.out_proj = nn.Linear(width, width)

    def forward(self, tokens: Tensor, frames: int) -> Tensor:
        """Tokens [B,L,C] -> [B,L,C]."""
        query, key, value = self.in_proj(tokens).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(query, key, value)
        return cast(Tensor, self.out_proj(attended.transpose(1, 2).flatten(2)))


class MambaLayer(nn.Module):
    """x + Mixer(LN x), then x + DetailFFN(LN x), over the tokens of a whole clip in (t, row, column) order."""

    def __init__(self, config: VivimConfig, width: int, drop_path: float = 0.0) -> None:
        super().__init__()
        self.width = width
        self.norm1 = nn.LayerNorm(width, eps=LAYER_NORM_EPS)
        self.mamba: nn.Module
        if config.mixer == "attention":
            self.mamba = ClipAttention(width)
        else:
            sizes = (config.state_size, config.conv_width, config.expansion)
            self.mamba = SpatioTemporalMixer(width, *sizes, None, config.frames, config.scan_backend, config.scans)
        self.drop_path = DropPath(drop_path)
        self.norm2 = nn.LayerNorm(width, eps=LAYER_NORM_EPS)
        self.mlp = DetailFFN(width)
        self.apply(init_mamba)

    def forward(self, x: Tensor) -> Tensor:
        """[B,C,T,h,w] -> [B,C,T,h,w]."""
        grid = (x.shape[2], x.shape[3], x.shape[4])
        tokens = x.flatten(2).transpose(1, 2)
        num_chunks = self.mamba.frames if isinstance(self.mamba, SpatioTemporalMixer) else None
        if num_chunks and tokens.shape[1] % num_chunks:
            raise ConfigError(
                f"The spatial-first scan cuts {tokens.shape[1]} tokens in {num_chunks} equal chunks, "
                "which is impossible. "
                "Set model.frames=null to follow the clip, or choose a clip length that is a multiple."
            )
        tokens = tokens + self.drop_path(self.mamba(self.norm1(tokens), grid[0]))
        tokens = tokens + self.drop_path(self.mlp(self.norm2(tokens), grid))
        return reshape_to_grid(tokens, *grid)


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
            drop_path = compute_drop_path_rate(
                config.mamba_drop_path, _get_drop_path_index(config, level, layer), num_layers
            )
            # Each layer is wrapped in a Sequential, to match the keys of the original's checkpoints (stages.i.j.0).
            layers.append(nn.Sequential(MambaLayer(config, width, drop_path)))
        levels.append(layers)
    return levels


def apply_over_clips(layers: nn.Module, maps: Tensor, num_frames: int) -> Tensor:
    """Apply the Mamba layers of one level to the maps of all frames, [B*T,C,h,w] -> [B*T,C,h,w]."""
    mixed: Tensor = layers(maps.view(-1, num_frames, *maps.shape[1:]).transpose(1, 2))
    return mixed.transpose(1, 2).flatten(0, 1)


class CausalScan(MambaMixer):
    """The mixer of a causal `MambaStage`."""

    def forward(self, tokens: Tensor, frames: int) -> Tensor:  # type: ignore[override]
        """Tokens [B,T,C] -> [B,T,C]."""
        return super().forward(tokens)


class BidirectionalScan(BidirectionalMixer):
    """The mixer of a non-causal `MambaStage`, which also uses later frames."""

    def forward(self, tokens: Tensor, frames: int, real: Tensor | None = None) -> Tensor:  # type: ignore[override]
        """Tokens [B,T,C] -> [B,T,C]. Frames that are not ``real`` [B,T] are skipped."""
        return super().forward(tokens, real)


class MambaStage(TemporalStage, AliasedModule):
    """Temporal refinement with a Mamba mixer.

    As in `MambaLayer`, the mixer is available as ``mamba`` and takes the number of frames. Code that replaces the
    mixers of a network therefore works for both.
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
    for branch in mixer.branches:  # with Mamba's default small steps, the state would grow for hundreds of frames
        nn.init.constant_(mixer.get_parameter(f"dt_proj{branch}.bias"), _STAGE_STEP_BIAS)
    return MambaStage(mixer, config.causal)


def _get_drop_path_index(config: VivimConfig, level: int, layer: int) -> int:
    """Return the index of a Mamba layer's drop-path rate among the rates of all layers."""
    if config.mamba_drop_path_by == "stage":
        return min(level, sum(config.mamba_depths) - 1)
    return sum(config.mamba_depths[:level]) + layer


def init_mamba(module: nn.Module) -> None:
    """The original's initialisation: linear weights normal with standard deviation 0.02, linear biases zero.

    That includes the biases of the step sizes, so that Mamba's own spread of step sizes is lost and all start near
    softplus(0) = 0.69. Convolutions keep PyTorch's initialisation, A_log and D the mixer's.
    """
    if isinstance(module, nn.Linear):
        nn.init.trunc_normal_(module.weight, std=0.02)
        if module.bias is not None:
            nn.init.zeros_(module.bias)
