"""The setting ``split.keep_folders``: read each folder of frames as one video, as runs of earlier releases expect."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_are_kept = ContextVar("are_folders_kept", default=False)


@contextmanager
def keep_folders(are_kept: bool = True) -> Iterator[None]:
    """Apply the setting ``split.keep_folders`` until the block ends."""
    with _are_kept.set(are_kept):
        yield


def are_folders_kept() -> bool:
    """Return whether a folder of frames is read as one video, even if its files belong to several recordings."""
    return _are_kept.get()
