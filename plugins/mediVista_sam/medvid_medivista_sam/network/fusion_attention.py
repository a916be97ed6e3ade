"""The attention layers of the second version, MediViSTA (IEEE JBHI 2025).

- `TokenCrossAttention` is ordinary cross-attention.
- `TemporalFusionAttention` lets a frame attend to a weighted mix of the clip's frames, in which near frames count most.
  `compute_temporal_kernel` gives the weights.

Shapes: B clips of T frames, M = B*T frames, N or L tokens per frame with D channels, and c channels per head.
"""

from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_medivista_sam.network.attention import ClipLayout, merge_heads, split_heads

_KERNEL_DECAY_FRAMES = 3
"""The distance over which the weights of `compute_temporal_kernel` fall by a factor of e."""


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
        """Attend from tokens [M,N,D] to their mix by ``kernel``, the weights w [B or 1,T,T] -> [M,N,D]."""
        num_frames = kernel.shape[-1]

        def mix_over_time(tokens: Tensor) -> Tensor:
            clips = torch.unflatten(tokens, 0, (-1, num_frames)).flatten(2)  # [B,T,N*D]
            return torch.matmul(kernel.to(tokens.dtype), clips).view_as(tokens)

        if self._can_fold_weights(x):
            return self._attend_with_folded_weights(x, mix_over_time(x), kernel_sums=kernel.sum(-1), scale=scale)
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
        num_frames = kernel_sums.shape[1]
        output = torch.unflatten(output, 0, (-1, num_frames))  # [B,T,N,D]
        value_bias = kernel_sums.to(output.dtype)[..., None, None] * F.linear(self.v.bias, self.proj.weight)
        return (output + value_bias).flatten(0, 1)
