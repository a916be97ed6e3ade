"""Patient privacy: private temporary folders, and errors whose text must not be stored because it names patients."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from medvid.system.abandoned import remove_abandoned
from medvid_core.io.files import scratch

_CLEANUP_SCRIPT = """
import os, shutil, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
sys.stdin.buffer.readline()
for pause in (0, 0.1, 1, 3):  # loading processes may outlive their parent for a moment
    if os.path.exists(sys.argv[1]):
        time.sleep(pause)
        shutil.rmtree(sys.argv[1], ignore_errors=True)
"""


def mark_identifying(error: Exception) -> None:
    """Flag an error that may name patients. The user needs the names to fix the data, but no file may store them."""
    vars(error)["may_name_patients"] = True


def describe_for_record(error: BaseException) -> str:
    """Return the text of an error for a log or a page, unless it or one of its causes may name patients."""
    cause: BaseException | None = error
    while cause is not None:
        if getattr(cause, "may_name_patients", False):
            return "The data cannot be opened. The reason may name patients, so only the command's output shows it."
        cause = cause.__cause__ or cause.__context__
    return str(error)


@contextmanager
def open_private_folder(cache: Path | str) -> Iterator[Path]:
    """Yield a `scratch` folder that only this user can open, on the disk that the user has chosen with ``cache``.

    If ``cache`` is empty, the system's temporary folder is used. Folders left there by killed processes are removed.
    """
    parent = Path(cache or tempfile.gettempdir()).expanduser().absolute()
    parent.mkdir(parents=True, exist_ok=True)
    remove_abandoned(parent)
    with scratch(parent, mode=0o700) as folder:
        yield folder


@contextmanager
def remove_after_exit(folder: Path) -> Iterator[None]:
    """Start a small process that removes a folder at the end of the block, or as soon as this process has died.

    Raises:
        OSError: no process can be started.
    """
    cleanup_process = subprocess.Popen(
        [sys.executable, "-I", "-S", "-c", _CLEANUP_SCRIPT, str(folder)],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),  # a console of its own
    )
    try:
        yield
    finally:
        cleanup_process.communicate(b"\n")  # closing the pipe is not enough: forked processes hold it too
