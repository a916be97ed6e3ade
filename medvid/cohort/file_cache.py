"""A cache on disk for values computed from a data set's files, so that the next command need not open them again.

An entry is valid for one `FileVersion`, and is stored under a hash of it. Each data set has one cache file per topic in
the user's cache folder. If that file is lost or cannot be written, commands only start more slowly.
"""

import hashlib
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import MsgspecError, msgpack

from medvid.media.files import FileVersion
from medvid.system.cache_folder import get_default_cache_root
from medvid_core.data.cases import TimeStamps
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError
from medvid_core.io.files import atomic_write
from medvid_core.plugins import registry
from medvid_core.remarks import Note

MIN_CACHED_ENTRIES = 100
"""Fewer entries than this are quick to compute again, so they are not written to disk."""


def _get_cache_path(root: Path | str | None, topic: str) -> Path:
    """Return the cache file of a data set. It depends on the package versions, which may read files differently."""
    name = repr([os.path.abspath(str(root)), topic, registry().distributions])
    return get_default_cache_root().with_name("files") / hashlib.sha256(name.encode()).hexdigest()[:32]


def load_file_cache[T](root: Path | str | None, topic: str, value_type: type[T]) -> dict[Any, T]:
    """Return what `store_file_cache` has stored about a data set; nothing if that cannot be read."""
    try:
        return msgpack.decode(_get_cache_path(root, topic).read_bytes(), type=dict[Any, value_type])  # type: ignore[valid-type]
    except OSError, ConfigError, MsgspecError:  # ConfigError: the user has no home folder
        return {}


def store_file_cache(
    root: Path | str | None, topic: str, entries: Mapping[Any, object], is_costly: bool = False
) -> None:
    """Replace a data set's cached entries, if there are at least `MIN_CACHED_ENTRIES` or they are costly to compute."""
    if root is not None and (is_costly or len(entries) >= MIN_CACHED_ENTRIES):
        with suppress(OSError, ConfigError):
            file = _get_cache_path(root, topic)
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with atomic_write(file) as temporary:
                temporary.write_bytes(msgpack.encode(entries))


@dataclass
class _OpenCache:
    """Encoded entries by key: those that were ``stored`` on disk, and those ``used`` since the cache was opened."""

    stored: dict[bytes, bytes]
    used: dict[bytes, bytes] = field(default_factory=dict)


_open_caches: list[_OpenCache] = []  # not a context variable, which the threads of a pool would not see


@contextmanager
def open_file_cache(root: Path | str | None) -> Iterator[None]:
    """Open a data set's cache for `compute_cached`.

    New entries are saved at the end, even if the block is interrupted.
    """
    cache = _OpenCache(load_file_cache(root, "headers", bytes))
    _open_caches.append(cache)
    is_complete = False
    try:
        yield
        is_complete = True
    finally:
        _open_caches[:] = [other for other in _open_caches if other is not cache]
        if cache.used.keys() - cache.stored.keys():
            store_file_cache(root, "headers", cache.used if is_complete else cache.stored | cache.used)


def compute_cached[T](query: str, file: FileVersion, value_type: type[T], compute: Callable[[], T]) -> T:
    """Return the cached value for a query about a file, or else ``compute`` and cache it. Errors are not cached.

    The value must be plain data, or data classes of plain data, and must contain no paths or identifiers.
    """
    if not _open_caches:
        return compute()
    cache = _open_caches[-1]
    key = hashlib.blake2b(repr((query, tuple(file))).encode(), digest_size=16).digest()
    if (encoded := cache.used.get(key) or cache.stored.get(key)) is not None:
        with suppress(MsgspecError):
            value = msgpack.decode(encoded, type=value_type)
            cache.used[key] = encoded
            return value
    value = compute()
    with suppress(TypeError):  # a plugin has returned something that cannot be serialised
        cache.used[key] = msgpack.encode(value)
    return value


class SerialisableCineInfo(NamedTuple):
    """A `CineInfo` in a form that `compute_cached` can serialise.

    Attributes:
        info: the original, with its times as a plain tuple.
        header_fps: if its times are `TimeStamps`, their ``header_fps`` as a single item; otherwise empty.
    """

    info: CineInfo
    header_fps: tuple[float | None, ...]

    @classmethod
    def pack(cls, info: CineInfo) -> SerialisableCineInfo:
        """Return the serialisable form."""
        plain = replace(info, times_s=tuple(info.times_s))
        return cls(plain, (info.times_s.header_fps,) if isinstance(info.times_s, TimeStamps) else ())

    def unpack(self, *more_notes: Note) -> CineInfo:
        """Return the original, with any further notes."""
        times_s = TimeStamps(self.info.times_s, *self.header_fps) if self.header_fps else self.info.times_s
        return replace(self.info, notes=(*self.info.notes, *more_notes), times_s=times_s)
