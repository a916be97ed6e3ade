"""Rules that check the labels of a case, and convert them to numbers.

For an output with the classes ``("cyst", "polyp")``::

    task             given              becomes
    classification   "polyp" or "1"     1
    multilabel       ["polyp"]          (0, 1)
    regression       "2.5"              2.5
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from medvid.cohort.fields.type_rules import NUMBER, TypeRule, are_mappings, build_error, to_number, tuple_of
from medvid_core.errors import join_truncated
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def build_label_rule(output: OutputSpec) -> TypeRule:
    """Return the rule for one label, which is NaN if it is unknown. A class or a grade may be given by its name."""
    is_single_class = task_of(output).exclusive
    class_names = output.classes if is_single_class else ()

    def convert(value: Any) -> int | float:
        if value is None:
            return math.nan
        if isinstance(value, str):
            return _parse_label(value, class_names)
        return to_number(value)

    description = f"the index or the name of a class ({join_truncated(class_names)})" if class_names else "a number"
    return TypeRule(description, NUMBER.accepts, convert)


def _parse_label(text: str, class_names: Sequence[str]) -> int | float:
    """Return the index of the class that a text names or numbers. Without classes, return the text as a number."""
    if text in class_names:
        return class_names.index(text)
    if any(name.isdigit() for name in class_names):  # "0" might be a wrong name as well as an index
        raise build_error(text)
    try:
        return int(text) if class_names else float(text)
    except ValueError:
        raise build_error(text) from None


def build_video_label_rule(output: OutputSpec) -> TypeRule:
    """Return the rule for a video-level label. A multilabel target may also be a list of class names."""
    task = task_of(output)
    label = build_label_rule(output)
    label_tuple = tuple_of(label)
    is_multilabel = task.several and not task.numeric

    def convert(value: Any) -> Any:
        is_single = isinstance(value, str) or not isinstance(value, Iterable) or getattr(value, "ndim", None) == 0
        items = [value] if is_single else list(value)
        if is_multilabel and all(isinstance(item, str) and item in output.classes for item in items):
            return tuple(int(name in items) for name in output.classes)
        return label.convert(value) if is_single else label_tuple.convert(items)

    def accepts(values: Collection[Any]) -> bool:
        if label.accepts(values):
            return True
        # An empty tuple may be a list of no class names, which must be converted to zeros.
        return label_tuple.accepts(values) and all(len(labels) > 0 for labels in values)

    description = f"a 0 or 1 for each class, or the names of those that apply ({join_truncated(output.classes)})"
    return TypeRule(description if is_multilabel else label.description, accepts, convert)


def build_label_dict_rule(rules: Mapping[str, TypeRule]) -> TypeRule:
    """Return the rule for a dict of labels by output name. A label that is None is unknown, and is dropped."""

    def accepts(mappings: Collection[Any]) -> bool:
        if not are_mappings(mappings):
            return False
        for name, rule in rules.items():
            labels = [mapping[name] for mapping in mappings if name in mapping]
            if not rule.accepts(labels):
                return False
        return True

    def convert(mapping: Any) -> dict[str, Any]:
        if not isinstance(mapping, Mapping):
            raise build_error(mapping)
        labels = {name: value for name, value in mapping.items() if value is not None}
        for name in labels.keys() & rules.keys():
            try:
                labels[name] = rules[name].convert(labels[name])
            except TypeError as error:
                raise TypeError(f"{name!r} must be {rules[name].description}, and {error}") from None
        return labels

    return TypeRule("a dict of labels by the name of their output", accepts, convert)
