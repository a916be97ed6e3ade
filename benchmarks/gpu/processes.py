"""Start each measurement in a process of its own, so that none inherits another's memory, kernels or switches."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]


class MeasurementError(Exception):
    """A measurement has no result."""


@contextlib.contextmanager
def start_python(
    log: Path, *arguments: object, cores: int | None = None, python: object = sys.executable
) -> Iterator[subprocess.Popen[str]]:
    """Start Python, on only so many cores if given. When the block ends, so do the process and its workers."""
    command = [str(python), *map(str, arguments)]
    if cores:
        allowed = sorted(os.sched_getaffinity(0))[:cores]
        command = ["taskset", "--cpu-list", ",".join(map(str, allowed)), *command]
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("w", encoding="utf-8") as output:
        process = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.PIPE, stdout=output, stderr=output, text=True, process_group=0
        )
    with process:
        try:
            yield process
        finally:
            end_group(process)


def end_group(process: subprocess.Popen[str]) -> None:
    """End a process that `start_python` has started, and its workers."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def describe_failure(log: Path) -> MeasurementError:
    """Show the end of a failed process's output, and return an error with its last line."""
    lines = log.read_text("utf-8", "replace").strip().splitlines() or ["no output"]
    print(*lines[-30:], sep="\n", file=sys.stderr, flush=True)
    return MeasurementError(f"{log.name}: {lines[-1][:200]}")


def require_success(process: subprocess.Popen[str], log: Path) -> None:
    if process.wait():
        raise describe_failure(log)


def read_result(process: subprocess.Popen[str], log: Path) -> Any:
    """Wait for a process, and return the last line of JSON that it has printed."""
    require_success(process, log)
    lines = [line for line in log.read_text("utf-8", "replace").splitlines() if line.startswith("{")]
    if not lines:
        raise describe_failure(log)
    return json.loads(lines[-1])


def run_python(log: Path, *arguments: object, cores: int | None = None) -> Any:
    """Run Python to its end, and return the last line of JSON that it has printed."""
    with start_python(log, *arguments, cores=cores) as process:
        return read_result(process, log)
