"""Speed up a command's start-up and exit. Importing PyTorch and timm creates a million long-lived objects."""

import atexit
import gc
import os
import sys
from contextlib import suppress
from pathlib import Path

from medvid.system.error_reporting import is_distributed_launch
from medvid.system.packages import PACKAGES
from medvid_core.installer import CORE
from medvid_core.plugins import registry

_FULL_COLLECTION_INTERVAL = 100
"""Young-generation collections between two full ones. With Python's default of 10, imports trigger several."""


def is_cli_process() -> bool:
    """Whether Python was started as ``medvid-run`` or with ``-m medvid``, and not for a program that calls them."""
    # ``sys.orig_argv`` is the interpreter's full command line. The script or module precedes the program's arguments.
    arguments = sys.argv[1:]
    start = len(sys.orig_argv) - len(arguments)
    if start < 1 or sys.orig_argv[start:] != arguments:
        return False
    return Path(sys.orig_argv[start - 1]).stem in ("medvid", "medvid-run")


def reduce_gc_frequency() -> None:
    """Make full garbage collections rarer. The young generations are collected as usual."""
    gc.set_threshold(*gc.get_threshold()[:2], _FULL_COLLECTION_INTERVAL)


def skip_teardown() -> None:
    """Let the process end with status 0 once its threads and exit handlers are done, without freeing each object.

    Freeing them takes more than a second. The normal teardown still happens under a launcher, and if third-party
    plugins are installed, which may rely on Python to close their files.
    """
    if registry().distributions.keys() <= {CORE, *PACKAGES} and not is_distributed_launch():
        atexit.register(_FastExit())


class _FastExit:
    """An exit handler that ends the process when it is freed. Python frees its handlers once all of them have run."""

    def __call__(self) -> None:
        """Do nothing, so that the other handlers run first."""

    def __del__(self) -> None:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):  # the stream is closed
                stream.flush()
        os._exit(0)
