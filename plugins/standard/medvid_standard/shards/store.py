"""Read files from a folder or an object store through fsspec, with retries.

A failure of the store raises `StoreError`, so that it is never mistaken for damaged data.
"""

import errno
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import fsspec

from medvid.formatting import escape_control_characters
from medvid_core.errors import ConfigError, MedvidError, describe_system_error

RETRY_TIMEOUT_VARIABLE = "MEDVID_STORE_PATIENCE_S"
"""The environment variable that sets for how many seconds a failed request is retried; 60 if it is not set."""

ByteRange = tuple[int, int]
"""The first byte, and the one after the last."""

_FIRST_PAUSE_S = 0.25
_REPORTED_PAUSE_S = 1  # the pause after the third failure: shorter outages need no message
_MAX_PAUSE_S = 8
_UNWRITABLE_DISK_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS)

_SUCCEEDED_REQUESTS: set[tuple[str, str]] = set()
"""The (folder, action) pairs that have succeeded at least once in this process."""


class StoreError(MedvidError, RuntimeError):
    """The store is unavailable, or a shard is missing or truncated.

    It is not a `DataError`, which would exclude the case for the rest of the run. As a `RuntimeError`, it makes
    training save a checkpoint before it exits.
    """


def open_filesystem(url: str) -> tuple[Any, str]:
    """Return the file system of a path or URL, and the path within it.

    Raises:
        ConfigError: fsspec does not know the protocol, or its package is not installed.
    """
    if "://" not in url:  # fsspec would take :: in a folder's name for a chain of protocols
        return fsspec.filesystem("file"), Path(url).as_posix()
    try:
        filesystem, path = fsspec.core.url_to_fs(url)
    except (ImportError, ValueError) as error:
        raise ConfigError(f"{url} cannot be opened: {str(error).rstrip('.')}.") from error
    return filesystem, path


def retry[T](url: str, action: Callable[[Any, str], T], advice: str) -> T:
    """Return ``action(filesystem, path)``, retrying with exponential backoff (see `RETRY_TIMEOUT_VARIABLE`).

    A permission error is retried only if the same request has succeeded before: credentials may be being renewed.

    Raises:
        StoreError: it still fails; the text ends with ``advice``. ConfigError: as in `open_filesystem`.
    """
    timeout_s = _read_timeout_s()
    pause_s = _FIRST_PAUSE_S
    start_time = time.monotonic()
    request_key = url.rpartition("/")[0], action.__qualname__
    while True:
        filesystem = None
        try:
            filesystem, path = open_filesystem(url)
            result = action(filesystem, path)
            _SUCCEEDED_REQUESTS.add(request_key)
            return result
        except MedvidError, MemoryError:
            raise
        except Exception as error:  # every store's client has errors of its own
            if isinstance(error, OSError) and error.errno in _UNWRITABLE_DISK_ERRNOS:
                raise StoreError(
                    f"{describe_system_error(OSError(error.errno, error.strerror, url))}, and try again."
                ) from None
            reason = "it is missing" if _is_missing(error) else f"{type(error).__name__}: {error}".rstrip(".")
            if request_key not in _SUCCEEDED_REQUESTS and _is_permanent_error(error):
                raise StoreError(f"{url} cannot be used ({reason}). {advice}") from None
            remaining_s = timeout_s - (time.monotonic() - start_time)
            if remaining_s <= 0:
                raise StoreError(f"{url} failed for {timeout_s:g} s ({reason}). {advice}") from None
            if pause_s == _REPORTED_PAUSE_S:
                print(
                    escape_control_characters(f"waiting  up to {remaining_s:.0f} s for {url} ({reason})"),
                    file=sys.stderr,
                )
        if filesystem is not None:
            filesystem.clear_instance_cache()  # its connection may be dead
        time.sleep(min(pause_s, remaining_s))
        pause_s = min(2 * pause_s, _MAX_PAUSE_S)


def _read_timeout_s() -> float:
    text = os.environ.get(RETRY_TIMEOUT_VARIABLE) or "60"
    if not text.replace(".", "", 1).isdecimal():
        raise ConfigError(f"{RETRY_TIMEOUT_VARIABLE}={text} cannot be used. Give seconds, such as 600.")
    return float(text)


def _is_missing(error: Exception) -> bool:
    return isinstance(error, FileNotFoundError | NotADirectoryError)


def _is_permanent_error(error: Exception) -> bool:
    """Whether waiting will not help: credentials, rights or the bucket are lacking, or the store cannot do this."""
    return (
        isinstance(error, PermissionError | NotImplementedError)
        or (isinstance(error, OSError) and error.errno == errno.EPERM)
        or getattr(error, "status", None) in (401, 403, 405, 501)
        or type(error).__name__.endswith(("CredentialsError", "ProfileNotFound"))
        or "bucket does not exist" in str(error)
    )


def read_file(url: str) -> bytes | None:
    """Return the content of a file; None if it does not exist. Errors: as in `retry`."""

    def read(filesystem: Any, path: str) -> bytes | None:
        try:
            return bytes(filesystem.cat_file(path))
        except OSError as error:
            if _is_missing(error):
                return None
            raise

    return retry(url, read, "Check the address, the connection and your credentials, and repeat the command.")


def read_ranges(url: str, ranges: Sequence[ByteRange], advice: str) -> list[bytes]:
    """Return byte ranges of a file. Object stores get all requests at once. Errors: as in `retry`."""

    def read(filesystem: Any, path: str) -> list[bytes]:
        starts = [start for start, _ in ranges]
        ends = [end for _, end in ranges]
        chunks: list[Any] = filesystem.cat_ranges([path] * len(ranges), starts, ends, on_error="return")
        for chunk, (start, end) in zip(chunks, ranges, strict=True):
            if isinstance(chunk, Exception) and "support range requests" not in str(chunk):
                raise chunk
            if isinstance(chunk, Exception) or len(chunk) > end - start:  # fsspec before 2027.1 returns the whole file
                raise NotImplementedError("the server ignores ranges; use one that serves them, or a folder")
            if len(chunk) < end - start:
                raise OSError(f"{len(chunk)} bytes came instead of {end - start}")
        return chunks

    return retry(url, read, advice)
