"""Leave out a head of the network that the chosen loss does not train; see `Head`. Imports no torch."""

from collections.abc import Sequence

from medvid.settings.layers import Layers
from medvid.settings.loss_terms import LossTerm, select_active_terms
from medvid.settings.origins import Giver, Origin
from medvid.settings.parsing import format_value
from medvid.settings.resolved import ResolvedConfig
from medvid.system.packages import PACKAGES
from medvid_core.plugins import Registry, normalise
from medvid_core.specs import Head, Settings

_GIVERS_WITH_A_LOSS = (Giver.RECIPE, Giver.PRESET, Giver.MODEL_ON_DATASET, Giver.METHOD, Giver.PLAN)
"""These ask for a head together with the loss that trains it. Others want it for itself, as trained weights do."""


def leave_out_untrained_heads(registry: Registry, layers: Layers, composed: ResolvedConfig) -> bool:
    """Switch off, in the layers of these settings, the heads that are there only for another loss.

    Returns:
        Whether there was any.
    """
    values = composed.settings
    terms = select_active_terms(composed.loss_terms)
    has_changed = False
    for head in composed.model.heads:
        keys = [key for key, value in head.without.items() if format_value(values[key]) != format_value(value)]
        is_optional = keys and all(layers.origin(key).giver in _GIVERS_WITH_A_LOSS for key in keys)
        if is_optional and not _may_be_trained(registry, head, terms):
            layers.add({key: head.without[key] for key in keys}, Origin(Giver.UNTRAINED_HEAD, (head.name,)))
            has_changed = True
    return has_changed


def is_trained_as_declared(registry: Registry, head: Head, terms: Sequence[LossTerm]) -> bool:
    """Whether a term of a loss is one of those that a head is ``trained_by``."""
    return any(_has_settings(term, settings) for term in terms for settings in _list_ways(registry, head, term))


def _may_be_trained(registry: Registry, head: Head, terms: Sequence[LossTerm]) -> bool:
    """Whether a term is declared to read the head, or is somebody else's code, of which only a trial can tell."""
    undeclared = [term for term in terms if term.spec.may_read_heads and not _list_ways(registry, head, term)]
    distributions = {normalise(registry.find("loss", term.name).distribution) for term in undeclared}
    return not distributions.issubset(PACKAGES) or is_trained_as_declared(registry, head, terms)


def _list_ways(registry: Registry, head: Head, term: LossTerm) -> list[Settings]:
    """Return the settings under which the loss of this term would train a head."""
    names = registry.find("loss", term.name).names
    return [settings for settings in head.trained_by if normalise(settings["loss"]) in names]


def _has_settings(term: LossTerm, settings: Settings) -> bool:
    wanted = {key.removeprefix("loss."): value for key, value in settings.items() if key.startswith("loss.")}
    return all(format_value(getattr(term.config, name)) == format_value(value) for name, value in wanted.items())


def list_left_out_heads(composed: ResolvedConfig) -> list[str]:
    """Return a note for each head that `leave_out_untrained_heads` has switched off."""
    names = [origin.names[0] for origin in composed.origins.values() if origin.giver is Giver.UNTRAINED_HEAD]
    loss = composed.config.loss.name
    return [f"the {name} is left out, because the loss {loss} does not train it" for name in dict.fromkeys(names)]
