"""Count the raw pixel values in a data set's masks, and infer the object's value in binary masks.

If binary masks hold only 0 and 7, `adopt_only_value` makes 7 the object. This concerns masks with *unnamed values*:
DICOM Segmentations, predictions and masks with a file for each class say themselves which class a pixel has.

A `MaskPlan` says how masks are read. Its ``values`` are the pixel value of each class, background first.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from medvid.cohort.contents import CaseContent
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers.masks import MIN_WHITE
from medvid_core.errors import DataError
from medvid_standard.datasets.masks import model_masks
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.mask_noise import WHITE
from medvid_standard.datasets.masks.masks import (
    MaskPlan,
    read_mask_chunks,
)
from medvid_standard.datasets.masks.prediction_traces import are_predicted
from medvid_standard.formats import class_masks
from medvid_standard.formats.placed_masks import SEGMENTS, MaskStack

_MAX_SAMPLED_CASES = 500
_MAX_SAMPLED_FRAMES = 64
_ENOUGH_CASES = 8  # sampling stops after this many cases with an object


def adopt_only_value(cases: Sequence[Case], mask_plan: MaskPlan) -> list[Case]:
    """Use the only non-zero value in a sample of binary masks as the foreground value, if there is exactly one."""
    object_values, examples = _sample_object_values(cases, mask_plan)
    if len(object_values) != 1:
        return list(cases)
    (object_value,) = object_values
    if object_value == mask_plan.values[1]:
        return list(cases)
    if object_value >= MIN_WHITE and _is_readable(examples[0], mask_plan):
        return list(cases)  # the reader already treats this value as white
    mask_plan = replace(mask_plan, values=(0, object_value))
    return [
        apply_plan(case, mask_plan) if case.mask_count and has_unnamed_values(case.streams["mask"]) else case
        for case in cases
    ]


def _sample_object_values(cases: Sequence[Case], mask_plan: MaskPlan) -> tuple[set[int], list[Case]]:
    """Return the values of objects in a sample of the masks, and the sampled cases that show an object.

    Sampling stops early once the plan's own foreground value occurs.
    """
    _, planned_value = mask_plan.values
    annotated = [case for case in cases if case.mask_count and not is_declared_healthy(case)]
    object_values: set[int] = set()
    examples: list[Case] = []
    for case in _thin_out(annotated, _MAX_SAMPLED_CASES):
        if not has_unnamed_values(case.streams["mask"]):
            continue
        frames = _thin_out(case.labelled or range(case.frames), _MAX_SAMPLED_FRAMES)
        sample = replace(case, labelled=tuple(frames))
        counts = count_values([sample])
        case_values = set(np.flatnonzero(counts).tolist()) - {0, mask_plan.ignore}
        has_background = counts[0] > 0
        if has_background and case_values:
            object_values |= case_values
            examples.append(sample)
        if planned_value in object_values or len(examples) == _ENOUGH_CASES:
            break
    return object_values, examples


def _thin_out[T](items: Sequence[T], max_count: int) -> Sequence[T]:
    """Return at most ``max_count`` items, evenly spaced."""
    return items[:: 1 + len(items) // max_count]


def _is_readable(case: Case, mask_plan: MaskPlan) -> bool:
    return not CaseContent.from_case(case, [mask_plan.output()]).problem


def has_unnamed_values(source: Source) -> bool:
    """Return whether masks hold raw values only, without class names as in Segmentations or predictions."""
    is_predicted = source.reader == "frames" and are_predicted(source.paths)
    return source.reader not in (SEGMENTS, model_masks.READER, class_masks.READER) and not is_predicted


def count_values(cases: Sequence[Case]) -> Array:
    """Return the number of pixels of each value [256]. Masks in colour, of 16 bits or damaged are not counted."""
    counts = np.zeros(WHITE + 1, np.int64)
    # With these settings, reading a mask leaves each pixel value unchanged.
    identity: dict[str, Any] = {"values": tuple(range(WHITE)), "nonzero": False, "ignore": UNLABELLED}
    for case in cases:
        source = replace(case.streams["mask"], **identity)
        stack = source.options
        if isinstance(stack, MaskStack):  # its nested source ``stored`` is what maps the raw values
            source = replace(source, options=replace(stack, stored=replace(stack.stored, **identity)))
        with suppress(DataError):
            for _, masks in read_mask_chunks(case, source):
                counts += np.bincount(masks.ravel(), minlength=len(counts))
    return counts


def apply_plan(case: Case, mask_plan: MaskPlan) -> Case:
    """Return a case whose masks are read by another plan."""
    source = case.streams["mask"]
    stack = source.options
    if isinstance(stack, MaskStack):
        stack = replace(stack, stored=mask_plan.source(stack.stored.reader, paths=()))
        class_indices = tuple(range(max(2, len(mask_plan.classes))))
        source = replace(source, values=class_indices, options=stack)
    else:
        source = mask_plan.source(source.reader, source.paths)
    return replace(case, streams={**case.streams, "mask": source})
