"""The attentive probe of V-JEPA 2 (Assran et al., arXiv 2506.09985), with the parameter names of its checkpoints.

The implementation in transformers is not used: it takes no padding mask, and uses the encoder's number of heads.
"""

import math
from typing import Any, cast

import torch
import torch.nn.functional as F
from timm.layers import Mlp
from timm.models.vision_transformer import Block
from torch import Tensor, nn


class CrossAttentionBlock(nn.Module):
    """Cross-attention of a query to tokens. As published, there is no query norm and no output projection."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norm1 = nn.LayerNorm(width)
        self.norm2 = nn.LayerNorm(width)
        self.xattn = nn.ModuleDict({"q": nn.Linear(width, width), "kv": nn.Linear(width, 2 * width)})
        self.mlp = Mlp(width, 4 * width)

    def forward(self, query: Tensor, tokens: Tensor, mask: Tensor | None) -> Tensor:
        """Query [B,1,D], tokens [B,n,D] and their attention mask [B,1,1,n] -> [B,1,D]."""
        projections = (self.xattn["q"](query), *self.xattn["kv"](self.norm1(tokens)).chunk(2, 2))
        q, k, v = (projection.unflatten(2, (self.heads, -1)).transpose(1, 2) for projection in projections)
        query = query + F.scaled_dot_product_attention(q, k, v, mask).transpose(1, 2).flatten(2)
        output: Tensor = query + self.mlp(self.norm2(query))
        return output


class AttentivePooler(nn.Module):
    """Attention pooling: ``depth - 1`` blocks of self-attention, then cross-attention from one learned query."""

    def __init__(self, width: int, heads: int, depth: int) -> None:
        super().__init__()
        self.query_tokens = nn.Parameter(nn.init.trunc_normal_(torch.empty(1, 1, width), std=0.02))
        self.blocks = nn.ModuleList(
            Block(width, heads, qkv_bias=True, norm_layer=nn.LayerNorm) for _ in range(depth - 1)
        )
        self.cross_attention_block = CrossAttentionBlock(width, heads)
        for layer in self.modules():
            if isinstance(layer, nn.Linear):
                nn.init.trunc_normal_(layer.weight, std=0.02)
                nn.init.zeros_(layer.bias)
        with torch.no_grad():  # scale down the residual branches with depth, as published
            for layer_number, block in enumerate(cast(Any, self.blocks), 1):
                block.attn.proj.weight /= math.sqrt(2 * layer_number)
                block.mlp.fc2.weight /= math.sqrt(2 * layer_number)
            self.cross_attention_block.mlp.fc2.weight /= math.sqrt(2 * max(depth - 1, 1))

    def forward(self, tokens: Tensor, real: Tensor, by_step: bool = False) -> tuple[Tensor | None, Tensor]:
        """Pool tokens [B,S,N,D] of S time steps. Steps where ``real`` [B,S] is False are padding, and masked out.

        Returns:
            The pooled vector of each step [B,S,D], or None without ``by_step``; and that of the whole clip [B,D].
        """
        num_clips, num_steps, tokens_per_step, width = tokens.shape
        mask = real.repeat_interleave(tokens_per_step, 1)[:, None, None]
        tokens = tokens.flatten(1, 2)
        for block in self.blocks:
            tokens = block(tokens, attn_mask=mask)
        step_features = None
        if by_step:
            step_tokens = tokens.reshape(-1, tokens_per_step, width)
            step_features = self._pool(step_tokens, None).view(num_clips, num_steps, width)
        return step_features, self._pool(tokens, mask)

    def _pool(self, tokens: Tensor, mask: Tensor | None) -> Tensor:
        pooled: Tensor = self.cross_attention_block(self.query_tokens.expand(tokens.shape[0], -1, -1), tokens, mask)
        return pooled[:, 0]


class ViewClipEmbedding(nn.Module):
    """Adds learned view and clip embeddings to tokens, and drops views in training (EchoJEPA, arXiv 2602.02603)."""

    def __init__(self, width: int, views: int, clips: int, dropout: float) -> None:
        super().__init__()
        self.view_embed = nn.Embedding(views, width)
        self.clip_embed = nn.Embedding(clips, width)
        self.dropout = dropout

    def forward(self, tokens: Tensor, real: Tensor) -> tuple[Tensor, Tensor]:
        """Return tokens [B,S,N,D] and real steps [B,S], where S runs over views, then clips, then time."""
        embeddings = (self.view_embed.weight[:, None] + self.clip_embed.weight).flatten(0, 1)
        tokens = tokens + embeddings.repeat_interleave(tokens.shape[1] // len(embeddings), 0)[:, None]
        if not self.training:
            return tokens, real
        by_view = real.view(len(real), self.view_embed.num_embeddings, -1)
        random_values = torch.rand(by_view.shape[:2], device=real.device).masked_fill(~by_view.any(2), -1)
        # The available view with the highest random value is always kept, so that no study ends up empty.
        is_view_kept = (random_values >= self.dropout) | (random_values == random_values.amax(1, keepdim=True))
        return tokens, (by_view & is_view_kept[..., None]).flatten(1)
