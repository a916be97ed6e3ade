"""Convert settings as users type them to the types of their fields. The meaning of a text depends on that type.

    value          type of the field      result
    "1"            int                    1
    "1"            bool                   True
    "1"            str                    "1"
    "1e3"          int                    1000
    "none"         int | None             None
    ["64", "64"]   tuple[int, int]        [64, 64]
    "many"         int                    "many"

Nothing here rejects a value. One that does not fit is returned unchanged, for `medvid_core.config.sections` to report.
"""

import dataclasses
import functools
import math
import re
import typing
from collections.abc import Callable, Mapping
from typing import Any

MAPPING_KEYS = ("optimizer.lr_scale",)
"""Keys whose value is a mapping, set as a whole: its entries are not configuration keys."""

_TRUE_WORDS = ("true", "yes", "on", "y", "1")
_FALSE_WORDS = ("false", "no", "off", "n", "0")
_NULL_WORDS = ("null", "none", "~")


def convert_value(value: Any, annotation: Any) -> Any:
    """Convert a value to the type of its setting if that is unambiguous; otherwise return it unchanged.

    Numbers and booleans may be given as text, also inside lists and mappings. If a setting takes a number or a word,
    ``"4"`` is the number.
    """
    if isinstance(value, list | tuple | Mapping):
        return _convert_container(value, annotation)
    is_union = typing.get_origin(annotation) is typing.Union
    allowed_types = typing.get_args(annotation) if is_union else (annotation,)
    if isinstance(value, str):
        return _parse_scalar(value, allowed_types)
    if isinstance(value, bool):  # a parser has read `true` as a boolean, but the setting may take only text
        needs_text = str in allowed_types and bool not in allowed_types
        return str(value).lower() if needs_text else value
    if isinstance(value, float):
        needs_integer = int in allowed_types and float not in allowed_types
        return int(value) if needs_integer and value.is_integer() else value
    return value


def _convert_container(value: list[Any] | tuple[Any, ...] | Mapping[Any, Any], annotation: Any) -> Any:
    """Convert the items of a list, tuple or mapping, if the annotation gives their types."""
    origin = typing.get_origin(annotation)  # such as `tuple` for `tuple[int, int]`
    type_arguments = typing.get_args(annotation)
    if not type_arguments:
        return value
    if origin is typing.Union:  # such as `list[int] | None`; with several container types, the choice is ambiguous
        container_types = [member for member in type_arguments if typing.get_origin(member)]
        return _convert_container(value, container_types[0]) if len(container_types) == 1 else value
    if origin in (dict, Mapping) and isinstance(value, Mapping):
        return {
            convert_value(key, type_arguments[0]): convert_value(item, type_arguments[1]) for key, item in value.items()
        }
    if origin in (tuple, list) and isinstance(value, list | tuple):
        has_variable_length = origin is list or ... in type_arguments
        item_types = (type_arguments[0],) * len(value) if has_variable_length else type_arguments
        if len(item_types) != len(value):
            return value
        items = [convert_value(item, item_type) for item, item_type in zip(value, item_types, strict=True)]
        return tuple(items) if isinstance(value, tuple) else items
    return value


def _parse_scalar(text: str, allowed_types: tuple[Any, ...]) -> Any:
    """Parse a text as a number, a boolean or null, if the setting allows that type; otherwise return the text."""
    word = text.strip().replace("\u2212", "-").lower()  # the typographic minus sign
    number = _parse_number(word)
    if int in allowed_types and isinstance(number, int):
        return number
    if float in allowed_types and number is not None:
        return float(number)
    if int in allowed_types and isinstance(number, float) and number.is_integer():
        return int(number)
    if bool in allowed_types and word in _TRUE_WORDS + _FALSE_WORDS:
        return word in _TRUE_WORDS
    if type(None) in allowed_types and str not in allowed_types and word in _NULL_WORDS:
        return None
    return text


def _parse_number(word: str) -> int | float | None:
    """Parse ``12``, ``1e3`` or ``0x1f``; return None for NaN and other words. Leading zeros do not mean octal."""
    is_hex_or_binary = re.match("[-+]?0[xb]", word)
    has_only_digits = re.fullmatch(r"[-+]?[0-9_]+", word)
    try:
        number = int(word, 0) if is_hex_or_binary else float(word)
        if math.isnan(number):
            return None
        return int(word) if has_only_digits and math.isfinite(number) else number
    except ValueError, OverflowError:
        return None


@functools.cache
def _get_field_types(config_class: type) -> dict[str, Any]:
    return typing.get_type_hints(config_class) if dataclasses.is_dataclass(config_class) else {}


def convert_settings(settings: Mapping[str, Any], sections: Mapping[str, type]) -> dict[str, Any]:
    """Apply `convert_value` to the dotted settings of these sections, and leave all others unchanged."""
    typed_settings = dict(settings)
    for key, value in settings.items():
        section, _, name = key.partition(".")
        if section in sections and name in _get_field_types(sections[section]):
            typed_settings[key] = convert_value(value, _get_field_types(sections[section])[name])
    return typed_settings


def explain_type_mismatch(value: Any, annotation: Any) -> str:
    """Return a hint, with a leading space, on why a value does not fit its type; an empty string if there is none."""
    expects_list = typing.get_origin(annotation) in (tuple, list)
    if expects_list and isinstance(value, str) and value.strip().startswith("["):
        return " Remove the quotes around the list."
    item_types = typing.get_args(annotation)
    # A list with decimal commas, such as [0,5,0,25], is read as twice as many numbers.
    if isinstance(value, list) and set(item_types) == {float} and len(value) == 2 * len(item_types):
        return " Write decimals with a point: a comma separates the items."
    if expects_list and not isinstance(value, list):
        return ""
    items = value if isinstance(value, list) else [value]
    for text in map(str, items):
        if re.fullmatch(r"[-+]?[0-9]+,[0-9]+(e[-+]?[0-9]+)?", text, re.IGNORECASE):  # such as 0,5 or 1,5e-3
            return " Write it without a comma: decimals take a point."
        if re.fullmatch(r"[0-9.,]+\s*%", text):  # such as 5 %
            return " Write a fraction, such as 0.05 for 5 %."
    return ""


def flatten(nested: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return ``{"a": {"b": 1}}`` as ``{"a.b": 1}``; the values of `MAPPING_KEYS` stay whole."""
    flat: dict[str, Any] = {}
    for key, value in nested.items():
        if isinstance(value, Mapping) and f"{prefix}{key}" not in MAPPING_KEYS:
            flat.update(flatten(value, f"{prefix}{key}."))
        else:
            flat[f"{prefix}{key}"] = value
    return flat


def map_strings(value: Any, change: Callable[[str], str]) -> Any:
    """Apply ``change`` to every string in a nested value. Tuples become lists."""
    if isinstance(value, Mapping):
        return {key: map_strings(item, change) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [map_strings(item, change) for item in value]
    return change(value) if isinstance(value, str) else value
