"""Infer the classes of a data set from the values in its masks, if ``dataset.mask_values`` does not give them.

The value ``mask_ignore``, here 255, may be a class, or may mark unlabelled pixels:

| values in one mask | result                                              |
| ------------------ | --------------------------------------------------- |
| 0, 1, 2            | background and two classes                          |
| 0, 1, 2, 255       | the same; 255 is unlabelled                         |
| 0, 255             | background and one class, which is 255              |
| 0, 128, 255        | ambiguous: an error, unless the settings decide it  |
"""

from collections.abc import Sequence
from dataclasses import replace

from medvid_core.errors import DataError
from medvid_standard.datasets.masks.mask_noise import (
    are_class_indices,
)
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_default_classes, make_mask_plan


def plan_classes(config: MaskConfig, values: set[int], values_with_ignore: set[int], subject: str) -> MaskPlan:
    """Assign a class to each mask value, after deciding whether ``mask_ignore`` is a class or means unlabelled.

    ``values_with_ignore`` occur in one mask together with ``mask_ignore``. ``subject`` begins the error messages.
    """
    classes = tuple(config.classes)
    foreground_values = sorted(values - {0, config.mask_ignore})
    if config.mask_ignore in values and _is_ignore_value_a_class(
        config, foreground_values, values_with_ignore, subject
    ):
        config = replace(config, mask_ignore=-1)
        foreground_values = sorted(values - {0})
    if config.mask_nonzero or not foreground_values:
        return make_mask_plan(config)
    classes = classes or make_default_classes(len(foreground_values))
    if foreground_values[-1] < len(classes):  # class numbers, some of them perhaps in no annotation
        foreground_values = list(range(1, len(classes)))
    if max(2, len(classes)) != len(foreground_values) + 1:
        raise DataError(
            f"{subject} hold the values 0, {', '.join(map(str, foreground_values))}, which do not fit "
            f"dataset.classes={list(classes)}. Name background and every class, set dataset.mask_values=[…], "
            "or set dataset.mask_nonzero=true to make one class of all."
        )
    return make_mask_plan(replace(config, classes=classes, mask_values=(0, *foreground_values)))


def _is_ignore_value_a_class(
    config: MaskConfig, foreground_values: Sequence[int], values_with_ignore: set[int], subject: str
) -> bool:
    """Return whether ``mask_ignore``, which occurs in the masks, is a class. Raises `DataError` if that is unclear."""
    occurs_with_class_indices = are_class_indices(foreground_values) and values_with_ignore & {*foreground_values}
    if occurs_with_class_indices:
        return False
    has_class_name = len(config.classes) == len(foreground_values) + 2  # one more name for background, one for it
    if not foreground_values or config.mask_nonzero or has_class_name:
        return True
    if len(config.classes) >= 2:  # the user named the classes, and this value is not among them
        return False
    value_list = ",".join(map(str, (0, *foreground_values)))
    raise DataError(
        f"{subject} hold the values {value_list} and {config.mask_ignore}, which normally means unlabelled. "
        f'Set "dataset.mask_values=[{value_list},{config.mask_ignore}]" if it is a class here, [{value_list}] '
        "if it is not, or dataset.mask_nonzero=true if every non-zero pixel is the one class."
    )
