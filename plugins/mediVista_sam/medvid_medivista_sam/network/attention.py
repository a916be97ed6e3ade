"""Attention across the frames of a clip, and SAM's attention within a frame."""

from collections.abc import Callable
from typing import ClassVar, NamedTuple, cast

import torch
import torch.nn.functional as F
from timm.models.vision_transformer_sam import Attention, window_partition, window_unpartition
from torch import Tensor, nn

from medvid_standard.layers import AliasedModule, TemporalStage

Change = Callable[[Tensor], tuple[Tensor, Tensor]]
"""A function from tokens [M,N,D] to the terms added to their queries and values."""

FEW_TOKENS = 256
"""Up to this many tokens, a matrix of relative positions is small, and faster unless it needs a gradient."""

_FARTHEST = 6
"""`NearbyAttention` reaches so many frames to either side."""


class Clip(NamedTuple):
    """How M = B*T frames form clips.

    Attributes:
        clips: B.
        frames: T.
        real: [B,T], False where a frame is padding; None: all are real.
    """

    clips: int
    frames: int
    real: Tensor | None = None

    def seen(self) -> Tensor | None:
        """Return [B,T], the frames that attention may see; in a clip of padding alone, all of them."""
        return None if self.real is None else self.real | ~self.real.any(1, keepdim=True)

    def previous(self, device: torch.device) -> Tensor:
        """Return, for each frame, the number of the nearest real frame before it [B,T], or its own if there is none."""
        number = torch.arange(self.frames, device=device).expand(self.clips, -1)
        real = number if self.real is None else torch.where(self.real, number, -1)
        earlier = number[:, None] < number[..., None]  # [B,T,T]; not cummax, which ONNX lacks
        latest = torch.where(earlier, real[:, None], -1).amax(2)
        return torch.where(latest < 0, number, latest)


def by_head(x: Tensor, heads: int) -> Tensor:
    """[...,N,D] -> [...,heads,N,D/heads]."""
    return torch.unflatten(x, -1, (heads, -1)).transpose(-2, -3)


def joined(x: Tensor) -> Tensor:
    """[...,heads,N,c] -> [...,N,heads*c]."""
    return x.transpose(-2, -3).flatten(-2)


class TemporalAttention(nn.Module):
    """Each grid cell attends to itself in all frames of the clip; no positions in time, no causal mask."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(dim, 3 * dim, bias=False)
        self.proj = nn.Linear(dim, dim)

    def forward(self, x: Tensor, clip: Clip) -> Tensor:
        """[B*T,N,D] -> [B*T,N,D]."""
        places = torch.unflatten(x, 0, (clip.clips, clip.frames)).transpose(1, 2).flatten(0, 1)  # [B*N,T,D]
        q, k, v = (by_head(part, self.heads) for part in self.qkv(places).chunk(3, -1))
        seen = clip.seen()
        mask = None if seen is None else seen.repeat_interleave(x.shape[1], 0)[:, None, None]
        y = self.proj(joined(F.scaled_dot_product_attention(q, k, v, attn_mask=mask)))
        return torch.unflatten(y, 0, (clip.clips, -1)).transpose(1, 2).flatten(0, 1)


class NearbyAttention(nn.Module):
    """Attention over time that fades with the distance, so that it works on videos of any length.

    Two of its heads look back and two look ahead: a disturbed frame differs from both sides, and a new scene from one.
    """

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.qkv, self.proj, self.gate = nn.Linear(dim, 3 * dim), nn.Linear(dim, dim), nn.Linear(dim, dim)

    def forward(self, x: Tensor, clip: Clip) -> Tensor:
        """[B*T,1,D] -> [B*T,1,D]."""
        tokens = torch.unflatten(x[:, 0], 0, (clip.clips, clip.frames))
        q, k, v = (by_head(part, 4) for part in self.qkv(tokens).chunk(3, -1))
        times = torch.arange(tokens.shape[1], device=tokens.device)
        ahead = (times - times[:, None]).to(q.dtype)
        distances = torch.stack([ahead, -ahead, ahead / 3, -ahead / 3])
        is_hidden = (distances < 0) | (ahead.abs() > _FARTHEST)
        if clip.real is not None:
            is_hidden = is_hidden | ~clip.real[:, None, None]
        mixed = F.scaled_dot_product_attention(q, k, v, attn_mask=torch.where(is_hidden, -1e4, -distances))
        return cast(Tensor, self.proj(joined(mixed) * F.silu(self.gate(tokens)))).flatten(0, 1)[:, None]


class AttentionStage(TemporalStage, AliasedModule):
    """A temporal stage whose attention is found, called and replaced like that of the encoder's blocks."""

    ALIASES: ClassVar = {"temporal": "mixer"}

    def __init__(self) -> None:
        super().__init__(NearbyAttention(self.WIDTH))

    def mix(self, tokens: Tensor, real: Tensor) -> Tensor:
        """Tokens [B,T,D] -> [B,T,D]."""
        clip = Clip(tokens.shape[0], tokens.shape[1], real)
        return torch.unflatten(self.mixer(tokens.flatten(0, 1)[:, None], clip)[:, 0], 0, tokens.shape[:2])


class CrossFrameAttention(nn.Module):
    """Each frame attends to the one before it: per head softmax(q_t k_{t-1}^T / sqrt(c)) v_{t-1}.

    This follows the abstract and figure of the first version (its formula prints K for V); the class in its code is
    never called and computes something else. The first frame refers to itself: the code's shift would wrap around to
    the last frame, which precedes the first only in a clip of exactly one heart beat.
    """

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(dim, 3 * dim)

    def forward(self, x: Tensor, previous: Tensor) -> Tensor:
        """[B*T,N,D] and, for each frame, which one it looks at [B,T] -> [B*T,N,D]."""
        q, k, v = self.qkv(x).chunk(3, -1)
        first = torch.arange(previous.shape[0], device=previous.device)[:, None] * previous.shape[1]
        index = (first + previous).flatten()
        y = F.scaled_dot_product_attention(
            by_head(q, self.heads), by_head(k[index], self.heads), by_head(v[index], self.heads)
        )
        return joined(y)


def temporal_kernel(clip: Clip, like: Tensor, normalised: bool = True) -> Tensor:
    """Weights exp(-|t-s|/3) of frame s in frame t, [B,T,T] or [1,T,T]; padding has none.

    Without `normalised` they do not add up to 1 and keys and values grow with the clip, as in the second version's
    code.
    """
    number = torch.arange(clip.frames, device=like.device, dtype=torch.float32)
    weights = torch.exp(-(number[:, None] - number).abs() / 3)[None]
    seen = clip.seen()
    if seen is not None:
        weights = weights * seen[:, None]
    if normalised:
        weights = weights / weights.sum(-1, keepdim=True)
    return weights.to(like.dtype)


class CrossAttention(nn.Module):
    """Attention between two sets of tokens, with separate projections."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.q, self.k, self.v, self.proj = (nn.Linear(dim, dim) for _ in range(4))

    def start_silent(self) -> None:
        """Make the output 0 until it is trained."""
        nn.init.zeros_(self.proj.weight)
        nn.init.zeros_(self.proj.bias)

    def forward(self, x: Tensor, context: Tensor) -> Tensor:
        """[M,N,D] and [M,L,D] -> [M,N,D]."""
        return self.attend(self.q(x), self.k(context), self.v(context))

    def attend(self, q: Tensor, k: Tensor, v: Tensor, scale: float | None = None) -> Tensor:
        """Projected [M,N,D] and twice [M,L,D] -> [M,N,D]; `scale` of the logits is c^-0.5 if None."""
        q, k, v = (by_head(part, self.heads) for part in (q, k, v))
        return cast(Tensor, self.proj(joined(F.scaled_dot_product_attention(q, k, v, scale=scale))))


class TemporalFusionAttention(CrossAttention):
    """Attention of a frame to keys and values mixed over time: k_t = sum_s w_ts k_s, and v_t likewise; one head.

    (Second version, IEEE JBHI 2025.) Its code multiplies the logits by the square root of 64, the width of SAM's heads,
    instead of dividing, and does not normalise the mix. `scale` and the kernel can reproduce this; by default they do
    not.
    """

    def __init__(self, dim: int) -> None:
        super().__init__(dim, heads=1)

    def forward(self, x: Tensor, clip: Clip) -> Tensor:  # type: ignore[override]
        """[B*T,N,D] -> [B*T,N,D]."""
        return self.fuse(x, temporal_kernel(clip, x))

    def fuse(self, x: Tensor, kernel: Tensor, scale: float | None = None) -> Tensor:
        """[M,N,D] and weights [B or 1,T,T] -> [M,N,D]."""
        frames = kernel.shape[-1]

        def mixed(part: Tensor) -> Tensor:
            clips = torch.unflatten(part, 0, (-1, frames)).flatten(2)  # [B,T,N*D]
            return torch.matmul(kernel.to(part.dtype), clips).view_as(part)

        # a layer that someone has replaced, such as by peft's adapter, is more than its weight
        plain = all(type(layer) is nn.Linear for layer in (self.q, self.k, self.v, self.proj))
        # multiplying the weights costs as much as projecting D tokens; a traced graph must not depend on their number
        if not plain or torch.compiler.is_compiling() or x.shape[0] * x.shape[1] <= x.shape[2]:
            return self.attend(self.q(x), mixed(self.k(x)), mixed(self.v(x)), scale)
        return self._folded(x, mixed(x), kernel.sum(-1), scale)

    def _folded(self, x: Tensor, context: Tensor, totals: Tensor, scale: float | None) -> Tensor:
        """The same with two projections of the tokens instead of four, which a single head allows.

        With the mixed tokens c as ``context``, q . (Wk c) = (Wk^T q) . c, and Wv joins the projection that follows it.
        The mix multiplies the biases of keys and values by ``totals`` [B or 1,T], the sums of its weights.
        """
        # the keys' bias cancels in the softmax, but distributed training waits for its gradient
        q = F.linear(x, self.k.weight.T @ self.q.weight, self.q.bias @ self.k.weight + 0 * self.k.bias)
        y = F.scaled_dot_product_attention(q[:, None], context[:, None], context[:, None], scale=scale)[:, 0]
        y = torch.unflatten(F.linear(y, self.proj.weight @ self.v.weight, self.proj.bias), 0, (-1, totals.shape[1]))
        return (y + totals.to(y.dtype)[..., None, None] * F.linear(self.v.bias, self.proj.weight)).flatten(0, 1)


class FrameAttention(Attention):  # type: ignore[misc]  # timm is not annotated for mypy
    """SAM's attention within a frame or window, timm's parameters; memory grows with the tokens, not their square.

    Relative positions add q_i . (R^h_ij + R^w_ij) to the logits (Li et al., MViTv2, CVPR 2022). The first term depends
    on key j through its row alone, the second through its column, so that both are inner products themselves: of
    q_i R^h over all rows with a one-hot code of j's row. Appended to queries and keys they need no matrix of logits.
    """

    def forward(self, x: Tensor, change: Change | None = None, window: int = 0) -> Tensor:
        """[M,h,w,D] -> [M,h,w,D].

        Args:
            x: tokens.
            change: maps tokens [M,h*w,D] to terms added to queries and values; it must map 0 to 0.
            window: side of the windows; 0: the whole frame. A frame that does not fill its windows is padded with
                zeros, which take part in the attention, as in SAM. They are all alike, so only one is projected.
        """
        height, width = x.shape[1:3]
        q, k, v = self.qkv(x).chunk(3, -1)
        if change is not None:
            more_q, more_v = change(x.flatten(1, 2))
            q, v = q + more_q.view_as(q), v + more_v.view_as(v)
        if not window or height == width == window:
            return cast(Tensor, self.proj(self._attend(q, k, v)))
        if height % window or width % window:
            blanks = self.qkv(x.new_zeros(1, x.shape[3])).chunk(3, -1)
            k = _filled(k, blanks[1], window)
            v = _filled(v, blanks[2], window)
            if max(height, width) <= window:  # in a single window, the padding needs no queries
                return cast(Tensor, self.proj(self._attend(q, k, v)))
            q = _filled(q, blanks[0], window)
        y = self._attend(*(window_partition(part, window)[0] for part in (q, k, v)))
        return cast(Tensor, self.proj(window_unpartition(y, window, (height, width), q.shape[1:3])))

    def _attend(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Queries [M,h,w,D] -> [M,h,w,D]. The grid of the keys and values may go on below and to the right."""
        asked = q.shape[1:3]
        height, width = k.shape[1:3]
        q, k, v = (by_head(part.flatten(1, 2), self.num_heads) for part in (q, k, v))
        if not self.use_rel_pos:
            return torch.unflatten(joined(F.scaled_dot_product_attention(q, k, v)), 1, asked)
        places = torch.unflatten(q, 2, asked)
        rows = torch.einsum("mnhwc,hrc->mnhwr", places, self._by_distance(height, self.rel_pos_h)[: asked[0]])
        columns = torch.einsum("mnhwc,wsc->mnhws", places, self._by_distance(width, self.rel_pos_w)[: asked[1]])
        terms, codes = torch.cat([rows, columns], -1).flatten(2, 3), self._codes(height, width, k)
        if height * width <= FEW_TOKENS and not terms.requires_grad:
            y = F.scaled_dot_product_attention(q, k, v, terms @ codes.T)  # faster than broadcasting short rows
            return torch.unflatten(joined(y), 1, asked)
        q = torch.cat([q * self.scale, terms], -1)
        k = torch.cat([k, codes.expand(*k.shape[:2], -1, -1)], -1)
        # the fused kernels need values as wide as keys
        y = F.scaled_dot_product_attention(q, k, F.pad(v, (0, height + width)), scale=1.0)[..., : v.shape[-1]]
        return torch.unflatten(joined(y), 1, asked)

    @staticmethod
    def _by_distance(size: int, table: Tensor) -> Tensor:
        """Rows of a table [L,C] for each pair of places, [size,size,C]. timm's version indexes from the host."""
        if len(table) != 2 * size - 1:
            table = F.interpolate(table.T[None], size=2 * size - 1, mode="linear")[0].T
        places = torch.arange(size, device=table.device)
        return table[places[:, None] - places + size - 1]

    @staticmethod
    def _codes(height: int, width: int, like: Tensor) -> Tensor:
        """One-hot codes of each place's row and column, [h*w,h+w]."""
        rows = torch.eye(height, dtype=like.dtype, device=like.device).repeat_interleave(width, 0)
        return torch.cat([rows, torch.eye(width, dtype=like.dtype, device=like.device).repeat(height, 1)], 1)


def _filled(x: Tensor, blank: Tensor, window: int) -> Tensor:
    """Extend tokens [M,h,w,D] to whole windows with copies of one token [1,D]."""
    frames, height, width, dim = x.shape
    x = torch.cat([x, blank.expand(frames, height, -width % window, dim)], 2)
    return torch.cat([x, blank.expand(frames, -height % window, x.shape[2], dim)], 1)
