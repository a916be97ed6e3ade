"""Turn the arguments ``loss``, ``metrics`` and ``callbacks`` of a call into settings and observers."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from medvid.own.callbacks import register_callbacks
from medvid.own.fingerprints import keep_initial_loss
from medvid.own.naming import choose_free_name
from medvid.own.specs import bring, choose_name, name_with_options
from medvid.settings.parsing import as_word
from medvid_core.errors import ConfigError

type Function = Callable[..., Any] | str
"""A loss or a metric: a function, or the name of one that a plugin offers."""


@contextmanager
def bring_components(
    loss: Function | None, metrics: Sequence[Function], callbacks: Sequence[object] = (), out: Path | None = None
) -> Iterator[list[str]]:
    """Bring them until the block ends, and yield the settings that choose them; see `choose_free_name` for ``out``.

    Raises:
        ConfigError: one of them is of the wrong kind, or a metric is given twice.
    """
    if not isinstance(metrics, list | tuple) or not isinstance(callbacks, list | tuple):
        raise ConfigError("metrics or callbacks is not a list. Give lists, such as metrics=['auto', my_metric].")
    with ExitStack() as stack, register_callbacks(callbacks):

        def bring_one(kind: str, given: Function) -> str:
            if isinstance(given, str):
                return given
            if not callable(given) or isinstance(given, type):
                raise ConfigError(f"{given!r} is not a {kind}. Give a name, a function or an instance.")
            if kind == "metric":
                return stack.enter_context(bring(kind, choose_name(given), given))
            name = stack.enter_context(bring(kind, choose_free_name(kind, given, out), given))
            stack.enter_context(keep_initial_loss(name, given))
            return name

        names = [bring_one("metric", metric) for metric in metrics]
        if len({metric if isinstance(metric, str) else id(metric) for metric in metrics}) < len(metrics):
            raise ConfigError(f"One of the metrics {', '.join(names)} is given twice. Give each once.")
        names = [
            name if isinstance(metric, str) else stack.enter_context(bring("metric", name, metric))
            for metric, name in zip(metrics, _tell_apart(metrics, names), strict=True)
        ]
        words = [as_word("metrics", names)] if names else []
        yield words if loss is None else [*words, as_word("loss", bring_one("loss", loss))]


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
