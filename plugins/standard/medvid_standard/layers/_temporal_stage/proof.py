"""Compare the temporal stage with the simpler answer, which is each frame alone, on frames that people have drawn.

The stage is there to steady masks and to bridge disturbances, which drawn frames seldom show. So it need not gain on
them, but it must do no harm.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from medvid_core.data import UNLABELLED
from medvid_core.errors import counted
from medvid_standard.layers._temporal_stage.cues import add_background

_ALLOWED_DICE_LOSS, _ALLOWED_AREA_ERROR = 0.01, 0.02
"""How much worse the stage may score. Smaller differences arise by chance among a few clips."""


class DrawnClip(NamedTuple):
    """Consecutive frames of a patient's video, on the CPU.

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
    staged, alone = list[tuple[float, float]](), list[tuple[float, float]]()
    for clip in clips:
        if scores := list(_score_structures(clip.logits, clip.mask)):
            patients.add(clip.patient)
            alone += scores
            staged += _score_structures(stage(clip.video[None], clip.logits[None])[0], clip.mask)
    if not patients:
        return True, "it is unproven, since none of the clips that could judge it has a structure that people drew"
    (dice, error), (dice_alone, error_alone) = np.mean(staged, 0).tolist(), np.mean(alone, 0).tolist()
    evidence = (
        f"on {counted(len(patients), kind)}, Dice is {dice:.3f} with it and {dice_alone:.3f} without. The smallest and "
        f"largest areas are off by {100 * error:.1f} % with it and {100 * error_alone:.1f} % without"
    )
    return dice >= dice_alone - _ALLOWED_DICE_LOSS and error <= error_alone + _ALLOWED_AREA_ERROR, evidence


def _score_structures(logits: Tensor, mask: Tensor) -> Iterator[tuple[float, float]]:
    """Yield each drawn structure's Dice, and the error at the extremes of its area as a share of the largest area."""
    is_drawn = (mask != UNLABELLED).flatten(1).any(1)
    true = mask[is_drawn]
    found = add_background(logits[is_drawn]).argmax(1).masked_fill(true == UNLABELLED, UNLABELLED)
    for label in sorted(set(torch.unique(true).tolist()) - {0, UNLABELLED}):
        areas, true_areas = (found == label).sum((1, 2)), (true == label).sum((1, 2))
        dice = 2 * ((found == label) & (true == label)).sum() / (areas.sum() + true_areas.sum())
        errors = ((areas - true_areas).abs() / true_areas.max()).clamp(max=1)
        yield float(dice), float(errors[true_areas.argmin()] + errors[true_areas.argmax()]) / 2
