"""Fit the loss that nobody has chosen to what the data ask for. Imports no torch unless it has to list the data."""

from collections.abc import Callable

from medvid.settings.compatibility import choose_usual_loss, serves
from medvid.settings.loss_terms import is_sum
from medvid.settings.origins import Giver
from medvid.settings.resolved import ResolvedConfig

_GIVERS_OF_DEFAULTS = (Giver.DEFAULT, Giver.RECIPE)


def compose_for_outputs(compose: Callable[..., ResolvedConfig]) -> ResolvedConfig:
    """Return the settings that ``compose`` gives, with the outputs' usual loss if the default one cannot train them.

    The default follows from the tasks that a model and a data set can have. Which of them a folder has, masks, points
    or masks and a label, shows only when it is listed.
    """
    composed = compose()
    possible = set(composed.model.tasks) & set(composed.dataset.tasks)
    if composed.origins["loss.name"].giver not in _GIVERS_OF_DEFAULTS or possible <= set(composed.loss.tasks):
        return composed
    if is_sum(composed.loss_terms):  # its author would lose the added terms without a word
        return composed
    from medvid.cohort.index import index_data

    outputs = composed.outputs(index_data(composed).outputs)
    return composed if serves(composed.loss, outputs) else compose(default_loss=choose_usual_loss(outputs))
