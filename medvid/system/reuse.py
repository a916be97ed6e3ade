"""A scoped cache, so that planning and training index a data set only once. Scanning its files may take minutes."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, cast

_CACHE: ContextVar[list[tuple[object, Any]]] = ContextVar("indices")


@contextmanager
def cache_indexing() -> Iterator[None]:
    """Cache the results of `get_or_compute` until the block ends; afterwards, the files may have changed.

    The cached values are a data set's index, root folder, detected layout, and listing including unannotated videos.
    """
    with _CACHE.set(_CACHE.get([])):  # a nested block shares the outer block's cache
        yield


def get_or_compute[T](key: object, compute: Callable[[], T]) -> T:
    """Return the value cached for an equal key inside `cache_indexing`; otherwise compute it."""
    entries = _CACHE.get([])
    for cached_key, cached_value in entries:  # a list, since settings need not be hashable
        if cached_key == key:
            return cast(T, cached_value)
    value = compute()
    entries.append((key, value))
    return value
