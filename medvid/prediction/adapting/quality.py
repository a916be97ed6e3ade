"""Estimate the Dice of predicted masks without any annotation, from three symptoms of failure, each from 0 to 1.

- *Uncertainty* is one minus the soft Dice between the probabilities of a class and its mask. The probabilities of an
  ensemble are a mean, so this includes the disagreement between its folds.
- *Fragments* is the share of a mask that lies outside its largest piece. A class that should be there and is missing
  counts as all fragments, and as wholly uncertain.
- *Flicker* is the share of the masks' pixels that change their class and then change it back, see ``flicker.py``.
"""

from collections.abc import Iterable, Sequence

import cv2
import numpy as np

from medvid.prediction.adapting.flicker import Flicker
from medvid.prediction.blocks import FrameBlock
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.metrics import likeliest
from medvid_core.models.training_videos import QualityFit

_MOST_USUAL_FLICKER = 0.1
"""More flicker than this lowers the estimate even if the model has flickered as much on its own data."""

_STEEPEST_UNFITTED = 2.5
"""The largest weight of uncertainty without validation patients. A network is too sure of the few that it has seen."""


class Symptoms:
    """Measures the masks of a video, and keeps a few numbers for each frame and class."""

    def __init__(self) -> None:
        self._rows: list[list[tuple[float, float, float]]] = []
        self.flicker, self.has_fragments = Flicker(), False

    def add(self, block: FrameBlock) -> None:
        """Take in some frames, which follow the earlier ones."""
        for frame, maps in zip(block.frames, np.asarray(block.probabilities), strict=True):
            maps = maps if np.isfinite(maps).all() else np.full_like(maps, 0.5)  # empty, and as unsure as can be
            classes, of_classes = likeliest(maps), maps[1:] if len(maps) > 1 else maps
            self._rows.append([_measure_mask(each, classes == label) for label, each in enumerate(of_classes, 1)])
            self.has_fragments |= any(fragments for *_, fragments in self._rows[-1])
            self.flicker.add(frame, classes, len(of_classes))

    @property
    def areas(self) -> Floats:
        """The share of each frame that each class covers, [T,K]."""
        return np.array(self._rows)[..., 0]

    def tabulate(self, is_expected: Bools) -> Floats:
        """Return uncertainty and fragments [T,K,2], given where a class is expected."""
        found = np.array(self._rows)[..., 1:]
        found[is_expected & (self.areas == 0)] = 1
        return found


def _measure_mask(probabilities: Array, mask: Array) -> tuple[float, float, float]:
    """Return the share of the frame, uncertainty and fragments. An empty mask has its highest probability instead."""
    if not (area := np.count_nonzero(mask)):
        return 0.0, float(probabilities.max()), 0.0
    count, pieces = cv2.connectedComponents(mask.view(np.uint8))
    largest = area if count == 2 else np.bincount(pieces[mask].astype(int)).max()
    soft_dice = float(2 * probabilities[mask].sum() / (probabilities.sum() + area))
    return area / mask.size, 1 - soft_dice, 1 - largest / area


def remove_strays(maps: Array, labels: Sequence[int]) -> None:
    """Take the small pieces of these classes out of probabilities [K,H,W]. A piece near the largest in size stays."""
    classes = likeliest(maps)
    for label in labels:
        mask = classes == label
        count, pieces = cv2.connectedComponents(mask.view(np.uint8))
        if count <= 2:
            continue
        areas = np.bincount(pieces[mask].astype(int))
        stray = mask & (areas < areas.max() / 3)[pieces]
        maps[min(label, len(maps) - 1), stray] = 0
        if len(maps) > 1:
            maps[0, stray] += 1e-3  # the background wins where no other class is likely
            maps[:, stray] /= maps[:, stray].sum(0)
        classes[stray] = likeliest(maps[:, stray])


def measure_symptoms(blocks: Iterable[FrameBlock], fit: QualityFit) -> Floats:
    """Return the three symptoms of some frames, each of which should show the classes ``fit.always``.

    Flicker is NaN without three frames in a row.
    """
    symptoms = Symptoms()
    for block in blocks:
        symptoms.add(block)
    found = symptoms.tabulate(np.isin(np.arange(symptoms.areas.shape[1]) + 1, fit.always))
    return np.append(found.mean((0, 1)), symptoms.flicker.share)


def estimate_dice(symptoms: Floats, fit: QualityFit) -> float:
    """Return the Dice that masks with these symptoms probably have."""
    return float(apply_penalties(np.asarray(weigh_symptoms(symptoms, fit).sum()), fit))


def weigh_symptoms(symptoms: Floats, fit: QualityFit) -> Floats:
    """Return by how much each of the symptoms [...,3] lowers the logarithm of Dice. One that is NaN does not."""
    usual = np.minimum(fit.usual, (1, 1, _MOST_USUAL_FLICKER))
    weights = fit.weights if fit.patients else np.minimum(fit.weights, _STEEPEST_UNFITTED)
    return np.asarray(np.nan_to_num(symptoms - usual) * weights)


def apply_penalties(penalties: Floats, fit: QualityFit) -> Floats:
    """Return the Dice that remains after these sums of `weigh_symptoms`."""
    return np.minimum(1.0, fit.dice * np.exp(-penalties))
