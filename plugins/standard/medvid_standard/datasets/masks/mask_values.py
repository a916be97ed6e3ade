"""Infer which pixel value stands for which class in a data set's masks, if the settings do not specify it.

- `adopt_only_value` handles binary masks: if they hold only 0 and 7, then 7 is the object.
- `fit_to_model` handles data that are read for a trained model, whose masks may use other values than its training data
  did. For a model with three classes that was trained on the values 0, 1, 2, masks with 0, 127, 254 get
  ``mask_values=(0, 127, 254)``.

`NewData` describes that model: ``run_settings`` holds the data settings of its training run, ``layout`` the name of the
run's data layout, and ``mapped_names`` the class names that the setting ``evaluate.map`` mentions. Settings that are
taken over or inferred are recorded in ``inherited_settings``, which is reported to the user.
"""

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


def fit_to_model(cases: Sequence[Case], config: MaskConfig, model: NewData) -> tuple[list[Case], MaskConfig]:
    """Return the cases and settings for reading masks as the classes of a trained model. Explicit settings are kept."""
    raw_cases = {
        case.case_id: case for case in cases if "mask" in case.streams and _has_unnamed_values(case.streams["mask"])
    }
    if not raw_cases:  # the masks name their classes
        merges_classes = model.run_settings.get("mask_nonzero") and not (config.classes or config.mask_values)
        if merges_classes:
            config = replace(config, **model.inherit("classes", "mask_nonzero"))
        return list(cases), config

    defaults = type(config)()  # each layout has its own
    keeps_class_names = _keeps_class_names(config, defaults, model)
    classes = config.classes if keeps_class_names else model.list_classes("segmentation")
    keeps_nonzero = config.mask_nonzero and (len(classes) == 1 or not defaults.mask_nonzero)
    overrides: dict[str, Any] = {}
    if not (config.mask_values or keeps_nonzero):
        overrides = _choose_values(_count_values(list(raw_cases.values())), max(2, len(classes)), config, model)
    elif model.run_settings.get("mask_ignore") not in config.mask_values:
        overrides = model.inherit("mask_ignore")
    if not keeps_class_names:
        num_values = max(2, len(overrides.get("mask_values", config.mask_values)))
        overrides["classes"] = _name_classes(classes, num_values, defaults.classes, model)

    fitted_config = replace(config, **overrides)
    mask_plan = make_mask_plan(fitted_config)
    is_plain_binary = mask_plan.values in ((0, 1), (0, _WHITE)) and mask_plan.ignore < 0
    if not is_plain_binary:  # plain binary masks are unambiguous, so nothing needs reporting
        model.inherited_settings.update(
            {name: value for name, value in overrides.items() if value != getattr(config, name)}
        )
    return [_apply_plan(case, mask_plan) if case.case_id in raw_cases else case for case in cases], fitted_config


def _keeps_class_names(config: MaskConfig, defaults: MaskConfig, model: NewData) -> bool:
    """Return whether the masks keep the class names in ``config``, instead of taking the model's."""
    layout_classes = set(defaults.classes) - {"background"}
    are_set_by_user = config.classes != defaults.classes
    are_mapped = bool(model.mapped_names & layout_classes)
    are_specific = bool(layout_classes - {"foreground"})  # such as nodule
    are_from_other_layout = are_specific and not _is_layout_of_run(config, model)
    return are_set_by_user or are_mapped or are_from_other_layout


def adopt_only_value(cases: Sequence[Case], mask_plan: MaskPlan) -> list[Case]:
    """Use the only non-zero value in a sample of binary masks as the foreground value, if there is exactly one."""
    default_value = mask_plan.values[1]
    annotated = [case for case in cases if case.mask_count and not is_declared_healthy(case)]
    values: set[int] = set()
    examples: list[Case] = []
    for case in annotated[:: 1 + len(annotated) // _MAX_SAMPLED_CASES]:
        if not _has_unnamed_values(case.streams["mask"]):
            continue
        frames = case.labelled or range(case.frames)
        sample = replace(case, labelled=tuple(frames[:: 1 + len(frames) // _MAX_SAMPLED_FRAMES]))
        counts = _count_values([sample])
        object_values = set(np.flatnonzero(counts).tolist()) - {0, mask_plan.ignore}
        has_background = counts[0] > 0
        if has_background and object_values:
            values |= object_values
            examples.append(sample)
        if default_value in values or len(examples) == _ENOUGH_CASES:
            break
    if len(values) != 1 or default_value in values:
        return list(cases)
    if max(values) >= MIN_WHITE and not CaseContent.from_case(examples[0], [mask_plan.output()]).problem:
        return list(cases)  # the reader already treats this value as white
    mask_plan = replace(mask_plan, values=(0, *values))
    return [
        _apply_plan(case, mask_plan) if case.mask_count and _has_unnamed_values(case.streams["mask"]) else case
        for case in cases
    ]


def _is_layout_of_run(config: MaskConfig, model: NewData) -> bool:
    """Return whether these are the settings of the layout that the model's training data had."""
    return any(
        spec.name == model.layout and resolve(spec.config) is type(config) for spec in registry().specs(DatasetSpec)
    )


def _has_unnamed_values(source: Source) -> bool:
    """Return whether masks hold raw values only, without class names as in Segmentations or predictions."""
    is_predicted = source.reader == "frames" and are_predicted(source.paths)
    return source.reader not in (SEGMENTS, CORRECTED, class_masks.READER) and not is_predicted


def _count_values(cases: Sequence[Case]) -> Array:
    """Return the number of pixels of each value [256]. Masks in colour, of 16 bits or damaged are not counted."""
    counts = np.zeros(_WHITE + 1, np.int64)
    # With these settings, reading a mask leaves each pixel value unchanged.
    identity: dict[str, Any] = {"values": tuple(range(_WHITE)), "nonzero": False, "ignore": UNLABELLED}
    for case in cases:
        source = replace(case.streams["mask"], **identity)
        if isinstance(stack := source.options, MaskStack):
            source = replace(source, options=replace(stack, stored=replace(stack.stored, **identity)))
        with suppress(DataError):
            for _, masks in read_mask_chunks(case, source):
                counts += np.bincount(masks.ravel(), minlength=len(counts))
    return counts


def _choose_values(counts: Array, num_classes: int, config: MaskConfig, model: NewData) -> dict[str, Any]:
    """Return the mask settings that fit a histogram of pixel values. ``num_classes`` includes the background."""
    nonzero_values = {int(value) for value in np.flatnonzero(counts)} - {0}
    run_values = _get_run_values(counts, num_classes, model)

    # The run's value for unlabelled pixels applies too, unless it stands for a class here.
    ignore = model.run_settings.get("mask_ignore", config.mask_ignore)
    largest_unexplained = max(nonzero_values - {_WHITE, *run_values}, default=0)
    is_white_object = nonzero_values == {_WHITE} or largest_unexplained >= MIN_WHITE
    is_ignore_default = config.mask_ignore == type(config).mask_ignore
    if ignore in run_values or (ignore == _WHITE and is_white_object and is_ignore_default):
        ignore = -1

    if num_classes == 2 and not run_values and model.run_settings.get("mask_nonzero"):
        return {"mask_nonzero": True, "mask_ignore": ignore}
    values = _order_values(nonzero_values, ignore, run_values, num_classes, is_vos_run=model.layout == "vos")
    return {"mask_values": values, "mask_nonzero": False, "mask_ignore": -1 if ignore in values else ignore}


def _get_run_values(counts: Array, num_classes: int, model: NewData) -> tuple[int, ...]:
    """Return the ``mask_values`` of the training run; () if it has none, or they cannot fit this histogram."""
    run_values = tuple(model.run_settings.get("mask_values", ()))
    if len(run_values) != num_classes:
        return ()
    is_mostly_black = 2 * counts[0] > counts.sum()
    has_other_background = run_values[0] != 0 and is_mostly_black
    return () if has_other_background else run_values


def _order_values(
    nonzero_values: set[int], ignore: int, run_values: tuple[int, ...], num_classes: int, *, is_vos_run: bool
) -> tuple[int, ...]:
    """Return the pixel value of each class, background first, by the first of several rules that applies.

    ``is_vos_run`` is whether the model was trained on the layout ``vos`` (video object segmentation), which always
    assigns pixel values to classes in rising order.
    """
    object_values = sorted(nonzero_values - {ignore})
    largest = max(object_values, default=0)
    class_indices = tuple(range(num_classes))
    if run_values and set(object_values) <= set(run_values):
        return run_values
    if largest < num_classes:  # class indices, of which any may be missing
        return class_indices

    expected_values = run_values or class_indices
    has_value_per_class = len(object_values) == num_classes - 1
    if has_value_per_class and (nonzero_values.isdisjoint(expected_values) or is_vos_run):
        values = (0, *object_values)
        is_evenly_spaced = np.ptp(np.diff(values)) <= 1  # as if class indices had been scaled up for viewing
        has_clear_order = is_evenly_spaced and run_values == tuple(sorted(run_values))
        if not has_clear_order and not is_vos_run:
            raise DataError(
                f"The masks hold the values {list(values)}, which do not say which class each is. Give them in the "
                "order of the model's classes, background first, with dataset.mask_values=[…]."
            )
        return values

    if largest < MIN_WHITE:  # the masks have further classes, which follow those of the model
        model_values = run_values if set(run_values) & set(object_values) else class_indices
        return (*model_values, *(value for value in object_values if value not in model_values))
    if num_classes == 2 and max(run_values, default=0) >= largest:  # the run's white, perhaps with grey edges
        return run_values
    if num_classes == 2 or object_values == [_WHITE]:  # black and white, perhaps with grey edges
        return (0, _WHITE)
    return expected_values  # the reader will report each mask with other values, with advice


def _name_classes(
    model_classes: tuple[str, ...], num_values: int, layout_classes: tuple[str, ...], model: NewData
) -> tuple[str, ...]:
    """Return class names for the mask values: the model's, or else the layout's or the default ones.

    The model's are not used if their number does not fit, or if ``evaluate.map`` refers to the other names.
    """
    layout_classes_fit = layout_classes and max(2, len(layout_classes)) == num_values
    default_names = layout_classes if layout_classes_fit else make_default_classes(num_values - 1, "foreground")
    other_mapped_names = model.mapped_names - set(model_classes)
    if num_values == 2 and "class1" in other_mapped_names:  # as the layout vos calls a single class
        return ("class1",)
    has_too_few_values = num_values < len(model_classes)
    is_multiclass_for_binary_model = len(model_classes) == 1 and num_values > 2
    if has_too_few_values or is_multiclass_for_binary_model or other_mapped_names & set(default_names):
        return default_names
    further_names = (f"class{index}" for index in range(max(2, len(model_classes)), num_values))
    return (*model_classes, *further_names)


def _apply_plan(case: Case, mask_plan: MaskPlan) -> Case:
    """Return a case whose masks are read by another plan."""
    source = case.streams["mask"]
    if isinstance(stack := source.options, MaskStack):
        stack = replace(stack, stored=mask_plan.source(stack.stored.reader, ()))
        source = replace(source, values=tuple(range(max(2, len(mask_plan.classes)))), options=stack)
    else:
        source = mask_plan.source(source.reader, source.paths)
    return replace(case, streams={**case.streams, "mask": source})
