"""Adapts messages to their reader: a user of the command line, or a visitor who has uploaded a clip to a web page.

A visitor cannot change options, settings or manifests. Code that gives such advice wraps it in `for_commands`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_visitor = ContextVar("is_visitor", default=False)
_setting_option = ContextVar("setting_option", default="")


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


@contextmanager
def take_settings_with(option: str) -> Iterator[None]:
    """Make `spell_setting` put ``option`` before each setting inside this block."""
    token = _setting_option.set(option)
    try:
        yield
    finally:
        _setting_option.reset(token)


def spell_setting(key: str) -> str:
    """Return a setting's key as the user must give it: alone, or after the option of `take_settings_with`."""
    option = _setting_option.get()
    return f"{option} {key}" if option else key


def name_file(noun: str, path: object) -> str:
    """Return a noun such as ``video`` followed by the file's path. Visitors get only the noun: the path is internal."""
    return for_commands(f"{noun} {path}", noun)
