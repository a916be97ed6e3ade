"""Choose the loss of a run, and give each setting under ``loss`` to the term for which it is meant."""

from collections.abc import Sequence

from medvid.settings.layers import Layers, UserLayers
from medvid.settings.loss_terms import LossTerm, find_owners, find_terms, is_sum, qualify_key
from medvid.settings.origins import Origin
from medvid_core.plugins import Registry

_NAME = "loss.name"


def choose_loss(registry: Registry, layers: Layers, user: UserLayers, usual: str) -> tuple[LossTerm, ...]:
    """Return the terms of the user's loss, else of the recipe's, else of the usual one.

    The settings in both stacks of layers get the keys of these terms. A term keeps what a recipe, a method, a plan or a
    file has set for it, also in another sum. What these have set for other terms is dropped.
    """
    of_recipe = layers.get(_NAME)
    terms = find_terms(registry, user.get(_NAME) or of_recipe or usual)
    if of_recipe is None:
        layers.drop("loss")
    else:
        inherit_settings(layers, find_terms(registry, of_recipe), terms)
    of_file = user.stored.get(_NAME)
    if of_file and of_file != user.get(_NAME):
        earlier_terms = find_terms(registry, of_file)
        if is_sum(earlier_terms) or is_sum(terms):
            inherit_settings(user, earlier_terms, terms, user.file)
    if user.of_derived_model and user.origin(_NAME).is_users:
        derived_terms = find_terms(registry, user.derived_loss or of_recipe or usual)
        inherit_settings(user, derived_terms, terms, user.of_derived_model)
    _qualify_keys(user, terms)
    return terms


def inherit_settings(
    layers: Layers, earlier_terms: Sequence[LossTerm], terms: Sequence[LossTerm], origin: Origin | None = None
) -> None:
    """Move the settings that were made for one loss, or those of one origin, to the same terms of another loss.

    A setting without a label belongs to the first term that has it. One with a label may also be made for a term that
    only the other loss has.
    """
    keys = [key for key in _list_keys(layers) if origin in (None, layers.origin(key))]
    settings = {key: layers.values.pop(key) for key in keys}
    inherited = {}
    for key, value_and_origin in settings.items():
        has_label = key.count(".") > 1
        if has_label:
            owners = find_owners(key, terms)
        elif earlier_owners := find_owners(key, earlier_terms):
            owner, setting = earlier_owners[0]
            owners = [(term, setting) for term in terms if term.is_same_as(owner)]
        else:
            owners = []
            if not is_sum(earlier_terms) and any(map(earlier_terms[0].is_same_as, terms)):
                inherited[key] = value_and_origin  # it is refused as unknown
        inherited |= {f"{term.section}.{setting}": value_and_origin for term, setting in owners}
    layers.values = inherited | layers.values


def _qualify_keys(user: UserLayers, terms: Sequence[LossTerm]) -> None:
    """Rename the user's keys. If two name one setting, the command line wins over the file, and else the later one."""
    keys = sorted(_list_keys(user), key=lambda key: (user.origin(key).is_users, user.origin(key) != user.file))
    settings = [(qualify_key(key, terms), user.values.pop(key)) for key in keys]
    user.values.update(settings)


def _list_keys(layers: Layers) -> list[str]:
    return [key for key in layers.values if key.startswith("loss.") and key != _NAME]
