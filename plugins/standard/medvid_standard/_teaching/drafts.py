"""Turn a teacher's probabilities into masks to learn from, and tell which of two clips is the safer lesson."""

from __future__ import annotations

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
        uncertainty: the mean over the structures that are drawn or should be. NaN if there is none, since an empty
            clip would otherwise always be preferred to one with a lesion, or never.
    """

    masks: Tensor
    uncertainty: float


def draft_masks(logits: Tensor, anatomy: Anatomy) -> Draft:
    """Return the masks for the logits of a clip, [T,K,H,W], without the stray pieces that prediction would remove."""
    probabilities = logits.float().sigmoid() if logits.shape[1] == 1 else logits.float().softmax(1)
    masks, uncertainties = list[Array](), list[float]()
    for maps in probabilities.cpu().numpy():
        classes = likeliest(maps)
        for label, of_class in enumerate(maps[1:] if len(maps) > 1 else maps, 1):
            if (mask := classes == label).any() or label in anatomy.always:
                uncertainties.append(measure_uncertainty(of_class, mask))
        remove_strays(maps, anatomy.in_one_piece)
        masks.append(likeliest(maps))
    uncertainty = float(np.mean(uncertainties)) if uncertainties else np.nan
    return Draft(_ignore_outlines(torch.from_numpy(np.stack(masks))), uncertainty)


def _ignore_outlines(classes: Tensor) -> Tensor:
    """Leave out the pixels that touch another class, so that only people's masks teach where an outline runs.

    Both sides are treated alike. Any bias would be learnt again and again, and make the structures grow or shrink.
    """
    values = classes.float()
    return classes.masked_fill(F.max_pool2d(values, 3, 1, 1) != -F.max_pool2d(-values, 3, 1, 1), UNLABELLED)


def replace_doubtful(drafts: dict[int, Draft]) -> dict[int, int]:
    """Pair the clips by their places in a batch, and return for each place the clip that should take it.

    The more certain clip of a pair takes both places. A network that learns its own gross errors repeats them.
    """
    places, chosen = list(drafts), {place: place for place in drafts}
    for one, other in zip(places[::2], places[1::2], strict=False):
        if drafts[one].uncertainty < drafts[other].uncertainty:
            chosen[other] = one
        elif drafts[other].uncertainty < drafts[one].uncertainty:
            chosen[one] = other
    return chosen
