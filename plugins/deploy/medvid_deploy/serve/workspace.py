"""The one folder in which the server has files, and how it is removed."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from medvid.system.private import remove_after_exit
from medvid_core.io.files import NoLocksError, locked

PREFIX, UPLOADS = "medvid-serve-", "uploads"
ABANDONED_S = 60.0
"""An upload or a download that has not moved for this long is given up."""


@contextmanager
def workspace() -> Iterator[Path]:
    """Yield a temporary folder, for its owner only, with a folder `UPLOADS` that is made once it is locked.

    If this process is killed, a second one removes the folder. Folders that outlived both are removed first.
    """
    for old in Path(tempfile.gettempdir()).glob(f"{PREFIX}*/{UPLOADS}"):
        with suppress(OSError):  # another user's
            with locked(old.with_name("lock")) as free:
                pass
            if free:
                shutil.rmtree(old.parent)
    with tempfile.TemporaryDirectory(prefix=PREFIX) as name, ExitStack() as stack:
        folder = Path(name).resolve()
        stack.enter_context(remove_after_exit(folder))
        with suppress(NoLocksError):  # then no other server can take the lock either
            stack.enter_context(locked(folder / "lock"))
        (folder / UPLOADS).mkdir()
        yield folder
