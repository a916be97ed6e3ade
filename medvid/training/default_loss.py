"""Choose the default loss to match the outputs of the data. Imports no torch unless it has to index the data."""

from collections.abc import Callable

from medvid.settings.compatibility import choose_default_loss, supports_outputs
from medvid.settings.loss_terms import is_sum
from medvid.settings.origins import OriginKind
from medvid.settings.resolved import ResolvedConfig

_DEFAULT_ORIGINS = (OriginKind.DEFAULT, OriginKind.RECIPE)


def compose_for_outputs(compose: Callable[..., ResolvedConfig]) -> ResolvedConfig:
    """Return the settings from ``compose``, with the outputs' usual loss if the default loss cannot train them.

    The default follows from the tasks that a model and a data set support. Which of these tasks a folder really has
    (masks, points, or masks and a label) is known only once it is indexed.
    """
    resolved = compose()
    possible_tasks = set(resolved.model.tasks) & set(resolved.dataset.tasks)
    if resolved.origins["loss.name"].kind not in _DEFAULT_ORIGINS or possible_tasks <= set(resolved.loss.tasks):
        return resolved
    if is_sum(resolved.loss_terms):  # replacing it would silently drop the terms that its author has added
        return resolved
    from medvid.cohort.index import index_data

    outputs = resolved.outputs(index_data(resolved).outputs)
    return resolved if supports_outputs(resolved.loss, outputs) else compose(default_loss=choose_default_loss(outputs))
