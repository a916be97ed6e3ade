"""Files that several processes use: locks, temporary folders, and files that are written completely or not at all."""

import errno
import hashlib
import os
import platform
import re
import secrets
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from filelock import FileLock, Timeout

from medvid_core.errors import trouble

_WITHOUT_LOCKS = {errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EBADF, 524}  # 524: Cray's DVS
_PAUSES_S = (0.01, 0.1, 0.5, 1.0)
_SCRATCH = re.compile(r"(\.medvid-([0-9a-f]{4})-[0-9a-f]{8})(\.lock)?")
_UNLOCKED = "0000"
"""Stands for the host in the name of a temporary folder that has no lock."""
_DAY_S = 24 * 3600


class NoLocksError(OSError):
    """The file system does not support locks."""


@contextmanager
def locked(path: Path, wait: bool = False) -> Iterator[bool]:
    """Hold the lock that a file stands for: on this machine, and on all that share its file system.

    The operating system releases the lock when the process dies. The file is created here, names the process that
    holds it, and is removed at the end.

    Args:
        path: the file; its folder must exist.
        wait: whether to wait for another process that holds the lock.

    Yields:
        Whether the lock is held; always true after waiting.

    Raises:
        NoLocksError: the file system does not support locks. OSError: the file cannot be made.
    """
    lock = FileLock(path, fallback_to_soft=False)  # a soft lock outlives a killed process, and blocks others forever
    try:
        with suppress(Timeout):
            lock.acquire(blocking=wait)
    except OSError as error:
        if error.errno not in _WITHOUT_LOCKS:
            raise
        path.unlink(missing_ok=True)
        raise NoLocksError(*error.args) from error
    if not lock.is_locked:
        yield False
        return
    try:
        with suppress(OSError):  # Windows lets nobody write or remove a locked file, and filelock removes it there
            path.write_text(f"{os.getpid()} {platform.node()}", "utf-8")
        yield True
    finally:
        with suppress(OSError):
            path.unlink()
        lock.release()


@contextmanager
def scratch(parent: Path, target: Path | None = None, mode: int = 0o777) -> Iterator[Path]:
    """Yield a new hidden folder in ``parent``, which is removed at the end.

    It is not a `tempfile.TemporaryDirectory`: its lock lets `remove_abandoned` tell that its process was killed, and on
    Windows, a result that is moved out of a private folder stays unreadable for colleagues.

    Args:
        parent: where to make it.
        target: the file or folder that is made in it. An error of the disk names this, or else ``parent``.
        mode: its permissions, less the umask.
    """
    folder = parent / f".medvid-{_host()}-{secrets.token_hex(4)}"
    with ExitStack() as held:
        try:
            parent.stat()  # the lock would make it
            if any(map(_SCRATCH.fullmatch, parent.parts)):  # it needs no lock: it is removed with the outer folder
                folder = parent / f".inner-{secrets.token_hex(4)}"
            else:
                try:
                    held.enter_context(locked(_lock_of(folder)))
                except OSError:  # writing must work on any file system
                    folder = parent / f".medvid-{_UNLOCKED}-{secrets.token_hex(4)}"
            folder.mkdir(mode)
            held.callback(shutil.rmtree, folder, ignore_errors=True)
            yield folder
        except OSError as error:
            if not trouble(error) or (error.filename and folder.name not in str(error)):
                raise
            cause = error.strerror or str(error)  # a new error, since PyAV's cannot be changed
            raise OSError(error.errno, cause, str(target or parent), getattr(error, "winerror", None)) from error


def remove_abandoned(parent: Path, own: bool = False) -> None:
    """Remove from a folder what killed processes left of `scratch`, and nothing that is in use.

    Locks need not reach other hosts, and may be missing altogether. What they cannot vouch for stays for a day.

    Args:
        parent: the folder.
        own: whether the caller has reserved it, so that no other host writes there.
    """
    matches = (_SCRATCH.fullmatch(path.name) for path in parent.glob(".medvid-*"))
    for name, host in {match.group(1, 2) for match in matches if match}:
        folder = parent / name
        with suppress(OSError), ExitStack() as held:  # another user's, or just removed
            if (host == _UNLOCKED or host != _host()) and not own and _changed_lately(folder):
                continue
            try:
                is_free = held.enter_context(locked(_lock_of(folder)))
            except NoLocksError:
                is_free = own or not _changed_lately(folder)
            if is_free:
                shutil.rmtree(folder)


def _lock_of(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.lock")


def _host() -> str:
    return hash_text(platform.node())[:4]


def _changed_lately(folder: Path) -> bool:
    paths = [path for path in (_lock_of(folder), folder, *folder.rglob("*")) if path.exists()]
    return any(time.time() - path.stat().st_mtime < _DAY_S for path in paths)


@contextmanager
def atomic_write(path: Path, private: bool = False) -> Iterator[Path]:
    """Yield a temporary file that replaces ``path`` at the end: readers see the old file or the new one.

    After an exception, the old file is unchanged. The temporary file lies in a `scratch` folder, which also takes what
    libraries write beside it.

    A ``private`` file is one that identifies patients. Only its owner can read it, from before its first byte is
    written. Where files have no modes, as on Windows, it gets the permissions of its folder.
    """
    with scratch(path.parent, path) as folder:
        temporary = folder / "new"
        if private:
            temporary.touch(0o600)
        yield temporary
        for pause in _PAUSES_S:
            try:
                os.replace(temporary, path)
                return
            except PermissionError:  # Windows cannot replace a file that is being read
                time.sleep(pause)
        os.replace(temporary, path)


def hash_text(text: str) -> str:
    """Return eight hexadecimal digits that stand for a text in the name of a file."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:8]


def write_text(path: Path, text: str) -> None:
    """Write a text file atomically."""
    with atomic_write(path) as temporary:
        temporary.write_text(text, encoding="utf-8")


def sha256(path: Path | str) -> str:
    """Return the SHA-256 of a file's content, in hexadecimal."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
