"""SAM's mask decoder (Kirillov et al., ICCV 2023) with one token for each class, under Meta's parameter names.

Shapes: M frames, K classes, D channels, and an h x w grid of image tokens.
"""

from collections import OrderedDict
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_medivista_sam.network.attention import merge_heads, split_heads
from medvid_medivista_sam.network.layers import MLP, run_module
from medvid_medivista_sam.network.stem import Skips
from medvid_medivista_sam.network.up_path import GatedUpPath

HEADS = 8
DEPTH = 2


class TokenAttention(nn.Module):
    """Multi-head attention whose inner width is D/reduction."""

    def __init__(self, dim: int, heads: int, reduction: int = 1) -> None:
        super().__init__()
        self.heads = heads
        self.q_proj, self.k_proj, self.v_proj = (nn.Linear(dim, dim // reduction) for _ in range(3))
        self.out_proj = nn.Linear(dim // reduction, dim)

    def forward(self, q: Tensor, k: Tensor, v: Tensor, key_mask: Tensor | None = None) -> Tensor:
        """[M,N,D], [M,L,D] and [M,L,D] -> [M,N,D]. Keys are ignored where `key_mask` [1,L] is False."""
        q, k, v = (
            split_heads(projection, self.heads) for projection in (self.q_proj(q), self.k_proj(k), self.v_proj(v))
        )
        return cast(Tensor, self.out_proj(merge_heads(F.scaled_dot_product_attention(q, k, v, key_mask))))


class TwoWayLayer(nn.Module):
    """Tokens attend to themselves and to the image, then the image to the tokens."""

    def __init__(self, dim: int, heads: int, mlp_dim: int, is_first: bool) -> None:
        super().__init__()
        self.is_first = is_first
        self.self_attn = TokenAttention(dim, heads)
        self.norm1 = nn.LayerNorm(dim)
        self.cross_attn_token_to_image = TokenAttention(dim, heads, reduction=2)
        self.norm2 = nn.LayerNorm(dim)
        self.mlp = nn.Sequential(
            OrderedDict(lin1=nn.Linear(dim, mlp_dim), relu=nn.ReLU(), lin2=nn.Linear(mlp_dim, dim))
        )
        self.norm3 = nn.LayerNorm(dim)
        self.norm4 = nn.LayerNorm(dim)
        self.cross_attn_image_to_token = TokenAttention(dim, heads, reduction=2)

    def forward(
        self,
        tokens: Tensor,
        image: Tensor,
        token_positions: Tensor,
        image_positions: Tensor,
        key_mask: Tensor | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Update the tokens [M,N,D] and the image tokens [M,L,D], given the position embeddings of both."""
        if self.is_first:  # in the first layer, the tokens equal their position embeddings
            tokens = self.self_attn(tokens, tokens, tokens, key_mask)
        else:
            tokens_with_positions = tokens + token_positions
            tokens = tokens + self.self_attn(tokens_with_positions, tokens_with_positions, tokens, key_mask)
        tokens = self.norm1(tokens)
        token_update = self.cross_attn_token_to_image(tokens + token_positions, image + image_positions, image)
        tokens = self.norm2(tokens + token_update)
        tokens = self.norm3(tokens + self.mlp(tokens))
        image_update = self.cross_attn_image_to_token(
            image + image_positions, tokens + token_positions, tokens, key_mask
        )
        return tokens, self.norm4(image + image_update)


class TwoWayTransformer(nn.Module):
    """SAM's two-way transformer: cross-attention in both directions between prompt tokens and the image embedding."""

    def __init__(self, dim: int, mlp_dim: int, heads: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(TwoWayLayer(dim, heads, mlp_dim, is_first=index == 0) for index in range(DEPTH))
        self.final_attn_token_to_image = TokenAttention(dim, heads, reduction=2)
        self.norm_final_attn = nn.LayerNorm(dim)

    def forward(
        self, tokens: Tensor, image: Tensor, image_positions: Tensor, key_mask: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Tokens [M,N,D], image and its positions [M or 1,L,D] -> tokens and image."""
        token_positions = tokens  # as in SAM, the input tokens also serve as their own position embeddings
        for layer in self.layers:
            tokens, image = layer(tokens, image, token_positions, image_positions, key_mask)
        tokens = tokens + self.final_attn_token_to_image(tokens + token_positions, image + image_positions, image)
        return self.norm_final_attn(tokens), image


class MaskDecoder(nn.Module):
    """SAM's mask decoder. A hypernetwork turns each class token into a linear filter on the upsampled embedding.

    SAM's IoU prediction head is omitted, since nothing uses it. The IoU token stays, as the other tokens attend to it.

    Args:
        num_masks: number of class tokens K.
        dim: channels D of the image embedding.
        mlp_dim: hidden width of the feed-forward layers.
        upsampler: upsamples the embedding to pixels: `GatedUpPath`, or SAM's transposed convolutions.
        channels: output channels of `upsampler`.
        heads: attention heads.
    """

    def __init__(
        self, num_masks: int, dim: int, mlp_dim: int, upsampler: nn.Module, channels: int, heads: int = HEADS
    ) -> None:
        super().__init__()
        self.transformer = TwoWayTransformer(dim, mlp_dim, heads)
        self.iou_token = nn.Embedding(1, dim)
        self.mask_tokens = nn.Embedding(num_masks, dim)
        self.up_path = upsampler if isinstance(upsampler, GatedUpPath) else None
        self.output_upscaling = None if isinstance(upsampler, GatedUpPath) else upsampler
        self.output_hypernetworks_mlps = nn.ModuleList(MLP(dim, dim, channels, 3) for _ in range(num_masks))

    def init_logit_bias(self) -> None:
        """Make one of `GatedUpPath`'s channels constant, and let it give every logit a negative bias.

        The other channels are never negative. Without a bias, the background would turn a whole filter negative, and
        the probability of a small structure could then never rise above a half.
        """
        assert self.up_path is not None
        norm = cast(nn.BatchNorm2d, self.up_path.final[1])
        nn.init.zeros_(norm.weight[:1])
        nn.init.constant_(norm.bias[:1], 4.0)
        for mlp in self.output_hypernetworks_mlps:
            last = cast(nn.Linear, cast(MLP, mlp).layers[-1])
            nn.init.constant_(last.bias[:1], -1.0)

    def attend(
        self, image: Tensor, image_positions: Tensor, sparse: Tensor, dense: Tensor, use_sparse: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Run the transformer.

        Args:
            image: embedding [M,D,h,w].
            image_positions: its position embedding [1,D,h,w].
            sparse: sparse prompt embedding (points and boxes) [M or 1,n,D].
            dense: dense prompt embedding (a mask) [M or 1,D,h,w].
            use_sparse: a bool scalar; if false, `sparse` is masked out. It is a tensor to avoid a GPU synchronisation.

        Returns:
            Tokens [M,1+K+n,D], the first of which is unused here; and the embedding [M,D,h,w].
        """
        num_frames = image.shape[0]
        grid = image.shape[2:]
        output_tokens = torch.cat([self.iou_token.weight, self.mask_tokens.weight]).to(sparse.dtype)
        tokens = torch.cat([output_tokens.expand(num_frames, -1, -1), sparse.expand(num_frames, -1, -1)], 1)
        image_tokens = (image + dense).flatten(2).transpose(1, 2)
        key_mask = None
        if use_sparse is not None:
            is_output_token = torch.arange(tokens.shape[1], device=use_sparse.device) < len(output_tokens)
            key_mask = is_output_token[None] | use_sparse
        tokens, image_tokens = self.transformer(
            tokens, image_tokens, image_positions.flatten(2).transpose(1, 2), key_mask
        )
        return tokens, torch.unflatten(image_tokens.transpose(1, 2), 2, grid)

    def forward(
        self,
        image: Tensor,
        image_positions: Tensor,
        sparse: Tensor,
        dense: Tensor,
        skips: Skips | None = None,
        checkpointing: bool = False,
        use_sparse: Tensor | None = None,
    ) -> Tensor:
        """Return mask logits [M,K,H,W].

        `skips` go to `GatedUpPath`; `attend` describes the image and prompt arguments.
        """
        tokens, image = self.attend(image, image_positions, sparse, dense, use_sparse)
        if self.up_path is not None:
            features = self.up_path(image, skips, checkpointing)
        else:
            features = run_module(cast(nn.Module, self.output_upscaling), checkpointing, image)
        filters = torch.stack([mlp(tokens[:, 1 + k]) for k, mlp in enumerate(self.output_hypernetworks_mlps)], 1)
        return torch.einsum("mkc,mchw->mkhw", filters, features)
