"""What each level for the pieces of lesions would keep of the masks. These curves serve only to fit that level."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Array, Floats
from medvid_core.data import UNLABELLED
from medvid_core.metrics import Metric, ScoredFrames
from medvid_standard._lesions.blocks import list_lesion_values
from medvid_standard._lesions.following import find_lesion_pieces
from medvid_standard.metrics._lesions import THRESHOLDS


class _AtLevels(Metric):
    """A score of each frame at all `THRESHOLDS`, summed over the frames."""

    def score(self, areas: Array, hits: Array, drawn: int) -> Array:
        """Return the score [L], given the area and the true pixels [L,N] of the pieces that stay at each level."""
        raise NotImplementedError

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the curve of each frame."""
        values = list_lesion_values(self.outputs[0])
        curves = []
        for maps, mask in zip(frames.probabilities.numpy(), frames.mask_array, strict=True):
            found = find_lesion_pieces(maps, values)
            is_drawn = np.isin(mask, values)
            stays = found.peaks >= THRESHOLDS[:, None]
            areas = np.bincount(found.numbers[mask != UNLABELLED], minlength=len(found.peaks) + 1)[1:]
            hits = np.bincount(found.numbers[is_drawn], minlength=len(found.peaks) + 1)[1:]
            curves.append(self.score(stays * areas, stays * hits, int(is_drawn.sum())))
        return {self.name: torch.from_numpy(np.array(curves))}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the sum of the curves."""
        return {name + self.CURVE: curves.sum(0) for name, curves in values.items()}


class DiceAtLevels(_AtLevels):
    """The Dice of the frames with a drawn lesion."""

    name = "dice-at-levels"

    def score(self, areas: Array, hits: Array, drawn: int) -> Array:
        """Return 0 for an empty frame."""
        return np.asarray(2 * hits.sum(1) / (areas.sum(1) + max(1, drawn)))


class FalseAtLevels(_AtLevels):
    """The number of pieces that lie beside all drawn lesions."""

    name = "false-at-levels"

    def score(self, areas: Array, hits: Array, drawn: int) -> Array:
        """Count them."""
        return np.asarray(((areas > 0) & (hits == 0)).sum(1))
