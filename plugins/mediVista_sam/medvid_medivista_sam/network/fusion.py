"""The second MediViSTA paper's (IEEE JBHI 2025) additions to SAM's encoder: wavelet branch, FacT, fusion block.

Every addition is initialised to output zero, so that the untrained encoder equals SAM's. FacT is a low-rank
fine-tuning method like LoRA, in which all blocks share the two outer matrices.

Shapes: M frames of H x W pixels, each with an h x w grid of N tokens with D channels.
"""

import itertools
from functools import partial
from typing import cast

import torch
import torch.nn.functional as F
from timm.layers import LayerNorm2d
from torch import Tensor, nn

from medvid_medivista_sam.network.attention import ClipLayout
from medvid_medivista_sam.network.blocks import SamBlock
from medvid_medivista_sam.network.fusion_attention import TemporalFusionAttention, TokenCrossAttention
from medvid_medivista_sam.network.layers import conv_norm, double_conv, run_module

BRANCH_WIDTHS = (64, 128, 256, 512)
"""Channels of the convolutional branch at full, half, quarter and eighth resolution."""

DROPOUT = 0.1


def normalise_min_max(x: Tensor) -> Tensor:
    """Rescale each frame of [M,1,h,w] to 0..1; a constant frame becomes 0."""
    low = x.amin((2, 3), keepdim=True)
    high = x.amax((2, 3), keepdim=True)
    return (x - low) / (high - low).clamp(min=torch.finfo(x.dtype).tiny)


def compute_wavelet_detail(frames: Tensor) -> Tensor:
    """Fine detail of grey frames [M,1,H,W] in 0..1: the three detail bands of the Haar transform, summed.

    Each band is stretched to 0..1, then their sum, resized to the frame (bilinear). The published code swaps height and
    width in that last step.
    """
    a, b, c, d = (frames[:, :, i::2, j::2] for i in (0, 1) for j in (0, 1))  # each 2x2 block is [[a, b], [c, d]]
    bands = (a + b - c - d, a - b + c - d, a - b - c + d)
    total = torch.stack([normalise_min_max(band / 2) for band in bands]).sum(0)
    return normalise_min_max(F.interpolate(total, size=frames.shape[2:], mode="bilinear", align_corners=False))


class DetailGate(nn.Module):
    """Adds wavelet detail to the image through a gate: image + sigmoid(conv [image, detail]) * detail.

    The second version names such a block but does not publish it; this design is ours.
    """

    def __init__(self) -> None:
        super().__init__()
        self.gate = nn.Conv2d(3 + 1, 1, 3, padding=1)

    def forward(self, image: Tensor, detail: Tensor) -> Tensor:
        """[M,3,H,W] and [M,1,H,W] -> [M,3,H,W]."""
        return image + torch.sigmoid(self.gate(torch.cat([image, detail], 1))) * detail


class MultiScaleGate(nn.Module):
    """Gates features with weights in 0..1, computed jointly from three convolutions (1x1, 3x3, dilated 3x3)."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.point = nn.Sequential(*conv_norm(width, width, 1))
        self.plain = nn.Sequential(*conv_norm(width, width, 3))
        self.dilated = nn.Sequential(*conv_norm(width, width, 3, dilation=2))
        self.vote = nn.Sequential(*conv_norm(3 * width, width, 1))

    def forward(self, x: Tensor, checkpointing: bool = False) -> Tensor:
        """[M,C,H,W] -> [M,C,H,W]."""
        # ReLU comes first, since batch norm is slow on the slices that a concatenation passes back
        scales = [F.relu(run_module(conv, checkpointing, x)) for conv in (self.point, self.plain, self.dilated)]
        return cast(Tensor, x * self.vote(torch.cat(scales, 1)).sigmoid())


class WaveletBranch(nn.Module):
    """Convolutional features of image and wavelet detail, on the grid of the encoder's tokens."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.detail = DetailGate()
        first_width = BRANCH_WIDTHS[0]
        self.conv = double_conv(3, first_width)
        self.gate = MultiScaleGate(first_width)
        self.embed = nn.Sequential()
        for in_channels, out_channels in itertools.pairwise((*BRANCH_WIDTHS, dim)):
            conv = nn.Conv2d(in_channels, out_channels, 3, padding=1, bias=False)
            self.embed.append(nn.Sequential(nn.MaxPool2d(2), conv, LayerNorm2d(out_channels), nn.GELU()))

    def forward(self, image: Tensor, grey: Tensor, checkpointing: bool = False) -> Tensor:
        """[M,3,H,W] and [M,1,H,W] -> [M,H/16,W/16,D]."""
        x = self.detail(image, compute_wavelet_detail(grey))
        # Checkpointed layer by layer, since these full-resolution activations are the largest in the network.
        x = run_module(self.conv, checkpointing, x)
        x = run_module(self.gate, checkpointing, x, checkpointing)
        return cast(Tensor, run_module(self.embed, checkpointing, x)).permute(0, 2, 3, 1)


class CrossBranch(nn.Module):
    """Attention of tokens to the convolutional branch, and the branch's next layer.

    Args:
        dim: channels D.
        heads: attention heads.
        refine: whether to update the branch's features, for a later block that attends to them.
    """

    def __init__(self, dim: int, heads: int, refine: bool = True) -> None:
        super().__init__()
        self.attention = TokenCrossAttention(dim, heads)
        self.attention.zero_init_output()
        self.refine: nn.Sequential | None = None
        if refine:
            self.refine = nn.Sequential(nn.Conv2d(dim, dim, 3, padding=1, bias=False), LayerNorm2d(dim), nn.GELU())

    def forward(self, x: Tensor, branch: Tensor) -> tuple[Tensor, Tensor]:
        """Tokens and branch, both [M,h,w,D] -> the term added to the tokens, and the updated branch."""
        y = self.attention(x.flatten(1, 2), branch.flatten(1, 2)).view_as(x)
        if self.refine is not None:
            branch = self.refine(branch.permute(0, 3, 1, 2)).permute(0, 2, 3, 1)
        return y, branch


class SharedFactors(nn.Module):
    """The factors U and V that all blocks' low-rank updates share (Jie and Deng, FacT, AAAI 2023). V starts at 0."""

    def __init__(self, dim: int, rank: int) -> None:
        super().__init__()
        self.u = nn.Linear(dim, rank, bias=False)
        self.v = nn.Linear(rank, dim, bias=False)
        nn.init.zeros_(self.v.weight)


class LowRankCores(nn.Module):
    """One block's FacT cores: queries and values are each updated by V S U x, with a separate core S."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        self.q = nn.Linear(rank, rank, bias=False)
        self.v = nn.Linear(rank, rank, bias=False)
        self.dropout = nn.Dropout(DROPOUT)

    def forward(self, x: Tensor, factors: SharedFactors) -> tuple[Tensor, Tensor]:
        """Tokens [M,N,D] -> changes of queries and values [M,N,D]."""
        inner = factors.u(x)
        return factors.v(self.dropout(self.q(inner))), factors.v(self.dropout(self.v(inner)))


class FusionBlock(SamBlock):
    """SAM's block, with temporal-fusion attention before it, and in global blocks the convolutional branch inside it.

    The block computes::

        x = x + temporal(layer_norm(x))
        y = norm1(x)
        x = x + attn(y + cross(y, branch))
        x = x + mlp(norm2(x))

    The first layer norm has no parameters. It is our choice: the code that calls the temporal attention is unpublished.

    Args:
        dim: channels D.
        heads: attention heads.
        window: side of the attention's windows in tokens; 0: the whole frame.
        grid: side of the grid the relative positions are stored for.
        temporal: whether there is temporal-fusion attention.
        cross: whether tokens attend to the convolutional branch.
        refine: whether to update the branch's features, for a later block that attends to them.
        rank: rank of the updates of queries and values; 0: none.
    """

    def __init__(
        self,
        dim: int,
        heads: int,
        window: int,
        grid: int,
        *,
        temporal: bool = False,
        cross: bool = False,
        refine: bool = True,
        rank: int = 0,
    ) -> None:
        super().__init__(dim, heads, window, grid)
        self.temporal = TemporalFusionAttention(dim) if temporal else None
        if self.temporal is not None:
            self.temporal.zero_init_output()
        self.cross = CrossBranch(dim, heads, refine) if cross else None
        self.cores = LowRankCores(rank) if rank else None

    def forward(
        self, x: Tensor, branch: Tensor | None, clip: ClipLayout, factors: SharedFactors | None
    ) -> tuple[Tensor, Tensor | None]:
        """Run the block.

        Args:
            x: tokens [M,h,w,D].
            branch: convolutional features [M,h,w,D], where there are any.
            clip: how the M frames form clips.
            factors: the outer low-rank factors, where there are any.

        Returns:
            Tokens [M,h,w,D], and the branch's features for the next block.
        """
        if self.temporal is not None:
            tokens = F.layer_norm(x, x.shape[-1:], eps=1e-6).flatten(1, 2)
            x = x + self.temporal(tokens, clip).reshape(x.shape)
        y = self.norm1(x)
        if self.cross is not None and branch is not None:
            cross_update, branch = self.cross(y, branch)
            y = y + cross_update
        qv_delta = None
        if self.cores is not None and factors is not None:
            qv_delta = partial(self.cores, factors=factors)
        x = x + self.attn(y, qv_delta, self.window)
        return x + self.mlp(self.norm2(x)), branch
