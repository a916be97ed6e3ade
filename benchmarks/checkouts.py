"""Measure this checkout beside an older one, each in processes of its own."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parents[1]


def add_option(parser: argparse.ArgumentParser) -> None:
    """Add ``--before``."""
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help="an older checkout of medvid to compare with")


def sides(before: Path | None) -> dict[str, Path]:
    """Return the checkouts to measure, by the heading of their column."""
    return {"now": HERE} if before is None else {"before": before.resolve(), "now": HERE}


def environment(checkout: Path, threads: int = 1) -> dict[str, str]:
    """Return the environment of a process that imports medvid from a checkout."""
    packages = [checkout, *sorted(folder for folder in (checkout / "plugins").iterdir() if folder.is_dir())]
    limits = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), str(threads))
    return {**os.environ, **limits, "PYTHONPATH": os.pathsep.join(map(str, packages))}


def measure(checkout: Path, script: str, *words: str, threads: int = 1) -> Any:
    """Run a script with the medvid of a checkout, and return the JSON in the last line that it prints.

    Raises:
        CalledProcessError: the script failed.
    """
    command = [sys.executable, script, *words]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, env=environment(checkout, threads))
    return json.loads(done.stdout.strip().splitlines()[-1])
