"""The place for temporary files that may show patients."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from medvid_core.io.files import scratch


@contextmanager
def open_private_folder(cache: Path | str) -> Iterator[Path]:
    """Yield a `scratch` folder that only this user can open, on the disk that the user has chosen with ``cache``.

    If ``cache`` is empty, the folder lies in the system's temporary folder.
    """
    if parent := Path(cache).expanduser().absolute() if cache else None:
        parent.mkdir(parents=True, exist_ok=True)
    with scratch(parent) as folder:
        with suppress(OSError):  # not every file system has permissions
            folder.chmod(0o700)
        yield folder
