"""Look at the files of a data set once for several steps, such as plan and training: that may take minutes."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, cast

_KNOWN: ContextVar[list[tuple[object, Any]]] = ContextVar("indices")


@contextmanager
def indexed_once() -> Iterator[None]:
    """Keep all that `reused` makes until the block ends; afterwards, the files may have changed.

    Beside the index of a data set, that is its root, its layout, and its listing with the videos without annotation.
    """
    with _KNOWN.set(_KNOWN.get([])):
        yield


def reused[T](key: object, make: Callable[[], T]) -> T:
    """Return what was made for an equal key inside `indexed_once`; else make it."""
    known = _KNOWN.get([])
    for other, made in known:  # settings need not be hashable
        if other == key:
            return cast(T, made)
    known.append((key, new := make()))
    return new
