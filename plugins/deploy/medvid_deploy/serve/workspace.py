"""The server's temporary folder, which is removed even after a crash."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from medvid.system.private import remove_after_exit
from medvid_core.io.files import NoLocksError, hold_lock

PREFIX = "medvid-serve-"
UPLOADS = "uploads"
ABANDONED_S = 60.0
"""An upload or a download that makes no progress for this many seconds is aborted."""


@contextmanager
def open_workspace() -> Iterator[Path]:
    """Yield a private temporary folder. Its subfolder `UPLOADS` is created only once the folder is locked.

    The folder holds patients' clips, so it must not outlive the server. If this process is killed, a helper process
    removes it. If both were killed, the next server removes it: a folder with `UPLOADS` whose lock is free is unused.
    """
    for old_uploads in Path(tempfile.gettempdir()).glob(f"{PREFIX}*/{UPLOADS}"):
        with suppress(OSError):  # another user's
            with hold_lock(old_uploads.with_name("lock")) as is_unused:
                pass
            if is_unused:
                shutil.rmtree(old_uploads.parent)
    with tempfile.TemporaryDirectory(prefix=PREFIX) as name, ExitStack() as stack:
        folder = Path(name).resolve()
        stack.enter_context(remove_after_exit(folder))
        with suppress(NoLocksError):  # then no other server can take the lock either
            stack.enter_context(hold_lock(folder / "lock"))
        (folder / UPLOADS).mkdir()
        yield folder
