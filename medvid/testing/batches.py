"""Helpers for tests on a batch of clips: modified copies of it, random predictions for it, and its loss.

The keys of a batch that are used here::

    video          float [B,T,3,H,W]
    mask           [B,T,H,W], the class of each pixel, or `UNLABELLED`
    mask_labelled  bool [B,T], whether a frame has a mask
    frame_real     bool [B,T], False for the padding that fills up a short video
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn

from medvid_core.data.batches import select_clips
from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.losses.base import Loss
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def without_labels(batch: Batch) -> Batch:
    """Return the batch without any annotation."""
    unlabelled = copy.deepcopy(batch)
    unlabelled["mask"] = torch.full_like(unlabelled["mask"], UNLABELLED)
    unlabelled["mask_labelled"] = torch.zeros_like(unlabelled["mask_labelled"])
    for key in ("targets_present", "frame_targets_present"):
        unlabelled[key] = {name: torch.zeros_like(known) for name, known in unlabelled[key].items()}
    return unlabelled


def with_other_padding(batch: Batch) -> Batch:
    """Return the batch with different images and masks in the padding frames."""
    changed = copy.deepcopy(batch)
    padding = ~changed["frame_real"]
    changed["video"][padding] = 1 - changed["video"][padding]
    changed["mask"][padding] = 1 - changed["mask"][padding].clamp(0, 1)
    return changed


def with_all_frames_labelled(batch: Batch) -> Batch:
    """Mark every frame as annotated, including padding: a loss must check ``frame_real`` and ``mask_labelled``."""
    return {**batch, "mask_labelled": torch.ones_like(batch["mask_labelled"])}


def with_unlabelled_pixels(batch: Batch) -> Batch:
    """Return the batch with a quarter of the pixels unlabelled, spread over the image."""
    mask = batch["mask"].clone()
    mask[..., ::2, ::2] = UNLABELLED
    return {**batch, "mask": mask}


def select_batch_clips(batch: Mapping[str, Any], clips: Sequence[int]) -> Batch:
    """Return some clips of a batch, in the given order."""
    return cast(Batch, select_clips(dict(batch), list(clips)))


def make_random_outputs(output: OutputSpec, batch: Batch, seed: int = 0, scale: float = 2.0) -> dict[str, Tensor]:
    """Return random predictions that require gradients; anomaly scores are positive, as they may be errors."""
    generator = torch.Generator().manual_seed(seed)
    values = scale * torch.randn(task_of(output).shape(output, tuple(batch["video"].shape)), generator=generator)
    if output.task == "anomaly":
        values = values.abs()
    return {output.name: values.requires_grad_()}


def run_without_gradients(network: nn.Module, batch: Batch) -> dict[str, Tensor]:
    """Compute the outputs without gradients."""
    with torch.no_grad():
        outputs: dict[str, Tensor] = network(batch)
    return outputs


def compute_total_loss(loss: Loss, outputs: Mapping[str, Tensor], batch: Batch) -> Tensor:
    """Return the loss as the engine computes it, ``Σ sum / count``."""
    counts = loss.counts(batch)
    terms = [value / counts[name].clamp(min=1) for name, value in loss(outputs, batch).items()]
    return torch.stack(terms).sum()
