"""Provenance for a run's record: library versions, hardware, the command line, the time and peak memory."""

import datetime
import importlib.metadata
import os
import platform
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import torch

from medvid.system.device_choice import device_origin
from medvid_core.plugins import Registry

LIBRARIES = (
    "torch",
    "torchvision",
    "accelerate",
    "monai",
    "numpy",
    "av",
    "safetensors",
    "omegaconf",
    "pluggy",
    "numba",
    "triton",
)


def format_now() -> str:
    """Return the local time with its offset, to the second."""
    return datetime.datetime.now().astimezone().isoformat(timespec="seconds")


_COMMAND: ContextVar[list[str]] = ContextVar("command")


@contextmanager
def record_command_as(arguments: list[str]) -> Iterator[None]:
    """Record a call of the Python API as the equivalent command line, until the block ends."""
    with _COMMAND.set(arguments):
        yield


def get_command_line() -> list[str]:
    """Return the command line that started this process, or that stands for the present call."""
    if arguments := _COMMAND.get(None):
        return arguments
    program = Path(sys.argv[0])
    is_run_as_module = program.name == "__main__.py" and program.parent.name == "medvid"
    return ["medvid-run" if is_run_as_module else program.name, *sys.argv[1:]]


def describe_environment(registry: Registry, device: torch.device, processes: int) -> dict[str, Any]:
    """Return versions, plugins and hardware for the record."""
    return {
        "versions": {"python": platform.python_version()} | {name: _find_version(name) for name in LIBRARIES},
        "plugins": registry.distributions,
        "plugin_problems": [str(problem) for problem in registry.problems],
        "hardware": {
            "device": torch.cuda.get_device_name(device) if device.type == "cuda" else platform.machine(),
            "device_type": device.type,
            "device_origin": device_origin(),
            "cpus": os.cpu_count(),
            "threads": torch.get_num_threads(),
            "processes": processes,
            "hosts": int(os.environ.get("GROUP_WORLD_SIZE", "1")),
            "system": f"{platform.system()} {platform.release()}",
        },
    }


def describe_device(device: torch.device) -> str:
    """Return the name of the GPU, or the CPU's architecture and, on Linux, its model name."""
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    with suppress(OSError):
        if match := re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text("utf-8", "replace")):
            return f"{platform.machine()}, {match[1]}"
    return f"{platform.machine()}, CPU"


def _find_version(name: str) -> str:
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return "absent"


def measure_peak_mib(device: torch.device) -> float:
    """Return the largest memory held so far, in MiB: of the GPU if there is one, else of this process."""
    if device.type == "cuda":
        return torch.cuda.max_memory_allocated(device) / 2**20
    if device.type == "mps":
        return torch.mps.driver_allocated_memory() / 2**20  # the driver keeps its memory, so this is the peak
    return measure_process_peak_mib()


def measure_process_peak_mib() -> float:
    """Return the largest memory that this process has held, in MiB."""
    with suppress(OSError):  # on Linux, ru_maxrss begins at the peak of the parent
        if match := re.search(rb"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_bytes()):
            return int(match[1]) / 2**10
    if sys.platform == "win32":
        import psutil

        return float(psutil.Process().memory_info().peak_wset) / 2**20
    import resource

    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak / (2**20 if sys.platform == "darwin" else 2**10)  # bytes on macOS, KiB elsewhere
