"""File operations at the destination of ``data pack``, which is a folder or a URL.

Each operation is a function of a file system and a path in it, which `retry` calls again if the store fails.
"""

from contextlib import nullcontext
from pathlib import Path
from typing import IO, Any

from medvid_core.io.files import atomic_write
from medvid_standard.shards.store import retry

_RETRY_ADVICE = "Check the address, the connection and your credentials. The same command goes on from there."
_COPY_BLOCK_BYTES = 2**24


def list_file_names(root: str) -> list[str]:
    """Return the names of the files in a folder or under a URL, except hidden ones."""

    def list_names(system: Any, path: str) -> list[str]:
        system.invalidate_cache()
        try:
            entries = [name.rstrip("/") for name in system.ls(path, detail=False)]
        except FileNotFoundError:
            return []
        return [name.rpartition("/")[2] for name in entries if name != path or not system.isdir(path)]

    return [name for name in retry(root, list_names, _RETRY_ADVICE) if not name.startswith(".")]


def has_size(url: str, num_bytes: int) -> bool:
    """Whether a file exists and has this size."""
    stored_bytes = retry(url, lambda system, path: system.exists(path) and system.size(path), _RETRY_ADVICE)
    return bool(stored_bytes == num_bytes)


def find_existing_folder(root: str) -> Path | None:
    """Return the destination folder, or else its nearest parent that exists; None if the destination is a URL."""
    if "://" in root:
        return None
    destination = Path(root).expanduser().absolute()
    return next(filter(Path.is_dir, (destination, *destination.parents)))


def write_file(url: str, content: bytes) -> None:
    """Write a small file; atomically, if it is local."""

    def put(system: Any, path: str) -> None:
        if not system.async_impl:  # object stores have no folders, and would make a bucket
            system.makedirs(path.rpartition("/")[0], exist_ok=True)
        with nullcontext(path) if "://" in url else atomic_write(Path(path)) as target:
            system.pipe_file(str(target), content)

    retry(url, put, _RETRY_ADVICE)


def upload_tar(url: str, tar: IO[bytes]) -> None:
    """Copy an open tar file to the destination, block by block."""

    def copy(system: Any, path: str) -> None:
        tar.seek(0)
        with system.open(path, "wb") as file:
            while block := tar.read(_COPY_BLOCK_BYTES):
                file.write(block)

    retry(url, copy, _RETRY_ADVICE)


def remove_file(url: str) -> None:
    """Remove a file."""
    retry(url, lambda system, path: system.rm_file(path), _RETRY_ADVICE)
