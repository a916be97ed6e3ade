"""Choose the mask settings of new data so that their masks give the classes of a trained model.

New masks may use other pixel values than the training data did. For a model with three classes that was trained on the
values 0, 1, 2, masks with 0, 127, 254 get ``mask_values=(0, 127, 254)``. Settings that the user gave are kept.

A *layout* is a kind of data set, such as ``videos``, with its own default settings. The *run* is the model's training
run. `NewData` describes the model: ``run_settings`` holds the run's data settings, ``layout`` the name of its layout,
and ``mapped_names`` the class names in the setting ``evaluate.map``. Its ``inherited_settings`` collect what was taken
over or inferred, for a report to the user.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from medvid.cohort.new_data import NewData
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers.masks import MIN_WHITE
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.masks.mask_noise import WHITE
from medvid_standard.datasets.masks.mask_values import apply_plan, count_values, has_unnamed_values
from medvid_standard.datasets.masks.masks import (
    MaskConfig,
    make_default_classes,
    make_mask_plan,
)

_IGNORE_NOTHING = -1  # the ``mask_ignore`` of masks without unlabelled pixels


def fit_to_model(cases: Sequence[Case], config: MaskConfig, model: NewData) -> tuple[list[Case], MaskConfig]:
    """Return the cases and settings for reading masks as the classes of a trained model."""
    unnamed_cases = {
        case.case_id: case for case in cases if "mask" in case.streams and has_unnamed_values(case.streams["mask"])
    }
    if not unnamed_cases:  # all masks name their classes, so only a merging of classes can carry over from the run
        has_own_classes = bool(config.classes or config.mask_values)
        if model.run_settings.get("mask_nonzero") and not has_own_classes:
            config = replace(config, **model.inherit("classes", "mask_nonzero"))
        return list(cases), config

    overrides = _infer_settings(list(unnamed_cases.values()), config, model)
    fitted_config = replace(config, **overrides)
    mask_plan = make_mask_plan(fitted_config)
    is_plain_binary = mask_plan.values in ((0, 1), (0, WHITE)) and mask_plan.ignore < 0
    if not is_plain_binary:  # plain binary masks are unambiguous, so nothing needs reporting
        changed_settings = {name: value for name, value in overrides.items() if value != getattr(config, name)}
        model.inherited_settings.update(changed_settings)
    return [apply_plan(case, mask_plan) if case.case_id in unnamed_cases else case for case in cases], fitted_config


def _infer_settings(cases: Sequence[Case], config: MaskConfig, model: NewData) -> dict[str, Any]:
    """Return the settings to override in ``config``: first the pixel values, then the class names."""
    layout_defaults = type(config)()
    keeps_class_names = _keeps_class_names(config, layout_defaults, model)
    classes = config.classes if keeps_class_names else model.list_classes("segmentation")

    # A layout's default of mask_nonzero=true gives way to several classes. The user's own setting does not.
    is_nonzero_overruled = layout_defaults.mask_nonzero and len(classes) != 1
    keeps_nonzero = config.mask_nonzero and not is_nonzero_overruled
    overrides: dict[str, Any] = {}
    if config.mask_values or keeps_nonzero:
        is_run_ignore_a_class = model.run_settings.get("mask_ignore") in config.mask_values
        if not is_run_ignore_a_class:
            overrides = model.inherit("mask_ignore")
    else:
        overrides = _infer_value_settings(count_values(cases), max(2, len(classes)), config, model)

    if not keeps_class_names:
        num_values = max(2, len(overrides.get("mask_values", config.mask_values)))
        overrides["classes"] = _name_classes(classes, num_values, layout_defaults.classes, model)
    return overrides


def _keeps_class_names(config: MaskConfig, defaults: MaskConfig, model: NewData) -> bool:
    """Return whether the masks keep the class names in ``config``, instead of taking the model's."""
    layout_classes = set(defaults.classes) - {"background"}
    are_set_by_user = config.classes != defaults.classes
    are_mapped = bool(model.mapped_names & layout_classes)
    are_specific = bool(layout_classes - {"foreground"})  # such as nodule
    are_from_other_layout = are_specific and not _is_layout_of_run(config, model)
    return are_set_by_user or are_mapped or are_from_other_layout


def _is_layout_of_run(config: MaskConfig, model: NewData) -> bool:
    """Return whether these are the settings of the layout that the model's training data had."""
    return any(
        spec.name == model.layout and resolve(spec.config) is type(config) for spec in registry().specs(DatasetSpec)
    )


def _infer_value_settings(counts: Array, num_classes: int, config: MaskConfig, model: NewData) -> dict[str, Any]:
    """Return the mask settings that fit a histogram of pixel values. ``num_classes`` includes the background."""
    nonzero_values = {int(value) for value in np.flatnonzero(counts)} - {0}
    run_values = _get_run_values(counts, num_classes, model)
    ignore = _choose_ignored_value(nonzero_values, run_values, config, model)
    if num_classes == 2 and not run_values and model.run_settings.get("mask_nonzero"):
        return {"mask_nonzero": True, "mask_ignore": ignore}
    values = _order_values(nonzero_values, ignore, run_values, num_classes, is_vos_run=model.layout == "vos")
    if ignore in values:
        ignore = _IGNORE_NOTHING
    return {"mask_values": values, "mask_nonzero": False, "mask_ignore": ignore}


def _get_run_values(counts: Array, num_classes: int, model: NewData) -> tuple[int, ...]:
    """Return the ``mask_values`` of the training run; () if it has none, or they cannot fit this histogram."""
    run_values = tuple(model.run_settings.get("mask_values", ()))
    if len(run_values) != num_classes:
        return ()
    is_mostly_black = 2 * counts[0] > counts.sum()
    has_other_background = run_values[0] != 0 and is_mostly_black
    return () if has_other_background else run_values


def _choose_ignored_value(
    nonzero_values: set[int], run_values: tuple[int, ...], config: MaskConfig, model: NewData
) -> int:
    """Return the pixel value that means unlabelled: the run's or else that of ``config``, unless it is a class here."""
    ignore: int = model.run_settings.get("mask_ignore", config.mask_ignore)
    if ignore in run_values:
        return _IGNORE_NOTHING
    is_set_by_user = config.mask_ignore != type(config).mask_ignore
    if ignore != WHITE or is_set_by_user:
        return ignore
    # White is the object if it is the only value, or if there are greys that are too bright for class indices.
    greys = nonzero_values - {WHITE, *run_values}
    is_white_object = nonzero_values == {WHITE} or max(greys, default=0) >= MIN_WHITE
    return _IGNORE_NOTHING if is_white_object else ignore


def _order_values(
    nonzero_values: set[int], ignore: int, run_values: tuple[int, ...], num_classes: int, *, is_vos_run: bool
) -> tuple[int, ...]:
    """Return the pixel value of each class, background first, by the first rule that applies.

    | rule | the masks hold                          | classes | values in the masks | result            |
    | ---- | --------------------------------------- | ------- | ------------------- | ----------------- |
    | 1    | only values of the run, say 0, 200, 100 | 3       | 0, 100              | 0, 200, 100       |
    | 2    | only class indices                      | 3       | 0, 2                | 0, 1, 2           |
    | 3    | one new value for each class            | 3       | 0, 127, 254         | 0, 127, 254       |
    | 4    | more class indices than the model has   | 3       | 0, 1, 2, 5          | 0, 1, 2, 5        |
    | 5    | black and white, with any grey edges    | 2       | 0, 90, 255          | 0, 255            |
    | 6    | anything else                           | 3       | 0, 60, 90, 255      | the expected ones |

    The *expected* values are the run's, or else the class indices. ``is_vos_run`` is whether the run had the layout
    ``vos`` (video object segmentation), which always assigns pixel values to classes in rising order.
    """
    object_values = sorted(nonzero_values - {ignore})
    largest = max(object_values, default=0)
    class_indices = tuple(range(num_classes))
    expected_values = run_values or class_indices

    if run_values and set(object_values) <= set(run_values):  # rule 1
        return run_values
    if largest < num_classes:  # rule 2
        return class_indices

    has_value_per_class = len(object_values) == num_classes - 1
    rising_values = (0, *object_values)
    if has_value_per_class and is_vos_run:  # rule 3
        return rising_values
    if has_value_per_class and nonzero_values.isdisjoint(expected_values):
        _require_clear_order(rising_values, run_values)
        return rising_values

    if largest < MIN_WHITE:  # rule 4
        model_values = run_values if set(run_values) & set(object_values) else class_indices
        further_values = [value for value in object_values if value not in model_values]
        return (*model_values, *further_values)

    is_run_white_bright_enough = max(run_values, default=0) >= largest
    if num_classes == 2 and is_run_white_bright_enough:  # rule 5
        return run_values
    if num_classes == 2 or object_values == [WHITE]:
        return (0, WHITE)
    return expected_values  # rule 6: the reader will report each mask with other values, with advice


def _require_clear_order(rising_values: tuple[int, ...], run_values: tuple[int, ...]) -> None:
    """Raise `DataError` unless the values look like class indices that were scaled up, and the run's rose too."""
    is_evenly_spaced = np.ptp(np.diff(rising_values)) <= 1
    did_run_values_rise = run_values == tuple(sorted(run_values))
    if not (is_evenly_spaced and did_run_values_rise):
        raise DataError(
            f"The masks hold the values {list(rising_values)}, which do not say which class each is. Give them in the "
            "order of the model's classes, background first, with dataset.mask_values=[…]."
        )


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
