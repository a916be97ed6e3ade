"""Disable an optional head of the network if the chosen loss does not train it. Imports no torch.

A recipe may enable an auxiliary head, such as an edge branch, together with the loss that trains it. If the user then
picks another loss, the head would keep its random weights. So ``composition.py`` removes it, with the help of what the
model declares in a `Head`: ``trained_by`` lists the loss settings that train it, and ``without`` those that remove it.
"""

from collections.abc import Sequence

from medvid.settings.layers import Layers
from medvid.settings.loss_terms import LossTerm, select_active_terms
from medvid.settings.origins import Origin, OriginKind
from medvid.settings.parsing import format_value
from medvid.settings.resolved import ResolvedConfig
from medvid.system.packages import PACKAGES
from medvid_core.plugins import Registry, normalise_name
from medvid_core.specs import Head, Settings

_ORIGINS_WITH_A_LOSS = (
    OriginKind.RECIPE,
    OriginKind.PRESET,
    OriginKind.MODEL_ON_DATASET,
    OriginKind.METHOD,
    OriginKind.PLAN,
)
"""These origins enable a head together with its loss. Others, such as trained weights, need the head regardless."""


def disable_untrained_heads(registry: Registry, layers: Layers, resolved: ResolvedConfig) -> bool:
    """Add settings to ``layers`` that disable each head that was enabled only for another loss.

    Returns:
        Whether any head was disabled.
    """
    values = resolved.settings
    terms = select_active_terms(resolved.loss_terms)
    has_changed = False
    for head in resolved.model.heads:
        # The settings that would have to change to remove the head. There are none if it is off or cannot be removed.
        keys = [key for key, value in head.without.items() if format_value(values[key]) != format_value(value)]
        is_optional = keys and all(layers.origin(key).kind in _ORIGINS_WITH_A_LOSS for key in keys)
        if is_optional and not _may_be_trained(registry, head, terms):
            layers.add({key: head.without[key] for key in keys}, Origin(OriginKind.UNTRAINED_HEAD, (head.name,)))
            has_changed = True
    return has_changed


def is_trained_as_declared(registry: Registry, head: Head, terms: Sequence[LossTerm]) -> bool:
    """Return whether a term of the loss matches one of the head's ``trained_by`` settings."""
    return any(
        _has_settings(term, settings) for term in terms for settings in _list_training_settings(registry, head, term)
    )


def _may_be_trained(registry: Registry, head: Head, terms: Sequence[LossTerm]) -> bool:
    """Return whether a term is declared to train the head, or is third-party code, which only a test run can check."""
    undeclared_terms = [
        term for term in terms if term.spec.may_read_heads and not _list_training_settings(registry, head, term)
    ]
    distributions = {normalise_name(registry.find("loss", term.name).distribution) for term in undeclared_terms}
    return not distributions.issubset(PACKAGES) or is_trained_as_declared(registry, head, terms)


def _list_training_settings(registry: Registry, head: Head, term: LossTerm) -> list[Settings]:
    """Return the settings under which the loss of this term would train a head."""
    names = registry.find("loss", term.name).names
    return [settings for settings in head.trained_by if normalise_name(settings["loss"]) in names]


def _has_settings(term: LossTerm, settings: Settings) -> bool:
    required_values = {key.removeprefix("loss."): value for key, value in settings.items() if key.startswith("loss.")}
    return all(
        format_value(getattr(term.config, name)) == format_value(value) for name, value in required_values.items()
    )


def describe_disabled_heads(resolved: ResolvedConfig) -> list[str]:
    """Return a note for each head that `disable_untrained_heads` has switched off."""
    names = [origin.names[0] for origin in resolved.origins.values() if origin.kind is OriginKind.UNTRAINED_HEAD]
    loss = resolved.config.loss.name
    return [f"the {name} is left out, because the loss {loss} does not train it" for name in dict.fromkeys(names)]
