"""Index a data set once for both the plan of a run and its training: reading all headers may take minutes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from medvid_core.data.cases import Index

_KNOWN: ContextVar[list[tuple[object, Index]]] = ContextVar("indices")


@contextmanager
def indexed_once() -> Iterator[None]:
    """Reuse each index until the block ends; afterwards, the files may have changed."""
    token = _KNOWN.set(_KNOWN.get([]))
    try:
        yield
    finally:
        _KNOWN.reset(token)


def reused(key: object, make: Callable[[], Index]) -> Index:
    """Return the index that was made for an equal key inside `indexed_once`; else make it."""
    known = _KNOWN.get([])
    for other, index in known:  # settings need not be hashable
        if other == key:
            return index
    known.append((key, index := make()))
    return index
