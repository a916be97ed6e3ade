"""Build the dataclass of a section of the settings, such as ``model.…``, and validate the types of its values.

Settings have dotted keys, ``SECTION.NAME``, and each section is a dataclass with a field for each name. A value is
first converted from the form in which the user typed it (`medvid_core.config.values`), and then checked against the
type of its field by OmegaConf. A mistake raises a `ConfigError` that names the key and says what is allowed.
"""

import copy
import dataclasses
import functools
import math
import re
import typing
from collections.abc import Mapping
from typing import Any

from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from medvid_core import remedies
from medvid_core.caller import spell_origin
from medvid_core.config.values import convert_value, explain_type_mismatch, map_strings
from medvid_core.errors import ConfigError, PluginError
from medvid_core.specs import Settings, resolve


@functools.cache
def _build_schema(config_class: type) -> Any:
    """Return OmegaConf's typed node for a section. Callers change a copy, which is four times faster than a new one."""
    return OmegaConf.structured(config_class)


def _validate(node: Any, key: str, value: Any) -> Any:
    """Return a value as OmegaConf accepts it for the type of its setting.

    OmegaConf accepts ``${…}`` (interpolation) and ``???`` (missing) for any type. To prevent that, a NUL character is
    inserted into them before validation, and removed afterwards.
    """
    escaped = map_strings(value, lambda text: re.sub(r"\$(?=\{)|\?(?=\?\?$)", "\\g<0>\0", text))
    OmegaConf.update(node, key, escaped)
    plain = typing.cast("dict[str, Any]", OmegaConf.to_container(node))[key]
    return map_strings(plain, lambda text: re.sub("([$?])\0", r"\1", text))


def build_typed_section[C](config_class: type[C], section: str, values: Mapping[str, tuple[Any, str]]) -> C:
    """Build a section's dataclass. ``values`` maps each key to its value and, for error messages, its origin."""
    without_default = [
        item.name
        for item in dataclasses.fields(config_class)  # type: ignore[arg-type]
        if item.default is dataclasses.MISSING and item.default_factory is dataclasses.MISSING
    ]
    if without_default:
        reference = f"{config_class.__module__}:{config_class.__qualname__}"
        raise PluginError(f"Every setting needs a default, and {', '.join(without_default)} of {reference} has none.")
    if not values:
        return config_class()
    types = typing.get_type_hints(config_class)
    node = copy.deepcopy(_build_schema(typing.cast("type", config_class)))
    OmegaConf.set_readonly(node, False)
    arguments: dict[str, Any] = {}
    for key, (value, origin) in values.items():
        # `key=` with nothing after it is parsed as None. For a text whose default is empty, it means the empty text.
        if types[key] is str and value is None and getattr(config_class, key, None) == "":
            value = ""
        value = convert_value(value, types[key])
        if types[key] is bool and value not in (True, False):  # OmegaConf takes any number for true
            raise ConfigError(
                f"{section}.{key}={value!r} ({spell_origin(origin)}) cannot be used: it must be true or false."
            )
        try:
            plain = _validate(node, key, value)
        except OmegaConfBaseException as error:
            type_description = remedies.describe_type(types[key])
            reason = (
                f"it must be {type_description}" if type_description else str(error).strip().splitlines()[0].rstrip(".")
            )
            if value == "???":
                reason = "it stands for a missing value. Give the value itself"
            cause = explain_type_mismatch(value, types[key])
            raise ConfigError(
                f"{section}.{key}={value!r} ({spell_origin(origin)}) cannot be used: {reason}.{cause}"
            ) from error
        if _contains_nan(plain):
            raise ConfigError(f"{section}.{key}={value!r} ({spell_origin(origin)}) cannot be used: it is not a number.")
        needs_tuple = isinstance(plain, list) and typing.get_origin(types[key]) is tuple
        arguments[key] = tuple(plain) if needs_tuple else plain
    return config_class(**arguments)


def _contains_nan(value: Any) -> bool:
    """Return whether a value, or an item of a list or dict, is NaN."""
    if isinstance(value, dict):
        value = list(value.values())
    items = value if isinstance(value, list) else [value]
    return any(isinstance(item, float) and math.isnan(item) for item in items)


def build_section(reference: str, section: str, values: Settings) -> Any:
    """Build a plugin component's configuration from plain values.

    Args:
        reference: the configuration dataclass, ``"module:attribute"``.
        section: its name in error messages, e.g. ``model``.
        values: its settings; the rest keep their defaults.

    Raises:
        ConfigError: an unknown setting, or a value of the wrong type.
    """
    config_class = resolve(reference)
    field_names = [item.name for item in dataclasses.fields(config_class)]
    for key in values:
        if key not in field_names:
            remedy = remedies.advise_on_key(
                f"{section}.{key}", values[key], [f"{section}.{name}" for name in field_names]
            )
            raise ConfigError(f"Unknown setting {section}.{key}. {remedy if field_names else 'Leave it out.'}")
    return build_typed_section(config_class, section, {key: (value, "given") for key, value in values.items()})
