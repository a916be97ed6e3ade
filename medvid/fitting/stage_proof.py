"""Compare the temporal stage with the simpler answer, which is each frame alone, on frames that people have drawn.

The stage is there to steady masks and to bridge disturbances, which drawn frames seldom show. So it need not gain on
them, but it must do no harm.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from medvid.fitting.layers.temporal_stage.cues import add_background
from medvid.fitting.patients import Gain
from medvid.formatting import counted
from medvid_core.data.cases import UNLABELLED

_ALLOWED_DICE_LOSS, _ALLOWED_CHANGE_ERROR = 0.01, 0.05
"""How much worse the stage may score. Smaller differences arise by chance among a few clips."""


class DrawnClip(NamedTuple):
    """Consecutive frames of a patient's video, on the stage's device.

    Attributes:
        patient: the id of the patient.
        video: the frames as the network gets them, [T,C,H,W].
        logits: its answer for each frame alone, [T,K,H,W].
        mask: the drawn classes, [T,H,W]; `UNLABELLED` where nothing is drawn.
    """

    patient: str
    video: Tensor
    logits: Tensor
    mask: Tensor


@torch.no_grad()
def judge_stage(stage: nn.Module, clips: Iterable[DrawnClip], kind: str) -> tuple[bool, str]:
    """Return whether a fitted stage may be kept, and the evidence in words. ``kind`` says whose clips these are."""
    patients = set[str]()
    staged, alone = list[tuple[int, float, float]](), list[tuple[int, float, float]]()
    for clip in clips:
        if scores := list(_score_structures(clip.logits, clip.mask)):
            patients.add(clip.patient)
            alone += scores
            staged += _score_structures(stage(clip.video[None], clip.logits[None])[0], clip.mask)
    if not patients:
        return True, "it is unproven, since none of the clips that could judge it has a structure that people drew"
    (labels, dice, errors), (_, dice_alone, errors_alone) = np.transpose(staged), np.transpose(alone)
    added_error = max((errors - errors_alone)[labels == label].mean() for label in set(labels))
    evidence = (
        f"on {counted(len(patients), kind)}, Dice is {dice.mean():.3f} with it and {dice_alone.mean():.3f} without"
    )
    if added_error > 0:
        evidence += f". It adds {100 * added_error:.1f} points to the error of a structure's change in area"
    keeps_dice = Gain.measure(dice - dice_alone).suffices(allowed_loss=_ALLOWED_DICE_LOSS)
    return keeps_dice and bool(added_error <= _ALLOWED_CHANGE_ERROR), evidence


def _score_structures(logits: Tensor, mask: Tensor) -> Iterator[tuple[int, float, float]]:
    """Yield each drawn class, its Dice, and the error of its change in area as a share of its largest area.

    A single drawn frame shows no change, so the error of its area counts instead.
    """
    is_drawn = (mask != UNLABELLED).flatten(1).any(1)
    true = mask[is_drawn]
    found = add_background(logits[is_drawn]).argmax(1).masked_fill(true == UNLABELLED, UNLABELLED)
    for label in sorted(set(torch.unique(true).tolist()) - {0, UNLABELLED}):
        areas, true_areas = (found == label).sum((1, 2)), (true == label).sum((1, 2))
        dice = 2 * ((found == label) & (true == label)).sum() / (areas.sum() + true_areas.sum())
        excess = (areas - true_areas) / true_areas.max()
        error = excess[true_areas.argmax()] - excess[true_areas.argmin()] if len(true) > 1 else excess[0]
        yield label, float(dice), min(1.0, abs(float(error)))
