"""Detect partially labelled masks: scribbles, and classes that are not annotated in some videos."""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from medvid.cohort.contents import CaseContent
from medvid.media.sizes import frame_size
from medvid.runs.flaws import SCRIBBLES_NOTE
from medvid.settings.parsing import quote_setting
from medvid_core.arrays import Array
from medvid_core.config.settings import require_choice
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of

_NO_BACKGROUND_WARNING = (
    "No scribble marks the background, so a model will find a structure everywhere. Add some strokes there."
)

_NUM_SAMPLED_VIDEOS = 8

_MIN_STEADY_PRESENCE = 0.9
"""A class in this fraction of a video's annotated frames is probably always in view, unlike an instrument."""


def warn_of_scribbles(cases: Sequence[Case]) -> list[Note]:
    """Return a warning if the masks of the cases that are scored are scribbles."""
    return [SCRIBBLES_NOTE] if _sample_scribbles(cases) else []


def warn_of_missing_background(cases: Sequence[Case]) -> list[str]:
    """Return a warning if the masks of the training cases are scribbles of which none marks the background."""
    masks = _sample_scribbles(cases)
    return [_NO_BACKGROUND_WARNING] if masks and not any((mask == 0).any() for mask in masks) else []


def _sample_scribbles(cases: Sequence[Case]) -> list[Array]:
    """Return one mask each of a few videos if most of these are scribbles; otherwise none."""
    masks = list(_sample_masks([case for case in cases if case.mask_count and case.streams["mask"].ignore >= 0]))
    return masks if 2 * sum(map(CaseContent.is_scribbled, masks)) > len(masks) else []


def _sample_masks(cases: Sequence[Case]) -> Iterator[Array]:
    for case in cases[:: max(1, math.ceil(len(cases) / _NUM_SAMPLED_VIDEOS))]:
        frames = case.labelled or range(case.frames)
        with suppress(DataError):  # training and scoring name the damaged ones
            yield read_case_masks(case, [frames[len(frames) // 2]], frame_size(case))[0]


def mark_unknown_classes(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], partial_classes: Sequence[str]
) -> list[Case]:
    """Return the cases, with each of the ``partial_classes`` that their masks lack among their ``unknown_classes``.

    Raises:
        ConfigError: the masks have no such class, or no other.
    """
    output = find_mask_output(outputs)
    names = [] if output is None else list(task_of(output).classes(output))
    for name in partial_classes:
        require_choice("train.partial_classes", name, names)
    if len(names) < 2:
        raise ConfigError("train.partial_classes needs masks of several classes. Remove the empty masks instead.")
    marked = []
    for case, content in zip(cases, CaseContent.scan_cases(cases, outputs), strict=True):
        missing_labels = [
            index + 1
            for index, fraction in enumerate(content.presence)
            if not fraction and names[index] in partial_classes
        ]
        unknown = tuple(sorted({*case.unknown_classes, *missing_labels}))
        marked.append(replace(case, unknown_classes=unknown) if case.mask_count else case)
    return marked


def warn_of_partial_classes(
    cases: Sequence[Case],
    contents: Mapping[str, CaseContent],
    outputs: Sequence[OutputSpec],
    declared: Sequence[str] = (),
) -> list[str]:
    """Return a warning for each class that most videos lack, although it is probably visible in them.

    Two signs are required. The videos that have the class show it in nearly every annotated frame, unlike a passing
    instrument. And they have all classes of the other videos, which is not so for different kinds of lesion.
    """
    output = find_mask_output(outputs)
    names = () if output is None else task_of(output).classes(output)
    if len(names) < 2:
        return []
    presence = {case_id: content.presence for case_id, content in contents.items() if any(content.presence)}
    fractions = np.array(list(presence.values())).reshape(-1, len(names))  # [videos, classes]
    unknown_indices = {label - 1 for case in cases for label in case.unknown_classes}  # declared by the data set
    warnings = []
    for class_index, name in enumerate(names):
        has_class = fractions[:, class_index] > 0
        is_declared = name in declared or class_index in unknown_indices
        is_in_minority = 0 < has_class.sum() < len(fractions) / 2
        if is_declared or not is_in_minority:
            continue
        is_steady = statistics.median(fractions[has_class, class_index]) >= _MIN_STEADY_PRESENCE
        occurs_in_other_videos = fractions[~has_class].any(0)
        has_all_other_classes = fractions[has_class][:, occurs_in_other_videos].all()
        if is_steady and has_all_other_classes:
            lacking = [case_id for case_id, is_present in zip(presence, has_class, strict=True) if not is_present]
            warnings.append(
                f"The class {name} is outlined in only {has_class.sum()} of {len(fractions)} videos. "
                "If the others show it too, it is learnt and scored as background there, and the model may never "
                "find it. "
                f"Set {quote_setting('train.partial_classes', [name])}, or outline it in: {join_truncated(lacking)}."
            )
    return warnings
