"""Derive a model from an installed one by a change to its network. Imports no torch."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from medvid_core import plugins
from medvid_core.errors import ConfigError
from medvid_core.specs import ModelSpec, resolve


def derive(model: str | ModelSpec, *, name: str, change: Callable[[Any], Any] | str) -> ModelSpec:
    """Return a model that has the settings, presets, methods, plan and weights of another, but a changed network.

    Pretrained weights are loaded first, and the change follows. Its new layers learn at the full rate, even among
    frozen ones. Pass the result as ``model``, or return it from a plugin's ``medvid_models``.

    Args:
        model: the name of an installed model.
        name: of the new model.
        change: a function that gets the network, and edits it in place or returns another. A plugin names the
            function as ``"module:attribute"``.

    Raises:
        PluginError: there is no such model. ConfigError: it is derived itself, or the name or the change is not valid.
    """
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9][\w-]*", name):
        raise ConfigError(f"{name!r} cannot name a model. Use letters, digits and '-', such as 'my-model'.")
    if hasattr(type(change), "state_dict") or not (callable(change) or (isinstance(change, str) and ":" in change)):
        raise ConfigError(f"change has the type {type(change).__name__}. Give a function that takes the network.")
    if isinstance(model, ModelSpec):
        plugins.refuse_derived_base(model)
        model = model.name
    draft = ModelSpec(name=name, tasks=(), build="", base=model, change=Change(name, change))
    return draft if plugins.is_loading.get() else plugins.inherit(plugins.registry(), draft)


@dataclass(frozen=True)
class Change:
    """What `ModelSpec.change` holds: the name of a derived model, and the user's function or a reference to it."""

    model: str
    given: Callable[[Any], Any] | str

    @property
    def function(self) -> Any:
        """The user's function. PluginError: it cannot be imported, or was not brought."""
        return resolve(self.given) if isinstance(self.given, str) else self.given

    def __call__(self, network: Any) -> Any:
        """Return the changed network."""
        from medvid.own.changes import apply_change

        return apply_change(network, self.function, self.model)


def get_change(model: ModelSpec) -> Any:
    """Return the function that the user has given for a derived model. PluginError: it cannot be had."""
    assert isinstance(model.change, Change)
    return model.change.function
