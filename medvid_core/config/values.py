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

_BOOLEAN_WORDS = dict.fromkeys(("true", "yes", "on", "y", "1"), True) | dict.fromkeys(
    ("false", "no", "off", "n", "0"), False
)


def convert_value(value: Any, annotation: Any) -> Any:
    """Convert a value to the type of its setting if that is unambiguous; otherwise return it unchanged.

    Numbers and booleans may be given as text, also inside lists and mappings. If a setting takes a number or a word,
    ``"4"`` is the number.
    """
    origin = typing.get_origin(annotation)
    type_arguments = typing.get_args(annotation)
    if origin in (tuple, list) and type_arguments and isinstance(value, list | tuple):
        has_variable_length = origin is list or ... in type_arguments
        item_types = type_arguments[:1] * len(value) if has_variable_length else type_arguments
        items = list(map(convert_value, value, item_types, strict=True)) if len(item_types) == len(value) else value
        return tuple(items) if isinstance(value, tuple) else items
    if origin in (dict, Mapping) and type_arguments and isinstance(value, Mapping):
        return {
            convert_value(key, type_arguments[0]): convert_value(item, type_arguments[1]) for key, item in value.items()
        }
    allowed_types = type_arguments if origin is typing.Union else (annotation,)
    if isinstance(value, list | tuple | Mapping):
        container_types = [allowed for allowed in allowed_types if typing.get_origin(allowed)]
        if len(container_types) == 1 and len(allowed_types) > 1:  # a union with a single container type
            return convert_value(value, container_types[0])
        return value
    if isinstance(value, bool):  # a parser has read `true` as a boolean, but the setting may take only text
        return str(value).lower() if str in allowed_types and bool not in allowed_types else value
    if isinstance(value, float) and float not in allowed_types and int in allowed_types:
        return int(value) if value.is_integer() else value
    return _parse_scalar(value, allowed_types) if isinstance(value, str) else value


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
    if bool in allowed_types and word in _BOOLEAN_WORDS:
        return _BOOLEAN_WORDS[word]
    if type(None) in allowed_types and str not in allowed_types and word in ("null", "none", "~"):
        return None
    return text


def _parse_number(word: str) -> int | float | None:
    """Parse a number, or return None if the word is none. Leading zeros do not make it octal."""
    try:
        number = int(word, 0) if re.match("[-+]?0[xb]", word) else float(word)
        if math.isnan(number):
            return None
        return int(word) if re.fullmatch(r"[-+]?[0-9_]+", word) and math.isfinite(number) else number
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
        if re.fullmatch(r"[-+]?[0-9]+,[0-9]+(e[-+]?[0-9]+)?", text, re.IGNORECASE):
            return " Write it without a comma: decimals take a point."
        if re.fullmatch(r"[0-9.,]+\s*%", text):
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
