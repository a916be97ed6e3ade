"""SegFormer's all-MLP decoder, without its classifier.

Shapes: M frames; encoder level i has C_i channels on an h_i x w_i grid; the decoder has E channels.
"""

from collections.abc import Sequence
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_standard.layers import resized
from medvid_vivim.network.segformer import init_segformer


class Projection(nn.Module):
    """The linear projection of one encoder level to the decoder's width."""

    def __init__(self, channels: int, width: int) -> None:
        super().__init__()
        self.proj = nn.Linear(channels, width)

    def forward(self, maps: Tensor) -> Tensor:
        """[M,C,h,w] -> [M,E,h,w]."""
        if _is_plain_projection(self):
            return F.conv2d(maps, self.proj.weight[:, :, None, None], self.proj.bias)
        return cast(Tensor, self.proj(maps.movedim(1, -1)).movedim(-1, 1))


def _is_plain_projection(layer: nn.Module) -> bool:
    return type(layer) is Projection and type(layer.proj) is nn.Linear and layer.proj.bias is not None


class SegformerDecoder(nn.Module):
    """Resizes all encoder levels to the resolution of the first, and fuses them.

    As published: project every level to E channels, resize, concatenate (last level first), 1x1 convolution from 4E
    to E, batch norm, ReLU, dropout. Projecting, fusing and resizing are all linear and resizing acts on each channel
    alone, so we fuse before resizing, and multiply the two weight matrices of a level before applying them. The
    result is the same up to rounding, with a small fraction of the arithmetic.

    Args:
        widths: channels of each level.
        width: E.
        dropout: dropout of the fused features.
        map_dropout: dropout of each projected and resized level, in training, applied to the whole batch with
            probability 1/2; it lies between the two linear maps, which are then computed as published.
        channel_dropout: dropout of whole channels of the fused features, applied last.
    """

    def __init__(
        self,
        widths: Sequence[int],
        width: int,
        dropout: float,
        map_dropout: float = 0.0,
        channel_dropout: float = 0.0,
    ) -> None:
        super().__init__()
        self.linear_c = nn.ModuleList(Projection(channels, width) for channels in widths)
        self.linear_fuse = nn.Conv2d(len(widths) * width, width, 1, bias=False)
        self.batch_norm = nn.BatchNorm2d(width)
        self.relu = nn.ReLU()
        self.dropout = nn.Dropout(dropout)
        self.map_dropout = map_dropout
        self.channel_dropout = nn.Dropout2d(channel_dropout)
        self.apply(init_segformer)

    def forward(self, levels: Sequence[Tensor]) -> Tensor:
        """Features [M,C_i,h_i,w_i] of all levels -> [M,E,h_0,w_0]."""
        applies_map_dropout = self.training and self.map_dropout
        if applies_map_dropout or not self._can_fuse_first():
            normalised = self.batch_norm(self._resize_then_fuse(levels))
        elif self._can_fold_norm():
            normalised = self._fuse_then_resize(levels)  # includes the batch norm
        else:
            normalised = self.batch_norm(self._fuse_then_resize(levels))
        return cast(Tensor, self.channel_dropout(self.dropout(self.relu(normalised))))

    def _can_fuse_first(self) -> bool:
        """Whether the layers are the published linear maps. A derived model may have replaced them."""
        fuse = self.linear_fuse
        is_pointwise = type(fuse) is nn.Conv2d and fuse.kernel_size == (1, 1) and fuse.groups == 1 and fuse.bias is None
        return is_pointwise and all(map(_is_plain_projection, self.linear_c))

    def _can_fold_norm(self) -> bool:
        """Whether the normalisation is a batch norm that applies its stored statistics."""
        norm = self.batch_norm
        return type(norm) is nn.BatchNorm2d and norm.affine and norm.track_running_stats and not norm.training

    def _resize_then_fuse(self, levels: Sequence[Tensor]) -> Tensor:
        """Compute in the published order: project, resize, apply ``map_dropout`` in training, and fuse."""
        maps = []
        for level, layer in zip(levels, self.linear_c, strict=True):
            projected = resized(layer(level), levels[0])
            maps.append(self._drop_at_random(projected) if self.training and self.map_dropout else projected)
        return cast(Tensor, self.linear_fuse(torch.cat(maps[::-1], 1)))

    def _drop_at_random(self, maps: Tensor) -> Tensor:
        """Apply ``map_dropout`` with probability 1/2."""
        is_dropped = torch.rand((), device=maps.device) < 0.5
        if maps.is_cpu:
            return F.dropout(maps, self.map_dropout) if is_dropped else maps
        # On a GPU, branching on the random value would force a synchronisation.
        return torch.where(is_dropped, F.dropout(maps, self.map_dropout), maps)

    def _fuse_then_resize(self, levels: Sequence[Tensor]) -> Tensor:
        """Fuse with one matrix [E,C_i] per level, then resize. The batch norm is folded in where that is possible."""
        # The fusing convolution's input channels begin with the last level.
        fuse_weights = self.linear_fuse.weight.flatten(1).chunk(len(self.linear_c), dim=1)[::-1]
        projections = [cast(Projection, layer).proj for layer in self.linear_c]
        pairs = list(zip(fuse_weights, projections, strict=True))
        weights = [fuse_weight @ projection.weight for fuse_weight, projection in pairs]
        bias = torch.stack([fuse_weight @ projection.bias for fuse_weight, projection in pairs]).sum(0)
        if self._can_fold_norm():
            norm = self.batch_norm
            scale = norm.weight * torch.rsqrt(cast(Tensor, norm.running_var) + norm.eps)
            weights = [scale[:, None] * weight for weight in weights]
            bias = scale * (bias - cast(Tensor, norm.running_mean)) + norm.bias
        fused = F.conv2d(levels[0], weights[0][:, :, None, None], bias)
        for level, weight in zip(levels[1:], weights[1:], strict=True):
            fused += resized(F.conv2d(level, weight[:, :, None, None]), fused)
        return fused
