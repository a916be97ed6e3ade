"""What a plan knows of the data."""

import contextlib
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from medvid.cohort.index import index_data, scan_contents
from medvid.cohort.splits import fixes_parts
from medvid.cohort.strata import groups_of
from medvid.cohort.targets import classify_anomaly_labels, select_normal_cases
from medvid.cohort.unlabelled import index_unlabelled
from medvid.measuring.vocabulary import find_background
from medvid.media.sizes import frame_size
from medvid.planning.detail import Detail, measure_detail, measure_point_gap, measure_turning
from medvid.prediction.adapting.anatomy import survey_anatomy
from medvid.prediction.adapting.appearance import Appearance, measure_video
from medvid.prediction.adapting.form import find_sector_direction
from medvid.prediction.lesions.classes import find_lesion_classes
from medvid.prediction.order import has_segments
from medvid.settings.resolved import ResolvedConfig
from medvid.statistics.segments import measure_segments
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.models.info import USUAL_FPS
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target, masks_of, task_of

MEASURED = 32
"""Videos, spread over the data, whose frame size is read and whose lengths stand for all."""

MOST_PREPARED = 150
"""A rehearsal prepares at most so many frames of a video with one label."""


@dataclass(frozen=True, kw_only=True)
class Survey:
    """Properties of the data; lengths, rates and sizes are medians.

    Attributes:
        outputs: what the model is to predict.
        level: the finest thing that has a label: ``pixel``, ``frame`` or ``clip``.
        videos: number of annotated videos, in all parts.
        patients: their patients, without those who have only model-labelled masks.
        test: share of them that is tested.
        val: share that validates, unless the plan changes it.
        val_fixed: whether the data set or a file of folds names the validation cases.
        length: frames of a video. Stills with masks do not count if the videos hold most of the frames.
        video_length: frames of a video that is no still; 0 if there is none.
        still_share: if there are masks, and both stills and videos, the share of the stills; otherwise 0.
        mean_length: the mean number of frames, which decides costs.
        labelled: mean number of labelled frames of a video; its length for labels of whole videos.
        fps: frames per second; None if unknown.
        even: whether frames are evenly spaced recordings, not visits, and can be skipped.
        size: height and width in pixels.
        aspect: width over height, in millimetres where the spacing is known.
        prepared: whether a preprocessor makes other videos of them first. Lengths and rates are then of those.
        compressed: whether they are video files, which are decoded from a key frame on.
        smallest: share of the frame that the smallest class of the masks covers where it is present; None: no masks.
        counts: examples of each class, if there is one output of exclusive classes; else empty.
        detail: what the masks demand of a network; None without masks.
        longest: frames of the longest video; 0 if unknown.
        long_length: nine in ten videos have no more frames than this; 0 if unknown.
        lengths: frames of some videos, spread from the shortest to the longest; empty if all have the mean length.
        training: the cases at which a plan may look; empty if it has no need to.
        shows_sectors: whether the videos are ultrasound sectors.
        has_colour: whether most videos are in colour.
        has_sided_masks: whether the masks look like those of paired organs, or of one such organ.
        has_other_streams: whether flow, points or other streams must be augmented together with the video.
        typical: a few cases of about the median length, on which the machine is timed.
        unlabelled: the number of videos without annotation that are trained on, because the loss learns from them.
        unlabelled_videos: the number of videos without masks, which ``train.unlabelled`` could use.
        unlabelled_patients: those of their patients who have no labelled video.
        model_labelled: the part of ``labelled`` that is model-labelled; 0 if nothing else is labelled.
        segments_s: for classes of frames, the seconds that a brief segment lasts (the first decile), and a usual one.
        rate: the rate of analysis, to which lengths and ``fps`` then refer; 0 if they are those of the recordings.
        interval: one in so many recorded frames is analysed.
        rarest: for classes of frames, the share of the labelled frames that the rarest class has.
        has_bouts: whether videos are labelled throughout, with a background between the actions.
        has_lesions: whether some class of the masks is a lesion.
        anomaly_labels: what is marked as abnormal in training: ``frames``, ``videos`` or ``none``. It is empty unless
            an anomaly score is the only output.
        lacks_normal_videos: whether fewer than two training videos are normal, which is too few for a memory.
        visit_length: for forecasts, the usual number of frames of one visit; otherwise 0.
        turning_deg: the range of directions in which the figure of the landmarks lies in nine of ten frames.
        is_cross_validated: whether each video is trained on in some runs, and tested in another.
        point_gap: the usual distance between the two closest landmarks, in pixels of the recording.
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
        """The part of ``labelled`` that people have labelled."""
        return self.labelled - self.model_labelled


def survey(draft: ResolvedConfig, tested: frozenset[str] = frozenset(), folds: int = 0) -> Survey:
    """Index the data and measure them.

    Args:
        draft: names the data, the model and the split.
        tested: the ids of the cases whose pictures and masks it must not look at.
        folds: of a cross-validation; 0 for a single run.

    Raises:
        MedvidError: the data cannot be read, or hold nothing that the model predicts.
    """
    config, index = draft.config, index_data(draft)
    outputs = draft.outputs(index.outputs)
    cases = [case for case in index.cases if has_target(case, *outputs)] or list(index.cases)
    cases.sort(key=lambda case: case.case_id)
    level = next(each for each in ("pixel", "frame", "clip") if each in {task_of(o).belongs_to for o in outputs})
    if any(output.name in case.points for case in cases for output in outputs):
        level = "pixel"
    test, val, val_fixed = _shares(cases, draft, folds)
    seen = [case for case in cases if case.split != "test"] or cases
    rates = [case.fps for case in seen if case.fps]
    size, aspect = _shape(seen) or (config.clip.size, 1.0)
    looks = masks_of(outputs) is not None or any(candidate.inspect for candidate in draft.model.candidates)
    training = _select_drawn([case for case in seen if case.case_id not in tested]) if looks else ()
    step = getattr(config.preprocess.config, "stride", 1)  # a preprocessor may keep only every n-th frame
    lengths = sorted(math.ceil(case.frames / step) for case in seen)
    video_lengths = [length for length in lengths if length > 1]
    goes_by_videos = masks_of(outputs) is not None and 2 * sum(video_lengths) > sum(lengths)
    visit_lengths = [case.frames / step / len(past) for case in seen for past in case.history.values() if past]
    masks, some = masks_of(outputs), (training or seen)[:: math.ceil(2 * len(training or seen) / MEASURED)]
    appearances = [] if config.prepares_videos else _measure_appearances(some, config.clip)

    def count_labels(cases: Sequence[Case]) -> float:
        return statistics.fmean(
            len(c.annotated) if level == "pixel" and c.annotated else c.frames / step for c in cases
        )

    is_open = masks is not None and config.train.unlabelled is not False and not draft.loss.unlabelled
    unlabelled_videos, unlabelled_patients = _count_videos_without_masks(draft, index) if is_open else (0, 0)
    learnt = [case for case in training or seen if folds > 1 or case.split != "val"]
    anomaly_labels = classify_anomaly_labels(learnt, outputs)
    lesions = config.train.lesions
    if masks and lesions is None:
        lesions = find_lesion_classes(masks, index.cases)
    return Survey(
        outputs=outputs,
        level=level,
        videos=len(cases),
        patients=len(set(groups_of(_select_drawn(cases), config.split))),
        test=test,
        val=val,
        val_fixed=val_fixed,
        length=max(1, statistics.median_low(video_lengths if goes_by_videos else lengths)),
        video_length=statistics.median_low(video_lengths or [0]),
        still_share=1 - len(video_lengths) / len(lengths) if masks and video_lengths else 0.0,
        mean_length=statistics.fmean(case.frames for case in cases) / step,
        labelled=count_labels(seen),
        fps=statistics.median(rates) / step if rates else None,
        even=not any(case.history for case in seen),
        visit_length=math.ceil(statistics.median(visit_lengths or [0])),
        size=size,
        aspect=aspect,
        prepared=config.prepares_videos,
        compressed=seen[0].streams["video"].reader == "video",
        smallest=_smallest(training or seen, outputs),
        counts=_counts(seen, outputs),
        detail=measure_detail(training, size) if masks_of(outputs) else None,
        longest=lengths[-1],
        long_length=lengths[math.ceil(0.9 * len(lengths)) - 1],
        lengths=tuple(lengths[len(lengths) * (2 * number + 1) // (2 * MEASURED)] for number in range(MEASURED)),
        training=training,
        shows_sectors=find_sector_direction(appearances) is not None,
        has_colour=sum(not each.is_grey for each in appearances) > len(appearances) / 2,
        has_sided_masks=masks is not None and survey_anatomy(some, masks).is_sided,
        has_other_streams=config.prepares_videos
        or any(case.points or case.streams.keys() - {"video", "mask", "fan"} for case in seen),
        typical=_select_typical(training or seen, draft, step if config.prepares_videos and level == "clip" else 0),
        unlabelled=_count_unlabelled(index, cases, 1 - test - val) if draft.loss.unlabelled else 0,
        unlabelled_videos=unlabelled_videos,
        unlabelled_patients=unlabelled_patients,
        model_labelled=count_labels(seen) - count_labels(_select_drawn(seen)),
        segments_s=_summarise_segments(training or seen, outputs) if level == "frame" else (),
        rarest=min((_measure_rarest(training or seen, each) for each in outputs if has_segments(each)), default=1.0),
        anomaly_labels=anomaly_labels,
        has_lesions=bool(lesions),
        lacks_normal_videos=bool(anomaly_labels) and len(select_normal_cases(learnt, outputs[0])) < 2,
        is_cross_validated=folds > 1,
        turning_deg=max(measure_turning(some, output) for output in outputs),
        point_gap=min(measure_point_gap(some, output) for output in outputs),
        has_bouts=any(_has_bouts(case, each) for each in filter(has_segments, outputs) for case in some),
    )


def _summarise_segments(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> tuple[float, ...]:
    """Return `Survey.segments_s`; empty unless some video changes its class. A rare, brief class counts as brief."""
    if not all(task_of(output).exclusive for output in outputs if task_of(output).belongs_to == "frame"):
        return ()  # the next anomaly may be briefer than any that was labelled
    durations_s, has_changes = defaultdict(list), False
    for case, output in itertools.product(cases, outputs):
        labels = np.array(case.frame_targets.get(output.name, ()), float)
        classes, lengths = measure_segments(np.nan_to_num(labels, nan=-1).astype(int))
        has_changes |= len(classes) > 1
        for number, frames in zip(classes, lengths, strict=True):
            durations_s[output.name, number].append(frames / (case.fps or USUAL_FPS))
    if not has_changes:
        return ()
    brief_s, usual_s = np.quantile(np.concatenate(list(durations_s.values())), (0.1, 0.5))
    return float(min(brief_s, *map(statistics.median, durations_s.values()))), float(usual_s)


def _measure_rarest(cases: Sequence[Case], output: OutputSpec) -> float:
    counts = np.unique(task_of(output).known_values(cases, output), return_counts=True)[1]
    return float(counts.min() / counts.sum()) if len(counts) else 1.0


def _has_bouts(case: Case, output: OutputSpec) -> bool:
    return find_background(output.classes) >= 0 and not np.isnan(case.frame_targets.get(output.name, math.nan)).any()


def _select_drawn(cases: Sequence[Case]) -> Sequence[Case]:
    """Return the cases without their model-labelled masks, unless nothing else is labelled."""
    return [case.drop_model_labels() for case in cases if not case.only_model_labelled] or cases


def _count_videos_without_masks(draft: ResolvedConfig, index: Index) -> tuple[int, int]:
    """Return how many videos without masks the data set does not hold out, and how many further patients they show."""
    found = index_unlabelled(draft, index)
    outputs = draft.outputs(index.outputs)
    videos = [case for case in found.cases if not has_target(case, *outputs)]
    videos = [case for case in (*videos, *found.unlabelled) if case.split in (None, "train")]
    labelled = {case.group_id for case in found.cases if case.mask_count}
    return len(videos), len({case.group_id for case in videos} - labelled)


def _count_unlabelled(index: Index, labelled: Sequence[Case], training_share: float) -> int:
    """Return about how many videos without annotation are trained on: those of held-out patients are not."""
    patients = {case.group_id for case in labelled}
    of_other_patients = sum(case.group_id not in patients for case in index.unlabelled)
    divided = len(index.cases) - len(labelled) + len(index.unlabelled) - of_other_patients
    return of_other_patients + round(training_share * divided)


def _select_typical(cases: Sequence[Case], draft: ResolvedConfig, step: int) -> list[Case]:
    """Return up to four cases of about the median length. With a preprocessor's ``step``, long ones are cut short."""
    cases = [case for case in cases if draft.config.study.takes(case.view)] or cases
    length, some = statistics.median_low(case.frames for case in cases), cases[:: math.ceil(2 * len(cases) / MEASURED)]
    typical, most = sorted(some, key=lambda case: abs(case.frames - length))[:4], step * MOST_PREPARED
    return [replace(c, frames=most, times_s=c.times_s[:most]) if 0 < most < c.frames else c for c in typical]


def _measure_appearances(cases: Sequence[Case], clip: ClipConfig) -> list[Appearance]:
    looks = []
    for case in cases:
        with contextlib.suppress(DataError):  # training names the damaged ones
            looks.append(measure_video(case, range(0, min(4, case.frames), 3), clip))
    return looks


def _shares(cases: Sequence[Case], draft: ResolvedConfig, folds: int) -> tuple[float, float, bool]:
    """Return the shares of test and validation cases, and whether the latter are given."""
    split = draft.config.split
    if not fixes_parts(cases):
        return 1 / folds if folds > 1 else split.test, split.val, bool(split.file)
    test, val = (sum(case.split == part for case in cases) / len(cases) for part in ("test", "val"))
    if folds > 1:
        return test + (1 - test) / folds, split.val * (1 - test), bool(split.file)
    return test, val or split.val * (1 - test), bool(val or split.file)


def _shape(cases: Sequence[Case]) -> tuple[tuple[int, int], float] | None:
    """Return the median size and aspect ratio of the frames; None if no video can be read."""
    sizes, aspects = [], []
    for case in cases[:: math.ceil(len(cases) / MEASURED)]:
        with contextlib.suppress(DataError):  # training names the damaged ones
            height, width = frame_size(case)
            rows, columns = case.spacing or (1.0, 1.0)
            sizes.append((height, width))
            aspects.append(width * columns / (height * rows))
    if not sizes:
        return None
    height, width = map(statistics.median_low, zip(*sizes, strict=True))
    return (height, width), statistics.median(aspects)


def _smallest(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> float | None:
    if masks_of(outputs) is None:
        return None
    contents = [content for content in scan_contents(cases, outputs).values() if content.shares]
    shares, presence = (np.array([getattr(each, name) for each in contents]) for name in ("shares", "presence"))
    areas = [np.median(a[p > 0] / p[p > 0]) for a, p in zip(shares.T, presence.T, strict=True) if p.any()]
    return float(min(areas)) if areas else None


def _counts(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> tuple[int, ...]:
    if len(outputs) != 1 or outputs[0].task not in ("classification", "frame_classification"):
        return ()
    known = task_of(outputs[0]).known_values(cases, outputs[0]).ravel()
    return tuple(np.bincount(known[~np.isnan(known)].astype(int), minlength=len(outputs[0].classes)).tolist())
