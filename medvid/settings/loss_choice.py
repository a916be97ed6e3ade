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

    The loss settings in ``layers`` and ``user`` are renamed to the keys of these terms. A term keeps what a recipe, a
    method, a plan or a file has set for it, even in another sum. Their settings for other terms are dropped.
    """
    # The settings of the recipe, method or plan.
    recipe_loss = layers.get(_LOSS_NAME_KEY)
    terms = find_terms(registry, user.get(_LOSS_NAME_KEY) or recipe_loss or default_loss)
    if recipe_loss is None:
        layers.drop("loss")
    else:
        inherit_settings(layers, find_terms(registry, recipe_loss), terms)
    # The settings of a config file whose loss an override replaces. Between two single losses, the keys stay the same.
    file_loss = user.file_settings.get(_LOSS_NAME_KEY)
    if file_loss and file_loss != user.get(_LOSS_NAME_KEY):
        earlier_terms = find_terms(registry, file_loss)
        if is_sum(earlier_terms) or is_sum(terms):
            inherit_settings(user, earlier_terms, terms, user.file_origin)
    # The settings of a derived model's recipe, if the user has named a loss.
    if user.derived_model_origin and user.origin(_LOSS_NAME_KEY).is_from_user:
        derived_terms = find_terms(registry, user.derived_loss or recipe_loss or default_loss)
        inherit_settings(user, derived_terms, terms, user.derived_model_origin)
    _qualify_keys(user, terms)
    return terms


def inherit_settings(
    layers: Layers, earlier_terms: Sequence[LossTerm], terms: Sequence[LossTerm], origin: Origin | None = None
) -> None:
    """Rename the loss settings in ``layers``, which were made for ``earlier_terms``, to the keys of ``terms``.

    Settings of a term that ``terms`` lacks are dropped. With an ``origin``, only settings from that origin are touched.

    A key without a label belongs to the first earlier term that has such a setting. A key with a label is kept for the
    term with that label, even if the earlier loss had no such term.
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
    # Sort by rising precedence, since later keys overwrite earlier ones: a derived recipe, the file, the command line.
    keys = sorted(
        _list_keys(user), key=lambda key: (user.origin(key).is_from_user, user.origin(key) != user.file_origin)
    )
    settings = [(qualify_key(key, terms), user.values.pop(key)) for key in keys]
    user.values.update(settings)


def _list_keys(layers: Layers) -> list[str]:
    return [key for key in layers.values if key.startswith("loss.") and key != _LOSS_NAME_KEY]
