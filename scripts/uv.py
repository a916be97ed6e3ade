"""Run uv on a machine that has only Python: ``python3 scripts/uv.py run pytest`` does what ``uv run pytest`` does.

The first call installs the pinned version of uv into ``.uv`` in this checkout, and nothing into Python itself.
Any Python from 3.8 on can run this file; uv then finds or downloads one that medvid supports.
"""

from __future__ import annotations

import importlib.util
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
WINDOWS = os.name == "nt"


def install(requirement: str, folder: Path) -> None:
    """Install a package into a folder of its own, which an externally managed Python allows too."""
    folder.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
        python, target = sys.executable, Path(scratch, "target")
        if importlib.util.find_spec("pip") is None:
            if importlib.util.find_spec("ensurepip") is None:
                sys.exit("Install uv or pip: this Python has no pip. On Debian and Ubuntu: apt install python3-venv")
            subprocess.run([python, "-m", "venv", scratch], check=True)
            python = str(Path(scratch, "Scripts" if WINDOWS else "bin", "python"))
        if subprocess.call([python, "-m", "pip", "install", "--quiet", "--target", str(target), requirement]):
            sys.exit(f"pip could not install {requirement}; its message is above.")
        target.rename(folder)  # only now, so that an interrupted installation is repeated


def main() -> None:
    """Install uv if need be, and hand over to it."""
    (version,) = set(re.findall(r'"uv==([\w.]+)"', (ROOT / "pyproject.toml").read_text("utf-8")))
    folder = ROOT / ".uv" / version
    if not folder.exists():
        install(f"uv=={version}", folder)
    uv = next(path for path in folder.glob("*/uv.exe" if WINDOWS else "*/uv") if path.is_file())
    if os.environ.get("PYTHONDONTWRITEBYTECODE"):  # else every process would compile PyTorch again
        os.environ.setdefault("UV_COMPILE_BYTECODE", "1")
    command = [str(uv), *sys.argv[1:]]
    if not WINDOWS:
        os.execv(uv, command)
    signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C is for the command, which saves a checkpoint first
    sys.exit(subprocess.call(command))


if __name__ == "__main__":
    main()
