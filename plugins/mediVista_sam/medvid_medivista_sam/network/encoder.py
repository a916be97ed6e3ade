"""The image encoders: a convolutional stem with transformer blocks (first MediViSTA paper), and SAM's ViT."""

from functools import partial
from typing import cast

import torch
from timm.layers import Format, LayerNorm2d, PatchEmbed
from torch import Tensor, nn

from medvid_medivista_sam.config import PATCH_SIZE, MediViSTAConfig, Variant
from medvid_medivista_sam.network.attention import ClipLayout
from medvid_medivista_sam.network.blocks import SpatioTemporalBlock
from medvid_medivista_sam.network.fusion import FusionBlock, SharedFactors, WaveletBranch
from medvid_medivista_sam.network.layers import compute_sinusoidal_positions, conv_relu, resize_positions, run_module
from medvid_medivista_sam.network.stem import Skips, UNetStem
from medvid_standard.layers import send_constant

EMBEDDING_DIM = 256
"""Channels of SAM's image embedding."""

SAM_MEAN = (123.675, 116.28, 103.53)
SAM_STD = (58.395, 57.12, 57.375)
"""Mean and standard deviation per channel that SAM's encoder expects for frames in 0..255."""


def make_patch_embedding(channels: int, dim: int, grid: int, patch: int) -> nn.Module:
    """Patches to tokens: [M,C,H,W] -> [M,H/patch,W/patch,D]."""
    layer = PatchEmbed(grid * patch, patch, channels, dim, output_fmt=Format.NHWC, strict_img_size=False)
    return cast(nn.Module, layer)


def normalise_for_sam(frames: Tensor) -> Tensor:
    """Grey or RGB frames [M,C,H,W] in 0..1 -> images [M,3,H,W] as SAM expects them."""
    mean, std = (send_constant(values, frames)[:, None, None] for values in (SAM_MEAN, SAM_STD))
    return (255 * frames - mean) / std


class VideoEncoder(nn.Module):
    """The first version's encoder: stem, sinusoidal positions, blocks, and a convolution to the embedding.

    Its published code feeds the stem's features to every block and keeps only the last block's result, so
    ``wiring=released`` has a single block here; with ``paper`` the blocks follow one another. With ``sam_positions``,
    SAM's patch embedding and positions are added to the stem's features, and the blocks have SAM's windows and relative
    positions.
    """

    def __init__(self, config: MediViSTAConfig) -> None:
        super().__init__()
        shape = self.shape = config.shape
        self.sam_positions = config.sam_positions
        self.stem = UNetStem(shape.dim)
        if self.sam_positions:
            grid = config.position_grid_size
            self.patch_embed = make_patch_embedding(1, shape.dim, grid, PATCH_SIZE)
            self.pos_embed = nn.Parameter(torch.zeros(1, grid, grid, shape.dim))
        first_block = shape.depth - 1 if config.wiring == "released" else 0
        self.blocks = nn.ModuleList(SpatioTemporalBlock(config, index) for index in range(first_block, shape.depth))
        if config.start == "quick":
            for block in self.blocks:
                cast(SpatioTemporalBlock, block).init_as_identity()
        self.out_conv = nn.Sequential(*conv_relu(shape.dim, EMBEDDING_DIM, 3))

    def forward(self, frames: Tensor, clip: ClipLayout, checkpointing: bool = False) -> tuple[Tensor, Skips]:
        """Grey frames [M,1,H,W] in 0..1 -> embedding [M,256,H/16,W/16] and the stem's finer features."""
        x, skips = run_module(self.stem, checkpointing, frames)
        x = (x + compute_sinusoidal_positions(x)).permute(0, 2, 3, 1)
        if self.sam_positions:
            x = x + self.patch_embed(frames) + resize_positions(self.pos_embed, x.shape[1:3])
        for block in self.blocks:
            x = run_module(block, checkpointing, x, clip)
        return self.out_conv(x.permute(0, 3, 1, 2)), skips


class SamEncoder(nn.Module):
    """SAM's image encoder (Kirillov et al., ICCV 2023), and what the second version adds to it.

    Parameter names are timm's. Without additions it is SAM's own.

    Args:
        shape: sizes.
        grid: side of the position embedding, in tokens.
        patch: side of a patch, in pixels.
        embedding: channels of the result.
        temporal: temporal-fusion attention before every block.
        cross_branch: a convolutional branch that the global blocks attend to.
        low_rank: rank of the updates of queries and values; 0: none.
    """

    def __init__(
        self,
        shape: Variant,
        grid: int,
        patch: int = PATCH_SIZE,
        embedding: int = EMBEDDING_DIM,
        *,
        temporal: bool = False,
        cross_branch: bool = False,
        low_rank: int = 0,
    ) -> None:
        super().__init__()
        self.shape = shape
        self.patch_embed = make_patch_embedding(3, shape.dim, grid, patch)
        self.pos_embed = nn.Parameter(torch.zeros(1, grid, grid, shape.dim))
        self.branch = WaveletBranch(shape.dim) if cross_branch else None
        self.factors = SharedFactors(shape.dim, low_rank) if low_rank else None
        make_block = partial(FusionBlock, shape.dim, shape.heads, temporal=temporal, rank=low_rank)
        self.blocks = nn.ModuleList()
        for index in range(shape.depth):
            if index in shape.global_blocks:
                has_later_global_block = index < max(shape.global_blocks)
                self.blocks.append(make_block(window=0, grid=grid, cross=cross_branch, refine=has_later_global_block))
            else:
                self.blocks.append(make_block(window=shape.window, grid=grid))
        self.neck = nn.Sequential(
            nn.Conv2d(shape.dim, embedding, 1, bias=False),
            LayerNorm2d(embedding),
            nn.Conv2d(embedding, embedding, 3, padding=1, bias=False),
            LayerNorm2d(embedding),
        )

    def forward(self, frames: Tensor, clip: ClipLayout, checkpointing: bool = False) -> Tensor:
        """Grey frames [M,1,H,W] in 0..1 -> embedding [M,256,H/16,W/16]."""
        image = normalise_for_sam(frames)
        branch = None if self.branch is None else self.branch(image, frames, checkpointing)
        return self.compute_levels(image, clip, branch, checkpointing)[1]

    def compute_levels(
        self, image: Tensor, clip: ClipLayout, branch: Tensor | None = None, checkpointing: bool = False
    ) -> tuple[Tensor, Tensor]:
        """Normalised images [M,3,H,W] and the branch [M,h,w,D] -> the tokens halfway [M,h,w,D], and the embedding."""
        x = self.patch_embed(image).contiguous()  # sums keep the layout, and every norm would copy a permuted one
        x = x + resize_positions(self.pos_embed, x.shape[1:3])
        halfway = x
        for depth, block in enumerate(self.blocks, 1):
            x, branch = run_module(block, checkpointing, x, branch, clip, self.factors)
            if depth == self.shape.depth // 2:
                halfway = x
        return halfway, self.neck(x.permute(0, 3, 1, 2))
