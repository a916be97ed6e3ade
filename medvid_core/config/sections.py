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

_OMEGACONF_SYNTAX = re.compile(r"\$(?=\{)|\?(?=\?\?$)")
"""Matches the ``$`` of ``${``, and the first sign of a ``???`` at the end of a text."""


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


def build_typed_section[C](config_class: type[C], section: str, values: Mapping[str, tuple[Any, str]]) -> C:
    """Build a section's dataclass.

    Args:
        config_class: the dataclass.
        section: its name in error messages, such as ``model``.
        values: for each field to set, its value and its origin: where the user has set it, for error messages.
    """
    _require_defaults(config_class)
    if not values:
        return config_class()
    field_types = typing.get_type_hints(config_class)
    schema = copy.deepcopy(_build_schema(typing.cast("type", config_class)))
    OmegaConf.set_readonly(schema, False)
    arguments: dict[str, Any] = {}
    for key, (value, origin) in values.items():
        field_type = field_types[key]
        # `key=` with nothing after it is parsed as None. For a text whose default is empty, it means the empty text.
        if field_type is str and value is None and getattr(config_class, key, None) == "":
            value = ""
        setting = _Setting(section, key, convert_value(value, field_type), field_type, origin)
        arguments[key] = _validate(setting, schema)
    return config_class(**arguments)


def _require_defaults(config_class: type) -> None:
    """Raise a `PluginError` if a field of the dataclass has no default."""
    without_default = [
        item.name
        for item in dataclasses.fields(config_class)
        if item.default is dataclasses.MISSING and item.default_factory is dataclasses.MISSING
    ]
    if without_default:
        reference = f"{config_class.__module__}:{config_class.__qualname__}"
        raise PluginError(f"Every setting needs a default, and {', '.join(without_default)} of {reference} has none.")


@functools.cache
def _build_schema(config_class: type) -> Any:
    """Return OmegaConf's typed node for a section. Callers change a copy, which is four times faster than a new one."""
    return OmegaConf.structured(config_class)


@dataclasses.dataclass(frozen=True)
class _Setting:
    """A value that the user has given for the field ``key`` of a section."""

    section: str
    key: str
    value: Any
    field_type: Any
    origin: str

    def make_error(self, reason: str, hint: str = "") -> ConfigError:
        """Return the error that rejects this value."""
        assignment = f"{self.section}.{self.key}={self.value!r}"
        return ConfigError(f"{assignment} ({spell_origin(self.origin)}) cannot be used: {reason}.{hint}")


def _validate(setting: _Setting, schema: Any) -> Any:
    """Return a setting's value as its field stores it, or raise a `ConfigError`."""
    if setting.field_type is bool and setting.value not in (True, False):  # OmegaConf takes any number for true
        raise setting.make_error("it must be true or false")
    try:
        value = _pass_through_schema(schema, setting.key, setting.value)
    except OmegaConfBaseException as error:
        hint = explain_type_mismatch(setting.value, setting.field_type)
        raise setting.make_error(_explain_rejection(setting, error), hint) from error
    if _contains_nan(value):
        raise setting.make_error("it is not a number")
    needs_tuple = isinstance(value, list) and typing.get_origin(setting.field_type) is tuple
    return tuple(value) if needs_tuple else value


def _pass_through_schema(schema: Any, key: str, value: Any) -> Any:
    """Store a value in OmegaConf's typed node, which checks and converts it, and read it back.

    OmegaConf accepts ``${…}`` (interpolation) and ``???`` (missing) for any type. To prevent that, a NUL character is
    inserted after their first sign before the value is stored, and removed afterwards.
    """
    escaped = map_strings(value, lambda text: _OMEGACONF_SYNTAX.sub("\\g<0>\0", text))
    OmegaConf.update(schema, key, escaped)
    stored = typing.cast("dict[str, Any]", OmegaConf.to_container(schema))[key]
    return map_strings(stored, lambda text: re.sub("([$?])\0", r"\1", text))


def _explain_rejection(setting: _Setting, error: OmegaConfBaseException) -> str:
    """Say why OmegaConf has rejected a value; for an unusual type, in the first line of its own message."""
    if setting.value == "???":
        return "it stands for a missing value. Give the value itself"
    type_description = remedies.describe_type(setting.field_type)
    if type_description:
        return f"it must be {type_description}"
    return str(error).strip().splitlines()[0].rstrip(".")


def _contains_nan(value: Any) -> bool:
    """Return whether a value, or an item of a list or dict, is NaN."""
    if isinstance(value, dict):
        value = list(value.values())
    items = value if isinstance(value, list) else [value]
    return any(isinstance(item, float) and math.isnan(item) for item in items)
