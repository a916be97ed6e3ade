"""Let layouts read each folder of frames as one video, as stored runs and folders of earlier releases expect."""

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
    """Whether a folder of frames is read whole, though its files are of several recordings."""
    return _are_kept.get()
