"""Choose the loss of a run, and assign each ``loss.…`` setting to its term."""

from collections.abc import Sequence

from medvid.settings.layers import Layers, UserLayers
from medvid.settings.loss_terms import LossTerm, find_terms, find_terms_with_setting, is_sum, qualify_key
from medvid.settings.origins import Origin
from medvid_core.plugins import Registry

_LOSS_NAME_KEY = "loss.name"


def choose_loss(registry: Registry, layers: Layers, user: UserLayers, default_loss: str) -> tuple[LossTerm, ...]:
    """Return the terms of the user's loss, or else of the recipe's loss, or else of the default loss.

    The loss settings in ``layers`` and ``user`` are renamed to the keys of these terms. A term keeps what a recipe, a
    method, a plan or a file has set for it, even in another sum. Their settings for other terms are dropped.
    """
    recipe_loss = layers.get(_LOSS_NAME_KEY)
    terms = find_terms(registry, user.get(_LOSS_NAME_KEY) or recipe_loss or default_loss)
    if recipe_loss is None:
        layers.drop("loss")
    else:
        inherit_settings(layers, find_terms(registry, recipe_loss), terms)
    file_loss = user.stored.get(_LOSS_NAME_KEY)
    if file_loss and file_loss != user.get(_LOSS_NAME_KEY):
        earlier_terms = find_terms(registry, file_loss)
        if is_sum(earlier_terms) or is_sum(terms):
            inherit_settings(user, earlier_terms, terms, user.file)
    if user.derived_model_origin and user.origin(_LOSS_NAME_KEY).is_from_user:
        derived_terms = find_terms(registry, user.derived_loss or recipe_loss or default_loss)
        inherit_settings(user, derived_terms, terms, user.derived_model_origin)
    _qualify_keys(user, terms)
    return terms


def inherit_settings(
    layers: Layers, earlier_terms: Sequence[LossTerm], terms: Sequence[LossTerm], origin: Origin | None = None
) -> None:
    """Move the settings of one loss to the matching terms of another. With an ``origin``, move only its settings.

    A setting without a label belongs to the first term that has it. One with a label may also be made for a term that
    only the other loss has.
    """
    keys = [key for key in _list_keys(layers) if origin in (None, layers.origin(key))]
    settings = {key: layers.values.pop(key) for key in keys}
    inherited = {}
    for key, value_and_origin in settings.items():
        has_label = key.count(".") > 1
        if has_label:
            owners = find_terms_with_setting(key, terms)
        elif earlier_owners := find_terms_with_setting(key, earlier_terms):
            owner, setting = earlier_owners[0]
            owners = [(term, setting) for term in terms if term.is_same_as(owner)]
        else:
            owners = []
            if not is_sum(earlier_terms) and any(map(earlier_terms[0].is_same_as, terms)):
                inherited[key] = value_and_origin  # kept so that it is rejected as an unknown key
        inherited |= {f"{term.section}.{setting}": value_and_origin for term, setting in owners}
    layers.values = inherited | layers.values


def _qualify_keys(user: UserLayers, terms: Sequence[LossTerm]) -> None:
    """Add term labels to the user's keys. If two keys name one setting, the command line wins, else the later key."""
    keys = sorted(_list_keys(user), key=lambda key: (user.origin(key).is_from_user, user.origin(key) != user.file))
    settings = [(qualify_key(key, terms), user.values.pop(key)) for key in keys]
    user.values.update(settings)


def _list_keys(layers: Layers) -> list[str]:
    return [key for key in layers.values if key.startswith("loss.") and key != _LOSS_NAME_KEY]
