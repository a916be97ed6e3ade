"""Adapts messages to their reader: a user of the command line, or a visitor who has uploaded a clip to a web page.

A visitor cannot change options, settings or manifests. Code that gives such advice wraps it in `for_commands`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_visitor = ContextVar("is_visitor", default=False)


@contextmanager
def address_visitor() -> Iterator[None]:
    """Word all messages created inside this block for a visitor of a web page."""
    token = _is_visitor.set(True)
    try:
        yield
    finally:
        _is_visitor.reset(token)


def for_commands(text: str, for_visitors: str = "") -> str:
    """Return ``text`` for users of the command line or of Python, and ``for_visitors`` for visitors of a web page.

    Call it when the message is created, not in a module-level constant, which would be evaluated only once.
    """
    return for_visitors if _is_visitor.get() else text


def name_file(noun: str, path: object) -> str:
    """Return a noun such as ``video`` followed by the file's path. Visitors get only the noun: the path is internal."""
    return for_commands(f"{noun} {path}", noun)
