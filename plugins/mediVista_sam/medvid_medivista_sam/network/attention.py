"""Attention across the frames of a clip, and the helpers that all attention layers of the network share.

    class                  a token attends to                          origin
    TemporalAttention      the same grid cell in all frames            first version
    CrossFrameAttention    all tokens of the previous frame            first version
    NearbyAttention        nearby frames, each of which is one token   medvid

The first version is MediViSTA-SAM (arXiv 2309.13539). See also `frame_attention` and `fusion_attention`.
Shapes: B clips of T frames, M = B*T frames, N tokens per frame with D channels, and c channels per head.
"""

from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_standard.layers import AliasedModule, TemporalStage

_MAX_FRAME_DISTANCE = 6
"""`NearbyAttention` attends to at most this many frames on either side."""

_NUM_NEARBY_HEADS = 4
_MASKED_LOGIT = -1e4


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
        no_frame = -1
        frame_index = torch.arange(self.num_frames, device=device).expand(self.num_clips, -1)
        real_index = frame_index if self.is_real is None else torch.where(self.is_real, frame_index, no_frame)
        # A masked maximum over all pairs of frames replaces cummax, which ONNX lacks.
        is_earlier = frame_index[:, None] < frame_index[..., None]  # [B,t,s]: whether frame s comes before frame t
        previous = torch.where(is_earlier, real_index[:, None], no_frame).amax(2)
        return torch.where(previous < 0, frame_index, previous)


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
