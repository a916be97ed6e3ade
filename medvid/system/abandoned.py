"""What earlier commands leave behind: the temporary folders of killed ones, and the lock of a refused one."""

import os
import shutil
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from medvid_core.io.files import (
    SCRATCH_NAME,
    UNLOCKED_HOST,
    NoLocksError,
    hash_host,
    locate_scratch_lock,
    locked,
    remove_scratch_lock,
)

LOCK = ".lock"
"""The file that a command locks while it works in a folder. It stays there afterwards."""
_DAY_S = 24 * 3600


def is_empty(folder: Path) -> bool:
    """Whether a folder holds nothing, or only its `LOCK`."""
    return set(os.listdir(folder)) <= {LOCK}


def remove_abandoned(parent: Path, own: bool = False) -> None:
    """Remove from a folder what killed processes left of `scratch`, and nothing that is in use.

    Locks need not reach other hosts, and may be missing altogether. What they cannot vouch for stays for a day.

    Args:
        parent: the folder.
        own: whether the caller has reserved it, so that no other host writes there.
    """
    matches = (SCRATCH_NAME.fullmatch(path.name) for path in parent.glob(".medvid-*"))
    for name, host in {match.group(1, 2) for match in matches if match}:
        folder = parent / name
        with suppress(OSError), ExitStack() as held:  # another user's, or just removed
            is_doubtful = (host == UNLOCKED_HOST or host != hash_host()) and not own
            if (is_doubtful or not folder.exists()) and _changed_lately(folder):  # a lock is made before its folder
                continue
            try:
                is_free = held.enter_context(locked(locate_scratch_lock(folder)))
            except NoLocksError:
                is_free = own or not _changed_lately(folder)
            if is_free:
                shutil.rmtree(folder, ignore_errors=True)
                held.close()
                remove_scratch_lock(folder)


def _changed_lately(folder: Path) -> bool:
    paths = [path for path in (locate_scratch_lock(folder), folder, *folder.rglob("*")) if path.exists()]
    return any(time.time() - path.stat().st_mtime < _DAY_S for path in paths)
