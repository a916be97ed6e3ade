"""Register the ``callbacks`` of a call as temporary plugins. `medvid.training.callback_watch` handles their errors."""

import sys
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from typing import Any

from medvid.own.callback_fingerprints import track_callbacks
from medvid_core.errors import ConfigError
from medvid_core.hookspecs import hookimpl
from medvid_core.plugin_checks import check_hook_names
from medvid_core.plugins import registry
from medvid_core.runs.record import Run
from medvid_core.specs import read_signature

_CALLBACK_ARGUMENTS = ("run", "step", "summary", "rows", "final")

_observer_names: list[str] = []
"""The plugin names under which the callbacks of the current call are registered."""


class StopTraining(Exception):  # noqa: N818  (like StopIteration, it is no error)
    """Raise this in a callback to end the training early. The run then tests its best weights, and finishes as usual.

    Its text, if it has one, goes into the notes of the run.
    """


class CallbackError(Exception):
    """Wraps a callback's ``error``, so that medvid's handlers do not mistake it for one of their own errors."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(f"A callback raised {error!r}.")
        self.error = error


def get_observer_names() -> list[str]:
    """Return the plugin name of each callback of the current call, in the order of the callbacks."""
    return list(_observer_names)


class _FunctionCallback:
    """Adapts a plain function to the hook ``medvid_evaluated``, which runs after each evaluation.

    The function receives only the hook arguments that its signature names. Its printed output is never muted.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self.function = function
        self.stdout = sys.stdout
        self.stderr = sys.stderr
        self.was_called = False
        signature = read_signature(function)
        has_var_keyword = any(argument.kind is argument.VAR_KEYWORD for argument in signature.parameters.values())
        self.argument_names = [name for name in _CALLBACK_ARGUMENTS if has_var_keyword or name in signature.parameters]
        try:
            signature.bind(**dict.fromkeys(self.argument_names))
        except TypeError as error:
            raise ConfigError(
                f"Your callback cannot be called: {error}. Name its arguments with any of "
                f"{', '.join(_CALLBACK_ARGUMENTS)}."
            ) from None

    @hookimpl
    def medvid_evaluated(
        self, run: Run, step: int, final: bool, rows: Sequence[Mapping[str, Any]], summary: Mapping[str, float]
    ) -> None:
        available_arguments = {"run": run, "step": step, "summary": summary, "rows": rows, "final": final}
        with redirect_stdout(self.stdout), redirect_stderr(self.stderr):
            # Without the argument `final`, the function could not distinguish test results from validation results.
            if "final" in self.argument_names or not final:
                self.was_called = True
                self.function(**{name: available_arguments[name] for name in self.argument_names})
            elif not (self.was_called or run.record["dataset"]["cases"].get("val")):
                warnings.warn("Your callback was never called, as nothing was validated. Set split.val.", stacklevel=1)


@contextmanager
def register_callbacks(callbacks: Sequence[object]) -> Iterator[None]:
    """Register functions, and objects with methods marked by `hookimpl`, until the block ends."""
    manager = registry().manager
    with ExitStack() as stack:
        for callback in callbacks:
            observer = _FunctionCallback(callback) if callable(callback) else callback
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
