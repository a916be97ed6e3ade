"""Statistics of a data set from which a plan is made, like nnU-Net's data set fingerprint.

`compute_dataset_statistics` reduces the data to one `DatasetStatistics`, from which the planner's rules choose the
settings. Counts, lengths and frame rates come from the index of the data set. Frames and masks are read from only a
sample of the videos, which keeps this quick.

A *case* is a video with its labels, and a *still* is a case with a single frame. Masks are *model-labelled* if a model
has made them, and *manual* if people have. The *draft* is the run's configuration before the plan is applied.

The content of the test split must not influence the plan, so the statistics come from three nested sets of cases:

    labelled cases     all with a target        counts and costs: the numbers of videos and patients, the mean length
    non-test cases     without the test split   what the index says: lengths, frame rates and class counts; frame sizes
    inspected cases    without ``test_ids``     what needs frames or masks to be read: colours, structures and landmarks

The last set is narrowed in this way only if there are masks, or if a candidate network inspects the videos. It then
also lacks the model-labelled masks.
"""

import contextlib
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from medvid.cohort.index import index_data
from medvid.cohort.patient_groups import list_group_ids
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.cohort.targets import classify_anomaly_labels, select_normal_cases
from medvid.media.sizes import frame_size
from medvid.planning.detail import Detail, measure_detail, measure_point_gap, measure_turning
from medvid.planning.label_statistics import (
    count_class_examples,
    count_trained_unlabelled,
    count_videos_without_masks,
    has_bouts,
    measure_rarest_fraction,
    measure_smallest_class,
    summarise_segments,
)
from medvid.prediction.adapting.anatomy import measure_anatomy
from medvid.prediction.adapting.appearance import Appearance, measure_video
from medvid.prediction.adapting.form import find_sector_direction
from medvid.prediction.class_order import has_segments
from medvid.prediction.lesions.classes import find_lesion_classes
from medvid.settings.resolved import ResolvedConfig
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target, task_of

NUM_SAMPLED_VIDEOS = 32
"""The number of videos, evenly spread over the data, whose frame size is read and whose lengths represent all."""

MAX_PREPARED_FRAMES = 150
"""A benchmark preprocesses at most this many frames of a video with one label."""

_NUM_IMAGE_SAMPLES = 16
"""The most cases from which the statistics of the images are measured, since these are slow to read."""

_NUM_BENCHMARK_CASES = 4


@dataclass(frozen=True, kw_only=True)
class DatasetStatistics:
    """Statistics of a data set. Lengths are in frames; lengths, rates and sizes are medians unless stated otherwise."""

    # The task and the splits.
    outputs: tuple[OutputSpec, ...]
    """What the model is to predict."""
    level: str
    """The finest level of the labels: ``pixel``, ``frame`` or ``clip``."""
    videos: int
    """The number of annotated videos, in all splits."""
    patients: int
    """The number of their patients, without those who have only model-labelled masks."""
    test_fraction: float
    """The fraction of the videos in the test split."""
    val_fraction: float
    """The fraction in the validation split, unless the plan changes it."""
    is_val_predefined: bool
    """Whether the data set or a file of folds predefines the validation cases."""
    is_cross_validated: bool = False

    # The lengths of the videos.
    length: int
    """The median length. Stills with masks do not count if the videos contain most of the frames."""
    mean_length: float
    """The mean length, which determines costs."""
    video_length: int = 0
    """The median length of the videos that are not stills; 0 if there are none."""
    length_p90: int = 0
    """The 90th percentile of the lengths; 0 if unknown."""
    longest: int = 0
    """The length of the longest video; 0 if unknown."""
    lengths: tuple[int, ...] = ()
    """Evenly spaced quantiles of the lengths; empty if all videos have the mean length."""
    still_fraction: float = 0.0
    """The fraction of stills, if there are masks and both stills and videos; otherwise 0."""
    visit_length: int = 0
    """For forecasts, the number of frames of one visit; otherwise 0."""

    # The frame rate.
    fps: float | None
    """Frames per second; None if unknown."""
    is_evenly_spaced: bool
    """Whether frames are evenly spaced in time, unlike a patient's visits, so that some can be skipped."""
    rate: float = 0.0
    """The analysis frame rate, to which lengths and ``fps`` then refer; 0 if they refer to the recordings."""
    interval: float = 1.0
    """The recorded frames per analysed frame: 2 if a video of 60 fps is analysed at a `rate` of 30."""

    # The images.
    size: tuple[int, int]
    """Height and width in pixels."""
    aspect: float
    """Width over height, in millimetres where the pixel spacing is known."""
    is_preprocessed: bool = False
    """Whether a preprocessor transforms the videos first. Lengths and rates then refer to its output."""
    is_compressed: bool = False
    """Whether they are video files, which must be decoded from a key frame on."""
    shows_sectors: bool = False
    """Whether the videos are ultrasound sectors."""
    has_colour: bool = False
    """Whether most videos are in colour."""
    has_other_streams: bool = False
    """Whether flow, points or other streams must be augmented together with the video."""

    # How much is labelled.
    labelled_frames: float
    """The mean number of labelled frames of a video; its length for video-level labels."""
    model_labelled_frames: float = 0.0
    """How many of these frames are model-labelled; 0 if nothing else is labelled."""
    num_unlabelled_for_loss: int = 0
    """The number of videos without annotation that are trained on, because the loss uses them."""
    num_unlabelled_videos: int = 0
    """The number of videos without masks, which ``train.unlabelled`` could use."""
    num_unlabelled_patients: int = 0
    """The number of their patients who have no labelled video."""

    # Masks and landmarks.
    detail: Detail | None = None
    """Statistics of the masks; None without masks."""
    smallest_class_area: float | None = None
    """The fraction of the frame that the smallest class covers where it is present; None without masks."""
    has_sided_masks: bool = False
    """Whether the masks look like those of paired organs, or of one such organ."""
    has_lesions: bool = False
    point_gap: float = math.inf
    """The distance between the two closest landmarks, in pixels of the recording."""
    turning_deg: float = 0.0
    """The range of orientations of the landmarks that covers 90 % of the frames."""

    # Classes and anomalies.
    class_counts: tuple[int, ...] = ()
    """The number of examples of each class, if there is one output with exclusive classes; else empty."""
    rarest_class_fraction: float = 1.0
    """For per-frame classes, the fraction of the labelled frames in the rarest class."""
    segments_s: tuple[float, ...] = ()
    """For per-frame classes, the seconds of a brief segment (the first decile), and of a median one."""
    has_bouts: bool = False
    """Whether videos are labelled throughout, with a background class between the actions."""
    anomaly_labels: str = ""
    """What has anomaly labels: ``frames``, ``videos`` or ``none``. Empty unless an anomaly score is the only output."""
    lacks_normal_videos: bool = False
    """Whether fewer than two training videos are normal, which is too few for a memory bank."""

    # Cases that later steps of the planner read.
    training_cases: Sequence[Case] = field(default=(), repr=False, compare=False)
    """The cases that the planner may inspect; empty if it has no need to."""
    benchmark_cases: Sequence[Case] = field(default=(), repr=False, compare=False)
    """A few cases of about the median length, on which the machine is benchmarked."""

    @property
    def manually_labelled_frames(self) -> float:
        """The mean number of manually labelled frames of a video."""
        return self.labelled_frames - self.model_labelled_frames


class _SplitFractions(NamedTuple):
    """The fractions of test and validation cases, and whether the data or a file predefine the latter."""

    test: float
    val: float
    is_val_predefined: bool


def compute_dataset_statistics(
    draft: ResolvedConfig, test_ids: frozenset[str] = frozenset(), num_folds: int = 0
) -> DatasetStatistics:
    """Index the data and compute their statistics.

    Args:
        draft: the configuration that names the data, the model and the split.
        test_ids: the ids of the cases whose images and masks must not be inspected.
        num_folds: the number of folds of a cross-validation; 0 for a single run.

    Raises:
        MedvidError: the data cannot be read, or hold nothing that the model predicts.
    """
    index = index_data(draft)
    outputs = draft.outputs(index.outputs)
    labelled_cases = [case for case in index.cases if has_target(case, *outputs)] or list(index.cases)
    labelled_cases.sort(key=lambda case: case.case_id)
    non_test_cases = [case for case in labelled_cases if case.split != "test"] or labelled_cases
    data = _compute_basic_statistics(draft, outputs, labelled_cases, non_test_cases, num_folds)

    training_cases = _select_inspectable(non_test_cases, draft, outputs, test_ids)
    inspected_cases = training_cases or non_test_cases
    # Each step returns a copy with one further group of fields.
    data = replace(data, training_cases=training_cases)
    data = _add_length_statistics(data, non_test_cases, _get_frame_step(draft))
    data = _add_image_statistics(data, inspected_cases, draft)
    data = _add_unlabelled_counts(data, labelled_cases, draft, index)
    data = _add_class_statistics(data, inspected_cases)
    data = _add_mask_statistics(data, inspected_cases, draft, index)
    return _add_benchmark_cases(data, inspected_cases, draft)


def _compute_basic_statistics(
    draft: ResolvedConfig,
    outputs: tuple[OutputSpec, ...],
    labelled_cases: Sequence[Case],
    non_test_cases: Sequence[Case],
    num_folds: int,
) -> DatasetStatistics:
    """Return the statistics of the splits, the typical video and the amount of labels. Other fields keep defaults."""
    config = draft.config
    level = _find_label_level(labelled_cases, outputs)
    splits = _compute_split_fractions(labelled_cases, draft, num_folds)
    size, aspect = _measure_frame_shape(non_test_cases) or (config.clip.size, 1.0)
    frame_step = _get_frame_step(draft)
    rates = [case.fps for case in non_test_cases if case.fps]
    lengths = _list_lengths(non_test_cases, frame_step)
    labelled_frames = _count_labelled_frames(non_test_cases, level, frame_step)
    manual_frames = _count_labelled_frames(_select_manual(non_test_cases), level, frame_step)
    return DatasetStatistics(
        # The task and the splits.
        outputs=outputs,
        level=level,
        videos=len(labelled_cases),
        patients=len(set(list_group_ids(_select_manual(labelled_cases), config.split))),
        test_fraction=splits.test,
        val_fraction=splits.val,
        is_val_predefined=splits.is_val_predefined,
        is_cross_validated=num_folds > 1,
        # Lengths and the frame rate.
        length=_compute_median_length(lengths, has_masks=find_mask_output(outputs) is not None),
        mean_length=statistics.fmean(case.frames for case in labelled_cases) / frame_step,
        fps=statistics.median(rates) / frame_step if rates else None,
        is_evenly_spaced=not any(case.history for case in non_test_cases),  # a history means a series of visits
        # The images.
        size=size,
        aspect=aspect,
        is_preprocessed=config.prepares_videos,
        is_compressed=non_test_cases[0].streams["video"].reader == "video",
        has_other_streams=config.prepares_videos or any(map(_has_other_streams, non_test_cases)),
        # The labels.
        labelled_frames=labelled_frames,
        model_labelled_frames=labelled_frames - manual_frames,
        class_counts=count_class_examples(non_test_cases, outputs),
    )


def _add_length_statistics(data: DatasetStatistics, cases: Sequence[Case], frame_step: int) -> DatasetStatistics:
    """Add the distribution of the lengths, the fraction of stills and the length of a visit."""
    lengths = _list_lengths(cases, frame_step)
    video_lengths = [length for length in lengths if length > 1]
    has_videos_with_masks = find_mask_output(data.outputs) is not None and bool(video_lengths)
    # For a forecast, a case joins a patient's visits into one video, and its history has one value for each visit.
    visit_lengths = [case.frames / frame_step / len(past) for case in cases for past in case.history.values() if past]
    # The middle of each of `NUM_SAMPLED_VIDEOS` equal parts of the sorted lengths.
    quantile_indices = [len(lengths) * (2 * part + 1) // (2 * NUM_SAMPLED_VIDEOS) for part in range(NUM_SAMPLED_VIDEOS)]
    return replace(
        data,
        video_length=statistics.median_low(video_lengths or [0]),
        length_p90=lengths[math.ceil(0.9 * len(lengths)) - 1],
        longest=lengths[-1],
        lengths=tuple(lengths[index] for index in quantile_indices),
        still_fraction=1 - len(video_lengths) / len(lengths) if has_videos_with_masks else 0.0,
        visit_length=math.ceil(statistics.median(visit_lengths or [0])),
    )


def _add_image_statistics(data: DatasetStatistics, cases: Sequence[Case], draft: ResolvedConfig) -> DatasetStatistics:
    """Add whether the videos are ultrasound sectors, and whether they are in colour."""
    appearances = [] if data.is_preprocessed else _measure_appearances(_sample_evenly(cases), draft.config.clip)
    num_in_colour = sum(not appearance.is_grey for appearance in appearances)
    return replace(
        data,
        shows_sectors=find_sector_direction(appearances) is not None,
        has_colour=num_in_colour > len(appearances) / 2,
    )


def _add_unlabelled_counts(
    data: DatasetStatistics, labelled_cases: Sequence[Case], draft: ResolvedConfig, index: Index
) -> DatasetStatistics:
    """Add the number of unlabelled videos: those that the loss uses, or else those that self-training could use."""
    if draft.loss.unlabelled:
        training_fraction = 1 - data.test_fraction - data.val_fraction
        return replace(data, num_unlabelled_for_loss=count_trained_unlabelled(index, labelled_cases, training_fraction))
    if find_mask_output(data.outputs) is None or draft.config.train.unlabelled is False:
        return data
    num_videos, num_patients = count_videos_without_masks(draft, index)
    return replace(data, num_unlabelled_videos=num_videos, num_unlabelled_patients=num_patients)


def _add_class_statistics(data: DatasetStatistics, cases: Sequence[Case]) -> DatasetStatistics:
    """Add the statistics of per-frame classes and of anomaly labels."""
    outputs = data.outputs
    segment_outputs = [output for output in outputs if has_segments(output)]
    # In a cross-validation, the predefined validation cases are trained on too.
    fitted_cases = [case for case in cases if data.is_cross_validated or case.split != "val"]
    anomaly_labels = classify_anomaly_labels(fitted_cases, outputs)
    return replace(
        data,
        segments_s=summarise_segments(cases, outputs) if data.level == "frame" else (),
        rarest_class_fraction=min((measure_rarest_fraction(cases, output) for output in segment_outputs), default=1.0),
        has_bouts=any(has_bouts(case, output) for output in segment_outputs for case in _sample_evenly(cases)),
        anomaly_labels=anomaly_labels,
        lacks_normal_videos=bool(anomaly_labels) and len(select_normal_cases(fitted_cases, outputs[0])) < 2,
    )


def _add_mask_statistics(
    data: DatasetStatistics, cases: Sequence[Case], draft: ResolvedConfig, index: Index
) -> DatasetStatistics:
    """Add the statistics of the masks and the landmarks."""
    mask_output = find_mask_output(data.outputs)
    sample = _sample_evenly(cases)
    lesions = draft.config.train.lesions
    if mask_output and lesions is None:  # the user has not said which classes are lesions
        lesions = find_lesion_classes(mask_output, index.cases)
    return replace(
        data,
        smallest_class_area=measure_smallest_class(cases, data.outputs),
        detail=measure_detail(data.training_cases, data.size) if mask_output else None,
        has_sided_masks=mask_output is not None and measure_anatomy(sample, mask_output).is_sided,
        has_lesions=bool(lesions),
        turning_deg=max(measure_turning(sample, output) for output in data.outputs),
        point_gap=min(measure_point_gap(sample, output) for output in data.outputs),
    )


def _add_benchmark_cases(data: DatasetStatistics, cases: Sequence[Case], draft: ResolvedConfig) -> DatasetStatistics:
    """Add the cases for the benchmark. If each video has one label, only its beginning is preprocessed."""
    benchmark_cases = _select_benchmark_cases(cases, draft)
    if data.is_preprocessed and data.level == "clip":
        max_frames = _get_frame_step(draft) * MAX_PREPARED_FRAMES
        benchmark_cases = [_truncate(case, max_frames) for case in benchmark_cases]
    return replace(data, benchmark_cases=benchmark_cases)


def _find_label_level(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> str:
    """Return the finest level of the labels. Landmarks count as labels of pixels."""
    if any(output.name in case.points for case in cases for output in outputs):
        return "pixel"
    output_levels = {task_of(output).belongs_to for output in outputs}
    return next(level for level in ("pixel", "frame", "clip") if level in output_levels)


def _get_frame_step(draft: ResolvedConfig) -> int:
    """Return n if a preprocessor keeps only every n-th frame; otherwise 1."""
    return getattr(draft.config.preprocess.config, "stride", 1)


def _list_lengths(cases: Sequence[Case], frame_step: int) -> list[int]:
    """Return the numbers of frames that the network will get of each case, in rising order."""
    return sorted(math.ceil(case.frames / frame_step) for case in cases)


def _compute_median_length(lengths: Sequence[int], has_masks: bool) -> int:
    """Return the median length. With masks, stills are ignored if the videos contain most of the frames."""
    video_lengths = [length for length in lengths if length > 1]
    ignores_stills = has_masks and 2 * sum(video_lengths) > sum(lengths)
    return max(1, statistics.median_low(video_lengths if ignores_stills else lengths))


def _count_labelled_frames(cases: Sequence[Case], level: str, frame_step: int) -> float:
    """Return the mean number of labelled frames of a case."""
    return statistics.fmean(
        len(case.annotated) if level == "pixel" and case.annotated else case.frames / frame_step for case in cases
    )


def _has_other_streams(case: Case) -> bool:
    return bool(case.points or case.streams.keys() - {"video", "mask", "fan"})


def _select_inspectable(
    cases: Sequence[Case], draft: ResolvedConfig, outputs: Sequence[OutputSpec], test_ids: frozenset[str]
) -> Sequence[Case]:
    """Return the cases whose images and masks the planner may read; none if it has no need to."""
    has_masks = find_mask_output(outputs) is not None
    if has_masks or any(candidate.inspect for candidate in draft.model.candidates):
        return _select_manual([case for case in cases if case.case_id not in test_ids])
    return ()


def _sample_evenly(cases: Sequence[Case]) -> Sequence[Case]:
    return cases[:: math.ceil(len(cases) / _NUM_IMAGE_SAMPLES)]


def _select_manual(cases: Sequence[Case]) -> Sequence[Case]:
    """Return the cases without their model-labelled masks, unless nothing else is labelled."""
    return [case.drop_model_labels() for case in cases if not case.only_model_labelled] or cases


def _select_benchmark_cases(cases: Sequence[Case], draft: ResolvedConfig) -> list[Case]:
    """Return a few cases of about the median length, for the benchmark."""
    cases = [case for case in cases if draft.config.study.includes_view(case.view)] or cases
    median_length = statistics.median_low(case.frames for case in cases)
    by_distance_to_median = sorted(_sample_evenly(cases), key=lambda case: abs(case.frames - median_length))
    return by_distance_to_median[:_NUM_BENCHMARK_CASES]


def _truncate(case: Case, max_frames: int) -> Case:
    if 0 < max_frames < case.frames:
        return replace(case, frames=max_frames, times_s=case.times_s[:max_frames])
    return case


def _measure_appearances(cases: Sequence[Case], clip: ClipConfig) -> list[Appearance]:
    appearances = []
    for case in cases:
        with contextlib.suppress(DataError):  # damaged files are reported during training
            frames = range(0, min(4, case.frames), 3)  # the first and the fourth
            appearances.append(measure_video(case, frames, clip))
    return appearances


def _compute_split_fractions(cases: Sequence[Case], draft: ResolvedConfig, num_folds: int) -> _SplitFractions:
    """Return the sizes of the splits: from the data if these predefine them, or else from the settings."""
    split = draft.config.split
    has_split_file = bool(split.file)
    is_cross_validated = num_folds > 1
    if not has_predefined_splits(cases):
        test = 1 / num_folds if is_cross_validated else split.test
        return _SplitFractions(test, split.val, is_val_predefined=has_split_file)

    predefined_test = sum(case.split == "test" for case in cases) / len(cases)
    predefined_val = sum(case.split == "val" for case in cases) / len(cases)
    non_test = 1 - predefined_test
    drawn_val = split.val * non_test  # if the validation cases are drawn from the non-test cases
    if is_cross_validated:  # one fold of the non-test cases is held out too
        return _SplitFractions(predefined_test + non_test / num_folds, drawn_val, is_val_predefined=has_split_file)
    if predefined_val:
        return _SplitFractions(predefined_test, predefined_val, is_val_predefined=True)
    return _SplitFractions(predefined_test, drawn_val, is_val_predefined=has_split_file)


def _measure_frame_shape(cases: Sequence[Case]) -> tuple[tuple[int, int], float] | None:
    """Return the median size and aspect ratio of the frames; None if no video can be read."""
    sizes = []
    aspects = []
    for case in cases[:: math.ceil(len(cases) / NUM_SAMPLED_VIDEOS)]:
        with contextlib.suppress(DataError):  # damaged files are reported during training
            height, width = frame_size(case)
            row_spacing, column_spacing = case.spacing or (1.0, 1.0)
            sizes.append((height, width))
            aspects.append(width * column_spacing / (height * row_spacing))
    if not sizes:
        return None
    height, width = map(statistics.median_low, zip(*sizes, strict=True))
    return (height, width), statistics.median(aspects)
