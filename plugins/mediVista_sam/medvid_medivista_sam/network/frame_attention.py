"""SAM's spatial attention, within a whole frame or within square windows of it.

SAM adds a relative position bias to the logits (Li et al., MViTv2, CVPR 2022). It has two terms:

    bias(query, key) = row_terms[query, row of key] + column_terms[query, column of key]

That sum is a dot product. On a grid of 2 x 3 tokens, for the key in row 1 and column 0:

    position terms of the query     [r0, r1,  c0, c1, c2]
    one-hot position of the key     [ 0,  1,   1,  0,  0]     dot product: r1 + c0

So the terms can be appended to the queries and the one-hot positions to the keys. PyTorch's fused attention then
includes the bias without an N x N matrix.

Shapes: M frames, each an h x w grid of N tokens with D channels, and c channels per head.
"""

from collections.abc import Callable
from typing import cast

import torch
import torch.nn.functional as F
from timm.models.vision_transformer_sam import Attention, window_partition, window_unpartition
from torch import Tensor

from medvid_medivista_sam.network.attention import merge_heads, split_heads

QueryValueDelta = Callable[[Tensor], tuple[Tensor, Tensor]]
"""A function from tokens [M,N,D] to the terms added to their queries and values."""

MAX_TOKENS_FOR_BIAS_MATRIX = 256
"""Up to this many tokens, an explicit matrix of relative position biases is faster, unless it needs a gradient."""


class FrameAttention(Attention):  # type: ignore[misc]  # timm is not annotated for mypy
    """timm's SAM attention, with the same parameters and a forward pass whose memory is linear in the tokens."""

    def forward(self, x: Tensor, qv_delta: QueryValueDelta | None = None, window: int = 0) -> Tensor:
        """[M,h,w,D] -> [M,h,w,D].

        Args:
            x: tokens.
            qv_delta: maps tokens [M,h*w,D] to terms added to queries and values; it must map 0 to 0.
            window: side of the windows; 0: the whole frame.
        """
        height, width = x.shape[1:3]
        q, k, v = self.qkv(x).chunk(3, -1)
        if qv_delta is not None:
            delta_q, delta_v = qv_delta(x.flatten(1, 2))
            q = q + delta_q.view_as(q)
            v = v + delta_v.view_as(v)
        is_global = not window or height == width == window
        y = self._attend(q, k, v) if is_global else self._attend_in_windows(x, q, k, v, window)
        return cast(Tensor, self.proj(y))

    def _attend_in_windows(self, x: Tensor, q: Tensor, k: Tensor, v: Tensor, window: int) -> Tensor:
        """Attend within each window of the tokens x, whose projections q, k and v are [M,h,w,D] -> [M,h,w,D]."""
        height, width = x.shape[1:3]
        if height % window or width % window:
            # SAM pads the tokens with zeros, which take part in the attention. Projecting one zero token and padding
            # q, k and v with the result is equivalent.
            padding_q, padding_k, padding_v = self.qkv(x.new_zeros(1, x.shape[3])).chunk(3, -1)
            k = _pad_to_windows(k, padding_k, window)
            v = _pad_to_windows(v, padding_v, window)
            if max(height, width) <= window:  # in a single window, the padding needs no queries
                return self._attend(q, k, v)
            q = _pad_to_windows(q, padding_q, window)
        padded_grid = q.shape[1:3]
        q_windows, _ = window_partition(q, window)
        k_windows, _ = window_partition(k, window)
        v_windows, _ = window_partition(v, window)
        y = self._attend(q_windows, k_windows, v_windows)
        return cast(Tensor, window_unpartition(y, window, (height, width), padded_grid))

    def _attend(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Attend with queries [M,h,w,D] -> [M,h,w,D]. The grid of keys and values may be padded below and right."""
        query_grid = q.shape[1:3]
        key_rows, key_columns = k.shape[1:3]
        q, k, v = (split_heads(projection.flatten(1, 2), self.num_heads) for projection in (q, k, v))
        if self.use_rel_pos:
            position_terms = self._compute_position_terms(torch.unflatten(q, 2, query_grid), key_rows, key_columns)
            one_hot_positions = self._encode_rows_and_columns(key_rows, key_columns, like=k)
            y = self._attend_with_positions(q, k, v, position_terms, one_hot_positions)
        else:
            y = F.scaled_dot_product_attention(q, k, v)
        return torch.unflatten(merge_heads(y), 1, query_grid)

    def _compute_position_terms(self, grid_queries: Tensor, key_rows: int, key_columns: int) -> Tensor:
        """Return the position terms of the queries: [M,heads,h,w,c] -> [M,heads,h*w,key_rows+key_columns]."""
        query_rows, query_columns = grid_queries.shape[2:4]
        row_embeddings = self._gather_relative_positions(key_rows, self.rel_pos_h)[:query_rows]
        row_terms = torch.einsum("mnhwc,hrc->mnhwr", grid_queries, row_embeddings)
        column_embeddings = self._gather_relative_positions(key_columns, self.rel_pos_w)[:query_columns]
        column_terms = torch.einsum("mnhwc,wsc->mnhws", grid_queries, column_embeddings)
        return torch.cat([row_terms, column_terms], -1).flatten(2, 3)

    def _attend_with_positions(
        self, q: Tensor, k: Tensor, v: Tensor, position_terms: Tensor, one_hot_positions: Tensor
    ) -> Tensor:
        """Attend with the position bias, either as an explicit matrix or appended to queries and keys."""
        num_keys, code_width = one_hot_positions.shape
        if num_keys <= MAX_TOKENS_FOR_BIAS_MATRIX and not position_terms.requires_grad:
            bias = position_terms @ one_hot_positions.T  # faster than broadcasting short rows
            return F.scaled_dot_product_attention(q, k, v, attn_mask=bias)
        q = torch.cat([q * self.scale, position_terms], -1)
        k = torch.cat([k, one_hot_positions.expand(*k.shape[:2], -1, -1)], -1)
        padded_v = F.pad(v, (0, code_width))  # the fused kernels need values as wide as keys
        return F.scaled_dot_product_attention(q, k, padded_v, scale=1.0)[..., : v.shape[-1]]

    @staticmethod
    def _gather_relative_positions(size: int, table: Tensor) -> Tensor:
        """Look up the embeddings [L,C] for each pair of positions: [size,size,C]. timm's version indexes on the CPU."""
        num_offsets = 2 * size - 1
        if len(table) != num_offsets:
            table = F.interpolate(table.T[None], size=num_offsets, mode="linear")[0].T
        positions = torch.arange(size, device=table.device)
        offsets = positions[:, None] - positions  # query minus key, from -(size - 1) to size - 1
        return table[offsets + size - 1]

    @staticmethod
    def _encode_rows_and_columns(height: int, width: int, like: Tensor) -> Tensor:
        """Return one-hot encodings of each token's row and column, [h*w,h+w]."""
        rows = torch.eye(height, dtype=like.dtype, device=like.device).repeat_interleave(width, 0)
        columns = torch.eye(width, dtype=like.dtype, device=like.device).repeat(height, 1)
        return torch.cat([rows, columns], 1)


def _pad_to_windows(x: Tensor, padding_token: Tensor, window: int) -> Tensor:
    """Extend tokens [M,h,w,D] to whole windows with copies of one token [1,D]."""
    frames, height, width, dim = x.shape
    missing_columns = -width % window
    missing_rows = -height % window
    x = torch.cat([x, padding_token.expand(frames, height, missing_columns, dim)], 2)
    return torch.cat([x, padding_token.expand(frames, missing_rows, x.shape[2], dim)], 1)
