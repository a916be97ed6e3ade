"""Infer the pixel values of a data set's masks and, for new data, map them to the classes of a trained model."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from medvid.cohort.contents import CaseContent
from medvid.cohort.new_data import NewData
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers.masks import MIN_WHITE
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy
from medvid_standard.datasets.masks.masks import (
    MaskConfig,
    MaskPlan,
    make_default_classes,
    make_mask_plan,
    read_mask_chunks,
)
from medvid_standard.datasets.masks.model_masks import READER as CORRECTED
from medvid_standard.datasets.masks.model_masks import are_predicted
from medvid_standard.formats import class_masks
from medvid_standard.formats.placed_masks import SEGMENTS, MaskStack

_WHITE = 255
_MAX_SAMPLED_CASES = 500
_MAX_SAMPLED_FRAMES = 64
_ENOUGH_CASES = 8  # sampling stops after this many cases with an object


def fit_to_model(cases: Sequence[Case], config: MaskConfig, new_data: NewData) -> tuple[list[Case], MaskConfig]:
    """Return the cases and settings for reading masks as the classes of a trained model. Explicit settings are kept."""
    numbered = {
        case.case_id: case for case in cases if "mask" in case.streams and _has_unnamed_values(case.streams["mask"])
    }
    if not numbered:  # the masks name their classes
        merges_classes = new_data.of_run.get("mask_nonzero") and not (config.classes or config.mask_values)
        return list(cases), replace(config, **new_data.inherit("classes", "mask_nonzero")) if merges_classes else config
    defaults = type(config)()
    is_named = config.classes != defaults.classes or bool(new_data.mapped & {*defaults.classes} - {"background"})
    if {*defaults.classes} - {"background", "foreground"}:  # the layout has class names of its own, such as nodule
        is_named |= not _is_layout_of_run(config, new_data)
    classes = config.classes if is_named else new_data.list_classes("segmentation")
    overrides: dict[str, Any] = {}
    if config.mask_values or (config.mask_nonzero and (len(classes) == 1 or not defaults.mask_nonzero)):
        overrides = (
            new_data.inherit("mask_ignore") if new_data.of_run.get("mask_ignore") not in config.mask_values else {}
        )
    else:
        overrides = _choose_values(_count_values(list(numbered.values())), max(2, len(classes)), config, new_data)
    if not is_named:
        num_values = max(2, len(overrides.get("mask_values", config.mask_values)))
        overrides["classes"] = _name_classes(classes, num_values, defaults.classes, new_data)
    fitted_config = replace(config, **overrides)
    mask_plan = make_mask_plan(fitted_config)
    if mask_plan.values not in ((0, 1), (0, _WHITE)) or mask_plan.ignore >= 0:  # plain binary masks are unambiguous
        new_data.assumed.update({name: value for name, value in overrides.items() if value != getattr(config, name)})
    return [_apply_plan(case, mask_plan) if case.case_id in numbered else case for case in cases], fitted_config


def adopt_only_value(cases: Sequence[Case], mask_plan: MaskPlan) -> list[Case]:
    """Use the only non-zero value in a sample of binary masks as the foreground value, if there is exactly one."""
    annotated = [case for case in cases if case.mask_count and not is_declared_healthy(case)]
    values: set[int] = set()
    examples: list[Case] = []
    for case in annotated[:: 1 + len(annotated) // _MAX_SAMPLED_CASES]:
        if not _has_unnamed_values(case.streams["mask"]):
            continue
        frames = case.labelled or range(case.frames)
        sample = replace(case, labelled=tuple(frames[:: 1 + len(frames) // _MAX_SAMPLED_FRAMES]))
        counts = _count_values([sample])
        if counts[0] and (sample_values := set(np.flatnonzero(counts).tolist()) - {0, mask_plan.ignore}):
            values |= sample_values
            examples.append(sample)
        if mask_plan.values[1] in values or len(examples) == _ENOUGH_CASES:
            break
    if len(values) != 1 or mask_plan.values[1] in values:
        return list(cases)
    if max(values) >= MIN_WHITE and not CaseContent.from_case(examples[0], [mask_plan.output()]).problem:
        return list(cases)  # the reader already treats this value as white
    mask_plan = replace(mask_plan, values=(0, *values))
    return [
        _apply_plan(case, mask_plan) if case.mask_count and _has_unnamed_values(case.streams["mask"]) else case
        for case in cases
    ]


def _is_layout_of_run(config: MaskConfig, new_data: NewData) -> bool:
    return any(
        spec.name == new_data.layout and resolve(spec.config) is type(config) for spec in registry().specs(DatasetSpec)
    )


def _has_unnamed_values(source: Source) -> bool:
    """Return whether masks hold raw values only, without class names as in Segmentations or predictions."""
    is_predicted = source.reader == "frames" and are_predicted(source.paths)
    return source.reader not in (SEGMENTS, CORRECTED, class_masks.READER) and not is_predicted


def _count_values(cases: Sequence[Case]) -> Array:
    """Return the number of pixels of each value [256]. Masks in colour, of 16 bits or damaged are not counted."""
    counts = np.zeros(_WHITE + 1, np.int64)
    as_stored: dict[str, Any] = {"values": tuple(range(_WHITE)), "nonzero": False, "ignore": UNLABELLED}
    for case in cases:
        source = replace(case.streams["mask"], **as_stored)
        if isinstance(stack := source.options, MaskStack):
            source = replace(source, options=replace(stack, stored=replace(stack.stored, **as_stored)))
        with suppress(DataError):
            for _, masks in read_mask_chunks(case, source):
                counts += np.bincount(masks.ravel(), minlength=len(counts))
    return counts


def _choose_values(counts: Array, num_classes: int, config: MaskConfig, new_data: NewData) -> dict[str, Any]:
    """Return the mask settings that fit a histogram of pixel values. ``num_classes`` includes the background."""
    present = {int(value) for value in np.flatnonzero(counts)} - {0}
    run_values = tuple(new_data.of_run.get("mask_values", ()))
    if len(run_values) != num_classes or (
        run_values[0] != 0 and 2 * counts[0] > counts.sum()
    ):  # here the background is black
        run_values = ()
    ignore = new_data.of_run.get("mask_ignore", config.mask_ignore)
    is_white_object = present == {_WHITE} or max(present - {_WHITE, *run_values}, default=0) >= MIN_WHITE
    if ignore in run_values or (
        ignore == _WHITE and is_white_object and config.mask_ignore == type(config).mask_ignore
    ):
        ignore = -1
    objects = sorted(present - {ignore})
    largest = max(objects, default=0)
    if num_classes == 2 and not run_values and new_data.of_run.get("mask_nonzero"):
        return {"mask_nonzero": True, "mask_ignore": ignore}
    if run_values and {*objects} <= {*run_values}:
        values = run_values
    elif largest < num_classes:  # class numbers, of which any may be missing
        values = tuple(range(num_classes))
    elif len(objects) == num_classes - 1 and (
        present.isdisjoint(run_values or range(num_classes)) or new_data.layout == "vos"
    ):
        values = (0, *objects)  # other values in rising order, which is also how the layout vos has read them
        is_scaled = np.ptp(np.diff(values)) <= 1 and run_values == tuple(sorted(run_values))
        if not is_scaled and new_data.layout != "vos":
            raise DataError(
                f"The masks hold the values {list(values)}, which do not say which class each is. Give them in the "
                "order of the model's classes, background first, with dataset.mask_values=[…]."
            )
    elif largest < MIN_WHITE:  # numbers beyond those of the model
        model_values = run_values if {*run_values} & {*objects} else range(num_classes)
        values = (*model_values, *(value for value in objects if value not in model_values))
    elif num_classes == 2 or objects == [_WHITE]:  # black and white, perhaps with grey edges
        values = run_values if num_classes == 2 and max(run_values, default=0) >= largest else (0, _WHITE)
    else:  # the reader will report each mask with other values, with advice
        values = run_values or tuple(range(num_classes))
    return {"mask_values": values, "mask_nonzero": False, "mask_ignore": -1 if ignore in values else ignore}


def _name_classes(
    model_classes: tuple[str, ...], num_values: int, layout_classes: tuple[str, ...], new_data: NewData
) -> tuple[str, ...]:
    """Return class names for the mask values: the model's, or else the layout's or the default ones.

    The model's are not used if their number does not fit, or if a rule that maps classes refers to the other names.
    """
    default_names = (
        layout_classes
        if layout_classes and max(2, len(layout_classes)) == num_values
        else make_default_classes(num_values - 1, "foreground")
    )
    if num_values == 2 and "class1" in new_data.mapped - {*model_classes}:  # as the layout vos calls a single class
        return ("class1",)
    if (
        num_values < len(model_classes)
        or len(model_classes) == 1 < num_values - 1
        or new_data.mapped & ({*default_names} - {*model_classes})
    ):
        return default_names
    return (*model_classes, *(f"class{number}" for number in range(max(2, len(model_classes)), num_values)))


def _apply_plan(case: Case, mask_plan: MaskPlan) -> Case:
    """Return a case whose masks are read by another plan."""
    source = case.streams["mask"]
    if isinstance(stack := source.options, MaskStack):
        stack = replace(stack, stored=mask_plan.source(stack.stored.reader, ()))
        source = replace(source, values=tuple(range(max(2, len(mask_plan.classes)))), options=stack)
    else:
        source = mask_plan.source(source.reader, source.paths)
    return replace(case, streams={**case.streams, "mask": source})
