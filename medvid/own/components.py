"""Turn the arguments ``loss``, ``metrics`` and ``callbacks`` of a call into settings and observers."""

import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

from medvid.own.callback_fingerprints import track_callbacks
from medvid.own.fingerprints import keep_initial_loss
from medvid.own.naming import choose_free_name
from medvid.own.specs import bring, choose_name, name_with_options
from medvid.settings.parsing import as_word
from medvid_core.errors import ConfigError
from medvid_core.hookspecs import hookimpl
from medvid_core.plugins import refuse_removed_hooks, registry
from medvid_core.runs.record import Run
from medvid_core.specs import read_signature

type Function = Callable[..., Any] | str
"""A loss or a metric: a function, or the name of one that a plugin offers."""

_OFFERED = ("run", "step", "summary", "rows", "final")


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


class _AfterValidation:
    """Calls a function with those arguments of ``medvid_evaluated`` that it names. What it prints is not muted."""

    def __init__(self, function: Callable[..., object]) -> None:
        self.function, self.stdout, self.stderr, self.was_called = function, sys.stdout, sys.stderr, False
        signature = read_signature(function)
        takes_all = any(each.kind is each.VAR_KEYWORD for each in signature.parameters.values())
        self.wanted = [name for name in _OFFERED if takes_all or name in signature.parameters]
        try:
            signature.bind(**dict.fromkeys(self.wanted))
        except TypeError as error:
            raise ConfigError(
                f"Your callback cannot be called: {error}. Name its arguments with any of {', '.join(_OFFERED)}."
            ) from None

    @hookimpl
    def medvid_evaluated(
        self, run: Run, step: int, final: bool, rows: Sequence[Mapping[str, Any]], summary: Mapping[str, float]
    ) -> None:
        offered = {"run": run, "step": step, "summary": summary, "rows": rows, "final": final}
        with redirect_stdout(self.stdout), redirect_stderr(self.stderr):
            if "final" in self.wanted or not final:  # only then can it tell test cases from validation cases
                self._call({name: offered[name] for name in self.wanted})
            elif not self.was_called:
                warnings.warn("Your callback was never called, as nothing was validated. Set split.val.", stacklevel=1)

    def _call(self, arguments: Mapping[str, Any]) -> None:
        self.was_called = True
        try:
            self.function(**arguments)
        except Exception as error:  # a mistake in a plot must not cost the run
            warnings.warn(f"Your callback raised {error!r}. The run goes on.", stacklevel=1)


@contextmanager
def register_callbacks(callbacks: Sequence[object]) -> Iterator[None]:
    """Register functions, and objects with methods marked by `hookimpl`, until the block ends."""
    manager = registry().manager
    with ExitStack() as stack:
        for callback in callbacks:
            observer = _AfterValidation(callback) if callable(callback) else callback
            refuse_removed_hooks(observer)
            manager.register(observer)
            stack.callback(manager.unregister, observer)
            if not manager.get_hookcallers(observer):
                raise ConfigError(
                    f"A callback is a function, or has methods marked with @hookimpl, unlike {callback!r}."
                )
        with track_callbacks(callbacks):
            yield
