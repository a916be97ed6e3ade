"""Speed-ups for transformers' SAM 2 image encoder, which skip repeated or unused work. Results are bit-identical."""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_medivista_sam.wrapping import Network


def remove_redundant_work(net: Network) -> Network:
    """Replace modules of a network by faster equivalents, which have the same parameters under the same names."""
    encoder = net.vision_encoder
    encoder.neck.position_encoding = _CachedPositionEncoding(encoder.neck.position_encoding)
    for block in encoder.backbone.blocks:
        block.attn = _FusedAttention(block.attn)
    return net


class _CachedPositionEncoding(nn.Module):
    """Caches the sine position encoding of every pyramid level. transformers caches one, so it recomputes them all."""

    def __init__(self, encoding: nn.Module) -> None:
        super().__init__()
        self.encoding = encoding
        self.cache: dict[tuple[Any, ...], Tensor] = {}

    def forward(self, shape: torch.Size, device: torch.device, dtype: torch.dtype) -> Tensor:
        key = (shape, device, dtype, torch.is_inference_mode_enabled())
        if key not in self.cache:
            self.cache[key] = self.encoding(shape, device, dtype)
        return self.cache[key]


class _FusedAttention(nn.Module):
    """Hiera's attention, [B,H,W,C] → [B,h,w,C'], without the attention matrix that transformers computes and drops."""

    def __init__(self, original: Any) -> None:
        super().__init__()
        self.qkv = original.qkv
        self.proj = original.proj
        self.heads = original.num_attention_heads
        self.scale = original.scale
        self.stride = original.query_stride

    def forward(self, hidden_states: Tensor, **_: Any) -> Tensor:
        windows, height, width, _channels = hidden_states.shape
        query, key, value = self.qkv(hidden_states).reshape(windows, height * width, 3, self.heads, -1).unbind(2)
        if self.stride:
            pooled = F.max_pool2d(query.reshape(windows, height, width, -1).permute(0, 3, 1, 2), self.stride)
            height, width = pooled.shape[2:]
            query = pooled.permute(0, 2, 3, 1).reshape(windows, height * width, self.heads, -1)
        query, key, value = (projection.transpose(1, 2) for projection in (query, key, value))
        attended = F.scaled_dot_product_attention(query, key, value, scale=self.scale)
        projected: Tensor = self.proj(attended.transpose(1, 2).reshape(windows, height, width, -1))
        return projected
