"""Notify plugins, trackers and callbacks of events, such as the end of a training step, and isolate their errors.

An *observer* is a module or an object that implements some of the pluggy hooks in `medvid_core.hookspecs`. Observers
are notified by the name of a hook::

    observers = Observers(registry(), {"recorder": recorder})
    observers.notify("medvid_step_ended", run=run, step=10, values={"loss": 0.3})

pluggy itself would pass on an observer's error, and so end the run. Therefore `Observers` registers a substitute for
each observer, in which the functions are wrapped in error handling.
"""

import contextlib
import functools
import inspect
import warnings
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from medvid_core.errors import MedvidError, ReportError, find_remedy
from medvid_core.plugin_checks import check_hook_names, list_hooks
from medvid_core.plugins import Registry, create_manager, summarise_error

REPORT_HOOKS = ("medvid_scored", "medvid_predicted")
"""The observer hooks that write reports. Unlike those of other observers, their errors end the command."""


type _Handler = Callable[[BaseException], None]
"""Is called with the exception that an observer has raised."""


class Observers:
    """Notifies the observers of a run or a result, and isolates their errors.

    An error in an observer has one of three effects:

    - If the observer has an entry in ``handlers``, that function gets the error, and the observer stays active.
    - Otherwise, in one of the `REPORT_HOOKS`, it is raised as a `ReportError`.
    - In any other hook, it gives a warning, and this hook of the observer is not called again.

    pluggy calls the hooks, so ``tryfirst``, ``wrapper`` and the like work as its documentation says.

    Args:
        installed_plugins: the registry; None to call only ``run_observers``.
        run_observers: additional observers of this run only, by name.
        enabled: false on all but the main process.
        handlers: exception handlers, by the name of an observer.
    """

    def __init__(
        self,
        installed_plugins: Registry | None,
        run_observers: Mapping[str, object] | None = None,
        enabled: bool = True,
        handlers: Mapping[str, _Handler] | None = None,
    ) -> None:
        self._manager = create_manager()
        run_observers = run_observers or {}
        handlers = handlers or {}
        for observer in run_observers.values():
            check_hook_names(observer)
        if not enabled:
            return
        installed = installed_plugins.manager.list_name_plugin() if installed_plugins else ()
        for name, plugin in (*installed, *run_observers.items()):
            self._manager.register(_guard_hooks(plugin, name, handlers.get(name)), name)

    def notify(self, hook: str, **arguments: Any) -> None:
        """Call every implementation of ``hook`` that has not failed before.

        Raises:
            ReportError: one of `REPORT_HOOKS` failed.
        """
        getattr(self._manager.hook, hook)(**arguments)


def _guard_hooks(plugin: object, name: str, handler: _Handler | None) -> ModuleType:
    """Return a substitute for the plugin that pluggy can register: its hooks, with errors handled as in `Observers`."""
    guarded = ModuleType(name)
    for function_name, function, hook_name in list_hooks(plugin):
        is_fatal_on_error = not handler and hook_name in REPORT_HOOKS
        if not is_fatal_on_error:
            guarded_function = _guard_observer(function, name, function_name, handler)
        elif inspect.isgeneratorfunction(function):  # a hook wrapper, which must stay a generator function
            guarded_function = function
        else:
            guarded_function = guard_report(f"Plugin {name}")(function)
        setattr(guarded, function_name, guarded_function)
    return guarded


def _guard_observer(
    function: Callable[..., Any], plugin: str, hook: str, handler: _Handler | None
) -> Callable[..., Any]:
    """Wrap an observer in an `_ObserverGuard`.

    An observer that is a generator is one of pluggy's hook wrappers: it runs up to its ``yield`` before the other
    observers, and to its end after them. Both halves are guarded.
    """
    guard = _ObserverGuard(plugin, hook, handler)

    @functools.wraps(function)
    def observer(*arguments: Any, **keywords: Any) -> Any:
        return guard.call(function, *arguments, **keywords)

    @functools.wraps(function)
    def wrapper(*arguments: Any, **keywords: Any) -> Generator[None, Any, Any]:
        generator = function(*arguments, **keywords)
        guard.call(next, generator, None)  # run it up to its `yield`
        result = yield
        guard.call(_finish_wrapper, generator, result)
        return result

    return wrapper if inspect.isgeneratorfunction(function) else observer


@dataclass
class _ObserverGuard:
    """Catches the errors of one observer. The first gives a warning, and later calls then do nothing.

    With a ``handler``, every error is passed to that function instead, and the observer stays active.
    """

    plugin: str
    hook: str
    handler: _Handler | None
    has_failed: bool = False

    def call(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Return the result of the function; None if it raises, or if an earlier call has failed."""
        if self.has_failed:
            return None
        try:
            return function(*arguments, **keywords)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # panics in Rust code are not subclasses of Exception
            if self.handler:
                return self.handler(error)
            self.has_failed = True
            problem = f"the observer {self.hook} raised {summarise_error(error)}"
            warnings.warn(f"Plugin {self.plugin}: {problem}; it is not called again.", stacklevel=2)
            return None


def _finish_wrapper(wrapper: Generator[None, Any, Any], result: Any) -> None:
    """Run the code after the ``yield`` of a hook wrapper, and discard what it returns."""
    with contextlib.suppress(StopIteration):
        wrapper.send(result)


@contextlib.contextmanager
def guard_report(author: str) -> Iterator[None]:
    """Turn an unexpected error of a report into a `ReportError`, which says that the result itself is safe."""
    try:
        yield
    except BaseException as error:
        if isinstance(error, MedvidError | KeyboardInterrupt | SystemExit) or find_remedy(error):
            raise  # these explain themselves; and after a full disk, it would be wrong to say that the result is safe
        raise ReportError(
            f"{author} cannot show the result: {summarise_error(error)}. Tables, masks and model are written."
        ) from error
