"""Record what the training videos look like, and fit the estimator of mask quality. Both go into the model file.

`describe_training` runs after training, and returns two fields of `ModelInfo`:

- ``pictures``, a summary of the images and lengths of the videos, for out-of-distribution warnings;
- ``form``, the appearance statistics to which test-time normalisation matches a new video.

For segmentation, the appearance statistics also hold the quality estimator (`QualityFit`), with which a model judges
its own masks without any annotation::

    estimated Dice = dice * exp(-weights @ (symptoms - usual))

*Symptoms* are signs of error in the predicted masks, of which the first is their uncertainty. ``dice`` and ``usual``
are the median Dice and the median symptoms of ordinary clips. To fit the weights, `ClipTester` segments annotated
clips, both as they are and perturbed so that the network fails on some. It also segments rotated and mirrored clips
(`TURNS`), to find the orientations that are worth trying at test time.
"""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import lsq_linear

from medvid.cohort.omitted import interleave_patients
from medvid.fitting.patients import HeldOutPredictions
from medvid.fitting.session import Session
from medvid.own.probing import quote_error
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.anatomy import measure_anatomy
from medvid.prediction.adapting.appearance import choose_spread_frames, measure_video
from medvid.prediction.adapting.changes import PERTURBATIONS, perturb_case
from medvid.prediction.adapting.choosing import MIN_DICE_GAIN
from medvid.prediction.adapting.form import compute_value_range, summarise_appearances
from medvid.prediction.adapting.matching import NormalisationCandidate
from medvid.prediction.adapting.orientation import TURNS
from medvid.prediction.adapting.quality import estimate_dice, measure_symptoms
from medvid.prediction.adapting.reading import harmonise_all
from medvid.prediction.batching.groups import run_in_groups
from medvid.prediction.capabilities import Capabilities
from medvid.prediction.class_order import find_orders
from medvid.prediction.out_of_distribution import summarise_length, summarise_training_images
from medvid.prediction.pipeline import measure_loads, segment_case
from medvid.prediction.windows import Windows
from medvid.system.gpu_errors import explain_gpu_error
from medvid.system.helper_threads import measure_readable
from medvid_core.arrays import Array, Floats
from medvid_core.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError, describe_system_error
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import AppearanceStatistics, OodStatistics, QualityFit, TrainingStatistics
from medvid_core.specs import OutputSpec

MAX_VIDEOS = 96
"""The number of training videos whose appearance is measured."""

_MAX_SYNTHETIC_VIDEOS = 16
"""The same limit for synthetic videos, which are slow to render."""

_FRAMES_PER_VIDEO = 3
"""The number of frames in which the appearance of a video is measured."""

MAX_UNCHANGED_CLIPS = 32
MAX_PERTURBED_CLIPS = 48
MAX_REORIENTED_CLIPS = 6
"""Limits on the clips that the network segments: unchanged, perturbed, and in each other orientation."""

_TRAINING_CLIPS_PER_TEST_CLIP = 20
"""A short run tests fewer clips: one for this many clips that its training has seen."""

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


class ClipResult(NamedTuple):
    """The symptoms of the masks of one clip, and their true Dice."""

    symptoms: Floats
    dice: float


def describe_training(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Return the image summary and the statistics of the training videos. Inherited ones stay if nothing was trained.

    Both are published with the model, so no patient may be recognisable in them.
    """
    info = get_model_info(session.network)
    inherited_summary = info.pictures
    if inherited_summary:
        return {}
    videos = _list_training_videos(session, is_synthetic=bool(info.synthetic))
    image_summary = summarise_videos(info, videos)
    if session.config.clip.adapt is False:  # test-time normalisation is off
        return {"pictures": image_summary}
    with session.stop.waiting():
        # All processes use the result of the main one.
        appearance = session.accelerator.gather_objects(compute_scanner_statistics(session, videos))[0]
    training_statistics = replace(info.form, scanner=appearance or info.form.scanner)
    return {"pictures": image_summary, "form": training_statistics}


def _list_training_videos(session: Session, is_synthetic: bool) -> list[Case]:
    """Return the readable videos from which training takes its clips."""
    cases = session.training_cases
    unreadable_ids = {*session.data.missing_clip_counts, *session.state.damaged}
    used_cases = [cases[index] for index in sorted({item.case for item in session.items})]
    videos = [case for case in used_cases if case.case_id not in unreadable_ids]
    if is_synthetic:  # rendering is slow, so a short run renders no more videos than its training did
        return videos[: max(1, _count_training_clips(session))]
    return videos


def _count_training_clips(session: Session) -> int:
    return session.state.step * session.batches.batch_size


def summarise_videos(info: ModelInfo, videos: Sequence[Case]) -> OodStatistics:
    """Summarise the appearance and the length of the videos, and the order of their classes."""
    orders = find_orders(info.outputs, videos)
    return replace(summarise_training_images(info, videos), longest=summarise_length(info, videos), class_orders=orders)


def compute_scanner_statistics(session: Session, videos: Sequence[Case]) -> AppearanceStatistics | None:
    """Return the appearance statistics of the videos; None if none of them can be read."""
    info = session.info
    max_videos = _MAX_SYNTHETIC_VIDEOS if info.synthetic else MAX_VIDEOS
    appearances = measure_readable(
        lambda video: measure_video(video, choose_spread_frames(video, _FRAMES_PER_VIDEO), info.clip_config()),
        interleave_patients(videos)[:max_videos],
    )
    if not appearances:
        return None
    statistics = summarise_appearances(appearances, info.outputs)

    # The quality estimator needs masks that the network predicts from the video alone.
    mask_output = session.scorer.masks
    uses_prompts = session.scorer.prompter
    if mask_output is None or uses_prompts or session.abilities.is_tracker:
        return statistics
    annotated_videos = [video for video, _ in appearances if video.mask_count]
    return _add_mask_statistics(statistics, session, mask_output, annotated_videos)


def _add_mask_statistics(
    statistics: AppearanceStatistics, session: Session, output: OutputSpec, training: Sequence[Case]
) -> AppearanceStatistics:
    """Add the anatomy in the masks of the ``training`` videos to the statistics, and then the quality estimator."""
    validation = interleave_patients([video for video in session.list_cases_to_score("val") if video.mask_count])
    max_clips = max(2, _count_training_clips(session) // _TRAINING_CLIPS_PER_TEST_CLIP)
    statistics = _add_anatomy(statistics, training[:MAX_UNCHANGED_CLIPS], output)
    tester = ClipTester(session.abilities, output, session.scorer.windows, default=statistics.quality)
    try:
        return fit_quality_and_orientations(
            statistics,
            tester,
            training=training[:max_clips],
            validation=harmonise_all(session.info, validation[:max_clips]),
            num_perturbed=min(max_clips, MAX_PERTURBED_CLIPS),
        )
    except Exception as error:  # a plugin may fail on perturbed videos, which must not cost the run its results
        if describe_system_error(error) or explain_gpu_error(error):
            raise
        session.note(
            f"The estimate of the masks' quality could not be fitted, and keeps its defaults: {quote_error(error)}."
        )
        return statistics


def _add_anatomy(statistics: AppearanceStatistics, videos: Sequence[Case], output: OutputSpec) -> AppearanceStatistics:
    """Add what the annotated masks show: each class's range of areas, and whether it is connected or always present."""
    anatomy = measure_anatomy(videos, output)
    area_ranges = {
        f"area/{label}": compute_value_range(fractions)
        for label, fractions in enumerate(anatomy.areas, 1)
        if max(fractions)
    }
    return replace(
        statistics,
        in_one_piece=anatomy.in_one_piece,
        is_sided=statistics.is_sided or anatomy.is_sided,
        spans=statistics.spans | area_ranges,
        quality=QualityFit(always=anatomy.always),
    )


@dataclass(frozen=True)
class ClipTester:
    """Runs a network on one annotated clip of a video, and compares its masks with the annotation.

    Attributes:
        capabilities: the network, with its capabilities.
        output: its segmentation output.
        windows: how videos are cut into clips and read.
        default: the estimator before fitting, with which the symptoms are measured.
    """

    capabilities: Capabilities
    output: OutputSpec
    windows: Windows
    default: QualityFit

    def run(
        self, videos: Sequence[Case], changes: Sequence[Sequence[str]] = ((),), turn: str = ""
    ) -> Iterator[ClipResult]:
        """Yield a result for each readable video.

        Args:
            videos: videos with masks.
            changes: lists of names of `PERTURBATIONS`. The n-th video gets the n-th list, starting over at the end.
            turn: the name of one of the `TURNS` in which the network sees the videos; empty for none.
        """

        def run_perturbed(video: Case, perturbations: Sequence[str], seed: int) -> list[ClipResult]:
            with suppress(DataError):
                for perturbation in perturbations:
                    video = perturb_case(video, perturbation, seed)
                adaptation = self._reorient(video, turn) if turn else Adaptation()
                return list(self._score_middle_clip(video, adaptation))
            return []

        tasks = [
            partial(run_perturbed, video, perturbations, seed)
            for seed, (video, perturbations) in enumerate(zip(videos, itertools.cycle(changes), strict=False))
        ]
        # The estimated load of one window of each video decides how many of them run together.
        loads = measure_loads(self.capabilities, [self.output], videos, replace(self.windows, only_starts=(0,)))
        for get_results in run_in_groups(tasks, loads):
            yield from get_results()

    def _reorient(self, video: Case, name: str) -> Adaptation:
        """Return an adaptation that only rotates or mirrors a video, since it matches it to empty statistics."""
        empty_statistics = TrainingStatistics(scanner=AppearanceStatistics())
        info = replace(get_model_info(self.capabilities.model), form=empty_statistics)
        first_frame_appearance = measure_video(video, [0], self.windows.clip)
        return NormalisationCandidate(info, video, first_frame_appearance, TURNS[name]).adaptation

    def _score_middle_clip(self, video: Case, adaptation: Adaptation) -> Iterator[ClipResult]:
        """Yield the result of the window around a video's middle annotated frame; nothing if it cannot be scored."""
        windows = self.windows.with_adaptation(adaptation)
        start = _find_middle_window(video, windows)
        blocks = list(segment_case(self.capabilities, self.output, video, replace(windows, only_starts=(start,))))
        labels = [label for label in range(1, len(self.output.mask_classes)) if label not in video.unknown_classes]
        dice_scores = []
        for block in blocks:
            for frame, predicted in block.masks():
                true = read_case_masks(video, [frame], predicted.shape)[0][0]
                dice_scores += _compute_dice_scores(predicted, true, labels)
        if dice_scores:
            yield ClipResult(measure_symptoms(blocks, self.default), float(np.mean(dice_scores)))


def _find_middle_window(video: Case, windows: Windows) -> int:
    """Return the start of the first window that predicts the middle one of a video's annotated frames."""
    annotated_frames = video.labelled or range(video.frames)
    middle_frame = annotated_frames[len(annotated_frames) // 2]
    predicted_offsets = (windows.clip.stride * windows.weights.nonzero().flatten()).tolist()
    return next(start for start in windows.starts(video.frames) if middle_frame - start in predicted_offsets)


def _compute_dice_scores(predicted: Array, true: Array, labels: Sequence[int]) -> list[float]:
    """Return the Dice of each label in two class maps [H,W], over the annotated pixels; empty if there are none."""
    is_labelled = true != UNLABELLED
    if not is_labelled.any():
        return []
    scores = []
    for label in labels:
        true_mask = true == label
        predicted_mask = (predicted == label) & is_labelled
        total_area = true_mask.sum() + predicted_mask.sum()
        scores.append(2 * (true_mask & predicted_mask).sum() / total_area if total_area else 1.0)
    return scores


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
    fit = replace(fit, unsure=_choose_low_dice_threshold(fit, unchanged_results))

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


def _choose_low_dice_threshold(fit: QualityFit, results: Sequence[ClipResult]) -> float:
    """Return a Dice that lies below almost all estimates for these clips, and clearly below the typical Dice."""
    low_estimate = np.quantile([estimate_dice(result.symptoms, fit) for result in results], _LOW_QUANTILE)
    return round(min(float(low_estimate), fit.dice - MIN_DICE_GAIN), 3)


def _fit_weights(fit: QualityFit, results: Sequence[ClipResult]) -> QualityFit:
    """Fit the weights by least squares within `_WEIGHT_BOUNDS`, on the drop in log Dice of each clip.

    Gross failures count less, as any fit detects them. Extra rows pull the weights towards their defaults.
    """
    excess_symptoms = np.nan_to_num([result.symptoms - fit.usual for result in results])
    dice_scores = np.maximum([result.dice for result in results], _MIN_DICE)
    log_dice_drops = np.log(max(fit.dice, _MIN_DICE) / dice_scores)
    sample_weights = 1 / np.maximum(1, excess_symptoms @ fit.weights / _GROSS_LOG_DICE_DROP)
    inputs = np.vstack([excess_symptoms * sample_weights[:, None], _PRIOR_STRENGTH * np.eye(len(fit.weights))])
    targets = np.concatenate([log_dice_drops * sample_weights, _PRIOR_STRENGTH * np.array(fit.weights)])
    weights = lsq_linear(inputs, targets, bounds=np.outer(_WEIGHT_BOUNDS, fit.weights)).x
    return replace(fit, weights=tuple(weights.round(3).tolist()))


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
