"""The disk space of a cache, which processes share without locks.

The space is divided into equal quotas. A process claims one by creating a file with its number, which only one process
can do, even on a network file system. Nothing is ever evicted: an epoch visits every clip, so evicting the oldest
frames would evict those that are needed next.

When a cache stops growing, that usually happens in a loader's worker, which cannot show a message. So `Budget.close`
writes the warning into the file ``remark``, and `Budget.remark` later returns it to the process that shows it.
"""

import functools
import os
import shutil
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

GB = 10**9
RESERVED_BYTES = 5 * GB
"""Bytes that stay free on the disk, for checkpoints and for other programs."""
NUM_QUOTAS = 1024
_DISK_BLOCK_BYTES = 4096
_WARNING_BYTES = 512
"""The size of the file that is preallocated for the warning, so that it can be written on a full disk."""
_WARNING_SUFFIX = "Frames that are not kept yet are decoded whenever they are read; the results are the same."


@dataclass
class _Account:
    """The bytes that one process has claimed and not yet used, and the first quota that may still be free."""

    unspent_bytes: int = 0
    next_quota: int = 0
    is_closed: bool = False
    lock: threading.Lock = field(default_factory=threading.Lock)


@functools.cache
def _get_account(folder: Path, process_id: int) -> _Account:
    """Return the account of a process. The process id is part of the key, so that a forked worker gets its own."""
    return _Account()


@dataclass(frozen=True)
class Budget:
    """The disk space that a cache may use in a folder.

    Attributes:
        folder: the cache's folder. Its parent holds the file for the warning, which all budgets in it share.
        size: in bytes.
    """

    folder: Path
    size: int

    @property
    def has_room(self) -> bool:
        """Whether all of this process's requests for space have succeeded so far."""
        return not _get_account(self.folder, os.getpid()).is_closed

    def take(self, size: int) -> bool:
        """Reserve the space for a file of ``size`` bytes; return whether there is enough.

        Raises:
            OSError: the folder cannot be written to.
        """
        account = _get_account(self.folder, os.getpid())
        # Round up to whole disk blocks, and add one in case a new folder is needed.
        size = (size // _DISK_BLOCK_BYTES + 2) * _DISK_BLOCK_BYTES
        with account.lock:
            if not account.is_closed and shutil.disk_usage(self.folder).free - size < RESERVED_BYTES:
                self.close(
                    f"only {RESERVED_BYTES / GB:g} GB are left on its disk. Make room, or choose another: cache=DIR"
                )
            while account.unspent_bytes < size and not account.is_closed:
                self._try_next_quota(account)
            account.unspent_bytes -= size
            return not account.is_closed

    def _try_next_quota(self, account: _Account) -> None:
        """Add the next quota to the account, unless another process has it. Close the account if none is left."""
        if account.next_quota == NUM_QUOTAS:
            self.close("it is full. For more room, raise train.cache_gb")
            return
        if create_exclusively(self.folder / f"share-{account.next_quota}"):
            account.unspent_bytes += self.size // NUM_QUOTAS
        account.next_quota += 1

    def close(self, reason: str) -> None:
        """Stop caching in this process, and store the reason for `remark`."""
        _get_account(self.folder, os.getpid()).is_closed = True
        path = self.folder.parent / "remark"
        warning = f"The cache of decoded frames has stopped growing: {reason}. {_WARNING_SUFFIX}"
        with suppress(OSError):
            if not path.read_bytes().strip():  # only the first reason is kept
                with path.open("r+b") as file:
                    file.write(warning.encode().ljust(_WARNING_BYTES))

    def remark(self) -> str:
        """Return the warning that the cache has stopped growing, to the first caller only; else an empty string."""
        with suppress(OSError):
            text = (self.folder.parent / "remark").read_text("utf-8", "replace").strip()
            if text:
                # Renaming marks the warning as shown. Only one caller can succeed; the others get an OSError.
                os.rename(self.folder.parent / "remark", self.folder.parent / "said")
                return text
        return ""

    def create(self) -> None:
        """Create the folder, and preallocate the file for the warning."""
        self.folder.mkdir()
        (self.folder.parent / "remark").write_bytes(b" " * _WARNING_BYTES)


def create_exclusively(path: Path) -> bool:
    """Create an empty file; return false if another process or thread has done so."""
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        return False
    return True
