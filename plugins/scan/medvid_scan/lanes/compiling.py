"""The decorator `kernel`, which compiles a CPU kernel with Numba, and the cache of its machine code."""

import functools
import hashlib
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numba


def kernel[Kernel: Callable[..., Any]](function: Kernel) -> Kernel:
    """Decorator: compile a function with Numba on its first call, without the GIL, and cache the code on disk.

    The cache folder's name is a hash of the kernels' sources, because Numba would not notice a change in a function
    from another file. If no folder can be written, each process compiles again.
    """
    options = {"nogil": True, "error_model": "numpy", "boundscheck": False}
    if not _is_cache_writable():  # with cache=True, Numba would fall back to the package's folder
        return numba.njit(**options)(function)  # type: ignore[no-any-return]
    previous_folder = numba.config.CACHE_DIR
    numba.config.CACHE_DIR = str(get_cache_folder())
    try:
        return numba.njit(cache=True, **options)(function)  # type: ignore[no-any-return]
    finally:
        numba.config.CACHE_DIR = previous_folder


@functools.cache
def _is_cache_writable() -> bool:
    """Whether machine code can be written to disk."""
    try:
        folder = get_cache_folder()
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            return True
    except OSError, RuntimeError:
        return False


@functools.cache
def get_cache_folder() -> Path:
    """The folder of the machine code; raises RuntimeError if there is no home directory."""
    digest = hashlib.sha256()
    lanes_folder = Path(__file__).parent
    scan_folder = lanes_folder.parent
    sources = [*sorted(lanes_folder.glob("*.py")), scan_folder / "tiles.py", *sorted(scan_folder.glob("*_cpu.py"))]
    for source in sources:
        digest.update(source.read_bytes())
    base = os.environ.get("NUMBA_CACHE_DIR") or os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "medvid" / digest.hexdigest()[:16]
