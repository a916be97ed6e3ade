"""Register the ``loss``, ``metrics`` and ``callbacks`` arguments of a call, and convert them to settings."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from medvid.own.callbacks import register_callbacks
from medvid.own.derivation import has_functions
from medvid.own.fingerprints.initial_losses import keep_initial_loss
from medvid.own.naming import choose_free_name
from medvid.own.specs import choose_name, name_with_options, register_temporarily
from medvid.settings.loss_terms import format_loss, pair_with_weights, parse_loss
from medvid.settings.parsing import GivenSettings, format_override
from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError

type Function = Callable[..., Any] | str
"""A loss or a metric: a function, or the name of one that a plugin provides."""

type GivenLoss = Function | Sequence[Function | float | tuple[Function, float]]
"""A loss, or a list of losses to add up. Each may be a pair with its weight."""


@contextmanager
def register_components(
    loss: GivenLoss | None, metrics: Sequence[Function], callbacks: Sequence[object] = (), out: Path | None = None
) -> Iterator[list[str]]:
    """Context manager that registers the custom components, and yields the ``key=value`` overrides that select them.

    See `choose_free_name` for ``out``.

    Raises:
        ConfigError: a component has the wrong type, or a metric is given twice.
    """
    if not isinstance(metrics, list | tuple) or not isinstance(callbacks, list | tuple):
        raise ConfigError("metrics or callbacks is not a list. Give lists, such as metrics=['auto', my_metric].")
    with ExitStack() as stack, register_callbacks(callbacks):
        for metric in metrics:
            _require_function("metric", metric)
        # The metrics are registered under their plain names first, which the next message shows. They are then
        # registered again under unique names, since different functions may have the same name.
        names = _register_metrics(stack, metrics, [_choose_metric_name(metric) for metric in metrics])
        distinct_metrics = {metric if isinstance(metric, str) else id(metric) for metric in metrics}
        if len(distinct_metrics) < len(metrics):
            raise ConfigError(f"One of the metrics {', '.join(names)} is given twice. Give each once.")
        names = _register_metrics(stack, metrics, _make_names_unique(metrics, names))
        overrides = [format_override("metrics", names)] if names else []
        if loss is not None:
            loss_setting = stack.enter_context(register_loss(loss, out))
            overrides.append(format_override("loss", loss_setting))
        yield overrides


def _choose_metric_name(metric: Function) -> str:
    return metric if isinstance(metric, str) else choose_name(metric)


def _register_metrics(stack: ExitStack, metrics: Sequence[Function], names: Sequence[str]) -> list[str]:
    """Register the metrics that are functions until ``stack`` closes, and return the names of all metrics."""
    return [
        name if isinstance(metric, str) else stack.enter_context(register_temporarily("metric", name, metric))
        for metric, name in zip(metrics, names, strict=True)
    ]


@contextmanager
def register_loss(loss: GivenLoss, out: Path | None = None, row: Path | None = None) -> Iterator[str]:
    """Context manager that registers the functions in a loss, and yields the value for the setting ``loss``.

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
                name = stack.enter_context(register_temporarily("loss", choose_free_name("loss", term, out, row), term))
                stack.enter_context(keep_initial_loss(name, term))
            terms.append((name, weight))
        yield format_loss(parse_loss(terms))


def extract_custom_loss(
    settings: GivenSettings, loss: GivenLoss | None = None
) -> tuple[GivenSettings, GivenLoss | None]:
    """Separate a loss that contains Python functions from the settings of a call.

    Returns:
        The remaining settings, and that loss. If the settings hold none, the argument ``loss`` is returned.

    Raises:
        ConfigError: both the settings and the argument ``loss`` hold one.
    """
    if not isinstance(settings, Mapping):
        return settings, loss
    remaining_settings = flatten(settings)
    for key in ("loss", "loss.name"):
        if has_functions(remaining_settings.get(key)):
            if loss is not None:
                raise ConfigError("The loss is given twice. Give it either in the settings or as loss=.")
            loss = remaining_settings.pop(key)
    return remaining_settings, loss


def _require_function(kind: str, component: object) -> None:
    if not isinstance(component, str) and (not callable(component) or isinstance(component, type)):
        sum_hint = " A sum is a list, such as ['dice', (my_loss, 0.1)]." if kind == "loss" else ""
        raise ConfigError(f"{component!r} is not a {kind}. Give a name, a function or an instance.{sum_hint}")


def _make_names_unique(metrics: Sequence[Function], names: list[str]) -> list[str]:
    """Make duplicate names unique: append the options of a ``partial``, and then a number if that is not enough."""
    detailed_names = [
        name_with_options(metric) if names.count(name) > 1 else name
        for metric, name in zip(metrics, names, strict=True)
    ]
    unique_names = []
    for index, name in enumerate(detailed_names):
        occurrence = detailed_names[: index + 1].count(name)
        unique_names.append(f"{name}-{occurrence}" if detailed_names.count(name) > 1 else name)
    return unique_names
