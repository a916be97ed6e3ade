"""What the machine, its container or its cluster's job grants a process, and so how many workers and threads run."""

import math
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from medvid_core.data import PREFETCH

MOST = 16
"""Loading processes for one GPU. More would take longer to start than they are likely to save."""
WORKER_BYTES = 2**30
"""Memory of a loading process: PyTorch, decoders and a clip at the source's size."""
_WORTH_STARTING = 25
"""Batches for each process beyond the fourth: each is spawned, and imports PyTorch for seconds."""


@dataclass(frozen=True)
class Share:
    """What one training process may use of its host.

    Attributes:
        cores: logical cores.
        memory: bytes that are still free.
        shared_memory: bytes free in ``/dev/shm``; infinite on Windows and macOS, where it is ordinary memory.
        used_memory: bytes that are taken. With ``memory`` they make up the limit, which does not depend on the load.
    """

    BYTES_PER_PIXEL = 13
    """What a worker is assumed to hold for each pixel of a batch: three float32 channels and a uint8 mask."""

    cores: float
    memory: float
    shared_memory: float = math.inf
    used_memory: float = 0.0

    @staticmethod
    def here(root: Path = Path("/")) -> Share:
        """Return the share of this process; ``root`` holds ``proc``, ``sys`` and ``dev``."""
        cores = [float(os.process_cpu_count() or 1)]
        host, shared = psutil.virtual_memory(), math.inf
        total = min(host.total, _read_slurm_memory() or math.inf)
        free = min(host.available, total)
        if (allotted := os.environ.get("SLURM_CPUS_PER_TASK") or os.environ.get("SLURM_CPUS_ON_NODE", "")).isdigit():
            cores.append(int(allotted))
        for group in _control_groups(root):
            for quota in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
                if len(numbers := _numbers(group, *quota)) == 2:
                    cores.append(numbers[0] / numbers[1])
            for limit in _numbers(group, "memory.max", "memory.limit_in_bytes"):
                total, free = min(total, limit), min(free, limit - _held(group))
        with suppress(OSError):
            shared = shutil.disk_usage(root / "dev" / "shm").free if os.name == "posix" else math.inf
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE") or os.environ.get("OMPI_COMM_WORLD_LOCAL_SIZE") or 1)
        return Share(min(cores) / ranks, free / ranks, shared / ranks, (total - free) / ranks)

    def workers(self, batch_bytes: int = 0, batches: float = math.inf) -> int:
        """Return how many processes should feed a GPU with so many batches of a size.

        One core is left to the training, and half of the free memory to it and to the system's cache of files.
        """
        ahead = (PREFETCH + 1) * batch_bytes
        fitting = self.memory / 2 / (WORKER_BYTES + 2 * ahead)  # shared, and pinned
        if fitting < 0.5:
            return 0
        # what shared memory cannot hold goes through pipes, which the training process reads at a fixed pace
        handed_over = max(2, self.shared_memory / ahead) if ahead else math.inf
        worthwhile = min(batches, max(4, batches / _WORTH_STARTING))
        return max(1, int(min(self.cores - 1, fitting, handed_over, worthwhile, MOST)))


def _read_slurm_memory() -> int:
    """Return the bytes that Slurm grants on this host, which not every cluster enforces with a cgroup; 0 for all."""
    values = (os.environ.get(f"SLURM_{name}", "") for name in ("MEM_PER_NODE", "MEM_PER_CPU", "CPUS_ON_NODE"))
    per_node, per_core, cores = (int(value) if value.isdigit() else 0 for value in values)
    return (per_node or per_core * cores) * 2**20


def _control_groups(root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups, of version 1 or 2, and all above them: any may set a limit."""
    with suppress(OSError):
        for line in (root / "proc" / "self" / "cgroup").read_text("utf-8", "replace").splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or {"cpu", "memory"} & {*controllers.split(",")}:
                own = Path(name.lstrip("/"))
                yield from (root / "sys" / "fs" / "cgroup" / controllers / each for each in (own, *own.parents))


def _words(path: Path) -> list[str]:
    with suppress(OSError):
        return path.read_text("ascii", "replace").split()
    return []


def _numbers(group: Path, *files: str) -> list[int]:
    """Return the numbers in some files; ``max`` and -1, which mean no limit, are left out."""
    return [int(word) for file in files for word in _words(group / file) if word.isdigit()]


def _held(group: Path) -> int:
    """Return the bytes that a cgroup's processes hold, without cached files, which give way."""
    words = _words(group / "memory.stat")
    table = dict(zip(words[::2], words[1::2], strict=False))
    return int(table.get("anon") or table.get("total_rss") or 0)


def limit_threads(from_python: bool = True) -> None:
    """Lower the thread counts that the user has not chosen, for this process and those that it starts.

    It imports none of the libraries.

    Args:
        from_python: whether a user's program runs in this process, which may have called ``torch.set_num_threads``.
    """
    logical = os.cpu_count() or 1
    visible = os.process_cpu_count() or 1
    physical = max(1, visible * (psutil.cpu_count(logical=False) or logical) // logical)
    granted = max(1, int(Share.here().cores))
    chosen = os.environ.get("OMP_NUM_THREADS", "")  # OpenCV ignores it, and its idle threads spin
    of_opencv = min(granted, max(1, int(chosen))) if chosen.isdecimal() else granted
    if not (chosen or os.environ.get("MKL_NUM_THREADS")):
        if (torch := sys.modules.get("torch")) and torch.get_num_threads() > granted:
            # PyTorch does not say whether its count was chosen, but its default lies in this range
            may_be_default = physical <= torch.get_num_threads() <= logical
            if may_be_default or not from_python:
                torch.set_num_threads(granted)
        if granted < physical:
            os.environ["OMP_NUM_THREADS"] = str(granted)
    if of_opencv < visible and "OPENCV_FOR_THREADS_NUM" not in os.environ:
        os.environ["OPENCV_FOR_THREADS_NUM"] = str(of_opencv)
        if (cv2 := sys.modules.get("cv2")) and cv2.getNumThreads() == cv2.getNumberOfCPUs():
            cv2.setNumThreads(of_opencv)
    if granted < visible and "numba" not in sys.modules:  # it refuses a later change; our kernels follow PyTorch
        os.environ.setdefault("NUMBA_NUM_THREADS", str(granted))
