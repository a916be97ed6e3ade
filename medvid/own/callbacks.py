"""Let the ``callbacks`` of a call observe its runs. `medvid.training.callback_watch` acts on what they raise."""

import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from typing import Any

from medvid.own.callback_fingerprints import track_callbacks
from medvid_core.errors import ConfigError
from medvid_core.hookspecs import hookimpl
from medvid_core.plugins import check_hook_names, registry
from medvid_core.runs.record import Run
from medvid_core.specs import read_signature

_OFFERED = ("run", "step", "summary", "rows", "final")

_observer_names: list[str] = []
"""Those under which the callbacks of the running call are registered."""


class StopTraining(Exception):  # noqa: N818  (like StopIteration, it is no error)
    """Raise this in a callback to end the training early. The run then tests its best weights, and finishes as usual.

    Its text, if it has one, goes into the notes of the run.
    """


class CallbackError(Exception):
    """Carries a callback's ``error`` out of a run, past all the code that would take it for one of medvid's."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(f"A callback raised {error!r}.")
        self.error = error


def get_observer_names() -> list[str]:
    """Return the name under which each callback of the running call is registered, in their order."""
    return list(_observer_names)


class _AfterValidation:
    """Calls a function with those arguments of ``medvid_evaluated`` that it names. What it prints is not muted."""

    def __init__(self, function: Callable[..., object]) -> None:
        self.function = function
        self.stdout = sys.stdout
        self.stderr = sys.stderr
        self.was_called = False
        signature = read_signature(function)
        takes_all = any(argument.kind is argument.VAR_KEYWORD for argument in signature.parameters.values())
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
                self.was_called = True
                self.function(**{name: offered[name] for name in self.wanted})
            elif not (self.was_called or run.record["dataset"]["cases"].get("val")):
                warnings.warn("Your callback was never called, as nothing was validated. Set split.val.", stacklevel=1)


@contextmanager
def register_callbacks(callbacks: Sequence[object]) -> Iterator[None]:
    """Register functions, and objects with methods marked by `hookimpl`, until the block ends."""
    manager = registry().manager
    with ExitStack() as stack:
        for callback in callbacks:
            observer = _AfterValidation(callback) if callable(callback) else callback
            check_hook_names(observer)
            _observer_names.append(str(manager.register(observer)))
            stack.callback(_observer_names.pop)
            stack.callback(manager.unregister, observer)
            if not manager.get_hookcallers(observer):
                raise ConfigError(
                    f"A callback is a function, or has methods marked with @hookimpl, unlike {callback!r}."
                )
        with track_callbacks(callbacks):
            yield
