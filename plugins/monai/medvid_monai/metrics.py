"""MONAI's metrics of masks, for each frame and each foreground class. Undefined values are NaN, as in MONAI."""

import math
import warnings
from collections.abc import Callable
from functools import partial

import torch
from monai import metrics
from torch import Tensor

from medvid_core import OutputSpec, ScoredFrames
from medvid_standard.metrics.by_class import ClassDistance, ClassMetric

TOLERANCE_PIXELS = 2.0
"""For the surface Dice, outlines agree if they are at most this far apart."""


class OverlapMetric(ClassMetric):
    """Wraps a MONAI function that compares two sets of masks [T,classes,H,W], and returns a score [T,classes]."""

    def __init__(self, function: Callable[..., Tensor], outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.function = function

    def measure(self, frames: ScoredFrames) -> Tensor:
        """Return the score of each frame and foreground class."""
        predicted, annotated = _to_one_hot(frames)
        return _compute_metric(self.function, predicted, annotated)


class DistanceMetric(ClassDistance):
    """Wraps a MONAI function that measures the distance between the boundaries of two sets of masks."""

    def __init__(self, function: Callable[..., Tensor], outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.function = function

    def measure(self, frames: ScoredFrames) -> Tensor:
        """Return the distance for each frame and foreground class.

        If only one of the masks is empty, MONAI's is infinite or NaN, depending on its version. It becomes the frame's
        diagonal, so that means remain finite and a missed structure still counts as the worst result.
        """
        spacing = frames.spacing or (1.0, 1.0)
        predicted, annotated = _to_one_hot(frames)
        distances = _compute_metric(self.function, predicted, annotated, spacing=spacing)
        height, width = frames.mask.shape[1:]
        diagonal = math.hypot(height * spacing[0], width * spacing[1])
        is_one_empty = predicted.flatten(2).any(2) != annotated.flatten(2).any(2)
        return distances.masked_fill(is_one_empty, diagonal)


def _to_one_hot(frames: ScoredFrames) -> tuple[Tensor, Tensor]:
    """Return the predicted and annotated masks as bool [T,classes,H,W], without background and unlabelled pixels."""
    classes = torch.tensor(frames.foreground).view(-1, 1, 1)
    predicted = (frames.predicted * frames.valid).cpu()[:, None] == classes
    annotated = frames.mask.cpu()[:, None] == classes
    return predicted, annotated


def _compute_metric(function: Callable[..., Tensor], predicted: Tensor, annotated: Tensor, **options: object) -> Tensor:
    """Call a MONAI metric on the one-hot masks of the foreground classes."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"the .+ of class \w+ is all 0")  # empty masks are ordinary in a video
        return function(predicted, annotated, include_background=True, **options)


def _compute_surface_dice(predicted: Tensor, annotated: Tensor, include_background: bool) -> Tensor:
    tolerances = [TOLERANCE_PIXELS] * predicted.shape[1]
    scores: Tensor = metrics.compute_surface_dice(predicted, annotated, tolerances, include_background)
    return scores


build_dice = partial(OverlapMetric, metrics.compute_dice)
build_iou = partial(OverlapMetric, metrics.compute_iou)
build_surface_dice = partial(OverlapMetric, _compute_surface_dice)
build_hausdorff = partial(DistanceMetric, metrics.compute_hausdorff_distance)
build_hd95 = partial(DistanceMetric, partial(metrics.compute_hausdorff_distance, percentile=95))
build_assd = partial(DistanceMetric, partial(metrics.compute_average_surface_distance, symmetric=True))
