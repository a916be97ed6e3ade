"""Parallel preprocessing on one machine: helper subprocesses fill the same cache as the main process.

`ProcessPoolExecutor` is not used, because its processes would run a user's script again if that lacks a ``__main__``
guard.
"""

import json
import os
import pickle
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import torch

from medvid.system.private import open_private_folder
from medvid.system.workers import HostResources
from medvid_core.data.cases import Case
from medvid_core.io.json import parse_json
from medvid_standard.prepare.cache import Cache
from medvid_standard.prepare.runner import prepare_case

if TYPE_CHECKING:
    from medvid_standard.prepare.staged import Staged

MAX_HELPERS = 7

_START_ERRORS = (OSError, pickle.PicklingError, AttributeError, TypeError)
"""Why helpers may fail to start. OSError: the disk is full, or there is no memory left. The others: the job cannot be
pickled, as when a stage was defined inside a function."""


def count_affordable_helpers() -> int:
    """Return how many helpers this machine has room for.

    There is one for each further thread that PyTorch may use, so ``OMP_NUM_THREADS=1`` means none; and each needs as
    much memory as this process, which has prepared a video.
    """
    max_helpers_by_memory = HostResources.detect().memory // psutil.Process().memory_info().rss
    return int(min(torch.get_num_threads() - 1, MAX_HELPERS, max_helpers_by_memory))


@contextmanager
def run_helpers(cases: Sequence[Case], preparation: Staged, root: Path, num_helpers: int) -> Iterator[dict[str, float]]:
    """Let ``num_helpers`` other processes prepare these cases too while the caller works through them.

    Helpers only save time: what they do is in the cache when the caller gets there, and what they cannot do is left to
    the caller, who runs into the same error. So it does not matter if they cannot be started.

    Yields:
        A dictionary that stays empty until the ``with`` block ends. It then maps the id of each case that the helpers
        prepared to the seconds that it took.
    """
    seconds_by_case: dict[str, float] = {}
    processes: list[subprocess.Popen[bytes]] = []
    folder: Path | None = None
    cleanup = ExitStack()
    with suppress(*_START_ERRORS):  # the caller then works with fewer helpers, or none
        folder = cleanup.enter_context(open_private_folder(root))
        job_file = folder / "work"
        job_file.write_bytes(pickle.dumps(sys.path) + pickle.dumps((list(cases), preparation, root)))
        for number in range(1, num_helpers + 1):
            processes.append(_start_helper(job_file, number, num_processes=num_helpers + 1))
    try:
        yield seconds_by_case
    finally:
        for process in processes:
            process.kill()
            process.communicate()
        if folder is not None:
            seconds_by_case.update(_read_logs(folder))
        cleanup.close()


def _start_helper(job_file: Path, number: int, num_processes: int) -> subprocess.Popen[bytes]:
    """Start a process that calls `run_helper`. The main process has the number 0."""
    return subprocess.Popen(
        [sys.executable, "-P", "-c", _HELPER_SCRIPT, str(job_file), str(number), str(num_processes)],
        stdin=subprocess.PIPE,  # closed when this process ends, however it ends
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env={**os.environ, "OMP_NUM_THREADS": "1", "OPENCV_FOR_THREADS_NUM": "1"},
    )


def _read_logs(folder: Path) -> dict[str, float]:
    """Return the seconds by case id from the helpers' logs, whose lines look like ``["case-7", 1.25]``."""
    seconds_by_case: dict[str, float] = {}
    for log in folder.glob("log*"):
        lines = log.read_text("utf-8").splitlines(keepends=True)
        complete_lines = [line for line in lines if line.endswith("\n")]  # a helper may be killed while it writes
        seconds_by_case.update(parse_json(line) for line in complete_lines)
    return seconds_by_case


# The program of a helper. A thread ends it as soon as the parent's end of the standard input pipe closes.
_HELPER_SCRIPT = """
import os, pickle, sys, threading
pipe = os.dup(0)  # on Windows, a read that waits on standard input itself blocks the loading of libraries
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
threading.Thread(target=lambda: (os.read(pipe, 1), os._exit(1)), daemon=True).start()
job_file, number, num_processes = sys.argv[1:]
with open(job_file, "rb") as work:
    sys.path[:] = pickle.load(work)  # first, because unpickling the job imports modules
    cases, preparation, root = pickle.load(work)
from medvid_standard.prepare.helpers import run_helper
run_helper(cases, preparation, root, int(number), int(num_processes), job_file)
"""


def run_helper(
    cases: Sequence[Case], preparation: Staged, root: Path, number: int, num_processes: int, job_file: str
) -> None:
    """Run helper ``number``: prepare all cases, starting at its own offset, and skip those in progress elsewhere.

    It logs the id and the seconds of each case in a file beside ``job_file``, one JSON array a line.
    """
    non_blocking_cache = Cache(root, wait=False)
    start = len(cases) * number // num_processes
    with open(Path(job_file).with_name(f"log{number}"), "w", encoding="utf-8", buffering=1) as log:
        for case in (*cases[start:], *cases[:start]):
            with suppress(Exception):  # the case is busy, or the main process meets the same error and reports it
                prepared = prepare_case(
                    case, preparation.stages, non_blocking_cache, torch.device("cpu"), preparation.version
                )
                if prepared.computed:
                    log.write(json.dumps([case.case_id, prepared.seconds]) + "\n")
