"""A content-addressed disk cache for slow results, which is safe to share between processes.

A result is a folder, under a key that covers everything it depends on. It is written into a temporary folder and
renamed when complete, so it is never seen incomplete. A file lock on the key, which the system releases when a process
dies, keeps two processes from computing it twice: the second waits and reads, or does other work first. Failures are
cached as well, with their reason. `Cache.get` is the entry point. The layout under the cache's root is::

    entries/ab/abcd.../   a finished result: its files, and entry.json with its plain data and their hashes
    unfinished/abcd.../   a result that is being written
    locks/abcd...         the lock of a key
    hashes/....json       the SHA-256 of a file, with the size and modification time for which it is valid
"""

import errno
import hashlib
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from medvid.media.files import FileVersion
from medvid.system.cache_folder import CACHE_ADVICE
from medvid.system.hashes import to_plain_data
from medvid_core.errors import CacheError, DataError, UnavailableError
from medvid_core.io.files import NoLocksError, hold_lock, sha256, write_text
from medvid_core.io.json import parse_json

_RECORD_FILE = "entry.json"
_MIN_FILE_AGE_NS = 2_000_000_000
"""The hash of a younger file is not cached: it could change again within one tick of its modification time."""
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


class EntryBusyError(Exception):
    """Another process is computing the requested result."""


@dataclass(frozen=True)
class Entry:
    """A cached result.

    Attributes:
        folder: where its files are.
        content: the plain data that its function returned.
        seconds: how long it took.
        computed: whether it was computed just now.
        remark: a note for the user, e.g. that it was damaged and was recomputed.
        failure: why this input gives no result; empty if there is one.
    """

    folder: Path
    content: Mapping[str, Any]
    seconds: float
    computed: bool = False
    remark: str = ""
    failure: str = ""


class Cache:
    """A folder of results.

    Args:
        root: the folder; created at the first write.
        wait: whether to wait for a result that another process is computing; otherwise `EntryBusyError` is raised.
    """

    def __init__(self, root: Path, wait: bool = True) -> None:
        self.root = root
        self.wait = wait

    def folder(self, key: str) -> Path:
        """Return the location of a key's result, which need not exist."""
        return self.root / "entries" / key[:2] / key

    def file_hash(self, path: str | Path) -> str:
        """Return the SHA-256 of a file's content; remembered as long as size and modification time stay the same.

        Raises:
            DataError: it cannot be read.
        """
        version = FileVersion.of(str(path))
        record = self.root / "hashes" / (hashlib.sha256(os.path.abspath(path).encode()).hexdigest()[:32] + ".json")
        cached = _read_json_object(record) or {}
        is_unchanged = cached.get("seen") == list(version.stamp)
        if is_unchanged:
            return str(cached["sha256"])
        try:
            digest = sha256(path)
        except OSError as error:
            raise DataError(f"The file {path} cannot be read: {error.strerror}. Restore it.") from error
        is_old_enough = time.time_ns() - version.modified_ns > _MIN_FILE_AGE_NS
        if is_old_enough and version == FileVersion.of(str(path)):
            with suppress(OSError):  # without the record, the file is only read again
                record.parent.mkdir(parents=True, exist_ok=True)
                write_text(record, json.dumps({"seen": version.stamp, "sha256": digest}))
        return digest

    def file_hashes(self, paths: Sequence[str]) -> list[str]:
        """Return the `file_hash` of each file, in order; ``""`` for a frame without one."""
        return [self.file_hash(path) if path else "" for path in paths]

    def get(self, key: str, make: Callable[[Path], Mapping[str, Any]]) -> Entry:
        """Return the result of a key; if there is none, ``make`` computes it and writes its files into a given folder.

        A `DataError` of ``make`` is cached too, and raised again next time, unless it may be temporary (see
        `_is_permanent`). Any other error of ``make`` is passed on, and nothing is cached.

        Raises:
            DataError: this input gives no result.
            CacheError: the cache cannot be written to, or its disk is full.
            EntryBusyError: another process is computing the result, and this one should not wait.
        """
        entry, _ = self._load(key)
        if entry is None:
            with self._lock(key, self.wait) as is_acquired:
                if not is_acquired:
                    raise EntryBusyError(key)
                # Look again: another process may have finished the result before this one got the lock.
                entry, damage = self._load(key)
                if entry is None:
                    return self._compute_entry(key, make, damage)
        if entry.failure:
            raise DataError(entry.failure)
        return entry

    def find(self, key: str) -> Entry | None:
        """Return the result of a key; None if there is none yet, or if it is damaged."""
        return self._load(key)[0]

    def remove_abandoned(self) -> None:
        """Remove incomplete results of processes that died.

        Raises:
            CacheError: the folder cannot be read, or does not support locks.
        """
        unfinished = self.root / "unfinished"
        with self._wrap_disk_errors():
            folders = list(unfinished.iterdir()) if unfinished.is_dir() else []
        for folder in folders:
            with self._lock(folder.name, wait=False) as is_acquired:
                if is_acquired:
                    shutil.rmtree(folder, ignore_errors=True)

    def _unfinished_folder(self, key: str) -> Path:
        return self.root / "unfinished" / key

    def _clear_unfinished_folder(self, key: str) -> None:
        """Provide an empty folder for the files of a result that is being written."""
        shutil.rmtree(self._unfinished_folder(key), ignore_errors=True)
        with self._wrap_disk_errors():
            self._unfinished_folder(key).mkdir(parents=True)

    def _load(self, key: str) -> tuple[Entry | None, str]:
        """Return an intact result, or None and what is wrong with the existing one."""
        folder = self.folder(key)
        if not folder.is_dir():
            return None, ""
        record = _read_json_object(folder / _RECORD_FILE)
        try:
            if record is None:
                return None, "its record cannot be read"
            for name, (size, digest) in record["files"].items():
                if os.path.getsize(folder / name) != size or self.file_hash(folder / name) != digest:
                    return None, f"{name} has changed since it was written"
            entry = Entry(folder, record["content"], float(record["seconds"]), failure=str(record.get("failure", "")))
            return entry, ""
        except OSError, DataError, KeyError, TypeError, ValueError, AttributeError:
            return None, "a file is missing, or its record cannot be understood"

    def _compute_entry(self, key: str, make: Callable[[Path], Mapping[str, Any]], damage: str) -> Entry:
        """Compute and cache a result, or the reason why there is none."""
        start_time = time.perf_counter()
        try:
            self._clear_unfinished_folder(key)
            content = self._make_or_cache_failure(key, make, start_time)
            return self._commit(key, content, start_time, damage=damage)
        finally:
            shutil.rmtree(self._unfinished_folder(key), ignore_errors=True)

    def _make_or_cache_failure(
        self, key: str, make: Callable[[Path], Mapping[str, Any]], start_time: float
    ) -> Mapping[str, Any]:
        """Return the result of ``make``. If it fails permanently, cache the reason before its error is passed on."""
        try:
            return make(self._unfinished_folder(key))
        except OSError as error:
            if error.errno in _DISK_FULL_ERRNOS:  # only a full disk is certainly the fault of the cache
                raise self._make_write_error(error) from error
            raise
        except DataError as error:
            if _is_permanent(error):
                self._clear_unfinished_folder(key)  # a failure is cached without files
                self._commit(key, {}, start_time, failure=str(error))
            raise

    def _commit(
        self, key: str, content: Mapping[str, Any], start_time: float, failure: str = "", damage: str = ""
    ) -> Entry:
        """Move a finished result into place, atomically.

        Args:
            key: its key.
            content: the plain data that its function returned.
            start_time: the `time.perf_counter` at which the computation began.
            failure: the text of the error that is cached in place of a result, if any.
            damage: what was wrong with the entry that this one replaces, if any.
        """
        entry_folder = self.folder(key)
        unfinished = self._unfinished_folder(key)
        with self._wrap_disk_errors():
            files = {}
            for path in sorted(unfinished.iterdir()):
                _sync(path)
                files[path.name] = (path.stat().st_size, sha256(path))
            seconds = round(time.perf_counter() - start_time, 3)
            record = {"content": to_plain_data(content), "failure": failure, "seconds": seconds, "files": files}
            (unfinished / _RECORD_FILE).write_text(json.dumps(record), "utf-8")
            _sync(unfinished / _RECORD_FILE)
            _sync(unfinished)
            shutil.rmtree(entry_folder, ignore_errors=True)
            entry_folder.parent.mkdir(parents=True, exist_ok=True)
            os.replace(unfinished, entry_folder)
            _sync(entry_folder.parent)
        remark = f"The cached result {entry_folder} was damaged ({damage}) and has been recomputed." if damage else ""
        return Entry(entry_folder, record["content"], seconds, computed=True, remark=remark, failure=failure)

    @contextmanager
    def _lock(self, key: str, wait: bool = True) -> Iterator[bool]:
        """Hold the lock of a key; yield whether it is held."""
        path = self.root / "locks" / key
        with ExitStack() as stack:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                is_acquired = stack.enter_context(hold_lock(path, wait))
            except NoLocksError as error:
                raise CacheError(
                    f"The file system of the cache {self.root} has no locks: {error}. Use a disk of this machine. "
                    f"{CACHE_ADVICE}"
                ) from error
            except OSError as error:
                raise self._make_write_error(error) from error
            yield is_acquired

    @contextmanager
    def _wrap_disk_errors(self) -> Iterator[None]:
        """Report a disk error as an error of the cache."""
        try:
            yield
        except OSError as error:
            raise self._make_write_error(error) from error

    def _make_write_error(self, error: OSError) -> CacheError:
        if error.errno in _DISK_FULL_ERRNOS:
            return CacheError(
                f"The disk of the cache {self.root} is full: {error}. Make room, or use another disk. {CACHE_ADVICE}"
            )
        return CacheError(f"The cache {self.root} cannot be written to: {error}. {CACHE_ADVICE}")


def _is_permanent(error: DataError) -> bool:
    """Whether an error will recur. One that another error caused, such as an unreadable file, may not."""
    return error.__cause__ is None and not isinstance(error, UnavailableError)


def _read_json_object(path: Path) -> dict[str, Any] | None:
    """Return a JSON object; None if none can be read."""
    try:
        content = parse_json(path.read_bytes())
    except OSError, ValueError:
        return None
    return content if isinstance(content, dict) else None


def _sync(path: Path) -> None:
    """Flush a file or folder to disk, so that a power cut never leaves a final name on incomplete content."""
    try:
        descriptor = os.open(path, os.O_RDONLY if path.is_dir() else os.O_RDWR)
    except PermissionError:
        if path.is_dir():  # Windows cannot open folders
            return
        raise
    try:
        with suppress(OSError) if path.is_dir() else nullcontext():  # many network drives refuse it for folders
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
