"""Estimate the Dice of predicted masks without any annotation, from three symptoms of failure, each from 0 to 1.

- *Uncertainty* is one minus the soft Dice between the probabilities of a class and its mask. The probabilities of an
  ensemble are a mean, so this includes the disagreement between its folds.
- *Fragments* is the share of a mask that lies outside its largest piece. A class that should be there and is missing
  counts as all fragments, and as wholly uncertain.
- *Flicker* is the share of the masks' pixels that change their class and then change it back, see ``flicker.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace

import cv2
import numpy as np

from medvid_core.arrays import Array, Floats
from medvid_core.data import Case
from medvid_core.inference import FrameBlock, Quality
from medvid_core.metrics import likeliest
from medvid_core.models import ModelInfo
from medvid_standard._adapting.appearance import measure_video, spread_frames
from medvid_standard._adapting.flicker import Flicker
from medvid_standard._adapting.form import QualityFit, read_form
from medvid_standard._adapting.levels import scale_video

_DOUBTS = (
    "the model is unsure of the outlines",
    "a structure is missing or falls into pieces",
    "the outlines jump from frame to frame",
)
_BLANK, _FROZEN = "the video shows nothing", "the video is frozen"

_MOST_USUAL_FLICKER = 0.1
"""More flicker than this lowers the estimate even if the model has flickered as much on its own data."""


class Symptoms:
    """Sums the symptoms over frames; ``always`` are the classes that should be in each."""

    def __init__(self, always: Sequence[int]) -> None:
        self._always = always
        self._sums, self._masks = np.zeros(2), 0
        self._flicker = Flicker()

    def add(self, block: FrameBlock) -> None:
        """Take in some frames, which follow the earlier ones."""
        for frame, maps in zip(block.frames, np.nan_to_num(block.probabilities.numpy()), strict=True):
            classes = likeliest(maps)
            for label, probabilities in enumerate(maps[1:] if len(maps) > 1 else maps, 1):
                self._add_mask(probabilities, classes == label, label in self._always)
            self._flicker.add(frame, classes, max(1, len(maps) - 1))

    def _add_mask(self, probabilities: Array, mask: Array, is_expected: bool) -> None:
        self._masks += 1
        if not (area := np.count_nonzero(mask)):
            self._sums += (1, 1) if is_expected else (probabilities.max(), 0)
            return
        count, pieces = cv2.connectedComponents(mask.view(np.uint8))
        largest = area if count == 2 else np.bincount(pieces[mask]).max()
        self._sums += measure_uncertainty(probabilities, mask), 1 - largest / area

    @property
    def means(self) -> Floats:
        """The three symptoms; flicker is NaN without three frames in a row."""
        return np.append(self._sums / (self._masks or np.nan), self._flicker.share)


class MaskJudge(Symptoms):
    """The answer to the hook ``medvid_judge``."""

    def __init__(self, info: ModelInfo, video: Case) -> None:
        self._info, self._video, self._form = info, video, read_form(info)
        super().__init__(self._form.quality.always)

    def review(self, block: FrameBlock) -> FrameBlock:
        """Take in some frames, and remove stray pieces. The estimate is of the masks as the network drew them."""
        self.add(block)
        if not (self._form.in_one_piece and self._sums[1]):
            return block
        probabilities = block.probabilities.clone()
        for maps in probabilities.numpy():
            remove_strays(maps, self._form.in_one_piece)
        return replace(block, probabilities=probabilities)

    def conclude(self) -> Quality:
        """Return the estimate. If it is low, the doubt names the symptom that lowers it most."""
        fit, dice = self._form.quality, estimate_dice(self.means, self._form.quality)
        if fault := self._find_fault():
            return Quality(0.0 if fault == _BLANK else dice, fault)
        return Quality(dice, _DOUBTS[_weigh(self.means, fit).argmax()] if dice < fit.limit else "")

    def _find_fault(self) -> str:
        """Say if the video is blank or frozen: a network can be sure of its masks for both."""
        video, clip = scale_video(self._video, stretches=False), self._info.clip_config()
        if video.frames <= 2 or measure_video(video, (0, 2), clip).moves:
            return ""
        look = measure_video(video, spread_frames(video, 8), clip)
        return _BLANK if look.is_blank else _FROZEN if self._form.moves and not look.moves else ""


def measure_uncertainty(probabilities: Array, mask: Array) -> float:
    """Return one minus the soft Dice between the probabilities of a class and its mask; 1 for an empty mask."""
    area = np.count_nonzero(mask)
    return float(1 - 2 * probabilities[mask].sum() / (probabilities.sum() + area)) if area else 1.0


def remove_strays(maps: Array, labels: Sequence[int]) -> None:
    """Take the small pieces of these classes out of probabilities [K,H,W]. A piece near the largest in size stays."""
    for label in labels:
        count, pieces, sizes, _ = cv2.connectedComponentsWithStats((likeliest(maps) == label).view(np.uint8))
        if count <= 2:
            continue
        areas = sizes[1:, cv2.CC_STAT_AREA]
        stray = np.append(False, areas < areas.max() / 3)[pieces]
        maps[min(label, len(maps) - 1), stray] = 0
        if len(maps) > 1:
            maps[0, stray] += 1e-3  # the background wins where no other class is likely
            maps[:, stray] /= maps[:, stray].sum(0)


def measure_symptoms(blocks: Iterable[FrameBlock], fit: QualityFit) -> Floats:
    """Return the symptoms of some frames."""
    symptoms = Symptoms(fit.always)
    for block in blocks:
        symptoms.add(block)
    return symptoms.means


def estimate_dice(symptoms: Floats, fit: QualityFit) -> float:
    """Return the Dice that masks with these symptoms probably have."""
    return min(1.0, fit.dice * math.exp(-_weigh(symptoms, fit).sum()))


def _weigh(symptoms: Floats, fit: QualityFit) -> Floats:
    usual = np.minimum(fit.usual, (1, 1, _MOST_USUAL_FLICKER))
    return np.asarray(np.nan_to_num(symptoms - usual) * fit.weights)
