"""Start and end a command's process sooner. PyTorch and timm make a million objects, which last until the end."""

import atexit
import gc
import os
import sys
from contextlib import suppress
from pathlib import Path

from medvid.system.packages import PACKAGES
from medvid.system.speaker import is_one_of_several
from medvid_core.installer import CORE
from medvid_core.plugins import registry

_FULL_COLLECTION_INTERVAL = 100
"""Collections of younger objects between two of all objects. With Python's 10, several fall among the imports."""


def is_own_process() -> bool:
    """Whether Python was started as ``medvid-run`` or with ``-m medvid``, and not for a program that calls them."""
    words = sys.argv[1:]
    start = len(sys.orig_argv) - len(words)
    if start < 1 or sys.orig_argv[start:] != words:
        return False
    return Path(sys.orig_argv[start - 1]).stem in ("medvid", "medvid-run")


def collect_seldom() -> None:
    """Let the collector of cycles walk over old objects less often. Young garbage is collected as usual."""
    gc.set_threshold(*gc.get_threshold()[:2], _FULL_COLLECTION_INTERVAL)


def skip_teardown() -> None:
    """Let the process end with status 0 once its threads and exit handlers are done, without freeing each object.

    Freeing them takes more than a second. It still happens if others' plugins are installed, which may count on Python
    to close their files, and under a launcher.
    """
    if registry().distributions.keys() <= {CORE, *PACKAGES} and not is_one_of_several():
        atexit.register(_Exit())


class _Exit:
    """An exit handler that ends the process when it is freed. Python frees its handlers once all of them have run."""

    def __call__(self) -> None:
        """Leave the other handlers their turn."""

    def __del__(self) -> None:
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):  # nobody reads it any more
                stream.flush()
        os._exit(0)
