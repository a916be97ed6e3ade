"""Fit the estimator with which a segmentation model judges its own masks without any annotation (`QualityFit`).

*Symptoms* are three signs of error in the predicted masks, of which the first is their uncertainty. The estimate is::

    estimated Dice = fit.dice * exp(-fit.weights @ (symptoms - fit.usual))

`fit_quality_and_orientations` has the network segment annotated clips in three ways:

1. Unchanged. Their median Dice is ``fit.dice``, and their median symptoms are ``fit.usual``.
2. Perturbed, so that the network fails on some. ``fit.weights`` are regressed on these and the unchanged clips.
3. Rotated and mirrored, to find the orientations that are worth trying at test time.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
from scipy.optimize import lsq_linear

from medvid.fitting.clip_tester import ClipResult, ClipTester
from medvid.prediction.adapting.changes import PERTURBATIONS
from medvid.prediction.adapting.choosing import MIN_DICE_GAIN
from medvid.prediction.adapting.orientation import TURNS
from medvid.prediction.adapting.quality import estimate_dice
from medvid_core.cases import Case
from medvid_core.models.training_videos import AppearanceStatistics, QualityFit

MAX_UNCHANGED_CLIPS = 32
MAX_PERTURBED_CLIPS = 48
MAX_REORIENTED_CLIPS = 6
"""Limits on the clips that the network segments: unchanged, perturbed, and in each other orientation."""

_MIN_PATIENTS = 3
"""With fewer validation patients, the estimate keeps its default weights."""

_GENERALISATION_FACTOR = 0.98
"""Masks of new patients are assumed to reach this fraction of the training Dice, given the same symptoms."""

_LOG_DICE_DROP = 0.21
"""By default, doubling the typical uncertainty lowers the logarithm of Dice by this much."""

_MIN_UNCERTAINTY = 0.025
"""The floor of the typical uncertainty. Without it, the slightest blur would look like a failure."""

_PRIOR_STRENGTH = 0.1
"""Each default weight counts as much as one clip in which its symptom is raised by this much."""

_WEIGHT_BOUNDS = (0.5, 1.5)
"""Bounds of a fitted weight, as factors on its default: a few failures without symptoms would otherwise inflate it."""

_MIN_DICE = 0.1
"""Dice is clipped to at least this before its logarithm is taken."""

_GROSS_LOG_DICE_DROP = 0.2
"""A clip whose log Dice is expected to drop by more than this is a gross failure, and counts less in the fit."""

_LOW_QUANTILE = 0.05
"""A Dice estimate below this quantile of those of unchanged clips is unusually low."""

_SIDED_DICE_DROP = 0.3
"""If mirroring lowers the true Dice by more than this, the network may tell structures apart by their side."""


def fit_quality_and_orientations(
    statistics: AppearanceStatistics,
    tester: ClipTester,
    training: Sequence[Case],
    validation: Sequence[Case],
    num_perturbed: int,
) -> AppearanceStatistics:
    """Add the fitted quality estimator to the statistics, and the orientations that are worth trying at test time.

    Args:
        statistics: the appearance statistics of the training videos.
        tester: runs the network.
        training: annotated training videos. They give the typical symptoms only if there are too few others.
        validation: annotated validation videos.
        num_perturbed: the number of validation clips that are also tested under perturbations.
    """
    num_patients = len({video.group_id for video in validation[:MAX_UNCHANGED_CLIPS]})
    has_enough_patients = num_patients >= _MIN_PATIENTS
    videos = (validation if has_enough_patients else training)[:MAX_UNCHANGED_CLIPS]
    unchanged_results = list(tester.run(videos))
    if not unchanged_results:
        return statistics

    median_dice = float(np.median([result.dice for result in unchanged_results]))
    fit = _set_typical_symptoms(tester.default, unchanged_results)
    if has_enough_patients:
        repeated_videos = list(itertools.islice(itertools.cycle(videos), num_perturbed))
        perturbed_results = tester.run(repeated_videos, _list_perturbation_pairs())
        fit = replace(fit, dice=round(median_dice, 3), patients=num_patients)
        fit = _fit_weights(fit, [*unchanged_results, *perturbed_results])
    else:
        fit = replace(fit, dice=round(median_dice * _GENERALISATION_FACTOR, 3))
    warning_threshold = _choose_low_dice_threshold(fit, unchanged_results)
    fit = replace(fit, unsure=warning_threshold)

    return _find_useful_orientations(
        replace(statistics, quality=fit),
        tester,
        videos[:MAX_REORIENTED_CLIPS],
        upright=unchanged_results[:MAX_REORIENTED_CLIPS],
    )


def _set_typical_symptoms(fit: QualityFit, results: Sequence[ClipResult]) -> QualityFit:
    """Return the estimator with the clips' median symptoms, and the weight of uncertainty scaled to its median."""
    typical_symptoms = np.median(np.nan_to_num([result.symptoms for result in results]), axis=0)
    typical_uncertainty = max(float(typical_symptoms[0]), _MIN_UNCERTAINTY)
    uncertainty_weight = round(_LOG_DICE_DROP / typical_uncertainty, 3)
    return replace(fit, usual=tuple(typical_symptoms.round(4).tolist()), weights=(uncertainty_weight, *fit.weights[1:]))


def _list_perturbation_pairs() -> list[tuple[str, str]]:
    """Return all pairs of perturbations but flips, since a network can be confident about a mask on the wrong side."""
    names = [name for name in PERTURBATIONS if min(PERTURBATIONS[name].zoom) > 0]  # a flip is a negative zoom
    return list(itertools.combinations(names, 2))


def _fit_weights(fit: QualityFit, results: Sequence[ClipResult]) -> QualityFit:
    """Fit the weights by least squares within `_WEIGHT_BOUNDS`, on the drop in log Dice of each clip.

    Gross failures count less, as any fit detects them. A prior pulls the weights towards their defaults.
    """
    excess_symptoms = np.nan_to_num([result.symptoms - fit.usual for result in results])
    dice_scores = np.maximum([result.dice for result in results], _MIN_DICE)
    log_dice_drops = np.log(max(fit.dice, _MIN_DICE) / dice_scores)
    expected_drops = excess_symptoms @ fit.weights
    sample_weights = 1 / np.maximum(1, expected_drops / _GROSS_LOG_DICE_DROP)
    # One extra row for each symptom says "this weight equals its default".
    prior_inputs = _PRIOR_STRENGTH * np.eye(len(fit.weights))
    prior_targets = _PRIOR_STRENGTH * np.array(fit.weights)
    inputs = np.vstack([excess_symptoms * sample_weights[:, None], prior_inputs])
    targets = np.concatenate([log_dice_drops * sample_weights, prior_targets])
    weights = lsq_linear(inputs, targets, bounds=np.outer(_WEIGHT_BOUNDS, fit.weights)).x
    return replace(fit, weights=tuple(weights.round(3).tolist()))


def _choose_low_dice_threshold(fit: QualityFit, results: Sequence[ClipResult]) -> float:
    """Return a Dice that lies below almost all estimates for these clips, and clearly below the typical Dice."""
    low_estimate = np.quantile([estimate_dice(result.symptoms, fit) for result in results], _LOW_QUANTILE)
    return round(min(float(low_estimate), fit.dice - MIN_DICE_GAIN), 3)


def _find_useful_orientations(
    statistics: AppearanceStatistics, tester: ClipTester, videos: Sequence[Case], upright: Sequence[ClipResult]
) -> AppearanceStatistics:
    """Return the statistics with the orientations that are worth trying at test time, and with ``is_sided``.

    An orientation is worth trying if it lowers both the true and the estimated Dice: the network needs the correction,
    and the estimate can detect that without labels. If mirroring lowers the true Dice but not the estimate, the network
    tells structures apart by their side (``is_sided``).
    """
    useful_orientations = []
    is_sided = statistics.is_sided
    has_sector = statistics.sector_deg is not None
    for orientation in TURNS:
        is_mirror = orientation == "mirror"
        if has_sector and not is_mirror:  # an ultrasound sector shows which way is up, so no test is needed
            useful_orientations.append(orientation)
            continue
        reoriented = tester.run(videos, turn=orientation)
        estimated_drop, true_drop = _measure_dice_drops(statistics.quality, upright, reoriented)
        if min(estimated_drop, true_drop) > MIN_DICE_GAIN:
            useful_orientations.append(orientation)
        fails_undetected = true_drop > _SIDED_DICE_DROP and estimated_drop < true_drop / 10
        if is_mirror and fails_undetected:
            is_sided = True
    return replace(statistics, turns=tuple(useful_orientations), is_sided=is_sided)


def _measure_dice_drops(
    fit: QualityFit, upright: Sequence[ClipResult], reoriented: Iterator[ClipResult]
) -> tuple[float, float]:
    """Return the median drops of the estimated and of the true Dice when clips are reoriented; 0 without clips."""
    drops = [
        (estimate_dice(before.symptoms, fit) - estimate_dice(after.symptoms, fit), before.dice - after.dice)
        for before, after in zip(upright, reoriented, strict=False)
    ]
    estimated_drop, true_drop = np.median(drops or [(0.0, 0.0)], axis=0)
    return estimated_drop, true_drop
