"""Files in a folder or an object store, through fsspec. A store that fails is never taken for damaged data."""

import errno
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import fsspec

from medvid.formatting import printable
from medvid_core.errors import ConfigError, MedvidError, trouble

PATIENCE = "MEDVID_STORE_PATIENCE_S"
"""The environment variable that says for how many seconds a failed request is repeated; 60 if it is not set."""

Range = tuple[int, int]
"""The first byte, and the one after the last."""

_WORKED: set[tuple[str, str]] = set()
"""The places and kinds of request that have succeeded in this process."""


class StoreError(MedvidError, RuntimeError):
    """A store that does not deliver, or a shard that is not whole.

    It is no `DataError`, which would cost a case for good. As a `RuntimeError`, it makes training save before it ends.
    """


def opened(url: str) -> tuple[Any, str]:
    """Return the file system of a path or URL, and the path within it.

    Raises:
        ConfigError: fsspec does not know the protocol, or its package is not installed.
    """
    if "://" not in url:  # fsspec would take :: in a folder's name for a chain of protocols
        return fsspec.filesystem("file"), Path(url).as_posix()
    try:
        system, path = fsspec.core.url_to_fs(url)
    except (ImportError, ValueError) as error:
        raise ConfigError(f"{url} cannot be opened: {str(error).rstrip('.')}.") from error
    return system, path


def retry[T](url: str, action: Callable[[Any, str], T], advice: str) -> T:
    """Return ``action(file system, path)``; if it fails, repeat it after growing pauses, for `PATIENCE` seconds.

    A refusal is repeated only if such a request has worked at that place before: credentials may be being renewed.

    Raises:
        StoreError: it still fails; the text ends with ``advice``. ConfigError: as in `opened`.
    """
    patience_s, pause_s, began = _patience_s(), 0.25, time.monotonic()
    kind = url.rpartition("/")[0], action.__qualname__
    while True:
        system = None
        try:
            system, path = opened(url)
            result = action(system, path)
            _WORKED.add(kind)
            return result
        except MedvidError, MemoryError:
            raise
        except Exception as error:  # every store's client has errors of its own
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS):
                raise StoreError(f"{trouble(OSError(error.errno, error.strerror, url))}, and try again.") from None
            why = "it is missing" if _is_missing(error) else f"{type(error).__name__}: {error}".rstrip(".")
            if kind not in _WORKED and _is_refusal(error):
                raise StoreError(f"{url} cannot be used ({why}). {advice}") from None
            left_s = patience_s - (time.monotonic() - began)
            if left_s <= 0:
                raise StoreError(f"{url} failed for {patience_s:g} s ({why}). {advice}") from None
            if pause_s == 1:  # a hiccup is not worth a line
                print(printable(f"waiting  up to {left_s:.0f} s for {url} ({why})"), file=sys.stderr)
        if system is not None:
            system.clear_instance_cache()  # its connection may be dead
        time.sleep(min(pause_s, left_s))
        pause_s = min(2 * pause_s, 8)


def _patience_s() -> float:
    text = os.environ.get(PATIENCE) or "60"
    if not text.replace(".", "", 1).isdecimal():
        raise ConfigError(f"{PATIENCE}={text} cannot be used. Give seconds, such as 600.")
    return float(text)


def _is_missing(error: Exception) -> bool:
    return isinstance(error, FileNotFoundError | NotADirectoryError)


def _is_refusal(error: Exception) -> bool:
    """Whether waiting will not help: credentials, rights or the bucket are lacking, or the store cannot do this."""
    return (
        isinstance(error, PermissionError | NotImplementedError)
        or (isinstance(error, OSError) and error.errno == errno.EPERM)
        or getattr(error, "status", None) in (401, 403, 405, 501)
        or type(error).__name__.endswith(("CredentialsError", "ProfileNotFound"))
        or "bucket does not exist" in str(error)
    )


def read_file(url: str) -> bytes | None:
    """Return a whole file; None if the store says that there is none. Errors: as in `retry`."""

    def read(system: Any, path: str) -> bytes | None:
        try:
            return bytes(system.cat_file(path))
        except OSError as error:
            if _is_missing(error):
                return None
            raise

    return retry(url, read, "Check the address, the connection and your credentials, and repeat the command.")


def read_ranges(url: str, ranges: Sequence[Range], advice: str) -> list[bytes]:
    """Return parts of a file; object stores are asked for all at once. Errors: as in `retry`."""

    def read(system: Any, path: str) -> list[bytes]:
        starts, ends = (list(each) for each in zip(*ranges, strict=True))
        parts: list[Any] = system.cat_ranges([path] * len(ranges), starts, ends, on_error="return")
        for part, (start, end) in zip(parts, ranges, strict=True):
            if isinstance(part, Exception) and "support range requests" not in str(part):
                raise part
            if isinstance(part, Exception) or len(part) > end - start:  # fsspec before 2027.1 returns the whole file
                raise NotImplementedError("the server ignores ranges; use one that serves them, or a folder")
            if len(part) < end - start:
                raise OSError(f"{len(part)} bytes came instead of {end - start}")
        return parts

    return retry(url, read, advice)
