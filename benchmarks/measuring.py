"""Tools shared by the benchmarks: timing, memory in a separate process, tables.

Only the functions that need PyTorch import it, because a child's peak of memory starts from that of its parent.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

if TYPE_CHECKING:
    import torch

RIVALS = Path(__file__).with_name("rivals")
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1")


def seconds(run: Callable[[], Any], device: torch.device) -> float:
    """Time one call. On one thread of a CPU, this is CPU time, which other programs disturb least."""
    import torch

    if device.type == "cuda":
        start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
        start.record()
        run()
        end.record()
        end.synchronize()
        return start.elapsed_time(end) / 1000
    clock = time.process_time if device.type == "cpu" and torch.get_num_threads() == 1 else time.perf_counter
    before = clock()
    run()
    return clock() - before


def measured(*words: object, output: TextIO | None = None) -> dict[str, float]:
    """Run a program; return its CPU time, wall time and peak memory. What it prints goes to ``output``, or is shown."""
    say(" ".join(map(str, words)))
    began = time.perf_counter()
    child = subprocess.Popen(list(map(str, words)), stdout=output or sys.stderr)
    _, status, used = os.wait4(child.pid, 0)
    if status:
        sys.exit(f"{words[0]} failed.")
    peak = used.ru_maxrss / (2**30 if sys.platform == "darwin" else 2**20)
    return {"cpu_s": used.ru_utime + used.ru_stime, "wall_s": time.perf_counter() - began, "peak_gib": peak}


def measure_in_child(script: str, *words: str) -> Any:
    """Run a script on one thread, and return the JSON of its last line. If it fails, end the program."""
    done = subprocess.run(
        [sys.executable, script, *words], stdout=subprocess.PIPE, text=True, check=False, env=os.environ | ONE_THREAD
    )
    if done.returncode != 0:
        sys.exit(f"{Path(script).name} {' '.join(words)}: exit status {done.returncode}")
    return json.loads(done.stdout.strip().splitlines()[-1])


def say(line: str) -> None:
    """Show a line of progress, separate from the result."""
    print(line, file=sys.stderr)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table; all columns but the first are aligned to the right."""
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def machine(device: torch.device) -> str:
    """Versions, hardware and load, in one line, without host names."""
    import torch

    from medvid.system.environment import describe_device

    load = f"load average at the start {os.getloadavg()[0]:.1f}" if hasattr(os, "getloadavg") else "load unknown"
    return f"torch {torch.__version__}, {describe_device(device)}, threads: {torch.get_num_threads()}, {load},"
