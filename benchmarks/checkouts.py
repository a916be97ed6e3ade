"""Measure this checkout beside an older one, each in processes of its own."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parents[1]


def add_option(parser: argparse.ArgumentParser) -> None:
    """Add ``--before``."""
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help="a checkout to compare with, later than 0.2.0")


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


@contextlib.contextmanager
def served(checkout: Path, script: str, *words: str, threads: int = 1) -> Iterator[Callable[..., Any]]:
    """Start a script that calls `serve`; yield ``ask(method, *arguments)``, so that checkouts can take turns."""
    command, pipe = [sys.executable, script, *words], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment(checkout, threads)) as process:

        def ask(*request: object) -> Any:
            assert process.stdout is not None
            print(json.dumps(request), file=process.stdin, flush=True)
            if not (answer := process.stdout.readline()):
                raise subprocess.CalledProcessError(process.wait(), command)
            return json.loads(answer)

        yield ask


def serve(target: object) -> None:
    """Call the methods that the other end of `served` asks for, until it hangs up."""
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        with contextlib.redirect_stdout(sys.stderr):
            answer = getattr(target, method)(*arguments)
        print(json.dumps(answer), flush=True)
