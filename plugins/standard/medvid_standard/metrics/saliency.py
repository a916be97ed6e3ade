"""Salient object detection metrics of a soft map against a mask: S-measure, E-measure, weighted F-measure and MAE.

Each predicted frame ``p`` is first min-max normalised to 0..1, as is usual for these measures
(`medvid_standard.metrics.thresholds.min_max_normalise`). Unlabelled pixels count as correctly predicted background.
``annotated`` is the true mask, as 0.0 and 1.0. "Alignment" in a name means the E-measure (enhanced-alignment measure).

Formulas follow the cited papers and, where these leave a choice, the code of their authors and PySODMetrics.
"""

from collections.abc import Callable, Mapping
from functools import cache, partial

import numpy as np
import torch
from scipy import ndimage
from torch import Tensor

from medvid.evaluation.best_threshold import BestOfCurve, name_class_values
from medvid.evaluation.gather import compute_cached
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.thresholds import get_foreground_maps, min_max_normalise

NUM_LEVELS = 256
_EPS = float(np.spacing(1))

# Constants of the weighted F-measure, in pixels.
_GAUSSIAN_RADIUS = 3
_GAUSSIAN_SIGMA = 5
_HALVING_DISTANCE = 5  # the weight of an error outside rises from 1 to 2, and halves the gap over each such distance


def structure_measure(p: Floats, annotated: Floats) -> float:
    """Return the S-measure of a map [H,W], 0 to 1 (Fan et al., ICCV 2017, with α = 0.5).

    Half of it is the homogeneity of foreground and background, half the similarity of the four quarters around the
    centroid. If nothing is annotated it is 1 - mean p, if everything is, mean p.
    """
    foreground_fraction = annotated.mean()
    if foreground_fraction == 0:
        return float(1 - p.mean())
    if foreground_fraction == 1:
        return float(p.mean())
    inside = annotated > 0
    foreground_score = _score_object(p[inside])
    background_score = _score_object(1 - p[~inside])
    object_score = foreground_fraction * foreground_score + (1 - foreground_fraction) * background_score
    return max(0.0, float(0.5 * object_score + 0.5 * _score_quadrants(p, annotated)))


def _score_object(values: Floats) -> float:
    """Return how confidently and evenly a region [N] is 1: 2 m / (m² + 1 + σ)."""
    spread = values.std(ddof=1) if len(values) > 1 else 0.0
    return float(2 * values.mean() / (values.mean() ** 2 + 1 + spread + _EPS))


def _score_quadrants(p: Floats, annotated: Floats) -> float:
    """Return the structural similarity of the four quadrants around the annotation's centroid, weighted by area."""
    row, column = np.round(np.argwhere(annotated > 0).mean(0)).astype(int) + 1
    total = 0.0
    for rows in (slice(None, row), slice(row, None)):
        for columns in (slice(None, column), slice(column, None)):
            predicted = p[rows, columns]
            true = annotated[rows, columns]
            if predicted.size:
                total += predicted.size / p.size * _compute_ssim(predicted, true)
    return total


def _compute_ssim(x: Floats, y: Floats) -> float:
    """Return the structural similarity of two regions as a whole: no sliding window, no stabilising constants."""
    mean_x = x.mean()
    mean_y = y.mean()
    n = max(1, x.size - 1)
    variance_x = ((x - mean_x) ** 2).sum() / n
    variance_y = ((y - mean_y) ** 2).sum() / n
    covariance = ((x - mean_x) * (y - mean_y)).sum() / n
    numerator = 4 * mean_x * mean_y * covariance
    denominator = (mean_x**2 + mean_y**2) * (variance_x + variance_y)
    if numerator != 0:
        return float(numerator / (denominator + _EPS))
    return 1.0 if denominator == 0 else 0.0


def alignment_curve(p: Floats, annotated: Floats) -> Floats:
    """Return the E-measure of a map [H,W] thresholded at each of 256 levels, from the highest to the lowest.

    (Fan et al., IJCAI 2018.) Divided by the number of pixels minus one, as in their code: a perfect map of N pixels
    reaches N / (N - 1). If nothing is annotated it is the fraction predicted as background, and if everything is, the
    fraction predicted as foreground.
    """
    levels = np.floor(255 * p).astype(int)
    inside = annotated > 0
    tp = _count_at_or_above_each_level(levels[inside])
    fp = _count_at_or_above_each_level(levels[~inside])
    return _compute_e_measure(tp, fp, inside)


def _count_at_or_above_each_level(levels: Integers) -> Floats:
    """Return how many of the pixels reach each level, from the highest level to the lowest, [256]."""
    histogram = np.bincount(levels, minlength=NUM_LEVELS)
    return histogram[::-1].cumsum().astype(np.float64)


def mean_alignment(p: Floats, annotated: Floats) -> float:
    """Return the mean over levels of the E-measure of a map [H,W]."""
    return float(alignment_curve(p, annotated).mean())


def adaptive_alignment(p: Floats, annotated: Floats) -> float:
    """Return the E-measure of a map [H,W] thresholded at twice its mean, at most 1."""
    is_predicted = p >= min(1.0, 2 * p.mean())
    inside = annotated > 0
    tp = np.array([(is_predicted & inside).sum()], np.float64)
    fp = np.array([(is_predicted & ~inside).sum()], np.float64)
    return float(_compute_e_measure(tp, fp, inside)[0])


def _compute_e_measure(tp: Floats, fp: Floats, inside: Bools) -> Floats:
    """Return the E-measure at N thresholds, from the predicted pixels [N] inside and outside the true mask [H,W]."""
    num_pixels = float(inside.size)
    num_annotated = float(inside.sum())
    divisor = num_pixels - 1 + _EPS
    if num_annotated == 0:
        return np.asarray((num_pixels - fp) / divisor)
    if num_annotated == num_pixels:
        return np.asarray(tp / divisor)
    fn = num_annotated - tp
    tn = num_pixels - num_annotated - fp
    predicted_mean = (tp + fp) / num_pixels
    true_mean = num_annotated / num_pixels
    total = np.zeros_like(tp)
    # A pixel's alignment depends only on its predicted and its true value, so the four combinations are summed.
    for count, predicted_value, true_value in ((tp, 1, 1), (fp, 1, 0), (fn, 0, 1), (tn, 0, 0)):
        x = predicted_value - predicted_mean
        y = true_value - true_mean
        alignment = 2 * x * y / (x**2 + y**2 + _EPS)
        total += count * (alignment + 1) ** 2 / 4
    return np.asarray(total / divisor)


@cache
def _make_gaussian_kernel() -> Floats:
    """Return a Gaussian kernel, which adds up to 1."""
    offsets = np.arange(-_GAUSSIAN_RADIUS, _GAUSSIAN_RADIUS + 1)
    kernel = np.exp(-(offsets[:, None] ** 2 + offsets**2) / (2 * _GAUSSIAN_SIGMA**2))
    return np.asarray(kernel / kernel.sum())


def weighted_f(p: Floats, annotated: Floats) -> float:
    """Return the weighted F-measure of a map [H,W], β = 1 (Margolin et al., CVPR 2014); NaN if nothing is annotated.

    Errors inside are smoothed over their neighbours; errors outside weigh more the farther they are from the object.
    """
    inside = annotated > 0
    if not inside.any():
        return float("nan")
    distance_to_object, nearest_object_pixel = ndimage.distance_transform_edt(~inside, return_indices=True)
    error = np.abs(p - annotated)

    # Pixels outside take the error of the nearest object pixel, so that only the object's own errors are smoothed.
    object_error = error[tuple(nearest_object_pixel)]
    smoothed_error = ndimage.convolve(object_error, _make_gaussian_kernel(), mode="constant")
    error = np.where(inside & (smoothed_error < error), smoothed_error, error)

    outside_weight = 2 - np.exp(np.log(0.5) / _HALVING_DISTANCE * distance_to_object)
    weighted_error = error * np.where(inside, 1.0, outside_weight)
    weighted_tp = inside.sum() - weighted_error[inside].sum()
    recall = 1 - weighted_error[inside].mean()
    precision = weighted_tp / (weighted_tp + weighted_error[~inside].sum() + _EPS)
    return float(2 * recall * precision / (recall + precision + _EPS))


def normalised_mae(p: Floats, annotated: Floats) -> float:
    """Return the mean absolute difference of a map [H,W] and its mask."""
    return float(np.abs(p - annotated).mean())


Measure = Callable[[Floats, Floats], "float | Floats"]


def _measure_frames(frames: ScoredFrames, measure: Measure) -> Tensor:
    """Measure every frame and class, [T,classes,...]."""
    maps = compute_cached(frames, "stretched", partial(min_max_normalise, frames)).cpu().numpy()
    _, true_masks = get_foreground_maps(frames)
    masks = true_masks.cpu().numpy().astype(np.float64)
    values = [
        [measure(p, annotated) for p, annotated in zip(class_maps, class_masks, strict=True)]
        for class_maps, class_masks in zip(maps, masks, strict=True)
    ]
    return torch.from_numpy(np.array(values, np.float64))


class SaliencyMetric(Metric):
    """A metric that applies a function to each min-max normalised map and its mask."""

    def __init__(self, measure: Measure, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.measure = measure

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the value of each frame."""
        return name_class_values(self.name, _measure_frames(frames, self.measure), self.outputs, frames.case)


class BestAlignment(BestOfCurve):
    """The E-measure at the best common level for all cases."""

    def curve(self, frames: ScoredFrames) -> Tensor:
        """Return the E-measure at each level."""
        return _measure_frames(frames, alignment_curve)


build_structure_measure = partial(SaliencyMetric, structure_measure)
build_mean_alignment = partial(SaliencyMetric, mean_alignment)
build_adaptive_alignment = partial(SaliencyMetric, adaptive_alignment)
build_weighted_f = partial(SaliencyMetric, weighted_f)
build_stretched_error = partial(SaliencyMetric, normalised_mae)
