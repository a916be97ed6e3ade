"""Overlap of masks at many thresholds instead of only 0.5: the mean over thresholds, and the best one.

Papers on polyps report these; they are higher or lower than values at 0.5 and not comparable with them. Each class is
decided separately, p_k above the threshold; other conventions as in `medvid_standard.metrics.segmentation`.
"""

from functools import partial

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.best_threshold import BestOfCurve
from medvid.evaluation.gather import compute_cached
from medvid_core.metrics import ScoredFrames
from medvid_standard.metrics.segmentation import Overlap, dice, jaccard, precision, recall, specificity

NUM_THRESHOLDS = 256


def get_foreground_maps(frames: ScoredFrames) -> tuple[Tensor, Tensor]:
    """Return the probability of each foreground class, and its annotation (bool), both [T,classes,H,W]."""
    first_foreground = 0 if frames.probabilities.shape[1] == 1 else 1
    annotated = np.stack([frames.mask_array == label for label in frames.foreground], 1)
    return frames.probabilities[:, first_foreground:], torch.from_numpy(annotated).to(frames.probabilities.device)


def min_max_normalise(frames: ScoredFrames) -> Tensor:
    """Return the foreground probabilities [T,classes,H,W], with each frame min-max normalised (stretched) to 0..1.

    Minimum and maximum are taken over annotated pixels; if they are equal, nothing is changed. Unlabelled pixels become
    0.
    """
    probabilities, _ = get_foreground_maps(frames)
    p = probabilities.double()
    valid = frames.valid[:, None]
    low = torch.where(valid, p, torch.inf).amin((2, 3), keepdim=True)
    high = torch.where(valid, p, -torch.inf).amax((2, 3), keepdim=True)
    varies = high > low
    return torch.where(varies, (p - low) / torch.where(varies, high - low, 1), p) * valid


def count_confusion_at_thresholds(
    p: Tensor, annotated: Tensor, valid: Tensor, thresholds: Tensor, at_least: bool = False
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return TP, FP, FN and TN at every threshold, each double [T,C,N].

    Args:
        p: probabilities [T,C,H,W].
        annotated: the true mask of each class, bool [T,C,H,W].
        valid: the pixels that are labelled at all, bool [T,H,W].
        thresholds: rising, [N].
        at_least: p >= threshold is foreground; otherwise p > threshold.
    """
    num_thresholds_passed = torch.searchsorted(thresholds.to(p), p.contiguous(), right=at_least)
    histograms = _count_pixels_by_bin(num_thresholds_passed, annotated, valid, num_bins=len(thresholds) + 1)
    passing_at_least = histograms.flip(3).cumsum(3).flip(3)  # bin n: the pixels that pass n thresholds or more
    all_pixels = passing_at_least[..., :1]
    predicted_positive = passing_at_least[..., 1:]
    predicted_negative = all_pixels - predicted_positive
    fp, tp = predicted_positive.unbind(2)
    tn, fn = predicted_negative.unbind(2)
    return tp, fp, fn, tn


def _count_pixels_by_bin(pixel_bins: Tensor, annotated: Tensor, valid: Tensor, num_bins: int) -> Tensor:
    """Return histograms of ``pixel_bins`` [T,C,H,W], double [T,C,2,bins]: outside the annotation, then inside it."""
    num_frames, num_classes = pixel_bins.shape[:2]
    num_maps = num_frames * num_classes
    # One bincount fills all histograms, from each pixel's index into the flattened result.
    map_indices = torch.arange(num_maps, device=pixel_bins.device).view(num_frames, num_classes, 1, 1)
    histogram_indices = map_indices * 2 + annotated
    flat_indices = histogram_indices * num_bins + pixel_bins
    is_valid = valid[:, None].expand_as(annotated)
    counts = torch.bincount(flat_indices[is_valid], minlength=num_maps * 2 * num_bins)
    return counts.view(num_frames, num_classes, 2, num_bins).double()


def _count_for_mean(frames: ScoredFrames) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the counts as in Vivim's evaluation: p > t, t from 0 to 1 in float32."""
    thresholds = torch.linspace(1, 0, NUM_THRESHOLDS).flip(0)
    p, annotated = get_foreground_maps(frames)
    return count_confusion_at_thresholds(p, annotated, frames.valid, thresholds)


def _count_for_max(frames: ScoredFrames) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the counts as in the polyp protocol: min-max normalised predictions, p >= t."""
    thresholds = torch.from_numpy(np.linspace(1, 0, NUM_THRESHOLDS)[::-1].copy())
    _, annotated = get_foreground_maps(frames)
    return count_confusion_at_thresholds(min_max_normalise(frames), annotated, frames.valid, thresholds, at_least=True)


class MeanOverThresholds(Overlap):
    """Mean of an overlap over 256 thresholds, p > t, t from 0 to 1: printed by Vivim's evaluation as Dice and so on.

    If prediction and annotation are both empty at a threshold, the value there is 1, as at 0.5; the original uses 0.
    """

    def score(self, frames: ScoredFrames) -> Tensor:
        """Return the mean of each frame and class."""
        return self.formula(*compute_cached(frames, "thresholds", partial(_count_for_mean, frames))).mean(2)


class MaxOverThresholds(BestOfCurve, Overlap):
    """Maximum over 256 thresholds of an overlap of min-max normalised predictions, p >= t (PNS-Net, Ji et al., 2021).

    0 if prediction and annotation share no pixel, even for specificity. A normalised prediction is never empty, so
    frames without annotation are undefined; the original counts them as 0.
    """

    def curve(self, frames: ScoredFrames) -> Tensor:
        """Return the overlap at each threshold."""
        tp, fp, fn, tn = compute_cached(frames, "stretched thresholds", partial(_count_for_max, frames))
        value = torch.where(tp > 0, self.formula(tp, fp, fn, tn), 0)
        has_annotation = tp + fn > 0
        return torch.where(has_annotation, value, torch.nan)


build_mean_dice = partial(MeanOverThresholds, dice)
build_mean_jaccard = partial(MeanOverThresholds, jaccard)
build_mean_precision = partial(MeanOverThresholds, precision)
build_mean_recall = partial(MeanOverThresholds, recall)
build_mean_specificity = partial(MeanOverThresholds, specificity)
build_max_dice = partial(MaxOverThresholds, dice)
build_max_jaccard = partial(MaxOverThresholds, jaccard)
build_max_specificity = partial(MaxOverThresholds, specificity)
