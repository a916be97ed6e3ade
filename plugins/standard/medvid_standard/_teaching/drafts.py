"""Turn a teacher's logits into masks to learn from, and choose the more certain of two clips.

All clips are handled at once, and nothing here waits for a GPU.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.data import UNLABELLED


class Drafts(NamedTuple):
    """What the teacher makes of N clips.

    Attributes:
        masks: [N,T,H,W]. The pixels on both sides of each outline are unlabelled.
        structures: which classes, other than the background, are drawn in each clip, [N,K-1].
        uncertainty: one minus the soft Dice between probabilities and masks, as a mean over these classes, [N].
    """

    masks: Tensor
    structures: Tensor
    uncertainty: Tensor


def draft_masks(logits: Tensor, real: Tensor) -> Drafts:
    """Return the masks for the teacher's logits [N,T,K,H,W]. ``real`` is false for padding, [N,T]."""
    if logits.shape[2] == 1:
        logits = torch.cat([torch.zeros_like(logits), logits], 2)
    probabilities = logits.float().softmax(2)
    certainty, classes = probabilities.max(2)
    is_usable = certainty.isfinite() & real[..., None, None]
    masks = classes.masked_fill(~is_usable, UNLABELLED)

    labels = torch.arange(1, logits.shape[2], device=logits.device).view(-1, 1, 1)
    drawn = masks[:, :, None] == labels
    likely = probabilities[:, :, 1:].masked_fill(~is_usable[:, :, None], 0)
    overlap, drawn_area, likely_area = (each.sum((1, 3, 4)) for each in (likely * drawn, drawn, likely))
    structures = drawn_area > 0
    dice = 2 * overlap / (drawn_area + likely_area).clamp(min=1)
    uncertainty = ((1 - dice) * structures).sum(1) / structures.sum(1).clamp(min=1)
    return Drafts(_ignore_outlines(masks), structures, uncertainty)


def _ignore_outlines(classes: Tensor) -> Tensor:
    """Leave out the pixels that touch another class, so that only people's masks teach where an outline runs.

    Both sides are treated alike. Any bias would be learnt again and again, and make the structures grow or shrink.
    """
    values = classes.float()
    return classes.masked_fill(F.max_pool2d(values, 3, 1, 1) != -F.max_pool2d(-values, 3, 1, 1), UNLABELLED)


def replace_doubtful(drafts: Drafts) -> Tensor:
    """Pair neighbouring clips, and return for each clip the number of the one that should take its place, [N].

    The more certain clip of a pair takes both places. A network that learns its own gross errors repeats them. Clips
    with different structures both stay, so that neither those with a lesion nor those without are favoured.
    """
    own = torch.arange(len(drafts.masks), device=drafts.masks.device)
    partner = (own + 1 - 2 * (own % 2)).clamp(max=len(own) - 1)
    is_comparable = (drafts.structures == drafts.structures[partner]).all(1)
    return torch.where(is_comparable & (drafts.uncertainty[partner] < drafts.uncertainty), partner, own)
