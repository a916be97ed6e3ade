"""Record what the training videos look like, and fit the estimator of mask quality. Both go into the model file.

`describe_training` runs after training, and returns two fields of `ModelInfo`:

- ``pictures``, a summary of the images and lengths of the videos, for out-of-distribution warnings;
- ``form``, the appearance statistics to which test-time normalisation matches a new video.

For segmentation, ``form`` also holds the estimator with which a model judges its own masks, without any annotation::

    estimated Dice = dice * exp(-weights @ (symptoms - usual))

*Symptoms* are signs of error in the predicted masks, of which the first is their uncertainty. To fit this, `ClipTester`
segments annotated clips, both as they are and perturbed so that the network fails on some. It also segments rotated and
mirrored clips ("turns"), to find the orientations that are worth trying at test time.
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
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.anatomy import measure_anatomy
from medvid.prediction.adapting.appearance import choose_spread_frames, measure_video
from medvid.prediction.adapting.changes import PERTURBATIONS, perturb_case
from medvid.prediction.adapting.choosing import MIN_DICE_GAIN
from medvid.prediction.adapting.form import compute_span, summarise_appearances
from medvid.prediction.adapting.matching import TURNS, Match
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
from medvid_core.arrays import Floats
from medvid_core.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError, describe_system_error
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import AppearanceStatistics, OodStatistics, QualityFit, TrainingStatistics
from medvid_core.specs import OutputSpec

MAX_VIDEOS = 96
"""The number of training videos whose appearance is measured."""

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


class ClipResult(NamedTuple):
    """The symptoms of the masks of one clip, and their true Dice."""

    symptoms: Floats
    dice: float


def describe_training(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Return the image summary and the statistics of the training videos. Inherited ones stay if nothing was trained.

    Both are published with the model, so no patient may be recognisable in them.
    """
    cases = session.training_cases
    info = get_model_info(session.network)
    if info.pictures:  # inherited from the initial weights
        return {}
    unread_ids = {*session.data.missing_clip_counts, *session.state.damaged}
    used_cases = [cases[index] for index in sorted({item.case for item in session.items})]
    videos = [case for case in used_cases if case.case_id not in unread_ids]
    if info.synthetic:  # rendering is slow, so a short run renders no more videos than its training did
        videos = videos[: max(1, session.state.step * session.batches.batch_size)]
    image_summary = summarise_videos(info, videos)
    if session.config.clip.adapt is False:
        return {"pictures": image_summary}
    with session.stop.waiting():
        scanner = session.accelerator.gather_objects(compute_scanner_statistics(session, videos))[0]
    return {"pictures": image_summary, "form": replace(info.form, scanner=scanner or info.form.scanner)}


def summarise_videos(info: ModelInfo, videos: Sequence[Case]) -> OodStatistics:
    """Summarise the appearance and the length of the videos, and the order of their classes."""
    orders = find_orders(info.outputs, videos)
    return replace(summarise_training_images(info, videos), longest=summarise_length(info, videos), class_orders=orders)


def compute_scanner_statistics(session: Session, videos: Sequence[Case]) -> AppearanceStatistics | None:
    """Return the appearance statistics of the videos. A short run uses few videos, to keep this step short."""
    info = session.info
    scorer = session.scorer
    max_videos = 16 if info.synthetic else MAX_VIDEOS  # rendering phantoms is slow
    sampled_videos = interleave_patients(videos)[:max_videos]
    measured = measure_readable(
        lambda video: measure_video(video, choose_spread_frames(video, 3), info.clip_config()), sampled_videos
    )
    if not measured:
        return None
    form = summarise_appearances(measured, info.outputs)
    # The estimator of quality needs masks that the network predicts without prompts (``pointing``) or tracking.
    if scorer.masks is None or scorer.pointing or session.abilities.is_tracker:
        return form
    training = [video for video, _ in measured if video.mask_count]
    validation = interleave_patients([video for video in session.list_cases_to_score("val") if video.mask_count])
    # Segment at most a twentieth as many clips as training has seen.
    max_clips = max(2, session.state.step * session.batches.batch_size // 20)
    anatomy = measure_anatomy(training[:MAX_UNCHANGED_CLIPS], scorer.masks)
    tester = ClipTester(session.abilities, scorer.masks, scorer.windows, QualityFit(always=anatomy.always))
    form = replace(form, in_one_piece=anatomy.in_one_piece, is_sided=form.is_sided or anatomy.is_sided)
    areas = {
        f"area/{label}": compute_span(fractions) for label, fractions in enumerate(anatomy.areas, 1) if max(fractions)
    }
    form = replace(form, spans=form.spans | areas, quality=tester.default)
    try:
        form = fit_quality_and_orientations(
            form,
            tester,
            training[:max_clips],
            harmonise_all(info, validation[:max_clips]),
            min(max_clips, MAX_PERTURBED_CLIPS),
        )
    except Exception as error:  # a plugin may fail on perturbed videos, which must not cost the run its results
        if describe_system_error(error) or explain_gpu_error(error):
            raise
        session.note(f"the estimate of the masks' quality could not be fitted, and keeps its defaults: {error}")
    return form


@dataclass(frozen=True)
class ClipTester:
    """Runs a network on one annotated clip of a video, and compares its masks with the annotation.

    Attributes:
        abilities: the network, with its capabilities.
        output: its segmentation output.
        windows: how videos are cut into clips and read.
        default: the estimator before fitting, with which the symptoms are measured.
    """

    abilities: Capabilities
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

        def run_changed(video: Case, names: Sequence[str], seed: int) -> list[ClipResult]:
            with suppress(DataError):
                for name in names:
                    video = perturb_case(video, name, seed)
                return list(self._run_one(video, self._turn(video, turn) if turn else Adaptation()))
            return []

        seeded = enumerate(zip(videos, itertools.cycle(changes), strict=False))
        tasks = [partial(run_changed, video, names, seed) for seed, (video, names) in seeded]
        loads = measure_loads(self.abilities, [self.output], videos, replace(self.windows, only=(0,)))
        for get_trials in run_in_groups(tasks, loads):
            yield from get_trials()

    def _turn(self, video: Case, name: str) -> Adaptation:
        """Return an adaptation that only rotates or mirrors a video, since it matches it to empty statistics."""
        info = replace(get_model_info(self.abilities.model), form=TrainingStatistics(scanner=AppearanceStatistics()))
        return Match(info, video, measure_video(video, [0], self.windows.clip), TURNS[name]).adaptation

    def _run_one(self, video: Case, adaptation: Adaptation) -> Iterator[ClipResult]:
        """Yield the result of the window around a video's middle annotated frame; nothing if it cannot be scored."""
        windows = self.windows.with_adaptation(adaptation)
        labelled_frames = video.labelled or range(video.frames)
        middle_frame = labelled_frames[len(labelled_frames) // 2]
        offsets = (windows.clip.stride * windows.weights.nonzero().flatten()).tolist()
        start = next(first for first in windows.starts(video.frames) if middle_frame - first in offsets)
        blocks = list(segment_case(self.abilities, self.output, video, replace(windows, only=(start,))))
        labels = [label for label in range(1, len(self.output.mask_classes)) if label not in video.unknown_classes]
        scores = []
        for frame, predicted in (pair for block in blocks for pair in block.masks()):
            true = read_case_masks(video, [frame], predicted.shape)[0][0]
            is_labelled = true != UNLABELLED
            if not is_labelled.any():
                continue
            for label in labels:
                true_mask = true == label
                predicted_mask = (predicted == label) & is_labelled
                total_area = true_mask.sum() + predicted_mask.sum()
                scores.append(2 * (true_mask & predicted_mask).sum() / total_area if total_area else 1.0)
        if scores:
            yield ClipResult(measure_symptoms(blocks, self.default), float(np.mean(scores)))


def fit_quality_and_orientations(
    form: AppearanceStatistics,
    tester: ClipTester,
    training: Sequence[Case],
    validation: Sequence[Case],
    num_perturbed: int,
) -> AppearanceStatistics:
    """Add the fitted quality estimator to the statistics, and the orientations that are worth trying at test time.

    Args:
        form: the statistics of the training videos.
        tester: runs the network.
        training: annotated training videos. They give the typical symptoms only if there are too few others.
        validation: annotated validation videos.
        num_perturbed: the number of validation clips that are also tested under perturbations.
    """
    num_patients = len({video.group_id for video in validation[:MAX_UNCHANGED_CLIPS]})
    videos = (validation if num_patients >= _MIN_PATIENTS else training)[:MAX_UNCHANGED_CLIPS]
    if not (unchanged_results := list(tester.run(videos))):
        return form
    typical_symptoms = np.median(np.nan_to_num([trial.symptoms for trial in unchanged_results]), axis=0)
    dice = float(np.median([trial.dice for trial in unchanged_results]))
    uncertainty_weight = round(_LOG_DICE_DROP / max(float(typical_symptoms[0]), _MIN_UNCERTAINTY), 3)
    weights = (uncertainty_weight, *tester.default.weights[1:])
    fit = replace(
        tester.default,
        dice=round(dice * _GENERALISATION_FACTOR, 3),
        usual=tuple(typical_symptoms.round(4).tolist()),
        weights=weights,
    )
    if num_patients >= _MIN_PATIENTS:
        # All pairs of perturbations. Flips (a negative zoom) are excluded, since a network can be confident about a
        # mask on the wrong side.
        perturbations = list(
            itertools.combinations([name for name in PERTURBATIONS if min(PERTURBATIONS[name].zoom) > 0], 2)
        )
        perturbed_results = tester.run(list(itertools.islice(itertools.cycle(videos), num_perturbed)), perturbations)
        fit = replace(fit, dice=round(dice, 3), patients=num_patients)
        fit = _fit_weights(fit, [*unchanged_results, *perturbed_results])
    low_estimate = np.quantile([estimate_dice(trial.symptoms, fit) for trial in unchanged_results], 0.05)
    form = replace(form, quality=replace(fit, unsure=round(min(float(low_estimate), fit.dice - MIN_DICE_GAIN), 3)))
    return _find_useful_orientations(
        form, tester, videos[:MAX_REORIENTED_CLIPS], unchanged_results[:MAX_REORIENTED_CLIPS]
    )


def _fit_weights(fit: QualityFit, trials: Sequence[ClipResult]) -> QualityFit:
    """Fit the weights by least squares within `_WEIGHT_BOUNDS`, on the drop in log Dice of each clip.

    Gross failures count less, as any fit detects them. Extra rows pull the weights towards their defaults.
    """
    excess_symptoms = np.nan_to_num([trial.symptoms - fit.usual for trial in trials])
    log_dice_drops = np.log(max(fit.dice, 0.1) / np.maximum([trial.dice for trial in trials], 0.1))
    sample_weights = 1 / np.maximum(1, excess_symptoms @ fit.weights / 0.2)
    inputs = np.vstack([excess_symptoms * sample_weights[:, None], _PRIOR_STRENGTH * np.eye(len(fit.weights))])
    targets = np.concatenate([log_dice_drops * sample_weights, _PRIOR_STRENGTH * np.array(fit.weights)])
    weights = lsq_linear(inputs, targets, np.outer(_WEIGHT_BOUNDS, fit.weights)).x
    return replace(fit, weights=tuple(weights.round(3).tolist()))


def _find_useful_orientations(
    form: AppearanceStatistics, tester: ClipTester, videos: Sequence[Case], upright: Sequence[ClipResult]
) -> AppearanceStatistics:
    """Return the statistics with the orientations that are worth trying at test time, and with ``is_sided``.

    An orientation is worth trying if it lowers both the true and the estimated Dice: the network needs the correction,
    and the estimate can detect that without labels. If mirroring lowers the true Dice but not the estimate, the network
    tells structures apart by their side (``is_sided``).
    """

    def score(trial: ClipResult) -> Floats:
        return np.array([estimate_dice(trial.symptoms, form.quality), trial.dice])

    turns = []
    is_sided = form.is_sided
    for name in TURNS:
        if name != "mirror" and form.sector_deg is not None:  # a sector shows which way is up, so no test is needed
            turns.append(name)
            continue
        pairs = zip(upright, tester.run(videos, turn=name), strict=False)
        drops = [score(original) - score(reoriented) for original, reoriented in pairs]
        estimated_drop, true_drop = np.median(drops or [np.zeros(2)], axis=0)
        if min(estimated_drop, true_drop) > MIN_DICE_GAIN:
            turns.append(name)
        if name == "mirror" and true_drop > 0.3 and estimated_drop < true_drop / 10:
            is_sided = True
    return replace(form, turns=tuple(turns), is_sided=is_sided)
