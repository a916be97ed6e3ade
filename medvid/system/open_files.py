"""Close the user's files when a call ends: Windows cannot move or delete a file that is open or mapped."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from medvid_core.plugins import registry
from medvid_core.specs import ReaderSpec


def release_files() -> None:
    """Let every reader that has been used close its files. Files that another thread is reading stay open."""
    for spec in registry().specs(ReaderSpec):
        if release := getattr(sys.modules.get(spec.module), "release", None):
            release()


@contextmanager
def releasing_files() -> Iterator[None]:
    """Call `release_files` at the end of a block, or of the function that this decorates."""
    try:
        yield
    finally:
        release_files()
