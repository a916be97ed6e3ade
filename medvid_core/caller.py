"""Spells the arguments that an error message names for whoever called: the command line or a Python function.

Call these functions when the error is created. A module-level constant would be evaluated only once, and a note that
is stored must read the same for everyone.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from medvid_core.errors import shell_quote

_python_calls: list[None] = []
"""One entry for each Python call in progress. Unlike a context variable, it is also seen by the call's threads."""


@contextmanager
def address_python_caller() -> Iterator[None]:
    """Word the errors that this process creates during the block for the caller of a Python function."""
    _python_calls.append(None)
    try:
        yield
    finally:
        _python_calls.pop()


def bind_caller[T](function: Callable[[], T]) -> Callable[[], T]:
    """Return ``function`` in a form that addresses the current caller also if it runs in a worker process."""
    return partial(_call_for_python, function) if _python_calls else function


def _call_for_python[T](function: Callable[[], T]) -> T:
    with address_python_caller():
        return function()


def for_caller(command: str, python: str) -> str:
    """Return ``python`` during the call of a Python function, and otherwise ``command``."""
    return python if _python_calls else command


def spell_option(name: str, placeholder: str = "") -> str:
    """Return the name of an argument, such as ``--out``; with a placeholder, ``--out DIR`` or ``out=DIR``."""
    if placeholder:
        return for_caller(f"--{name} {placeholder}", f"{name}={placeholder}")
    return for_caller(f"--{name}", f"`{name}`")


def spell_argument(name: str, value: object) -> str:
    """Return an argument with its value, ready to be pasted: ``--device cpu`` or ``device='cpu'``."""
    return for_caller(f"--{name} {shell_quote(value)}", f"{name}={str(value)!r}")


def spell_invocation() -> str:
    """Return the noun for what the user has started: ``command`` or ``call``."""
    return for_caller("command", "call")


def spell_resume(run: object, command: str) -> str:
    """Return what resumes a run: its ``command``, or the equivalent call."""
    return for_caller(command, f"medvid.train(resume={str(run)!r})")


def spell_origin(origin: object) -> str:
    """Return the origin of a setting. What a command takes on the command line, a function takes as ``settings``."""
    return for_caller("command line", "settings") if str(origin) == "command line" else str(origin)
