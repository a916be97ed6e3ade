"""Statistics of a data set from which a plan is made, like nnU-Net's data set fingerprint.

`compute_dataset_statistics` reduces the data to one `DatasetStatistics`, from which the planner's rules choose the
settings. Counts, lengths and frame rates come from the index of the data set. Frames and masks are read from only a
sample of the videos, which keeps this quick.

A *case* is a video with its labels, and a *still* is a case with a single frame. Masks are *model-labelled* if a model
has made them, and *manual* if people have.
"""

import contextlib
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from medvid.cohort.index import index_data, scan_contents
from medvid.cohort.splits import has_predefined_splits
from medvid.cohort.strata import list_group_ids
from medvid.cohort.targets import classify_anomaly_labels, select_normal_cases
from medvid.cohort.unlabelled import index_unlabelled
from medvid.measuring.vocabulary import find_background
from medvid.media.sizes import frame_size
from medvid.planning.detail import Detail, measure_detail, measure_point_gap, measure_turning
from medvid.prediction.adapting.anatomy import measure_anatomy
from medvid.prediction.adapting.appearance import Appearance, measure_video
from medvid.prediction.adapting.form import find_sector_direction
from medvid.prediction.class_order import has_segments
from medvid.prediction.lesions.classes import find_lesion_classes
from medvid.settings.resolved import ResolvedConfig
from medvid.statistics.segments import measure_segments
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target, task_of

NUM_SAMPLED_VIDEOS = 32
"""The number of videos, evenly spread over the data, whose frame size is read and whose lengths represent all."""

MAX_PREPARED_FRAMES = 150
"""A benchmark preprocesses at most this many frames of a video with one label."""


@dataclass(frozen=True, kw_only=True)
class DatasetStatistics:
    """Statistics of a data set. Lengths are in frames; lengths, rates and sizes are medians unless stated otherwise.

    Attributes:
        outputs: what the model is to predict.
        level: the finest level of the labels: ``pixel``, ``frame`` or ``clip``.
        videos: the number of annotated videos, in all splits.
        patients: the number of their patients, without those who have only model-labelled masks.
        test: the fraction of them in the test split.
        val: the fraction in the validation split, unless the plan changes it.
        val_fixed: whether the data set or a file of folds predefines the validation cases.
        length: the length of a video. Stills with masks do not count if the videos contain most of the frames.
        video_length: the length of the videos that are not stills; 0 if there are none.
        still_share: the fraction of stills, if there are masks and both stills and videos; otherwise 0.
        mean_length: the mean length, which determines costs.
        labelled: the mean number of labelled frames of a video; its length for video-level labels.
        fps: frames per second; None if unknown.
        even: whether frames are evenly spaced in time, unlike visits, so that some can be skipped.
        size: height and width in pixels.
        aspect: width over height, in millimetres where the spacing is known.
        prepared: whether a preprocessor transforms the videos first. Lengths and rates then refer to its output.
        compressed: whether they are video files, which must be decoded from a key frame on.
        smallest: the fraction of the frame that the smallest mask class covers where it is present; None: no masks.
        counts: the number of examples of each class, if there is one output with exclusive classes; else empty.
        detail: statistics of the masks; None without masks.
        longest: the length of the longest video; 0 if unknown.
        long_length: the 90th percentile of the lengths; 0 if unknown.
        lengths: evenly spaced quantiles of the lengths; empty if all videos have the mean length.
        training: the cases that the planner may inspect; empty if it has no need to.
        shows_sectors: whether the videos are ultrasound sectors.
        has_colour: whether most videos are in colour.
        has_sided_masks: whether the masks look like those of paired organs, or of one such organ.
        has_other_streams: whether flow, points or other streams must be augmented together with the video.
        typical: a few cases of about the median length, on which the machine is benchmarked.
        unlabelled: the number of videos without annotation that are trained on, because the loss uses them.
        unlabelled_videos: the number of videos without masks, which ``train.unlabelled`` could use.
        unlabelled_patients: the number of their patients who have no labelled video.
        model_labelled: how many of the ``labelled`` frames are model-labelled; 0 if nothing else is labelled.
        segments_s: for per-frame classes, the seconds of a brief segment (the first decile), and of a median one.
        rate: the analysis frame rate, to which lengths and ``fps`` then refer; 0 if they refer to the recordings.
        interval: n if every n-th recorded frame is analysed.
        rarest: for per-frame classes, the fraction of the labelled frames in the rarest class.
        has_bouts: whether videos are labelled throughout, with a background class between the actions.
        has_lesions: whether some class of the masks is a lesion.
        anomaly_labels: the level at which anomalies are labelled in training: ``frames``, ``videos`` or ``none``. It is
            empty unless an anomaly score is the only output.
        lacks_normal_videos: whether fewer than two training videos are normal, which is too few for a memory bank.
        visit_length: for forecasts, the number of frames of one visit; otherwise 0.
        turning_deg: the range of orientations of the landmarks that covers 90 % of the frames.
        is_cross_validated: whether each video is trained on in some runs, and tested in another.
        point_gap: the distance between the two closest landmarks, in pixels of the recording.
    """

    outputs: tuple[OutputSpec, ...]
    level: str
    videos: int
    patients: int
    test: float
    val: float
    val_fixed: bool
    length: int
    mean_length: float
    labelled: float
    fps: float | None
    even: bool
    size: tuple[int, int]
    aspect: float
    prepared: bool = False
    compressed: bool = False
    smallest: float | None = None
    counts: tuple[int, ...] = ()
    detail: Detail | None = None
    video_length: int = 0
    still_share: float = 0.0
    longest: int = 0
    long_length: int = 0
    lengths: tuple[int, ...] = ()
    training: Sequence[Case] = field(default=(), repr=False, compare=False)
    shows_sectors: bool = False
    has_colour: bool = False
    has_sided_masks: bool = False
    has_other_streams: bool = False
    typical: Sequence[Case] = field(default=(), repr=False, compare=False)
    unlabelled: int = 0
    unlabelled_videos: int = 0
    unlabelled_patients: int = 0
    model_labelled: float = 0.0
    segments_s: tuple[float, ...] = ()
    rate: float = 0.0
    interval: float = 1.0
    rarest: float = 1.0
    has_bouts: bool = False
    visit_length: int = 0
    point_gap: float = math.inf
    turning_deg: float = 0.0
    anomaly_labels: str = ""
    has_lesions: bool = False
    lacks_normal_videos: bool = False
    is_cross_validated: bool = False

    @property
    def drawn(self) -> float:
        """How many of the ``labelled`` frames are labelled manually."""
        return self.labelled - self.model_labelled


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
    config = draft.config
    index = index_data(draft)
    outputs = draft.outputs(index.outputs)
    cases = [case for case in index.cases if has_target(case, *outputs)] or list(index.cases)
    cases.sort(key=lambda case: case.case_id)
    output_levels = {task_of(output).belongs_to for output in outputs}
    level = next(name for name in ("pixel", "frame", "clip") if name in output_levels)
    if any(output.name in case.points for case in cases for output in outputs):
        level = "pixel"
    test, val, val_fixed = _compute_split_fractions(cases, draft, num_folds)
    non_test_cases = [case for case in cases if case.split != "test"] or cases
    rates = [case.fps for case in non_test_cases if case.fps]
    size, aspect = _measure_frame_shape(non_test_cases) or (config.clip.size, 1.0)
    inspects_videos = find_mask_output(outputs) is not None or any(
        candidate.inspect for candidate in draft.model.candidates
    )
    training = (
        _select_manual([case for case in non_test_cases if case.case_id not in test_ids]) if inspects_videos else ()
    )
    frame_step = getattr(config.preprocess.config, "stride", 1)  # a preprocessor may keep only every n-th frame
    # Lengths count the frames that the network will get.
    lengths = sorted(math.ceil(case.frames / frame_step) for case in non_test_cases)
    video_lengths = [length for length in lengths if length > 1]
    ignores_stills = find_mask_output(outputs) is not None and 2 * sum(video_lengths) > sum(lengths)
    visit_lengths = [
        case.frames / frame_step / len(past) for case in non_test_cases for past in case.history.values() if past
    ]
    # The statistics of the images, which are slow to read, come from an evenly spread sample of at most 16 cases.
    mask_output = find_mask_output(outputs)
    inspected = training or non_test_cases
    sample = inspected[:: math.ceil(2 * len(inspected) / NUM_SAMPLED_VIDEOS)]
    appearances = [] if config.prepares_videos else _measure_appearances(sample, config.clip)

    def count_labels(cases: Sequence[Case]) -> float:
        """Return the mean number of labelled frames of a case."""
        return statistics.fmean(
            len(case.annotated) if level == "pixel" and case.annotated else case.frames / frame_step for case in cases
        )

    may_use_unlabelled = mask_output is not None and config.train.unlabelled is not False and not draft.loss.unlabelled
    unlabelled_videos, unlabelled_patients = _count_videos_without_masks(draft, index) if may_use_unlabelled else (0, 0)
    fitted_cases = [case for case in inspected if num_folds > 1 or case.split != "val"]
    anomaly_labels = classify_anomaly_labels(fitted_cases, outputs)
    lesions = config.train.lesions
    if mask_output and lesions is None:
        lesions = find_lesion_classes(mask_output, index.cases)
    return DatasetStatistics(
        outputs=outputs,
        level=level,
        videos=len(cases),
        patients=len(set(list_group_ids(_select_manual(cases), config.split))),
        test=test,
        val=val,
        val_fixed=val_fixed,
        length=max(1, statistics.median_low(video_lengths if ignores_stills else lengths)),
        video_length=statistics.median_low(video_lengths or [0]),
        still_share=1 - len(video_lengths) / len(lengths) if mask_output and video_lengths else 0.0,
        mean_length=statistics.fmean(case.frames for case in cases) / frame_step,
        labelled=count_labels(non_test_cases),
        fps=statistics.median(rates) / frame_step if rates else None,
        even=not any(case.history for case in non_test_cases),
        visit_length=math.ceil(statistics.median(visit_lengths or [0])),
        size=size,
        aspect=aspect,
        prepared=config.prepares_videos,
        compressed=non_test_cases[0].streams["video"].reader == "video",
        smallest=_measure_smallest_class(inspected, outputs),
        counts=_count_class_examples(non_test_cases, outputs),
        detail=measure_detail(training, size) if find_mask_output(outputs) else None,
        longest=lengths[-1],
        long_length=lengths[math.ceil(0.9 * len(lengths)) - 1],
        lengths=tuple(
            lengths[len(lengths) * (2 * position + 1) // (2 * NUM_SAMPLED_VIDEOS)]
            for position in range(NUM_SAMPLED_VIDEOS)
        ),
        training=training,
        shows_sectors=find_sector_direction(appearances) is not None,
        has_colour=sum(not appearance.is_grey for appearance in appearances) > len(appearances) / 2,
        has_sided_masks=mask_output is not None and measure_anatomy(sample, mask_output).is_sided,
        has_other_streams=config.prepares_videos
        or any(case.points or case.streams.keys() - {"video", "mask", "fan"} for case in non_test_cases),
        typical=_select_typical(inspected, draft, frame_step if config.prepares_videos and level == "clip" else 0),
        unlabelled=_count_unlabelled(index, cases, 1 - test - val) if draft.loss.unlabelled else 0,
        unlabelled_videos=unlabelled_videos,
        unlabelled_patients=unlabelled_patients,
        model_labelled=count_labels(non_test_cases) - count_labels(_select_manual(non_test_cases)),
        segments_s=_summarise_segments(inspected, outputs) if level == "frame" else (),
        rarest=min((_measure_rarest(inspected, output) for output in outputs if has_segments(output)), default=1.0),
        anomaly_labels=anomaly_labels,
        has_lesions=bool(lesions),
        lacks_normal_videos=bool(anomaly_labels) and len(select_normal_cases(fitted_cases, outputs[0])) < 2,
        is_cross_validated=num_folds > 1,
        turning_deg=max(measure_turning(sample, output) for output in outputs),
        point_gap=min(measure_point_gap(sample, output) for output in outputs),
        has_bouts=any(_has_bouts(case, output) for output in filter(has_segments, outputs) for case in sample),
    )


def _summarise_segments(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> tuple[float, ...]:
    """Return the seconds of a brief segment and of a median one; empty unless some video changes its class.

    A segment is a run of frames of one class. "Brief" is the first decile of all durations, or the median duration of
    one class if that is shorter, so that a rare class with brief segments is not overlooked.
    """
    if not all(task_of(output).exclusive for output in outputs if task_of(output).belongs_to == "frame"):
        return ()  # the next anomaly may be briefer than any that was labelled
    durations_s = defaultdict(list)
    has_changes = False
    for case, output in itertools.product(cases, outputs):
        labels = np.array(case.frame_targets.get(output.name, ()), float)
        classes, lengths = measure_segments(np.nan_to_num(labels, nan=-1).astype(int))
        has_changes |= len(classes) > 1
        for class_index, frames in zip(classes, lengths, strict=True):
            durations_s[output.name, class_index].append(frames / (case.fps or DEFAULT_FPS))
    if not has_changes:
        return ()
    brief_s, usual_s = np.quantile(np.concatenate(list(durations_s.values())), (0.1, 0.5))
    return float(min(brief_s, *map(statistics.median, durations_s.values()))), float(usual_s)


def _measure_rarest(cases: Sequence[Case], output: OutputSpec) -> float:
    """Return the fraction of the labelled frames that belong to the rarest class."""
    counts = np.unique(task_of(output).known_values(cases, output), return_counts=True)[1]
    return float(counts.min() / counts.sum()) if len(counts) else 1.0


def _has_bouts(case: Case, output: OutputSpec) -> bool:
    """Whether the output has a background class, and every frame of the case is labelled."""
    return find_background(output.classes) >= 0 and not np.isnan(case.frame_targets.get(output.name, math.nan)).any()


def _select_manual(cases: Sequence[Case]) -> Sequence[Case]:
    """Return the cases without their model-labelled masks, unless nothing else is labelled."""
    return [case.drop_model_labels() for case in cases if not case.only_model_labelled] or cases


def _count_videos_without_masks(draft: ResolvedConfig, index: Index) -> tuple[int, int]:
    """Return how many videos without masks the data set does not hold out, and how many further patients they show."""
    all_videos = index_unlabelled(draft, index)
    outputs = draft.outputs(index.outputs)
    videos = [case for case in all_videos.cases if not has_target(case, *outputs)]
    videos = [case for case in (*videos, *all_videos.unlabelled) if case.split in (None, "train")]
    labelled = {case.group_id for case in all_videos.cases if case.mask_count}
    return len(videos), len({case.group_id for case in videos} - labelled)


def _count_unlabelled(index: Index, labelled: Sequence[Case], training_fraction: float) -> int:
    """Return about how many videos without annotation are trained on: those of held-out patients are not."""
    patients = {case.group_id for case in labelled}
    of_other_patients = sum(case.group_id not in patients for case in index.unlabelled)
    num_to_split = len(index.cases) - len(labelled) + len(index.unlabelled) - of_other_patients
    return of_other_patients + round(training_fraction * num_to_split)


def _select_typical(cases: Sequence[Case], draft: ResolvedConfig, step: int) -> list[Case]:
    """Return up to four cases of about the median length, for the benchmark.

    If ``step`` is not 0, a preprocessor keeps every ``step``-th frame, and the cases are cut short so that it makes at
    most `MAX_PREPARED_FRAMES`.
    """
    cases = [case for case in cases if draft.config.study.includes_view(case.view)] or cases
    median_length = statistics.median_low(case.frames for case in cases)
    sample = cases[:: math.ceil(2 * len(cases) / NUM_SAMPLED_VIDEOS)]
    typical = sorted(sample, key=lambda case: abs(case.frames - median_length))[:4]
    max_frames = step * MAX_PREPARED_FRAMES
    return [
        replace(case, frames=max_frames, times_s=case.times_s[:max_frames]) if 0 < max_frames < case.frames else case
        for case in typical
    ]


def _measure_appearances(cases: Sequence[Case], clip: ClipConfig) -> list[Appearance]:
    appearances = []
    for case in cases:
        with contextlib.suppress(DataError):  # damaged files are reported during training
            appearances.append(measure_video(case, range(0, min(4, case.frames), 3), clip))
    return appearances


def _compute_split_fractions(cases: Sequence[Case], draft: ResolvedConfig, num_folds: int) -> tuple[float, float, bool]:
    """Return the fractions of test and validation cases, and whether the validation cases are predefined."""
    split = draft.config.split
    if not has_predefined_splits(cases):
        return 1 / num_folds if num_folds > 1 else split.test, split.val, bool(split.file)
    test = sum(case.split == "test" for case in cases) / len(cases)
    val = sum(case.split == "val" for case in cases) / len(cases)
    if num_folds > 1:
        return test + (1 - test) / num_folds, split.val * (1 - test), bool(split.file)
    return test, val or split.val * (1 - test), bool(val or split.file)


def _measure_frame_shape(cases: Sequence[Case]) -> tuple[tuple[int, int], float] | None:
    """Return the median size and aspect ratio of the frames; None if no video can be read."""
    sizes = []
    aspects = []
    for case in cases[:: math.ceil(len(cases) / NUM_SAMPLED_VIDEOS)]:
        with contextlib.suppress(DataError):  # damaged files are reported during training
            height, width = frame_size(case)
            rows, columns = case.spacing or (1.0, 1.0)
            sizes.append((height, width))
            aspects.append(width * columns / (height * rows))
    if not sizes:
        return None
    height, width = map(statistics.median_low, zip(*sizes, strict=True))
    return (height, width), statistics.median(aspects)


def _measure_smallest_class(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> float | None:
    """Return the median fraction of a frame that the smallest class covers, in the frames where it is present."""
    if find_mask_output(outputs) is None:
        return None
    contents = [content for content in scan_contents(cases, outputs).values() if content.shares]
    pixel_fractions = np.array([content.shares for content in contents])  # [cases, classes]
    frame_fractions = np.array([content.presence for content in contents])
    areas = [
        np.median(pixels[frames > 0] / frames[frames > 0])
        for pixels, frames in zip(pixel_fractions.T, frame_fractions.T, strict=True)
        if frames.any()
    ]
    return float(min(areas)) if areas else None


def _count_class_examples(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> tuple[int, ...]:
    if len(outputs) != 1 or outputs[0].task not in ("classification", "frame_classification"):
        return ()
    labels = task_of(outputs[0]).known_values(cases, outputs[0]).ravel()
    return tuple(np.bincount(labels[~np.isnan(labels)].astype(int), minlength=len(outputs[0].classes)).tolist())
