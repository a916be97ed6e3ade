"""Temporal attention across the frames of a clip, and SAM's spatial attention within a frame.

    class                      a token attends to                          origin
    TemporalAttention          the same grid cell in all frames            first version
    CrossFrameAttention        all tokens of the previous frame            first version
    TemporalFusionAttention    all tokens of a weighted mix of frames      second version
    NearbyAttention            nearby frames, each of which is one token   medvid
    TokenCrossAttention        another set of tokens                       general
    FrameAttention             its own frame, or its window of it          SAM

The first version is MediViSTA-SAM (arXiv 2309.13539), and the second version is MediViSTA (IEEE JBHI 2025).
Shapes: B clips of T frames, M = B*T frames, an h x w grid of N tokens with D channels, and c channels per head.
"""

from collections.abc import Callable
from typing import ClassVar, NamedTuple, cast

import torch
import torch.nn.functional as F
from timm.models.vision_transformer_sam import Attention, window_partition, window_unpartition
from torch import Tensor, nn

from medvid_standard.layers import AliasedModule, TemporalStage

QueryValueDelta = Callable[[Tensor], tuple[Tensor, Tensor]]
"""A function from tokens [M,N,D] to the terms added to their queries and values."""

MAX_TOKENS_FOR_BIAS_MATRIX = 256
"""Up to this many tokens, an explicit matrix of relative position biases is faster, unless it needs a gradient."""

_MAX_FRAME_DISTANCE = 6
"""`NearbyAttention` attends to at most this many frames on either side."""

_NUM_NEARBY_HEADS = 4
_MASKED_LOGIT = -1e4

_KERNEL_DECAY_FRAMES = 3
"""The distance over which the weights of `compute_temporal_kernel` fall by a factor of e."""


class ClipLayout(NamedTuple):
    """The layout of a flattened batch: how its M = B*T frames are grouped into clips.

    Attributes:
        num_clips: B.
        num_frames: T.
        is_real: [B,T], False where a frame is padding. None means that there is no padding.
    """

    num_clips: int
    num_frames: int
    is_real: Tensor | None = None

    def compute_attention_mask(self) -> Tensor | None:
        """Return [B,T], True for frames that may be attended to. A clip that is all padding is not masked at all."""
        if self.is_real is None:
            return None
        is_all_padding = ~self.is_real.any(1, keepdim=True)
        return self.is_real | is_all_padding

    def find_previous_frames(self, device: torch.device) -> Tensor:
        """Return for each frame the index of the nearest earlier real frame [B,T], or its own if there is none.

        A clip of (real, real, padding, real) gives (0, 0, 1, 1).
        """
        frame_index = torch.arange(self.num_frames, device=device).expand(self.num_clips, -1)
        real_index = frame_index if self.is_real is None else torch.where(self.is_real, frame_index, -1)
        is_earlier = frame_index[:, None] < frame_index[..., None]  # [B,T,T]; not cummax, which ONNX lacks
        latest = torch.where(is_earlier, real_index[:, None], -1).amax(2)
        return torch.where(latest < 0, frame_index, latest)


def split_heads(x: Tensor, heads: int) -> Tensor:
    """Split the channels into attention heads: [...,N,D] -> [...,heads,N,D/heads]."""
    return torch.unflatten(x, -1, (heads, -1)).transpose(-2, -3)


def merge_heads(x: Tensor) -> Tensor:
    """Concatenate the attention heads: [...,heads,N,c] -> [...,N,heads*c]."""
    return x.transpose(-2, -3).flatten(-2)


class TemporalAttention(nn.Module):
    """Self-attention along time, separately for each grid cell, without position encoding or causal mask."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(dim, 3 * dim, bias=False)
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor, clip: ClipLayout) -> Tensor:
        """[B*T,N,D] -> [B*T,N,D]."""
        sequences = torch.unflatten(x, 0, (clip.num_clips, clip.num_frames)).transpose(1, 2).flatten(0, 1)  # [B*N,T,D]
        q, k, v = (split_heads(projection, self.heads) for projection in self.qkv(sequences).chunk(3, -1))
        is_visible = clip.compute_attention_mask()
        key_mask = None if is_visible is None else is_visible.repeat_interleave(x.shape[1], 0)[:, None, None]
        y = self.proj(merge_heads(F.scaled_dot_product_attention(q, k, v, attn_mask=key_mask)))  # [B*N,T,D]
        return torch.unflatten(y, 0, (clip.num_clips, -1)).transpose(1, 2).flatten(0, 1)


class NearbyAttention(nn.Module):
    """Local temporal attention with a bias that falls linearly with distance, so it works on videos of any length.

    Two of its four heads attend only to the past and two only to the future. This separates a disturbed frame, which
    differs from both sides, from a new scene, which differs from one.
    """

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.qkv = nn.Linear(dim, 3 * dim)
        self.proj = nn.Linear(dim, dim)
        self.gate = nn.Linear(dim, dim)

    def forward(self, x: Tensor, clip: ClipLayout) -> Tensor:
        """[B*T,1,D] -> [B*T,1,D]."""
        tokens = torch.unflatten(x[:, 0], 0, (clip.num_clips, clip.num_frames))
        q, k, v = (split_heads(projection, _NUM_NEARBY_HEADS) for projection in self.qkv(tokens).chunk(3, -1))
        times = torch.arange(tokens.shape[1], device=tokens.device)
        offsets = (times - times[:, None]).to(q.dtype)  # [T,T]: the key's frame minus the query's
        # One row per head: future, past, and both again with a bias that falls three times more slowly.
        distances = torch.stack([offsets, -offsets, offsets / 3, -offsets / 3])
        is_masked = (distances < 0) | (offsets.abs() > _MAX_FRAME_DISTANCE)
        if clip.is_real is not None:
            is_masked = is_masked | ~clip.is_real[:, None, None]
        bias = torch.where(is_masked, _MASKED_LOGIT, -distances)
        attended = merge_heads(F.scaled_dot_product_attention(q, k, v, attn_mask=bias))
        output: Tensor = self.proj(attended * F.silu(self.gate(tokens)))
        return output.flatten(0, 1)[:, None]


class AttentionStage(TemporalStage, AliasedModule):
    """Temporal refinement with `NearbyAttention`.

    The attention has the same name (``temporal``) and call signature as in the encoder's blocks, so it can be found
    and replaced in the same way.
    """

    ALIASES: ClassVar = {"temporal": "mixer"}

    def __init__(self) -> None:
        super().__init__(NearbyAttention(self.WIDTH))

    def mix(self, tokens: Tensor, real: Tensor) -> Tensor:
        """Tokens [B,T,D] -> [B,T,D]."""
        clip = ClipLayout(tokens.shape[0], tokens.shape[1], real)
        frame_tokens = tokens.flatten(0, 1)[:, None]  # [B*T,1,D]
        mixed = self.mixer(frame_tokens, clip)
        return torch.unflatten(mixed[:, 0], 0, tokens.shape[:2])


class CrossFrameAttention(nn.Module):
    """Each frame attends to the one before it: per head softmax(q_t k_{t-1}^T / sqrt(c)) v_{t-1}.

    This follows the abstract and the figure of the first version's paper. The formula there prints K for V, and the
    published code never calls its class of this name.

    The first frame attends to itself. The published code would wrap around to the last frame, which is right only for a
    clip of exactly one heart beat.
    """

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(dim, 3 * dim)

    def forward(self, x: Tensor, previous: Tensor) -> Tensor:
        """Tokens [B*T,N,D] and the index of the frame that each frame attends to [B,T] -> [B*T,N,D]."""
        q, k, v = self.qkv(x).chunk(3, -1)
        clip_start = torch.arange(previous.shape[0], device=previous.device)[:, None] * previous.shape[1]
        index = (clip_start + previous).flatten()
        y = F.scaled_dot_product_attention(
            split_heads(q, self.heads), split_heads(k[index], self.heads), split_heads(v[index], self.heads)
        )
        return merge_heads(y)


def compute_temporal_kernel(clip: ClipLayout, like: Tensor, normalised: bool = True) -> Tensor:
    """Return the weight exp(-|t-s|/3) of frame s in frame t, [B,T,T] or [1,T,T]. Padding frames have weight 0.

    With `normalised`, the weights of a frame add up to 1. The second version's code does not normalise them, so its
    keys and values grow with the length of the clip.
    """
    frame_index = torch.arange(clip.num_frames, device=like.device, dtype=torch.float32)
    weights = torch.exp(-(frame_index[:, None] - frame_index).abs() / _KERNEL_DECAY_FRAMES)[None]
    is_visible = clip.compute_attention_mask()
    if is_visible is not None:
        weights = weights * is_visible[:, None]
    if normalised:
        weights = weights / weights.sum(-1, keepdim=True)
    return weights.to(like.dtype)


class TokenCrossAttention(nn.Module):
    """Attention between two sets of tokens, with separate projections."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.q, self.k, self.v, self.proj = (nn.Linear(dim, dim) for _ in range(4))

    def zero_init_output(self) -> None:
        """Initialise the output projection to zero, so that the layer has no effect until it is trained."""
        nn.init.zeros_(self.proj.weight)
        nn.init.zeros_(self.proj.bias)

    def forward(self, x: Tensor, context: Tensor) -> Tensor:
        """[M,N,D] and [M,L,D] -> [M,N,D]."""
        return self.attend(self.q(x), self.k(context), self.v(context))

    def attend(self, q: Tensor, k: Tensor, v: Tensor, scale: float | None = None) -> Tensor:
        """Projected [M,N,D] and twice [M,L,D] -> [M,N,D]; `scale` of the logits is c^-0.5 if None."""
        q, k, v = (split_heads(projection, self.heads) for projection in (q, k, v))
        return cast(Tensor, self.proj(merge_heads(F.scaled_dot_product_attention(q, k, v, scale=scale))))


class TemporalFusionAttention(TokenCrossAttention):
    """Attention of a frame to keys and values mixed over time: k_t = sum_s w_ts k_s, and v_t likewise; one head.

    The second version's code differs in two ways. It multiplies the logits by sqrt(64), where attention usually
    divides, and it does not normalise the weights w. To reproduce it, call `fuse` with that scale and such weights.
    """

    def __init__(self, dim: int) -> None:
        super().__init__(dim, heads=1)

    def forward(self, x: Tensor, clip: ClipLayout) -> Tensor:  # type: ignore[override]
        """[B*T,N,D] -> [B*T,N,D]."""
        return self.fuse(x, compute_temporal_kernel(clip, x))

    def fuse(self, x: Tensor, kernel: Tensor, scale: float | None = None) -> Tensor:
        """[M,N,D] and weights [B or 1,T,T] -> [M,N,D]."""
        frames = kernel.shape[-1]

        def mix_over_time(tokens: Tensor) -> Tensor:
            clips = torch.unflatten(tokens, 0, (-1, frames)).flatten(2)  # [B,T,N*D]
            return torch.matmul(kernel.to(tokens.dtype), clips).view_as(tokens)

        if self._can_fold_weights(x):
            return self._attend_with_folded_weights(x, mix_over_time(x), kernel.sum(-1), scale)
        return self.attend(self.q(x), mix_over_time(self.k(x)), mix_over_time(self.v(x)), scale)

    def _can_fold_weights(self, x: Tensor) -> bool:
        """Whether it is possible, and faster, to multiply pairs of weight matrices before applying them to tokens."""
        # Replacements such as peft's adapters are more than their weight matrix.
        has_plain_layers = all(type(layer) is nn.Linear for layer in (self.q, self.k, self.v, self.proj))
        # A traced graph must not depend on the number of tokens.
        if not has_plain_layers or torch.compiler.is_compiling():
            return False
        num_frames, tokens_per_frame, dim = x.shape
        return num_frames * tokens_per_frame > dim  # folding costs as much as projecting D tokens

    def _attend_with_folded_weights(
        self, x: Tensor, context: Tensor, kernel_sums: Tensor, scale: float | None
    ) -> Tensor:
        """Compute the same attention with two projections of the tokens instead of four; valid for a single head.

        With the mixed tokens c as ``context``, the matrices combine in pairs:

            logits:  (Wq x) . (Wk c) = (Wk^T Wq x) . c
            output:  Wproj sum(attention Wv c) = (Wproj Wv) sum(attention c)

        Mixing multiplies the biases of keys and values by ``kernel_sums`` [B or 1,T], the sums of the mix's weights.
        """
        query_key_weight = self.k.weight.T @ self.q.weight
        # The keys' bias cancels in the softmax. It is added times 0 because distributed training awaits its gradient.
        query_key_bias = self.q.bias @ self.k.weight + 0 * self.k.bias
        q = F.linear(x, query_key_weight, query_key_bias)
        attended = F.scaled_dot_product_attention(q[:, None], context[:, None], context[:, None], scale=scale)[:, 0]
        output = F.linear(attended, self.proj.weight @ self.v.weight, self.proj.bias)
        output = torch.unflatten(output, 0, (-1, kernel_sums.shape[1]))  # [B,T,N,D]
        value_bias = kernel_sums.to(output.dtype)[..., None, None] * F.linear(self.v.bias, self.proj.weight)
        return (output + value_bias).flatten(0, 1)


class FrameAttention(Attention):  # type: ignore[misc]  # timm is not annotated for mypy
    """SAM's attention within a frame or window, timm's parameters; memory grows with the tokens, not their square.

    SAM adds a relative position bias to the logits (Li et al., MViTv2, CVPR 2022). It has two terms:

        bias(query, key) = row_terms[query, row of key] + column_terms[query, column of key]

    That is a dot product: of the query's h+w terms, and a one-hot code of the key's row and column. So the terms can be
    appended to the queries and the codes to the keys, and fused attention needs no N x N bias matrix.
    """

    def forward(self, x: Tensor, qv_delta: QueryValueDelta | None = None, window: int = 0) -> Tensor:
        """[M,h,w,D] -> [M,h,w,D].

        Args:
            x: tokens.
            qv_delta: maps tokens [M,h*w,D] to terms added to queries and values; it must map 0 to 0.
            window: side of the windows; 0: the whole frame. A frame that does not fill its windows is padded with
                zeros, which take part in the attention, as in SAM. They are all alike, so only one is projected.
        """
        height, width = x.shape[1:3]
        q, k, v = self.qkv(x).chunk(3, -1)
        if qv_delta is not None:
            delta_q, delta_v = qv_delta(x.flatten(1, 2))
            q = q + delta_q.view_as(q)
            v = v + delta_v.view_as(v)
        is_one_window = not window or height == width == window
        y = self._attend(q, k, v) if is_one_window else self._attend_in_windows(x, q, k, v, window)
        return cast(Tensor, self.proj(y))

    def _attend_in_windows(self, x: Tensor, q: Tensor, k: Tensor, v: Tensor, window: int) -> Tensor:
        """Attend within each window of the tokens x, whose projections q, k and v are [M,h,w,D] -> [M,h,w,D]."""
        height, width = x.shape[1:3]
        if height % window or width % window:
            padding_q, padding_k, padding_v = self.qkv(x.new_zeros(1, x.shape[3])).chunk(3, -1)
            k = _pad_to_windows(k, padding_k, window)
            v = _pad_to_windows(v, padding_v, window)
            if max(height, width) <= window:  # in a single window, the padding needs no queries
                return self._attend(q, k, v)
            q = _pad_to_windows(q, padding_q, window)
        y = self._attend(*(window_partition(projection, window)[0] for projection in (q, k, v)))
        return cast(Tensor, window_unpartition(y, window, (height, width), q.shape[1:3]))

    def _attend(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Attend with queries [M,h,w,D] -> [M,h,w,D]. The grid of keys and values may be padded below and right."""
        query_grid = q.shape[1:3]
        height, width = k.shape[1:3]
        q, k, v = (split_heads(projection.flatten(1, 2), self.num_heads) for projection in (q, k, v))
        if self.use_rel_pos:
            position_terms = self._compute_position_terms(torch.unflatten(q, 2, query_grid), height, width)
            y = self._attend_with_positions(q, k, v, position_terms, self._encode_rows_and_columns(height, width, k))
        else:
            y = F.scaled_dot_product_attention(q, k, v)
        return torch.unflatten(merge_heads(y), 1, query_grid)

    def _compute_position_terms(self, grid_queries: Tensor, height: int, width: int) -> Tensor:
        """Each query's bias for every row and column of the keys: [M,heads,rows,columns,c] -> [M,heads,N,h+w]."""
        query_rows, query_columns = grid_queries.shape[2:4]
        row_embeddings = self._gather_relative_positions(height, self.rel_pos_h)[:query_rows]
        row_terms = torch.einsum("mnhwc,hrc->mnhwr", grid_queries, row_embeddings)
        column_embeddings = self._gather_relative_positions(width, self.rel_pos_w)[:query_columns]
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
        if len(table) != 2 * size - 1:
            table = F.interpolate(table.T[None], size=2 * size - 1, mode="linear")[0].T
        positions = torch.arange(size, device=table.device)
        return table[positions[:, None] - positions + size - 1]

    @staticmethod
    def _encode_rows_and_columns(height: int, width: int, like: Tensor) -> Tensor:
        """Return one-hot encodings of each token's row and column, [h*w,h+w]."""
        rows = torch.eye(height, dtype=like.dtype, device=like.device).repeat_interleave(width, 0)
        columns = torch.eye(width, dtype=like.dtype, device=like.device).repeat(height, 1)
        return torch.cat([rows, columns], 1)


def _pad_to_windows(x: Tensor, padding_token: Tensor, window: int) -> Tensor:
    """Extend tokens [M,h,w,D] to whole windows with copies of one token [1,D]."""
    frames, height, width, dim = x.shape
    x = torch.cat([x, padding_token.expand(frames, height, -width % window, dim)], 2)
    return torch.cat([x, padding_token.expand(frames, -height % window, x.shape[2], dim)], 1)
