"""Who reads a message: the user of a command, or a visitor who has dropped one clip on a page.

A visitor has no options, settings or manifest. So a message marks such advice with `for_commands` where it is written.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_visitor = ContextVar("is_visitor", default=False)


@contextmanager
def address_visitor() -> Iterator[None]:
    """Write the messages that arise in this block for a visitor."""
    token = _is_visitor.set(True)
    try:
        yield
    finally:
        _is_visitor.reset(token)


def for_commands(text: str, for_visitors: str = "") -> str:
    """Return a part of a message that only serves users of commands or of Python; visitors get the alternative.

    Call it when the message arises: a constant of a module is written only once, for whoever comes first.
    """
    return for_visitors if _is_visitor.get() else text


def name_file(noun: str, path: object) -> str:
    """Return a noun such as ``video`` with the file's path. A visitor has never seen that, and gets only the noun."""
    return for_commands(f"{noun} {path}", noun)
