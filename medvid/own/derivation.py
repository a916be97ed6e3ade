"""Derive a model from an installed one, by a change to its network or to its training. Imports no torch."""

import functools
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from medvid.settings.added import make_config_reference, parse_added_settings
from medvid.settings.loss_terms import format_loss, pair_with_weights, parse_loss
from medvid.settings.parsing import parse_overrides, to_overrides
from medvid_core import plugins
from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError
from medvid_core.specs import ModelSpec, Settings, read_signature, resolve

_FORBIDDEN_RECIPE_PREFIXES = ("dataset.", "split.", "model.name")


def derive(
    model: str | ModelSpec,
    *,
    name: str,
    change: Callable[..., Any] | str | None = None,
    recipe: Settings | None = None,
    settings: Settings | None = None,
) -> ModelSpec:
    """Return a model that has the settings, presets, methods, plan and weights of another, except for your changes.

    Pretrained weights are loaded first, and the change follows. Its new layers learn at the full rate, even among
    frozen ones. Pass the result as ``model``, or return it from a plugin's ``medvid_models``.

    Args:
        model: the name of an installed model.
        name: of the new model.
        change: a function that gets the network, and edits it in place or returns another. A plugin names the
            function as ``"module:attribute"``. Without one, the model's files load without your code.
        recipe: settings, such as ``{"loss": ["structure", (my_term, 0.1)]}``. They override the base model's recipe,
            presets, methods and plan, and the settings of a call override them.
        settings: new settings with their defaults, which give them their types, such as ``{"model.gru_layers": 2}``.
            ``change`` gets their values as keyword arguments.

    Raises:
        PluginError: there is no such model. ConfigError: it is derived itself, or an argument is not valid.
    """
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9][\w-]*", name):
        raise ConfigError(f"{name!r} cannot name a model. Use letters, digits and '-', such as 'my-model'.")
    overrides = {} if recipe is None else _parse_recipe(recipe)
    added_settings = {} if settings is None else parse_added_settings(settings)
    if change is not None:
        _check_change(change, added_settings)
    elif added_settings:
        raise ConfigError(f"Nothing reads the new settings of {name}. Give a change, or put known settings in recipe.")
    elif not overrides:
        raise ConfigError(f"{name} does not differ from its base model. Give a change, a recipe, or both.")
    if isinstance(model, ModelSpec):
        plugins.require_underived_base(model)
        model = model.name
    draft = ModelSpec(
        name=name,
        tasks=(),
        build="",
        config=make_config_reference(model, added_settings),
        base=model,
        change=None if change is None else NetworkChange(name, change),
        overrides=overrides,
        added_settings=added_settings,
    )
    if plugins.is_loading.get():
        # A plugin is calling this while the plugins load, so the base model cannot be looked up yet.
        return draft
    derived_spec = plugins.inherit_from_base(plugins.registry(), draft)
    resolve(derived_spec.config)  # raises if the base model already has one of the added settings
    return derived_spec


def _parse_recipe(recipe: Settings) -> dict[str, Any]:
    """Return a recipe as plain data by dotted key. A loss with functions is kept unchanged until it is registered."""
    if not isinstance(recipe, Mapping):
        raise ConfigError(f"recipe has the type {type(recipe).__name__}. Give settings, such as {{'loss': 'focal'}}.")
    flat_recipe = flatten(recipe)
    if "weights" in flat_recipe:
        raise ConfigError(
            "A recipe cannot hold weights. Give them to the call, as weights=NAME, or to one row of compare, as "
            "(model, {'weights': NAME}). A recipe can choose the backbone's architecture, with model.encoder or, in "
            "the two-stream models, model.trunk."
        )
    loss = flat_recipe.pop("loss", flat_recipe.pop("loss.name", None))
    overrides = parse_overrides(to_overrides(flat_recipe))
    if forbidden_keys := [key for key in overrides if key.startswith(_FORBIDDEN_RECIPE_PREFIXES)]:
        raise ConfigError(f"{forbidden_keys[0]} cannot be in the recipe of a derived model. Set it when you train.")
    if loss is None:
        return overrides
    if not has_functions(loss):
        return overrides | {"loss.name": format_loss(parse_loss(loss))}
    if plugins.is_loading.get():
        raise ConfigError("A plugin's recipe cannot hold a function. Offer the loss in medvid_losses, and name it.")
    return overrides | {"loss.name": loss}


def has_functions(loss: object) -> bool:
    """Return whether any term of a loss is a Python callable instead of a name."""
    return any(callable(term) for term, _ in pair_with_weights(loss))


def _check_change(change: Any, added_settings: Settings) -> None:
    if isinstance(change, str) and ":" in change:
        return
    if hasattr(type(change), "state_dict") or not callable(change):
        raise ConfigError(f"change has the type {type(change).__name__}. Give a function that takes the network.")
    if added_settings:
        try:
            read_signature(change).bind(None, **added_settings)
        except TypeError as error:
            arguments = ", ".join(added_settings)
            raise ConfigError(f"change cannot be called: {error}. Write def change(network, {arguments}).") from None


@dataclass(frozen=True)
class NetworkChange:
    """The value of `ModelSpec.change`: a callable that applies the user's function to a network.

    Attributes:
        model: the name of the derived model.
        function_or_reference: the user's function, or a ``"module:attribute"`` reference to it.
    """

    model: str
    function_or_reference: Callable[..., Any] | str

    @property
    def function(self) -> Any:
        """The user's function. Raises a `PluginError` if it cannot be imported, or was not passed to this call."""
        if isinstance(self.function_or_reference, str):
            return resolve(self.function_or_reference)
        return self.function_or_reference

    def __call__(self, network: Any, /, **added_settings: Any) -> Any:
        """Return the changed network."""
        from medvid.own.changes import apply_change

        return apply_change(network, functools.partial(self.function, **added_settings), self.model)


def get_change(model: ModelSpec) -> Any:
    """Return the user's ``change`` function of a derived model. Raises a `PluginError` if it is unavailable."""
    assert isinstance(model.change, NetworkChange)
    return model.change.function
