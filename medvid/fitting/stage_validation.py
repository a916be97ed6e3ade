"""Validate the temporal stage against per-frame segmentation, on manually annotated frames.

The stage is meant to stabilise masks and to bridge disturbances, which annotated frames seldom show. So it need not
improve the scores on them, but it must not lower them (a non-inferiority check).
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from medvid.fitting.layers.temporal_stage.cues import add_background
from medvid.fitting.patients import HeldOutGain
from medvid.formatting import counted
from medvid_core.data.cases import UNLABELLED

_ALLOWED_DICE_LOSS = 0.01
_ALLOWED_CHANGE_ERROR = 0.05
"""How much worse the stage may score. Smaller differences arise by chance among a few clips."""


class AnnotatedClip(NamedTuple):
    """Consecutive frames of a patient's video, on the stage's device.

    Attributes:
        patient: the id of the patient.
        video: the frames as the network gets them, [T,C,H,W].
        logits: the network's per-frame logits, [T,K,H,W].
        mask: the annotated classes, [T,H,W]; `UNLABELLED` where there is no annotation.
    """

    patient: str
    video: Tensor
    logits: Tensor
    mask: Tensor


@torch.no_grad()
def validate_stage(stage: nn.Module, clips: Iterable[AnnotatedClip], patient_noun: str) -> tuple[bool, str]:
    """Return whether a fitted stage may be kept, and the evidence as text, which counts ``patient_noun``s."""
    patients = set[str]()
    # Each score is (class, Dice, error of the change in area) of one structure in one clip, with and without the stage.
    refined_scores = list[tuple[int, float, float]]()
    frame_scores = list[tuple[int, float, float]]()
    for clip in clips:
        if scores := list(_score_structures(clip.logits, clip.mask)):
            patients.add(clip.patient)
            frame_scores += scores
            refined_scores += _score_structures(stage(clip.video[None], clip.logits[None])[0], clip.mask)
    if not patients:
        return True, "it is unproven, since none of its validation clips has a manually annotated structure"
    labels, dice, errors = np.transpose(refined_scores)
    _, frame_dice, frame_errors = np.transpose(frame_scores)
    # Smoothing over time may flatten a real change, such as a contraction. The class that suffers most counts.
    added_error = max((errors - frame_errors)[labels == label].mean() for label in set(labels))
    evidence = (
        f"on {counted(len(patients), patient_noun)}, Dice is {dice.mean():.3f} with it and "
        f"{frame_dice.mean():.3f} without"
    )
    if added_error > 0:
        evidence += f". It adds {100 * added_error:.1f} points to the error of a structure's change in area"
    keeps_dice = HeldOutGain.measure(dice - frame_dice).is_sufficient(allowed_loss=_ALLOWED_DICE_LOSS)
    return keeps_dice and bool(added_error <= _ALLOWED_CHANGE_ERROR), evidence


def _score_structures(logits: Tensor, mask: Tensor) -> Iterator[tuple[int, float, float]]:
    """Yield each annotated class, its Dice, and the error of its change in area as a fraction of its largest area.

    A single annotated frame shows no change, so the error of its area is used instead.
    """
    is_annotated = (mask != UNLABELLED).flatten(1).any(1)
    true = mask[is_annotated]
    predicted = add_background(logits[is_annotated]).argmax(1).masked_fill(true == UNLABELLED, UNLABELLED)
    for label in sorted(set(torch.unique(true).tolist()) - {0, UNLABELLED}):
        areas = (predicted == label).sum((1, 2))
        true_areas = (true == label).sum((1, 2))
        dice = 2 * ((predicted == label) & (true == label)).sum() / (areas.sum() + true_areas.sum())
        # The error of the area in each frame. A constant bias cancels between the largest and the smallest true area.
        excess = (areas - true_areas) / true_areas.max()
        error = excess[true_areas.argmax()] - excess[true_areas.argmin()] if len(true) > 1 else excess[0]
        yield label, float(dice), min(1.0, abs(float(error)))
