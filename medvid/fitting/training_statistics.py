"""Record in the model file what the training videos look like.

`describe_training` runs after training, and returns two fields of `ModelInfo`:

- ``pictures`` (`OodStatistics`): a summary of the images and lengths of the videos, for out-of-distribution warnings.
- ``form`` (`TrainingStatistics`): its ``scanner`` holds the `AppearanceStatistics`, to which test-time normalisation
  matches a new video.

For segmentation, the appearance statistics also describe the anatomy in the annotated masks, and hold the estimator of
mask quality that `medvid.fitting.quality_estimator` fits.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from medvid.cohort.omitted import interleave_patients
from medvid.fitting.clip_tester import ClipTester
from medvid.fitting.patients import HeldOutPredictions
from medvid.fitting.quality_estimator import MAX_PERTURBED_CLIPS, MAX_UNCHANGED_CLIPS, fit_quality_and_orientations
from medvid.fitting.session import Session
from medvid.own.probing import quote_error
from medvid.prediction.adapting.anatomy import measure_anatomy
from medvid.prediction.adapting.appearance import choose_spread_frames, measure_video
from medvid.prediction.adapting.form import compute_value_range, summarise_appearances
from medvid.prediction.adapting.reading import harmonise_all
from medvid.prediction.class_order import find_orders
from medvid.prediction.out_of_distribution import summarise_length, summarise_training_images
from medvid.system.gpu_errors import explain_gpu_error
from medvid.system.helper_threads import measure_readable
from medvid_core.cases import Case
from medvid_core.errors import describe_system_error
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import AppearanceStatistics, OodStatistics, QualityFit
from medvid_core.specs import OutputSpec

MAX_VIDEOS = 96
"""The number of training videos whose appearance is measured."""

_MAX_SYNTHETIC_VIDEOS = 16
"""The same limit for synthetic videos, which are slow to render."""

_FRAMES_PER_VIDEO = 3
"""The number of frames in which the appearance of a video is measured."""

_TRAINING_CLIPS_PER_TEST_CLIP = 20
"""A short run tests fewer clips: one for this many clips that its training has seen."""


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
        is_machine_fault = describe_system_error(error) or explain_gpu_error(error)
        if is_machine_fault:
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
