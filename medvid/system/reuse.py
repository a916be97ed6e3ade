"""Recognise and index a data set once for both the plan of a run and its training: that may take minutes."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, cast

_KNOWN: ContextVar[list[tuple[object, Any]]] = ContextVar("indices")


@contextmanager
def indexed_once() -> Iterator[None]:
    """Reuse each layout and index until the block ends; afterwards, the files may have changed."""
    token = _KNOWN.set(_KNOWN.get([]))
    try:
        yield
    finally:
        _KNOWN.reset(token)


def reused[T](key: object, make: Callable[[], T]) -> T:
    """Return what was made for an equal key inside `indexed_once`; else make it."""
    known = _KNOWN.get([])
    for other, made in known:  # settings need not be hashable
        if other == key:
            return cast(T, made)
    known.append((key, new := make()))
    return new
