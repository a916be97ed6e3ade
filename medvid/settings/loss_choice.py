"""Choose the loss of a run, and assign each ``loss.…`` setting to its term.

A single loss has keys such as ``loss.gamma``. In a sum, each key includes the *label* of its term, as in
``loss.focal.gamma``. So if the user's loss differs from the recipe's, the recipe's settings must be renamed or dropped.
If the recipe has ``loss=focal loss.gamma=3``:

    the user gives        the run has
    nothing               loss.gamma=3
    loss=[dice,focal]     loss.focal.gamma=3
    loss=dice             no gamma
"""

from collections.abc import Sequence

from medvid.settings.layers import Layers, UserLayers
from medvid.settings.loss_terms import LossTerm, find_terms, find_terms_with_setting, is_sum, qualify_key
from medvid.settings.origins import Origin
from medvid_core.plugins import Registry

_LOSS_NAME_KEY = "loss.name"


def choose_loss(registry: Registry, layers: Layers, user: UserLayers, default_loss: str) -> tuple[LossTerm, ...]:
    """Return the terms of the user's loss, or else of the recipe's loss, or else of the default loss.

    ``layers`` holds what medvid has chosen (the recipe, method or plan), and ``user`` what the user has given. Both are
    changed: their loss settings are renamed to the keys of the chosen terms, and those of other terms are dropped.
    """
    recipe_loss = layers.get(_LOSS_NAME_KEY)
    terms = find_terms(registry, user.get(_LOSS_NAME_KEY) or recipe_loss or default_loss)
    if recipe_loss is None:
        layers.drop("loss")
    else:
        inherit_settings(layers, find_terms(registry, recipe_loss), terms)
    _inherit_from_config_file(registry, user, terms)
    _inherit_from_derived_model(registry, user, terms, base_loss=recipe_loss or default_loss)
    _qualify_keys(user, terms)
    return terms


def _inherit_from_config_file(registry: Registry, user: UserLayers, terms: Sequence[LossTerm]) -> None:
    """Rename the config file's loss settings, if the command line replaces the file's loss."""
    file_loss = user.file_settings.get(_LOSS_NAME_KEY)
    if not file_loss or file_loss == user.get(_LOSS_NAME_KEY):
        return
    file_terms = find_terms(registry, file_loss)
    if is_sum(file_terms) or is_sum(terms):  # between two single losses, the keys stay the same
        inherit_settings(user, file_terms, terms, user.file_origin)


def _inherit_from_derived_model(
    registry: Registry, user: UserLayers, terms: Sequence[LossTerm], base_loss: str
) -> None:
    """Rename the loss settings in the recipe of a model from ``medvid.derive``, if the user has named a loss."""
    if user.derived_model_origin and user.origin(_LOSS_NAME_KEY).is_from_user:
        derived_terms = find_terms(registry, user.derived_loss or base_loss)
        inherit_settings(user, derived_terms, terms, user.derived_model_origin)


def inherit_settings(
    layers: Layers, earlier_terms: Sequence[LossTerm], terms: Sequence[LossTerm], origin: Origin | None = None
) -> None:
    """Rename the loss settings in ``layers``, which were made for ``earlier_terms``, to the keys of ``terms``.

    Settings of a term that ``terms`` lacks are dropped. With an ``origin``, only settings from that origin are touched,
    and they do not overwrite those from other origins.
    """
    keys = [key for key in _list_keys(layers) if origin is None or layers.origin(key) == origin]
    inherited = {}
    for key in keys:
        value_and_origin = layers.values.pop(key)
        for new_key in _translate_key(key, earlier_terms, terms):
            inherited[new_key] = value_and_origin
    layers.values = inherited | layers.values


def _translate_key(key: str, earlier_terms: Sequence[LossTerm], terms: Sequence[LossTerm]) -> list[str]:
    """Return the keys that a setting of ``earlier_terms`` has in ``terms``; none if the setting is to be dropped."""
    # ``loss.focal.gamma`` goes to the term with that label, even if the earlier loss had no such term.
    has_label = key.count(".") > 1
    if has_label:
        return [f"{term.section}.{setting}" for term, setting in find_terms_with_setting(key, terms)]

    # ``loss.gamma`` follows the first earlier term that has a ``gamma``.
    earlier_owners = find_terms_with_setting(key, earlier_terms)
    if earlier_owners:
        owner, setting = earlier_owners[0]
        return [f"{term.section}.{setting}" for term in terms if term.is_same_as(owner)]

    # No earlier term has the setting. If it was meant for a loss that is still used, keep it, to be rejected later.
    is_earlier_loss_kept = not is_sum(earlier_terms) and any(term.is_same_as(earlier_terms[0]) for term in terms)
    return [key] if is_earlier_loss_kept else []


def _qualify_keys(user: UserLayers, terms: Sequence[LossTerm]) -> None:
    """Add term labels to the user's keys. If two keys name one setting, the command line wins, else the later key."""

    def get_precedence(key: str) -> int:
        origin = user.origin(key)
        if not origin.is_from_user:  # a derived model's recipe
            return 0
        return 1 if origin == user.file_origin else 2

    qualified = {}
    for key in sorted(_list_keys(user), key=get_precedence):
        qualified[qualify_key(key, terms)] = user.values.pop(key)
    user.values.update(qualified)


def _list_keys(layers: Layers) -> list[str]:
    return [key for key in layers.values if key.startswith("loss.") and key != _LOSS_NAME_KEY]
