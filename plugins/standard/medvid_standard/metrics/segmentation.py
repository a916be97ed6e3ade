"""Overlap and error of segmentations, per frame and foreground class.

Conventions: class 0 is the background and is not scored; the value of a case is the mean over its annotated frames,
then over classes. If prediction and annotation are both empty the score is 1, if only one of them is, 0.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from medvid.evaluation.best_threshold import name_class_values
from medvid_core.arrays import Floats
from medvid_core.data.cases import UNLABELLED
from medvid_core.metrics import Metric, ScoredFrames, mean
from medvid_core.specs import OutputSpec


def _ratio(numerator: Tensor, denominator: Tensor, when_zero: Tensor | float) -> Tensor:
    """Return the quotient, or ``when_zero`` where the denominator is 0."""
    value = numerator / denominator.clamp(min=1e-300)
    return torch.where(denominator > 0, value, torch.as_tensor(when_zero, dtype=value.dtype, device=value.device))


type Formula = Callable[[Tensor, Tensor, Tensor, Tensor], Tensor]
"""Takes the true positive, false positive, false negative and true negative pixels, and returns a score from 0 to 1."""


def dice(tp: Tensor, fp: Tensor, fn: Tensor, tn: Tensor) -> Tensor:
    """Return the Dice similarity coefficient."""
    return _ratio(2 * tp, 2 * tp + fp + fn, 1.0)


def jaccard(tp: Tensor, fp: Tensor, fn: Tensor, tn: Tensor) -> Tensor:
    """Return the Jaccard index, or intersection over union."""
    return _ratio(tp, tp + fp + fn, 1.0)


def precision(tp: Tensor, fp: Tensor, fn: Tensor, tn: Tensor) -> Tensor:
    """Return the positive predictive value."""
    return _ratio(tp, tp + fp, fn == 0)


def recall(tp: Tensor, fp: Tensor, fn: Tensor, tn: Tensor) -> Tensor:
    """Return the sensitivity."""
    return _ratio(tp, tp + fn, fp == 0)


def specificity(tp: Tensor, fp: Tensor, fn: Tensor, tn: Tensor) -> Tensor:
    """Return the specificity; 1 if no pixel is negative."""
    return _ratio(tn, tn + fp, 1.0)


def f_measure(tp: Tensor, fp: Tensor, fn: Tensor, tn: Tensor) -> Tensor:
    """Return (1 + β²) P R / (β² P + R) with β² = 0.3, which favours precision (Achanta et al., CVPR 2009)."""
    beta_squared = 0.3
    weighted = (1 + beta_squared) * tp
    return _ratio(weighted, weighted + beta_squared * fn + fp, 1.0)


class Overlap(Metric):
    """A metric that depends only on the confusion counts."""

    def __init__(self, formula: Formula, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.formula = formula

    def score(self, frames: ScoredFrames) -> Tensor:
        """Return the value of each frame and class, [T,classes]."""
        return self.formula(*frames.confusion.unbind(2))

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the value of each frame."""
        return name_class_values(self.name, self.score(frames), self.outputs, frames.case)


class WherePresent(Overlap):
    """An overlap on only those frames whose annotation contains the class: it is undefined for the others.

    Otherwise a class that occurs in few frames would score 1 in all others for not being predicted there. The result is
    the mean over the results of the classes, so that each class counts the same, however rare. False positives in
    frames without the class are ignored.
    """

    def score(self, frames: ScoredFrames) -> Tensor:
        """Return NaN where the class is absent."""
        tp, _, fn, _ = frames.confusion.unbind(2)
        return torch.where(tp + fn > 0, super().score(frames), torch.nan)

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the mean over the frames with a class, then over classes."""
        return self._average_over_classes({name: mean(column) for name, column in values.items()})

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the mean over the cases with a class, then over classes."""
        return self._average_over_classes(super().summarise(rows))

    def _average_over_classes(self, columns: dict[str, float]) -> dict[str, float]:
        class_values = [value for name, value in columns.items() if name != self.name]
        return {**columns, self.name: mean(class_values)} if class_values else columns


build_dice = partial(Overlap, dice)
build_jaccard = partial(Overlap, jaccard)
build_precision = partial(Overlap, precision)
build_recall = partial(Overlap, recall)
build_specificity = partial(Overlap, specificity)
build_f_measure = partial(Overlap, f_measure)
build_dice_present = partial(WherePresent, dice)
build_jaccard_present = partial(WherePresent, jaccard)
build_precision_present = partial(WherePresent, precision)
build_recall_present = partial(WherePresent, recall)


class MeanAbsoluteError(Metric):
    """Mean over annotated pixels of \\|probability - annotation\\|."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the error of each frame, 0 to 1."""
        maps, mask = frames.get_tensors()
        maps = maps.detach() if maps.dtype == torch.float64 else maps.detach().float()
        valid = mask != UNLABELLED
        foreground_maps = maps.unbind(1)[-len(frames.foreground) :]
        sums = []
        for label, probabilities in zip(frames.foreground, foreground_maps, strict=True):
            pixel_errors = (mask == label).to(maps.dtype).sub_(probabilities).abs_().mul_(valid)  # in place, for speed
            sums.append(pixel_errors.sum(2).sum(1, dtype=torch.float64))
        errors = torch.stack(sums, 1) / valid.sum((1, 2)).clamp(min=1)[:, None]
        return name_class_values(self.name, errors.to(frames.labelled.device), self.outputs, frames.case)
