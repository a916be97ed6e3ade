"""Measure the labels of a data set for its `DatasetStatistics`: classes, segments, mask areas and unlabelled videos.

A *case* is a video with its labels, and its ``group_id`` is its patient. An *output* is one thing that the model
predicts, such as a mask or a surgical phase. Unknown labels are NaN.
"""

import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from medvid.cohort.splits.scanning import scan_contents
from medvid.cohort.unlabelled.listing import index_unlabelled
from medvid.measuring.vocabulary import find_background
from medvid.settings.resolved import ResolvedConfig
from medvid.statistics.segments import measure_segments
from medvid_core.data.cases import Case, Index
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target, task_of


def count_class_examples(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> tuple[int, ...]:
    """Return the videos or frames of each class; empty unless the only output has exclusive classes."""
    if len(outputs) != 1 or outputs[0].task not in ("classification", "frame_classification"):
        return ()
    (output,) = outputs
    labels = task_of(output).known_values(cases, output).ravel()
    class_indices = labels[~np.isnan(labels)].astype(int)
    return tuple(np.bincount(class_indices, minlength=len(output.classes)).tolist())


def measure_rarest_fraction(cases: Sequence[Case], output: OutputSpec) -> float:
    """Return the fraction of the labelled frames that belong to the rarest class."""
    _, counts = np.unique(task_of(output).known_values(cases, output), return_counts=True)
    return float(counts.min() / counts.sum()) if len(counts) else 1.0


def summarise_segments(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> tuple[float, ...]:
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
    decile_s, median_s = np.quantile(np.concatenate(list(durations_s.values())), (0.1, 0.5))
    class_medians_s = [statistics.median(durations) for durations in durations_s.values()]
    return float(min(decile_s, *class_medians_s)), float(median_s)


def has_bouts(case: Case, output: OutputSpec) -> bool:
    """Whether the output has a background class, and every frame of the case is labelled."""
    has_background = find_background(output.classes) >= 0
    return has_background and not np.isnan(case.frame_targets.get(output.name, math.nan)).any()


def measure_smallest_class(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> float | None:
    """Return the median fraction of a frame that the smallest class covers, in the frames where it is present."""
    if find_mask_output(outputs) is None:
        return None
    contents = [content for content in scan_contents(cases, outputs).values() if content.shares]
    # Both are [cases, classes]: the fraction of all pixels that a class covers, and of the frames that show it.
    pixel_fractions = np.array([content.shares for content in contents])
    frame_fractions = np.array([content.presence for content in contents])
    areas = [
        np.median(pixels[frames > 0] / frames[frames > 0])
        for pixels, frames in zip(pixel_fractions.T, frame_fractions.T, strict=True)
        if frames.any()
    ]
    return float(min(areas)) if areas else None


def count_videos_without_masks(draft: ResolvedConfig, index: Index) -> tuple[int, int]:
    """Return how many videos without masks the data set does not hold out, and how many further patients they show."""
    all_videos = index_unlabelled(draft, index)
    outputs = draft.outputs(index.outputs)
    without_target = [case for case in all_videos.cases if not has_target(case, *outputs)]
    videos = [case for case in (*without_target, *all_videos.unlabelled) if case.split in (None, "train")]
    labelled_patients = {case.group_id for case in all_videos.cases if case.mask_count}
    return len(videos), len({case.group_id for case in videos} - labelled_patients)


def count_trained_unlabelled(index: Index, labelled: Sequence[Case], training_fraction: float) -> int:
    """Return about how many videos without annotation are trained on: those of held-out patients are not."""
    labelled_patients = {case.group_id for case in labelled}
    # Videos of patients without any label are all trained on. The remaining ones follow their patient's split.
    num_always_trained = sum(case.group_id not in labelled_patients for case in index.unlabelled)
    num_without_annotation = len(index.cases) - len(labelled) + len(index.unlabelled)
    return num_always_trained + round(training_fraction * (num_without_annotation - num_always_trained))
