"""Turn a teacher's probabilities into masks to learn from, and choose the more certain of two clips."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.arrays import Array
from medvid_core.data import UNLABELLED
from medvid_core.metrics import likeliest
from medvid_standard._adapting.anatomy import Anatomy
from medvid_standard._adapting.quality import measure_uncertainty, remove_strays


class Draft(NamedTuple):
    """What the teacher makes of a clip.

    Attributes:
        masks: uint8 [T,H,W]. The pixels on both sides of each outline are unlabelled.
        structures: the classes that are drawn, or that every frame should show.
        uncertainty: the mean over these; 0 if there is none.
    """

    masks: Tensor
    structures: set[int]
    uncertainty: float


def draft_masks(logits: Tensor, real: Sequence[bool], anatomy: Anatomy) -> Draft:
    """Return the masks for a clip, without the stray pieces that prediction would remove.

    Args:
        logits: the teacher's, [T,K,H,W].
        real: true for the frames of the video, and false for padding.
        anatomy: what holds for the labelled frames.
    """
    probabilities = logits.float().sigmoid() if logits.shape[1] == 1 else logits.float().softmax(1)
    masks, structures, uncertainties = list[Array](), set[int](), list[float]()
    for maps, is_real in zip(probabilities.cpu().numpy(), real, strict=True):
        classes = likeliest(maps)
        for label, of_class in enumerate(maps[1:] if len(maps) > 1 else maps, 1):
            mask = classes == label
            if is_real and (mask.any() or label in anatomy.always):
                structures.add(label)
                uncertainties.append(measure_uncertainty(of_class, mask))
        remove_strays(maps, anatomy.in_one_piece)
        masks.append(np.where(np.isfinite(maps).all(0) & is_real, likeliest(maps), np.uint8(UNLABELLED)))
    uncertainty = statistics.fmean(uncertainties) if uncertainties else 0.0
    return Draft(_ignore_outlines(torch.from_numpy(np.stack(masks))), structures, uncertainty)


def _ignore_outlines(classes: Tensor) -> Tensor:
    """Leave out the pixels that touch another class, so that only people's masks teach where an outline runs.

    Both sides are treated alike. Any bias would be learnt again and again, and make the structures grow or shrink.
    """
    values = classes.float()
    return classes.masked_fill(F.max_pool2d(values, 3, 1, 1) != -F.max_pool2d(-values, 3, 1, 1), UNLABELLED)


def replace_doubtful(drafts: dict[int, Draft]) -> dict[int, int]:
    """Pair the clips by their places in a batch, and return for each place the clip that should take it.

    The more certain clip of a pair takes both places. A network that learns its own gross errors repeats them. Clips
    with different structures both stay, so that neither those with a lesion nor those without are favoured.
    """
    places, chosen = list(drafts), {place: place for place in drafts}
    for one, other in zip(places[::2], places[1::2], strict=False):
        if drafts[one].structures != drafts[other].structures:
            continue
        if drafts[one].uncertainty < drafts[other].uncertainty:
            chosen[other] = one
        elif drafts[other].uncertainty < drafts[one].uncertainty:
            chosen[one] = other
    return chosen
