"""Read clip-level and frame-level targets from a batch, each with a mask of where it is known."""

import torch
from torch import Tensor

from medvid_core.data.cases import Batch

MaskedTarget = tuple[Tensor, Tensor]
"""A target and a mask of where it is known."""


def clip_target(batch: Batch, name: str) -> MaskedTarget:
    """Return a target of whole clips [B,...] and where it is known [B]; nowhere if no clip of the batch has it."""
    if name in batch["targets"]:
        return batch["targets"][name], batch["targets_present"][name]
    all_false = batch["frame_real"].new_zeros(len(batch["frame_real"]))
    return all_false.float(), all_false


def frame_target(batch: Batch, name: str) -> MaskedTarget:
    """Return a target of frames [B,T], or of points [B,T,K,2], and where it is known, of the same shape."""
    real: Tensor = batch["frame_real"]
    if name in batch["frame_targets"]:
        known = batch["frame_targets_present"][name]
        return batch["frame_targets"][name], known & real.view(*real.shape, *[1] * (known.ndim - 2))
    return torch.zeros_like(real, dtype=torch.float32), torch.zeros_like(real)


def weak_target(batch: Batch, name: str) -> MaskedTarget:
    """Return the anomaly label of each video [B], and which videos are weakly labelled: without frame labels [B]."""
    target, known = clip_target(batch, name)
    _, is_frame_known = frame_target(batch, name)
    return target.float(), known & ~is_frame_known.any(1)


def split_known(target: Tensor, like: Tensor) -> MaskedTarget:
    """Return several numbers or labels of each clip [B,D], 0 where unknown (NaN), and where they are known [B,D]."""
    values = target.to(like).view(len(like), -1).expand_as(like)
    return values.nan_to_num(0), ~values.isnan()


def mean_of_known(values: Tensor, known: Tensor) -> Tensor:
    """Return the mean [B] of the values [B,D] that are known; 0 if none is."""
    return (values * known).sum(1) / known.sum(1).clamp(min=1)
