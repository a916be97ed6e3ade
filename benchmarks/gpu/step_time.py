"""Time the steps of a real run, and then the kernels in them. Ends with a line of JSON.

    python -m benchmarks.gpu.step_time SECONDS ARGUMENTS_OF_MEDVID_RUN…

After the first step, it prints READY and waits for a line of input, so that several runs can be set up at once and
timed in turn. It only observes, through the hook ``medvid_step_ended``. The hook may lag behind the GPU, so each
measurement spans many steps and has an empty queue at both ends.
"""

import collections
import json
import os
import sys
import tempfile
import time
import traceback
import types
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Any

import torch

from medvid import StoredRun, hookimpl
from medvid.cli.main import main
from medvid_core import plugins

READY = "Ready to be timed."
WARMUP_STEPS, LEAST_STEPS, PROFILED_STEPS, LISTED_KERNELS = 30, 10, 6, 12


def measure_union(intervals: Iterable[tuple[float, float]]) -> float:
    """Return the length that intervals cover. Kernels of several streams may overlap."""
    total, covered_until = 0.0, -float("inf")
    for start, end in sorted(intervals):
        total += max(0.0, end - max(start, covered_until))
        covered_until = max(covered_until, end)
    return total


def summarise_kernels(profile: torch.profiler.profile, steps: int) -> dict[str, Any]:
    """Return the milliseconds and launches of a step's kernels, in all and for the costliest."""
    with tempfile.TemporaryDirectory() as folder:
        trace = Path(folder, "trace.json")
        profile.export_chrome_trace(str(trace))
        events = json.loads(trace.read_text("utf-8", "replace"), strict=False)["traceEvents"]
    kernels = [event for event in events if event.get("cat") == "kernel"]
    milliseconds = collections.Counter()
    for kernel in kernels:
        milliseconds[kernel["name"][:100]] += kernel["dur"] / 1000 / steps
    busy_us = measure_union((kernel["ts"], kernel["ts"] + kernel["dur"]) for kernel in kernels)
    return {
        "kernels_ms": busy_us / 1000 / steps,
        "launches": len(kernels) / steps,
        "costliest_ms": dict(milliseconds.most_common(LISTED_KERNELS)),
    }


def read_clock() -> float:
    if torch.cuda.is_available():
        torch.cuda.synchronize()
    return time.perf_counter()


def measure_steps(seconds: float) -> Generator[None, None, dict[str, Any]]:
    """Yield once for each step that is to pass, and return the result."""
    read_clock()
    print(READY, flush=True)
    sys.stdin.readline()
    yield from [None] * WARMUP_STEPS
    started, steps = read_clock(), 0
    while steps < LEAST_STEPS or time.perf_counter() - started < seconds:
        yield
        steps += 1
    step_ms = 1000 * (read_clock() - started) / steps
    activity = torch.profiler.ProfilerActivity
    with torch.profiler.profile(activities=[activity.CUDA if torch.cuda.is_available() else activity.CPU]) as profile:
        yield from [None] * PROFILED_STEPS
        read_clock()
    return {"steps": steps, "step_ms": step_ms, **summarise_kernels(profile, PROFILED_STEPS)}


def observe_run(seconds: float, arguments: list[str]) -> None:
    measurement = measure_steps(seconds)

    @hookimpl
    def medvid_step_ended(run: Any) -> None:
        try:
            next(measurement)
        except StopIteration as finished:
            record = StoredRun(run.directory).record
            about = {"precision": record["precision"], "parameters": record["model"]["parameters"]}
            print("\n" + json.dumps(about | finished.value), flush=True)
            os._exit(0)  # a regular stop would write a checkpoint of gigabytes
        except Exception:
            traceback.print_exc()
            os._exit(1)  # medvid would train on without a failed observer

    observer = types.ModuleType("step_time")
    observer.medvid_step_ended = medvid_step_ended
    plugins.registry().manager.register(observer)
    main(arguments)


if __name__ == "__main__":
    observe_run(float(sys.argv[1]), sys.argv[2:])
