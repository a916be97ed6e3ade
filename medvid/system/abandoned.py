"""Clean up after earlier commands: remove the temporary folders of killed ones, and ignore a leftover lock file."""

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
    hold_lock,
    locate_scratch_lock,
    remove_scratch_lock,
)

LOCK = ".lock"
"""The file that a command locks while it works in a folder. It stays there afterwards."""
_DAY_S = 24 * 3600


def is_empty(folder: Path) -> bool:
    """Whether a folder holds nothing, or only its `LOCK`."""
    return set(os.listdir(folder)) <= {LOCK}


def remove_abandoned(parent: Path, is_reserved: bool = False) -> None:
    """Remove the `scratch` folders that killed processes left in a folder. Those in use are kept.

    File locks may be invisible to other hosts, or unsupported. If a lock cannot prove that a scratch folder is unused,
    the folder is kept until it has been unchanged for a day.

    Args:
        parent: the folder.
        is_reserved: whether the caller has reserved it, so that no other host writes there.
    """
    matches = (SCRATCH_NAME.fullmatch(path.name) for path in parent.glob(".medvid-*"))
    # A scratch folder's name includes a hash of the host that made it. Its lock file matches too, hence the set.
    for name, host in {match.group(1, 2) for match in matches if match}:
        folder = parent / name
        with suppress(OSError), ExitStack() as stack:  # skip a folder of another user, or one that was just removed
            is_lock_unreliable = (host == UNLOCKED_HOST or host != hash_host()) and not is_reserved
            # The folder may not exist yet, since its lock is created first.
            if (is_lock_unreliable or not folder.exists()) and _was_modified_recently(folder):
                continue
            try:
                is_free = stack.enter_context(hold_lock(locate_scratch_lock(folder)))
            except NoLocksError:
                is_free = is_reserved or not _was_modified_recently(folder)
            if is_free:
                shutil.rmtree(folder, ignore_errors=True)
                stack.close()  # release the lock before its file is removed
                remove_scratch_lock(folder)


def _was_modified_recently(folder: Path) -> bool:
    paths = [path for path in (locate_scratch_lock(folder), folder, *folder.rglob("*")) if path.exists()]
    return any(time.time() - path.stat().st_mtime < _DAY_S for path in paths)
