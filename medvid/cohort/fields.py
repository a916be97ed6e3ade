"""Validate the fields of a plugin's cases, and convert them to their declared types.

Tables and NumPy often give a closely related type: a number for a patient id, a name for a class, a list for a tuple.
Such values are converted. Any other value raises an error that names its field, instead of failing later elsewhere::

    field      given         becomes
    group_id   7.0           "7"
    labelled   [0, 5]        (0, 5)
    frames     2.5           an error: it must be a whole number
"""

import math
import numbers
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import batched, chain
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from medvid_core.cases import Case, Index, Source, TimeStamps, replace_fields
from medvid_core.errors import PluginError, join_truncated
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_CASES_PER_BLOCK = 256
"""Cases are checked in blocks of this size, which stay in the CPU cache while all their fields are visited."""


class _TypeRule(NamedTuple):
    """How to check and convert the values of one type. Functions such as `_tuple_of` combine rules into larger ones.

    Attributes:
        description: the type, as error messages describe it.
        accepts: whether all given values already have the type. It takes many at once, for speed on a million cases.
        convert: returns a value in that type, or raises TypeError or ValueError.
    """

    description: str
    accepts: Callable[[Collection[Any]], bool]
    convert: Callable[[Any], Any]


def convert_fields(index: Index) -> Index:
    """Return an index whose outputs, cases and sources have the declared types.

    Raises:
        PluginError: a value cannot be converted; the message names the case, the field and the value.
    """
    outputs = _convert(_tuple_of(_instance_of(OutputSpec)), index.outputs, "Index.outputs")
    outputs = tuple(_convert_output(output) for output in outputs)
    cases = _convert(_tuple_of(_instance_of(Case)), index.cases, "Index.cases")
    rules = _list_case_rules(outputs)
    blocks = (_convert_cases(block, rules) for block in batched(cases, _CASES_PER_BLOCK, strict=False))
    cases = tuple(chain.from_iterable(blocks))
    skipped = _convert(_mapping_of(_TEXT), index.skipped, "Index.skipped")
    unannotated = frozenset(_convert(_tuple_of(_NAME), index.unannotated, "Index.unannotated"))
    return replace(index, cases=cases, outputs=outputs, skipped=skipped, unannotated=unannotated)


def _convert(rule: _TypeRule, value: Any, field_label: str) -> Any:
    if rule.accepts([value]):
        return value
    try:
        return rule.convert(value)
    except (TypeError, ValueError) as error:
        raise PluginError(f"{field_label} must be {rule.description}, but {error}.") from None


def _convert_output(output: OutputSpec) -> OutputSpec:
    classes = _convert(_tuple_of(_NAME), output.classes, f"OutputSpec.classes of {output.name!r}")
    return replace(output, classes=classes)


def _convert_cases(cases: Sequence[Case], rules: Mapping[str, _TypeRule]) -> Sequence[Case]:
    for name, rule in rules.items():
        if not rule.accepts(list(map(attrgetter(name), cases))):
            cases = [_convert_case(case, name, rule) for case in cases]
    return cases


def _convert_case(case: Case, name: str, rule: _TypeRule) -> Case:
    return replace_fields(case, **{name: _convert(rule, getattr(case, name), f"Case {case.case_id!r}: {name}")})


def _list_case_rules(outputs: Sequence[OutputSpec]) -> dict[str, _TypeRule]:
    labels = {output.name: _build_label_rule(output) for output in outputs}
    frame_labels = {name: _tuple_of(rule) for name, rule in labels.items()}
    targets = {output.name: _build_target_rule(output) for output in outputs}
    return {
        "case_id": _NAME,
        "group_id": _NAME,
        "frames": _INTEGER,
        "streams": _mapping_of(_SOURCE),
        "labelled": _optional(_tuple_of(_INTEGER)),
        **dict.fromkeys(("model_labelled", "source_frames", "unknown_classes"), _tuple_of(_INTEGER)),
        "split": _optional(_NAME),
        **dict.fromkeys(("study_id", "stratum", "modality", "shows", "view", "visit_time"), _TEXT),
        **dict.fromkeys(("study_uid", "recording", "public_name"), _TEXT),
        **dict.fromkeys(("has_changing_scale", "has_playback_rate", "is_still"), _FLAG),
        "fps": _optional(_NUMBER),
        "spacing": _optional(_tuple_of(_NUMBER, length=2)),
        "pixel_aspect": _NUMBER,
        "times_s": _tuple_of(_NUMBER),
        "regions": _tuple_of(_REGION),
        "points": _mapping_of(_mapping_of(_tuple_of(_POINT), keys=_FRAME_NUMBER)),
        "history": _mapping_of(_tuple_of(_VISIT)),
        "aliases": _tuple_of(_NAME),
        "metadata": _mapping_of(_TEXT),
        "targets": _build_label_dict_rule(targets),
        "frame_targets": _build_label_dict_rule(frame_labels),
    }


# -- Single values -----------------------------------------------------------------------------------------------------


def _build_error(value: object) -> TypeError:
    is_simple = isinstance(value, str | numbers.Number | None)
    return TypeError(f"it has {value!r}" if is_simple else f"it has a value of the type {type(value).__name__}")


def _build_type_check(*types: type) -> Callable[[Collection[Any]], bool]:
    return lambda values: set(map(type, values)).issubset(types)


def _is_missing(value: object) -> bool:
    """Whether a value is what a table gives for an empty cell."""
    return value is None or (isinstance(value, float | np.floating) and math.isnan(value))


def _to_number(value: Any) -> int | float:
    value = value.item() if getattr(value, "ndim", None) == 0 else value  # of NumPy or PyTorch
    if not isinstance(value, numbers.Real):
        raise _build_error(value)
    return int(value) if isinstance(value, numbers.Integral) else float(value)


def _to_integer(value: Any) -> int:
    if isinstance(value, bool | np.bool_):
        raise _build_error(value)
    number = _to_number(value)
    if not number.is_integer():
        raise _build_error(value)
    return int(number)


def _to_name(value: Any) -> str:
    """Return a text, a path or a whole number as text. The patients 7 and 7.0 are the same."""
    return str(value) if isinstance(value, str | os.PathLike) else str(_to_integer(value))


def _to_text(value: Any) -> str:
    if callable(value) or (isinstance(value, Collection) and not isinstance(value, str)):
        raise _build_error(value)
    return "" if _is_missing(value) else str(value)


def _to_flag(value: Any) -> bool:
    if (number := _to_number(value)) not in (0, 1):
        raise _build_error(value)
    return bool(number)


def _to_frame_number(value: Any) -> int:
    """Return the number of a frame, which JSON gives as text if it is a key."""
    return int(value) if isinstance(value, str) and value.isdecimal() else _to_integer(value)


_NAME = _TypeRule("a text or a whole number", _build_type_check(str), _to_name)
_TEXT = _TypeRule("a text", _build_type_check(str), _to_text)
_INTEGER = _TypeRule("a whole number", _build_type_check(int), _to_integer)
_NUMBER = _TypeRule("a number", _build_type_check(int, float), _to_number)
_NUMBER_OR_NAN = _NUMBER._replace(convert=lambda value: math.nan if value is None else _to_number(value))
_FRAME_NUMBER = _TypeRule("the number of a frame", _build_type_check(int), _to_frame_number)
_FLAG = _TypeRule("True or False", _build_type_check(bool), _to_flag)


def _instance_of(expected_type: type) -> _TypeRule:
    def convert(value: object) -> object:
        if not isinstance(value, expected_type):
            raise _build_error(value)
        return value

    return _TypeRule(f"a medvid_core.{expected_type.__name__}", _build_type_check(expected_type), convert)


# -- Containers --------------------------------------------------------------------------------------------------------


def _optional(rule: _TypeRule) -> _TypeRule:
    def accepts(values: Collection[Any]) -> bool:
        return rule.accepts([value for value in values if value is not None])

    return _TypeRule(
        f"None or {rule.description}", accepts, lambda value: None if _is_missing(value) else rule.convert(value)
    )


def _tuple_of(rule: _TypeRule, length: int | None = None) -> _TypeRule:
    def accepts(values: Collection[Any]) -> bool:
        if not _build_type_check(tuple, TimeStamps)(values):
            return False
        if length and not set(map(len, values)) <= {length}:
            return False
        return rule.accepts(list(chain.from_iterable(values)))

    def convert(value: Any) -> tuple[Any, ...]:
        if isinstance(value, str | Mapping) or not isinstance(value, Iterable):
            raise _build_error(value)
        items = tuple(map(rule.convert, sorted(value) if isinstance(value, set) else value))
        if length and len(items) != length:
            raise ValueError(f"its length is {len(items)}")
        return TimeStamps(items, value.header_fps) if isinstance(value, TimeStamps) else items

    length_text = f"{length} " if length else ""
    return _TypeRule(f"a tuple of {length_text}items, each {rule.description}", accepts, convert)


def _record_of(description: str, *rules: _TypeRule) -> _TypeRule:
    """Return the rule for a tuple in which each position has its own meaning."""
    any_items = _tuple_of(_TypeRule("anything", lambda _: True, lambda value: value), length=len(rules))

    def accepts(records: Collection[Any]) -> bool:
        if not any_items.accepts(records):
            return False
        return all(rule.accepts([record[index] for record in records]) for index, rule in enumerate(rules))

    def convert(record: Any) -> tuple[Any, ...]:
        if isinstance(record, set):  # it has no order
            raise _build_error(record)
        return tuple(rule.convert(item) for rule, item in zip(rules, any_items.convert(record), strict=True))

    return _TypeRule(description, accepts, convert)


_POINT = _record_of("a pair of numbers (x, y)", _NUMBER_OR_NAN, _NUMBER_OR_NAN)
_VISIT = _record_of("a pair of numbers (seconds, value)", _NUMBER, _NUMBER_OR_NAN)
_REGION = _record_of(
    "(top, left, bottom, right) in whole pixels, followed by mm per row and column", *[_INTEGER] * 4, _NUMBER, _NUMBER
)


def _are_mappings(values: Collection[Any]) -> bool:
    return all(issubclass(kind, Mapping) for kind in set(map(type, values)))


def _mapping_of(rule: _TypeRule, keys: _TypeRule = _NAME) -> _TypeRule:
    def accepts(mappings: Collection[Any]) -> bool:
        if not _are_mappings(mappings) or not keys.accepts(list(chain.from_iterable(mappings))):
            return False
        return rule.accepts([value for mapping in mappings for value in mapping.values()])

    def convert(mapping: Any) -> dict[Any, Any]:
        if not isinstance(mapping, Mapping):
            raise _build_error(mapping)
        return {keys.convert(key): rule.convert(value) for key, value in mapping.items()}

    return _TypeRule(
        f"a dict from {'a name' if keys is _NAME else keys.description} to {rule.description}", accepts, convert
    )


def _are_sources(values: Collection[Any]) -> bool:
    if not all(issubclass(kind, Source) for kind in set(map(type, values))):
        return False
    return _tuple_of(_NAME).accepts([source.paths for source in values])


def _to_source(source: Any) -> Source:
    if not isinstance(source, Source):
        raise _build_error(source)
    paths: Any = source.paths
    paths = [paths] if isinstance(paths, str | os.PathLike) else paths
    return replace(source, paths=tuple("" if path is None else os.fspath(path) for path in paths))


_SOURCE = _TypeRule("a medvid_core.Source with paths as text", _are_sources, _to_source)


# -- Labels ------------------------------------------------------------------------------------------------------------


def _build_label_rule(output: OutputSpec) -> _TypeRule:
    """Return the rule for one label, which is NaN if it is unknown. A class or a grade may be given by its name."""
    task = task_of(output)
    names = output.classes if task.exclusive else ()

    def convert(value: Any) -> int | float:
        if value is None:
            return math.nan
        if not isinstance(value, str):
            return _to_number(value)
        if value in names:
            return names.index(value)
        has_numeric_class_names = any(name.isdigit() for name in names)
        if not has_numeric_class_names:  # otherwise "0" might be a wrong name as well as an index
            with suppress(ValueError):
                return int(value) if names else float(value)
        raise _build_error(value)

    description = f"the index or the name of a class ({join_truncated(names)})" if names else "a number"
    return _TypeRule(description, _NUMBER.accepts, convert)


def _build_target_rule(output: OutputSpec) -> _TypeRule:
    """Return the rule for a video-level label. A multilabel target may also be a list of class names."""
    task = task_of(output)
    label = _build_label_rule(output)
    label_tuple = _tuple_of(label)
    takes_names = task.several and not task.numeric

    def convert(value: Any) -> Any:
        is_single = isinstance(value, str) or not isinstance(value, Iterable) or getattr(value, "ndim", None) == 0
        items = [value] if is_single else list(value)
        if takes_names and all(isinstance(item, str) and item in output.classes for item in items):
            return tuple(int(name in items) for name in output.classes)
        return label.convert(value) if is_single else label_tuple.convert(items)

    def accepts(values: Collection[Any]) -> bool:
        return label.accepts(values) or (label_tuple.accepts(values) and all(values))

    description = f"a 0 or 1 for each class, or the names of those that apply ({join_truncated(output.classes)})"
    return _TypeRule(description if takes_names else label.description, accepts, convert)


def _build_label_dict_rule(rules: Mapping[str, _TypeRule]) -> _TypeRule:
    """Return the rule for a dict of labels. A label that is None is unknown, and is dropped."""

    def accepts(mappings: Collection[Any]) -> bool:
        return _are_mappings(mappings) and all(
            rule.accepts([mapping[name] for mapping in mappings if name in mapping]) for name, rule in rules.items()
        )

    def convert(mapping: Any) -> dict[str, Any]:
        if not isinstance(mapping, Mapping):
            raise _build_error(mapping)
        labels = {name: value for name, value in mapping.items() if value is not None}
        for name in labels.keys() & rules.keys():
            try:
                labels[name] = rules[name].convert(labels[name])
            except TypeError as error:
                raise TypeError(f"{name!r} must be {rules[name].description}, and {error}") from None
        return labels

    return _TypeRule("a dict of labels by the name of their output", accepts, convert)
