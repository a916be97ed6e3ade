"""Rules that check values for a type, and convert closely related ones. They combine like type annotations::

rule                          type                      converts, for example
INTEGER                       int                       np.int64(3), 3.0 → 3
NAME                          str                       7.0 → "7"
optional(tuple_of(INTEGER))   tuple[int, ...] | None    [0, 5] → (0, 5), and NaN → None
mapping_of(TEXT)              dict[str, str]            {"age": 61} → {"age": "61"}
"""

import math
import numbers
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from medvid_core.cases import Source, TimeStamps


class TypeRule(NamedTuple):
    """How to check and convert the values of one type. Functions such as `tuple_of` combine rules into larger ones.

    Attributes:
        description: the type, as error messages describe it.
        accepts: whether all given values already have the type. It takes many at once, for speed on a million cases.
        convert: returns a value in that type, or raises TypeError or ValueError.
    """

    description: str
    accepts: Callable[[Collection[Any]], bool]
    convert: Callable[[Any], Any]


# -- Single values -----------------------------------------------------------------------------------------------------


def build_error(value: object) -> TypeError:
    """Return the error for a wrong value. Its text continues a sentence: "frames must be a whole number, but …"."""
    is_simple = isinstance(value, str | numbers.Number | None)
    return TypeError(f"it has {value!r}" if is_simple else f"it has a value of the type {type(value).__name__}")


def _build_type_check(*types: type) -> Callable[[Collection[Any]], bool]:
    """Return a `TypeRule.accepts` for values of exactly these types, not of their subclasses."""
    return lambda values: set(map(type, values)).issubset(types)


def _is_missing(value: object) -> bool:
    """Whether a value is what a table gives for an empty cell."""
    return value is None or (isinstance(value, float | np.floating) and math.isnan(value))


def to_number(value: Any) -> int | float:
    """Return a number of Python, NumPy or PyTorch as a plain int or float."""
    value = value.item() if getattr(value, "ndim", None) == 0 else value
    if not isinstance(value, numbers.Real):
        raise build_error(value)
    return int(value) if isinstance(value, numbers.Integral) else float(value)


def _to_integer(value: Any) -> int:
    if isinstance(value, bool | np.bool_):
        raise build_error(value)
    number = to_number(value)
    if not number.is_integer():
        raise build_error(value)
    return int(number)


def _to_name(value: Any) -> str:
    """Return a text, a path or a whole number as text. The patients 7 and 7.0 are the same."""
    return str(value) if isinstance(value, str | os.PathLike) else str(_to_integer(value))


def _to_text(value: Any) -> str:
    if callable(value) or (isinstance(value, Collection) and not isinstance(value, str)):
        raise build_error(value)
    return "" if _is_missing(value) else str(value)


def _to_flag(value: Any) -> bool:
    if (number := to_number(value)) not in (0, 1):
        raise build_error(value)
    return bool(number)


def _to_frame_number(value: Any) -> int:
    """Return the number of a frame, which JSON gives as text if it is a key."""
    return int(value) if isinstance(value, str) and value.isdecimal() else _to_integer(value)


NAME = TypeRule("a text or a whole number", _build_type_check(str), _to_name)
TEXT = TypeRule("a text", _build_type_check(str), _to_text)
INTEGER = TypeRule("a whole number", _build_type_check(int), _to_integer)
NUMBER = TypeRule("a number", _build_type_check(int, float), to_number)
NUMBER_OR_NAN = NUMBER._replace(convert=lambda value: math.nan if value is None else to_number(value))
FRAME_NUMBER = TypeRule("the number of a frame", _build_type_check(int), _to_frame_number)
FLAG = TypeRule("True or False", _build_type_check(bool), _to_flag)


def instance_of(expected_type: type) -> TypeRule:
    """Return the rule for instances of a class of ``medvid_core``. Nothing is converted."""

    def convert(value: object) -> object:
        if not isinstance(value, expected_type):
            raise build_error(value)
        return value

    return TypeRule(f"a medvid_core.{expected_type.__name__}", _build_type_check(expected_type), convert)


# -- Containers --------------------------------------------------------------------------------------------------------


def optional(rule: TypeRule) -> TypeRule:
    """Return the rule for a value that may also be None. NaN, as in an empty cell, becomes None."""

    def accepts(values: Collection[Any]) -> bool:
        return rule.accepts([value for value in values if value is not None])

    def convert(value: Any) -> Any:
        return None if _is_missing(value) else rule.convert(value)

    return TypeRule(f"None or {rule.description}", accepts, convert)


def tuple_of(rule: TypeRule, length: int | None = None) -> TypeRule:
    """Return the rule for a tuple of like items. A set is sorted. `TimeStamps`, a kind of tuple, keep their type."""

    def accepts(values: Collection[Any]) -> bool:
        if not _build_type_check(tuple, TimeStamps)(values):
            return False
        if length and any(found != length for found in set(map(len, values))):
            return False
        return rule.accepts(list(chain.from_iterable(values)))

    def convert(value: Any) -> tuple[Any, ...]:
        if isinstance(value, str | Mapping) or not isinstance(value, Iterable):
            raise build_error(value)
        items = tuple(map(rule.convert, sorted(value) if isinstance(value, set) else value))
        if length and len(items) != length:
            raise ValueError(f"its length is {len(items)}")
        return TimeStamps(items, value.header_fps) if isinstance(value, TimeStamps) else items

    length_text = f"{length} " if length else ""
    return TypeRule(f"a tuple of {length_text}items, each {rule.description}", accepts, convert)


def record_of(description: str, *rules: TypeRule) -> TypeRule:
    """Return the rule for a tuple in which each position has its own meaning."""
    anything = TypeRule("anything", accepts=lambda _: True, convert=lambda value: value)
    right_length = tuple_of(anything, length=len(rules))

    def accepts(records: Collection[Any]) -> bool:
        if not right_length.accepts(records):
            return False
        return all(rule.accepts([record[index] for record in records]) for index, rule in enumerate(rules))

    def convert(record: Any) -> tuple[Any, ...]:
        if isinstance(record, set):  # it has no order
            raise build_error(record)
        items = right_length.convert(record)
        return tuple(rule.convert(item) for rule, item in zip(rules, items, strict=True))

    return TypeRule(description, accepts, convert)


def are_mappings(values: Collection[Any]) -> bool:
    """Whether all values are mappings."""
    return all(issubclass(kind, Mapping) for kind in set(map(type, values)))


def mapping_of(rule: TypeRule, keys: TypeRule = NAME) -> TypeRule:
    """Return the rule for a dict whose values follow ``rule``, and whose keys follow ``keys``."""

    def accepts(mappings: Collection[Any]) -> bool:
        if not are_mappings(mappings) or not keys.accepts(list(chain.from_iterable(mappings))):
            return False
        return rule.accepts([value for mapping in mappings for value in mapping.values()])

    def convert(mapping: Any) -> dict[Any, Any]:
        if not isinstance(mapping, Mapping):
            raise build_error(mapping)
        return {keys.convert(key): rule.convert(value) for key, value in mapping.items()}

    key_description = "a name" if keys is NAME else keys.description
    return TypeRule(f"a dict from {key_description} to {rule.description}", accepts, convert)


def _are_sources(values: Collection[Any]) -> bool:
    if not all(issubclass(kind, Source) for kind in set(map(type, values))):
        return False
    return tuple_of(NAME).accepts([source.paths for source in values])


def _to_source(source: Any) -> Source:
    if not isinstance(source, Source):
        raise build_error(source)
    paths: Any = source.paths
    paths = [paths] if isinstance(paths, str | os.PathLike) else paths
    return replace(source, paths=tuple("" if path is None else os.fspath(path) for path in paths))


SOURCE = TypeRule("a medvid_core.Source with paths as text", _are_sources, _to_source)
