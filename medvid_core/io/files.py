"""Safe file access from several processes: locks, temporary folders, and atomic writes.

`atomic_write` writes a file inside a temporary folder beside its target (`scratch`), and then renames it::

    results/.medvid-3f2a-91c07be4/new     the file while it is written; 3f2a is a hash of the machine's name
    results/.medvid-3f2a-91c07be4.lock    locked for as long as the writing process lives
    results/cases.csv                     the target

A killed process leaves its folder behind. Since its lock is then free, a later command can tell that it is abandoned.
"""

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

from medvid_core.errors import describe_system_error

_NO_LOCK_SUPPORT_ERRNOS = {errno.ENOLCK, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EBADF, 524}
"""The error numbers with which file systems refuse locks; 524 is that of Cray's DVS."""
_RETRY_DELAYS_S = (0.01, 0.1, 0.5, 1.0)
SCRATCH_NAME = re.compile(r"(\.medvid-([0-9a-f]{4})-[0-9a-f]{8})(\.lock)?")
"""Matches the name of a `scratch` folder or of its lock. The groups are the folder, the host's hash and the suffix."""
UNLOCKED_HOST = "0000"
"""The placeholder for the host's hash in the name of a temporary folder that has no lock."""


class NoLocksError(OSError):
    """The file system does not support locks."""


@contextmanager
def hold_lock(path: Path, wait: bool = False) -> Iterator[bool]:
    """Hold an exclusive file lock, which works across all machines that share the file system.

    The operating system releases the lock when the process dies. The file is created here, and names the process
    that holds it. It is never removed: on NFS, one process could then lock the removed file, and another a new one.

    Args:
        path: the file; its folder must exist.
        wait: whether to wait for another process that holds the lock.

    Yields:
        Whether the lock is held; always true after waiting.

    Raises:
        NoLocksError: the file system does not support locks. OSError: the file cannot be made.
    """
    # The file takes the folder's read and write permissions, so that whoever may write there can take the lock later.
    group_and_others = path.parent.stat().st_mode & 0o066
    mode = 0o600 | group_and_others
    # Do not fall back on a soft lock, which is only the existence of a file: it would outlive a killed process, and
    # block all others forever.
    lock = FileLock(path, mode=mode, fallback_to_soft=False, preserve_lock_file=True)
    try:
        with suppress(Timeout):
            lock.acquire(blocking=wait)
    except OSError as error:
        if error.errno not in _NO_LOCK_SUPPORT_ERRNOS:
            raise
        raise NoLocksError(*error.args) from error
    if not lock.is_locked:
        yield False
        return
    try:
        with suppress(OSError):  # Windows lets nobody write to a locked file
            path.write_text(f"{os.getpid()} {platform.node()}", "utf-8")
        yield True
    finally:
        with suppress(OSError):
            os.truncate(path, 0)
        lock.release()


@contextmanager
def scratch(parent: Path, target: Path | None = None, mode: int = 0o777) -> Iterator[Path]:
    """Yield a new hidden temporary folder in ``parent``, which is removed at the end.

    It differs from `tempfile.TemporaryDirectory` in two ways. It has a lock, by which a later command can recognise
    that its process was killed. And it is not private: on Windows, a result that is moved out of a private folder stays
    unreadable for other users.

    Args:
        parent: where to make it.
        target: the file or folder that is being written through it. Disk errors name this, or else ``parent``.
        mode: its permissions, less the umask.
    """
    with ExitStack() as cleanup:
        folder = _reserve_scratch_folder(parent, cleanup)
        try:
            folder.mkdir(mode)
            cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
            yield folder
        except OSError as error:
            is_disk_error = bool(describe_system_error(error))
            names_other_file = error.filename and folder.name not in str(error)
            if not is_disk_error or names_other_file:
                raise
            # The user does not know the temporary folder, so name the target. That takes a new error, because the
            # attributes of PyAV's errors cannot be changed.
            cause = error.strerror or str(error)
            raise OSError(error.errno, cause, str(target or parent), getattr(error, "winerror", None)) from error


def _reserve_scratch_folder(parent: Path, cleanup: ExitStack) -> Path:
    """Return the path for a new `scratch` folder. If it can be locked, the lock is held until ``cleanup`` closes."""
    is_inside_scratch = any(map(SCRATCH_NAME.fullmatch, parent.parts))
    if is_inside_scratch:  # no lock is needed: this folder is removed with the outer one
        return parent / f".inner-{secrets.token_hex(4)}"
    folder = parent / f".medvid-{hash_host()}-{secrets.token_hex(4)}"
    cleanup.callback(remove_scratch_lock, folder)
    try:
        cleanup.enter_context(hold_lock(locate_scratch_lock(folder)))
    except OSError:  # the file system may have no locks; write anyway, in a folder that is named as unlocked
        return parent / f".medvid-{UNLOCKED_HOST}-{secrets.token_hex(4)}"
    return folder


def remove_scratch_lock(folder: Path) -> None:
    """Remove the lock of a `scratch` folder that is gone. Its name is never used again, so nobody can come to wait."""
    with suppress(OSError):
        locate_scratch_lock(folder).unlink()


def locate_scratch_lock(folder: Path) -> Path:
    """Return the file whose lock shows that a `scratch` folder is in use."""
    return folder.with_name(f"{folder.name}.lock")


def hash_host() -> str:
    """Return a short hash of this machine's name, for the names of `scratch` folders."""
    return hash_text(platform.node())[:4]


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
        _replace_with_retries(temporary, path)


def _replace_with_retries(source: Path, target: Path) -> None:
    """Rename a file over another one. Windows refuses that while the target is being read, so wait and try again."""
    for delay_s in _RETRY_DELAYS_S:
        try:
            os.replace(source, target)
            return
        except PermissionError:
            time.sleep(delay_s)
    os.replace(source, target)


def hash_text(text: str) -> str:
    """Return a hash of a text, as eight hexadecimal digits for use in a file name."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:8]


def write_text(path: Path, text: str) -> None:
    """Write a text file atomically."""
    with atomic_write(path) as temporary:
        temporary.write_text(text, encoding="utf-8")


def sha256(path: Path | str) -> str:
    """Return the SHA-256 of a file's content, in hexadecimal."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
