"""Transformer blocks of the image encoder: SAM's layers, and the spatio-temporal block of the first MediViSTA paper."""

from typing import ClassVar, cast

import torch
from timm.layers import Mlp
from torch import Tensor, nn

from medvid_medivista_sam.config import MediViSTAConfig
from medvid_medivista_sam.network.attention import ClipLayout, CrossFrameAttention, TemporalAttention
from medvid_medivista_sam.network.frame_attention import FrameAttention
from medvid_standard.layers import AliasedModule

MLP_RATIO = 4
ADAPTER_SCALE = 0.5
ADAPTER_RATIO = 4
RELEASED_EPS = 1e-5
"""Epsilon of the layer norms in the first version's code (PyTorch's default)."""
SAM_EPS = 1e-6
"""Epsilon of SAM's layer norms."""


class SamBlock(nn.Module):
    """The layers of a SAM encoder block, with timm's parameter names. Subclasses define the forward pass.

    Args:
        dim: channels D.
        heads: attention heads.
        window: side of the attention's windows in tokens; 0: the whole frame.
        grid: side of the grid the relative positions are stored for; None: there are none.
        eps: of the layer norms.
    """

    def __init__(self, dim: int, heads: int, window: int = 0, grid: int | None = None, eps: float = SAM_EPS) -> None:
        super().__init__()
        self.width = dim
        self.window = window
        side = window or grid
        self.norm1 = nn.LayerNorm(dim, eps=eps)
        self.attn = FrameAttention(dim, heads, use_rel_pos=grid is not None, input_size=(side, side) if side else None)
        self.norm2 = nn.LayerNorm(dim, eps=eps)
        self.mlp = Mlp(dim, MLP_RATIO * dim)


class SpatioTemporalBlock(SamBlock, AliasedModule):
    """The first version's block: temporal attention, spatial attention, then an MLP with a parallel adapter.

    The block computes::

        x = x + attend_across_frames(x)
        x = x + attn(norm1(x))
        output = mlp(norm2(x)) + 0.5 * adapter(x)

    The last step has no skip connection, neither in the paper's figure nor in its code; ``model.mlp_residual`` adds
    one. The first version is MediViSTA-SAM (arXiv 2309.13539). M frames have N = h*w tokens of D channels each.

    Args:
        config: the block's sizes, and which optional layers it has.
        index: its index in SAM's encoder; with ``sam_positions``, that decides whether it attends within windows.
    """

    ALIASES: ClassVar = {"temporal": "temporal_attn"}

    def __init__(self, config: MediViSTAConfig, index: int) -> None:
        dim = config.shape.dim
        heads = config.shape.heads
        if config.sam_positions:
            window = 0 if index in config.shape.global_blocks else config.shape.window
            super().__init__(dim, heads, window, config.position_grid_size)
        else:
            super().__init__(dim, heads, eps=RELEASED_EPS)
        self.cross_frame = config.cross_frame and config.wiring != "released"
        self.mlp_residual = config.mlp_residual
        self.temporal_attn: nn.Module | None = None
        if config.temporal:
            self.temporal_norm = nn.LayerNorm(dim, eps=self.norm1.eps)
            self.temporal_attn = TemporalAttention(dim, heads)
            self.temporal_fc = nn.Linear(dim, dim)
        if self.cross_frame:
            self.cross_norm = nn.LayerNorm(dim, eps=self.norm1.eps)
            self.cross_attn = CrossFrameAttention(dim, heads)
        self.adapter = Mlp(dim, dim // ADAPTER_RATIO) if config.adapter else None

    @torch.no_grad()
    def init_as_identity(self) -> None:
        """Initialise the adapter to act as the missing skip connection, and the temporal attention to output zero.

        Since GELU(x) - GELU(-x) = x, two hidden units of the adapter carry one channel through it unchanged.
        """
        if self.cross_frame:
            for parameter in self.cross_attn.qkv.parameters():
                parameter.chunk(3)[2].zero_()  # the values
        elif self.temporal_attn is not None:
            for parameter in self.temporal_fc.parameters():
                parameter.zero_()
        if self.adapter is not None:
            hidden, dim = self.adapter.fc1.weight.shape
            selection = torch.eye(hidden // 2, dim)
            both_signs = torch.cat([selection, -selection])
            self.adapter.fc1.weight.copy_(both_signs)
            self.adapter.fc2.weight.copy_(both_signs.T / ADAPTER_SCALE)
            self.adapter.fc1.bias.zero_()
            self.adapter.fc2.bias.zero_()

    def attend_across_frames(self, x: Tensor, clip: ClipLayout) -> Tensor:
        """Apply temporal and cross-frame attention: tokens [M,N,D] -> [M,N,D]."""
        if self.temporal_attn is not None:
            x = self.temporal_fc(self.temporal_attn(self.temporal_norm(x), clip))
        if self.cross_frame:
            x = self.cross_attn(self.cross_norm(x), clip.find_previous_frames(x.device))
        return x

    def forward(self, x: Tensor, clip: ClipLayout) -> Tensor:
        """[M,h,w,D] -> [M,h,w,D]."""
        if self.temporal_attn is not None or self.cross_frame:
            x = x + self.attend_across_frames(x.flatten(1, 2), clip).view_as(x)
        x = x + self.attn(self.norm1(x), window=self.window)
        y = self.mlp(self.norm2(x))
        if self.adapter is not None:
            y = y + ADAPTER_SCALE * self.adapter(x)
        return cast(Tensor, x + y if self.mlp_residual else y)
