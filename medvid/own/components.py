"""Turn the arguments ``loss``, ``metrics`` and ``callbacks`` of a call into settings and observers."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from medvid.own.callbacks import register_callbacks
from medvid.own.derivation import has_functions
from medvid.own.fingerprints import keep_initial_loss
from medvid.own.naming import choose_free_name
from medvid.own.specs import bring, choose_name, name_with_options
from medvid.settings.loss_terms import format_loss, pair_with_weights, parse_loss
from medvid.settings.parsing import GivenSettings, as_word
from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError

type Function = Callable[..., Any] | str
"""A loss or a metric: a function, or the name of one that a plugin offers."""

type GivenLoss = Function | Sequence[Function | float | tuple[Function, float]]
"""A loss, or a list of losses to add up. Each may be a pair with its weight."""


@contextmanager
def bring_components(
    loss: GivenLoss | None, metrics: Sequence[Function], callbacks: Sequence[object] = (), out: Path | None = None
) -> Iterator[list[str]]:
    """Bring them until the block ends, and yield the settings that choose them; see `choose_free_name` for ``out``.

    Raises:
        ConfigError: one of them is of the wrong kind, or a metric is given twice.
    """
    if not isinstance(metrics, list | tuple) or not isinstance(callbacks, list | tuple):
        raise ConfigError("metrics or callbacks is not a list. Give lists, such as metrics=['auto', my_metric].")
    with ExitStack() as stack, register_callbacks(callbacks):
        for metric in metrics:
            _require_function("metric", metric)
        names = [
            metric if isinstance(metric, str) else stack.enter_context(bring("metric", choose_name(metric), metric))
            for metric in metrics
        ]
        if len({metric if isinstance(metric, str) else id(metric) for metric in metrics}) < len(metrics):
            raise ConfigError(f"One of the metrics {', '.join(names)} is given twice. Give each once.")
        names = [
            name if isinstance(metric, str) else stack.enter_context(bring("metric", name, metric))
            for metric, name in zip(metrics, _tell_apart(metrics, names), strict=True)
        ]
        words = [as_word("metrics", names)] if names else []
        yield words if loss is None else [*words, as_word("loss", stack.enter_context(bring_loss(loss, out)))]


@contextmanager
def bring_loss(loss: GivenLoss, out: Path | None = None, row: Path | None = None) -> Iterator[str]:
    """Bring the functions of a loss until the block ends, and yield the value of the setting ``loss``.

    See `choose_free_name` for ``out`` and ``row``.

    Raises:
        ConfigError: a term is neither a name nor a function, or its weight is not valid.
    """
    with ExitStack() as stack:
        terms = []
        for term, weight in pair_with_weights(loss):
            _require_function("loss", term)
            name = term
            if not isinstance(term, str):
                name = stack.enter_context(bring("loss", choose_free_name("loss", term, out, row), term))
                stack.enter_context(keep_initial_loss(name, term))
            terms.append((name, weight))
        yield format_loss(parse_loss(terms))


def take_loss(settings: GivenSettings, loss: GivenLoss | None = None) -> tuple[GivenSettings, GivenLoss | None]:
    """Return the settings of a call without a loss that has functions, and that loss or else the argument ``loss``.

    Raises:
        ConfigError: both are there.
    """
    if not isinstance(settings, Mapping):
        return settings, loss
    remaining = flatten(settings)
    for key in ("loss", "loss.name"):
        if has_functions(remaining.get(key)):
            if loss is not None:
                raise ConfigError("The loss is given twice. Give it either in the settings or as loss=.")
            loss = remaining.pop(key)
    return remaining, loss


def _require_function(kind: str, given: object) -> None:
    if not isinstance(given, str) and (not callable(given) or isinstance(given, type)):
        of_sums = " A sum is a list, such as ['dice', (my_loss, 0.1)]." if kind == "loss" else ""
        raise ConfigError(f"{given!r} is not a {kind}. Give a name, a function or an instance.{of_sums}")


def _tell_apart(metrics: Sequence[Function], names: list[str]) -> list[str]:
    """Add the options of a ``partial`` to equal names, and number those that are still equal."""
    detailed = [
        name_with_options(metric) if names.count(name) > 1 else name
        for metric, name in zip(metrics, names, strict=True)
    ]
    return [
        f"{name}-{detailed[: place + 1].count(name)}" if detailed.count(name) > 1 else name
        for place, name in enumerate(detailed)
    ]
