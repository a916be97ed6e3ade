"""The settings that a derived model adds to those of its base model. Imports no torch.

``medvid.derive("unet", ..., settings={"model.gru_layers": 2})`` needs a subclass of the base model's configuration
class, with the further field ``gru_layers``.

`ModelSpec.config` is a ``"module:attribute"`` reference to a dataclass. For a derived model, the attribute's name
encodes the whole definition of the class: it is ``Config_`` followed by the URL-encoded JSON of ``["unet",
{"gru_layers": 2}]``. This module's ``__getattr__`` builds the class from that name. So any process can build the class,
and unpickle its instances.
"""

import dataclasses
import functools
import json
import keyword
import math
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote, unquote

from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError
from medvid_core.io.json import parse_json
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec, resolve

_PREFIX = "Config_"


def parse_added_settings(settings: object) -> dict[str, Any]:
    """Return the defaults of new settings, by their names without ``model.``.

    Raises:
        ConfigError: a key is not of the form ``model.NAME``, or a default has no type that a setting can have.
    """
    example = "as in settings={'model.gru_layers': 2}"
    if not isinstance(settings, Mapping):
        raise ConfigError(f"settings has the type {type(settings).__name__}. Give each its default, {example}.")
    defaults = {}
    for key, default in flatten(settings).items():
        name = key.removeprefix("model.")
        if not name.isidentifier() or keyword.iskeyword(name) or name.startswith("_") or name == "name":
            raise ConfigError(
                f"{key} cannot be a new setting. Name it model.NAME, {example}. Known settings go into recipe."
            )
        if _infer_type(default) is None:
            raise ConfigError(
                f"The default of {key}, {default!r}, does not tell its type. Give True or False, a finite number, a "
                "text, or a list of one of these that is not empty."
            )
        defaults[name] = tuple(default) if isinstance(default, list) else default
    return defaults


def _infer_type(default: object) -> Any:
    """Return the type of a setting with this default, or None if no setting can have that type."""
    if isinstance(default, list | tuple):
        types = {_infer_type(item) for item in default}
        if types == {int, float}:
            types = {float}
        item_type = types.pop() if len(types) == 1 else None
        return tuple[item_type, ...] if item_type in (bool, int, float, str) else None  # type: ignore[valid-type]
    if isinstance(default, float) and not math.isfinite(default):
        return None
    return type(default) if type(default) in (bool, int, float, str) else None


def make_config_reference(base: str, defaults: Mapping[str, Any]) -> str:
    """Return a reference to the config class of the model ``base``, extended by settings with these defaults."""
    definition = quote(json.dumps([base, defaults]), safe="").replace(".", "%2E")  # pickle splits names at dots
    return f"{__name__}:{_PREFIX}{definition}"


def list_added_keys(model: ModelSpec) -> set[str]:
    """Return the dotted keys of the settings that a derived model has added."""
    return {f"model.{name}" for name in model.added_settings}


@functools.cache
def __getattr__(name: str) -> type:
    """Build the class that `make_config_reference` refers to. Raises a `ConfigError` if a setting is not new."""
    if not name.startswith(_PREFIX):
        raise AttributeError(name)
    base, defaults = parse_json(unquote(name.removeprefix(_PREFIX)))
    base_class = resolve(registry().get(ModelSpec, base).config)
    if existing_keys := [key for key in defaults if hasattr(base_class(), key)]:
        raise ConfigError(
            f"{base} has model.{existing_keys[0]} already. Give its value in recipe, or name your setting otherwise."
        )
    fields = [
        (key, _infer_type(default), dataclasses.field(default=tuple(default) if isinstance(default, list) else default))
        for key, default in defaults.items()
    ]
    config_class = dataclasses.make_dataclass(
        base_class.__name__,
        fields,
        bases=(base_class,),
        namespace={"__doc__": base_class.__doc__},
        frozen=base_class.__dataclass_params__.frozen,
        kw_only=True,
        module=__name__,
    )
    config_class.__qualname__ = name  # pickle finds a class by this name, which leads back to this function
    return config_class
