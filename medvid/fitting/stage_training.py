"""The training loop of the temporal stage, which refines per-frame masks with the help of neighbouring frames.

Each step takes a clean clip with the network's masks, and a disturbed copy of it. From the disturbed copy, the stage
must restore the clean masks, and predict how disturbed each frame is.

Logits are [T,K,h,w], with the background as class 0. *Cues* are the stage's input features, computed from the images
or the masks. The buffer ``stage.strength`` is 0 while the stage is off, and 1 once it is on.
"""

from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.fitting.layers.temporal_stage import cues
from medvid.fitting.layers.temporal_stage.stage import TemporalStage
from medvid.fitting.muon import Muon
from medvid.fitting.replay import StepReplay
from medvid.fitting.stage_examples import Random, SegmentedClip, sample_example
from medvid.system.current_gpu import is_experimental_enabled
from medvid.system.progress import Progress
from medvid_core.runtime.transfers import send

_WARM_UP_STEPS = 20
_LEARNING_RATE = 6e-3
_MAX_GRADIENT_NORM = 1.0

_AREA_WEIGHT = 0.3
"""The weight of the area error in the loss."""

_AREA_SMOOTHING = 5.0
"""This many pixels are added to each area, so that an absent or tiny class does not dominate the loss."""


@torch.enable_grad()
def fit_stage(
    stage: TemporalStage,
    clips: Sequence[SegmentedClip],
    steps: int,
    random: Random,
    progress: Progress,
    is_capturable: bool = False,
) -> None:
    """Train a `TemporalStage` on its device, with one example in each step.

    The CPU generates the next example while a GPU computes. If experimental features are enabled and the stage
    ``is_capturable``, the steps are replayed as CUDA graphs.
    """
    device = stage.strength.device
    nn.init.zeros_(stage.strength)
    stage.revision = torch.ones((), device=device)
    stage.is_lesion = None
    parameter_group = {"params": list(stage.parameters()), "weight_decay": 0.0}
    optimizer = Muon([parameter_group], lr=_LEARNING_RATE, betas=(0.9, 0.99), momentum=0.9)
    take_step: Callable[..., None] = partial(_take_step, stage, optimizer)
    if is_capturable and device.type == "cuda" and is_experimental_enabled():
        take_step = StepReplay(take_step, optimizer)
    for step in progress.track(range(steps), "temporal stage"):
        warm_up_factor = (step + 1) / _WARM_UP_STEPS
        decay_factor = 1 - step / steps
        learning_rate = _LEARNING_RATE * min(warm_up_factor, decay_factor)
        clean, disturbed = sample_example(clips, random)
        example = [send(tensor, device) for tensor in (*clean, *disturbed)]
        # A CUDA graph would freeze a Python number, so on a GPU the rate is passed as a tensor.
        take_step(torch.full((), learning_rate, device=device) if device.type == "cuda" else learning_rate, *example)
    nn.init.ones_(stage.strength)


def _take_step(stage: TemporalStage, optimizer: Muon, learning_rate: Tensor | float, *example: Tensor) -> None:
    """Take one training step. ``example`` holds the tensors of a clean clip, then those of its disturbed version."""
    clean_images, clean_logits, disturbed_images, disturbed_logits = example
    clean = SegmentedClip(clean_images, clean_logits)
    disturbed = SegmentedClip(disturbed_images, disturbed_logits)
    is_real = clean.logits.new_ones(1, len(clean.logits), dtype=torch.bool)  # no frame is padding
    # Besides correcting the masks, the stage learns to predict how disturbed each frame is.
    logits, disturbance_logits = stage.correct(disturbed.images, disturbed.logits, is_real)
    loss = _compute_mask_loss(logits, clean.logits.softmax(1))
    is_disturbed = _measure_disturbance(clean, disturbed).expand_as(disturbance_logits)
    torch.autograd.backward(loss + F.binary_cross_entropy_with_logits(disturbance_logits, is_disturbed))
    nn.utils.clip_grad_norm_(stage.parameters(), _MAX_GRADIENT_NORM)
    optimizer.param_groups[0]["lr"] = learning_rate
    optimizer.step()
    optimizer.zero_grad()


def _measure_disturbance(clean: SegmentedClip, disturbed: SegmentedClip) -> Tensor:
    """Return how much the image of the structures has changed in each frame, [T,1,1] from 0 to 1."""
    change = (cues.compute_image_cues(disturbed.images) - cues.compute_image_cues(clean.images)).abs().sum(1)
    foreground = 1 - cues.compute_mask_cues(clean.logits)[:, 0]
    return (4 * cues.average_over(change, foreground)).clamp(max=1)


def _compute_mask_loss(logits: Tensor, target: Tensor) -> Tensor:
    """Return the loss of logits [T,K,h,w] against target probabilities: cross-entropy, pixel error and area error."""
    predicted = logits.softmax(1)
    area = predicted[:, 1:].sum((2, 3)) + _AREA_SMOOTHING
    target_area = target[:, 1:].sum((2, 3)) + _AREA_SMOOTHING
    pixel_error = ((predicted - target)[:, 1:].square().sum((2, 3)) / target_area.mean(0)).mean()
    area_error = (area / target_area).log().abs().mean()  # it is relative, so the smallest area counts fully
    return F.cross_entropy(logits, target) + pixel_error + _AREA_WEIGHT * area_error
