"""SegFormer's all-MLP decoder, without its classifier."""

from collections.abc import Sequence
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_standard.layers import resized
from medvid_vivim.network.segformer import init_segformer


class Projection(nn.Module):
    """A stage's linear map to the decoder's width."""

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


class Decoder(nn.Module):
    """Bring all stages to the grid of the first and fuse them.

    As published: project every stage to E channels, resize, concatenate (last stage first), 1x1 convolution from 4E
    to E, batch norm, ReLU, dropout. Projecting, fusing and resizing are all linear and resizing acts on each channel
    alone, so we fuse before resizing, and multiply the two weight matrices of a stage before they meet the pixels. The
    result is the same up to rounding, with a small fraction of the arithmetic.

    Args:
        widths: channels of each stage.
        width: E.
        dropout: dropout of the fused features.
        map_dropout: dropout of each projected and resized stage, in training, applied to the whole batch with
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

    def forward(self, stages: Sequence[Tensor]) -> Tensor:
        """Features [M,C_i,h_i,w_i] of all stages -> [M,E,h_0,w_0]."""
        if (self.training and self.map_dropout) or not self._can_fuse_first():
            normalised = self.batch_norm(self._in_published_order(stages))
        elif self._can_fold_norm():
            normalised = self._fused_first(stages)
        else:
            normalised = self.batch_norm(self._fused_first(stages))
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

    def _in_published_order(self, stages: Sequence[Tensor]) -> Tensor:
        """Projected, resized, perhaps dropped, fused."""
        maps = []
        for x, layer in zip(stages, self.linear_c, strict=True):
            y = resized(layer(x), stages[0])
            maps.append(self._drop_at_random(y) if self.training and self.map_dropout else y)
        return cast(Tensor, self.linear_fuse(torch.cat(maps[::-1], 1)))

    def _drop_at_random(self, maps: Tensor) -> Tensor:
        """Apply ``map_dropout`` with probability 1/2."""
        is_dropped = torch.rand((), device=maps.device) < 0.5
        if maps.is_cpu:
            return F.dropout(maps, self.map_dropout) if is_dropped else maps
        return torch.where(is_dropped, F.dropout(maps, self.map_dropout), maps)  # without asking the GPU

    def _fused_first(self, stages: Sequence[Tensor]) -> Tensor:
        """Fused before resizing, by one matrix [E,C_i] for each stage; with the batch norm if that can be folded."""
        # the convolution sees the last stage first
        fuse = self.linear_fuse.weight.flatten(1).chunk(len(self.linear_c), dim=1)[::-1]
        projections = [cast(Projection, layer).proj for layer in self.linear_c]
        weights = [w @ p.weight for w, p in zip(fuse, projections, strict=True)]
        bias = torch.stack([w @ p.bias for w, p in zip(fuse, projections, strict=True)]).sum(0)
        if self._can_fold_norm():
            norm = self.batch_norm
            scale = norm.weight * torch.rsqrt(cast(Tensor, norm.running_var) + norm.eps)
            weights = [scale[:, None] * w for w in weights]
            bias = scale * (bias - cast(Tensor, norm.running_mean)) + norm.bias
        fused = F.conv2d(stages[0], weights[0][:, :, None, None], bias)
        for x, weight in zip(stages[1:], weights[1:], strict=True):
            fused += resized(F.conv2d(x, weight[:, :, None, None]), fused)
        return fused
