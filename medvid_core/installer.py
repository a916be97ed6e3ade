"""The command that installs a package into this environment, for the advice in errors."""

import importlib.metadata
import os
import shutil
import sys
from pathlib import Path

from medvid_core.errors import shell_quote

CORE = "medvid-core"

TORCH_FOR_MONAI = "torch<2.16"
"""The versions of PyTorch with which MONAI can be imported."""


def pip_command() -> str:
    """Return ``pip install`` for this environment, by the installer that installed medvid."""
    return uv_command() if read_core_metadata("INSTALLER") == "uv" else f"{_quote_path(sys.executable)} -m pip install"


def uv_command() -> str:
    """Return ``uv pip install`` for this environment; uv is named by its path unless the shell finds it."""
    uv_path = os.environ.get("UV") or shutil.which("uv", path=Path(sys.executable).parent)
    uv = _quote_path(uv_path) if uv_path and not shutil.which("uv") else "uv"
    return f"{uv} pip install --python {_quote_path(sys.prefix)}"


def read_core_metadata(file: str) -> str:
    """Return a file that the installer has left in the core's metadata; empty if there is none."""
    try:
        return (importlib.metadata.distribution(CORE).read_text(file) or "").strip()
    except importlib.metadata.PackageNotFoundError:
        return ""


def shorten_path(path: Path) -> Path:
    """Return a path relative to the working directory, if it lies below that."""
    return path.relative_to(Path.cwd()) if Path.cwd() in path.parents else path


def _quote_path(path: str) -> str:
    return shell_quote(shorten_path(Path(path)))
