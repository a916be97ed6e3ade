"""CPU and memory limits of this process (host, cgroup or Slurm job), and the worker and thread counts that follow."""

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

MAX_WORKERS = 16
"""DataLoader workers for one GPU. More would take longer to start than they are likely to save."""
WORKER_BYTES = 2**30
"""Memory of a DataLoader worker: PyTorch, decoders and a clip at the source's size."""
_MIN_BATCHES_PER_WORKER = 25
"""Batches per worker that justify more than four workers: each is spawned, and takes seconds to import PyTorch."""


@dataclass(frozen=True)
class HostResources:
    """The resources available to one training process: the host's limits divided by the number of local processes.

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
    def detect(root: Path = Path("/")) -> HostResources:
        """Measure the resources of this process. ``root`` is the folder that holds ``proc``, ``sys`` and ``dev``."""
        core_limits = [float(os.process_cpu_count() or 1)]  # the lowest applies
        slurm_cores = os.environ.get("SLURM_CPUS_PER_TASK") or os.environ.get("SLURM_CPUS_ON_NODE", "")
        if slurm_cores.isdigit():
            core_limits.append(int(slurm_cores))
        host_memory = psutil.virtual_memory()
        total_bytes = min(host_memory.total, _read_slurm_memory() or math.inf)
        free_bytes = min(host_memory.available, total_bytes)
        for cgroup in _list_cgroups(root):
            core_limits += _read_core_limits(cgroup)
            for limit_bytes in _read_numbers(cgroup, "memory.max", "memory.limit_in_bytes"):
                total_bytes = min(total_bytes, limit_bytes)
                free_bytes = min(free_bytes, limit_bytes - _read_cgroup_usage(cgroup))
        num_processes = int(os.environ.get("LOCAL_WORLD_SIZE") or os.environ.get("OMPI_COMM_WORLD_LOCAL_SIZE") or 1)
        return HostResources(
            cores=min(core_limits) / num_processes,
            memory=free_bytes / num_processes,
            shared_memory=_measure_free_shared_memory(root) / num_processes,
            used_memory=(total_bytes - free_bytes) / num_processes,
        )

    def choose_num_workers(self, batch_bytes: int = 0, batches: float = math.inf) -> int:
        """Return the number of DataLoader workers for loading ``batches`` batches of ``batch_bytes`` each.

        The lowest of these limits applies: the cores, of which one is left to the training process; the free memory,
        of which half is left to that process and to the page cache; shared memory; the number of batches; and
        `MAX_WORKERS`. The result is 0 (load in the training process) only if memory is too short for a worker.
        """
        prefetched_bytes = (PREFETCH + 1) * batch_bytes
        memory_limit = self.memory / 2 / (WORKER_BYTES + 2 * prefetched_bytes)  # one shared and one pinned copy
        if memory_limit < 0.5:
            return 0
        # Batches that do not fit into shared memory go through pipes. The training process reads those at a fixed
        # pace, so more than two such workers would not help.
        shared_memory_limit = max(2, self.shared_memory / prefetched_bytes) if prefetched_bytes else math.inf
        workload_limit = min(batches, max(4, batches / _MIN_BATCHES_PER_WORKER))
        return max(1, int(min(self.cores - 1, memory_limit, shared_memory_limit, workload_limit, MAX_WORKERS)))


def _measure_free_shared_memory(root: Path) -> float:
    """Return the free bytes in ``/dev/shm``; infinity if there is no such limit."""
    if os.name == "posix":
        with suppress(OSError):
            return shutil.disk_usage(root / "dev" / "shm").free
    return math.inf


def _read_core_limits(cgroup: Path) -> Iterator[float]:
    """Yield the CPU quota of a cgroup in cores, if it has one."""
    for quota_files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # cgroup v2, v1
        numbers = _read_numbers(cgroup, *quota_files)
        if len(numbers) == 2:
            quota, period = numbers
            yield quota / period


def _read_slurm_memory() -> int:
    """Return the bytes that Slurm grants on this host, which not every cluster enforces with a cgroup; 0 for all."""
    values = (os.environ.get(f"SLURM_{name}", "") for name in ("MEM_PER_NODE", "MEM_PER_CPU", "CPUS_ON_NODE"))
    per_node, per_core, cores = (int(value) if value.isdigit() else 0 for value in values)
    return (per_node or per_core * cores) * 2**20


def _list_cgroups(root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups, of version 1 or 2, and all above them: any may set a limit."""
    with suppress(OSError):
        for line in (root / "proc" / "self" / "cgroup").read_text("utf-8", "replace").splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or {"cpu", "memory"} & {*controllers.split(",")}:
                cgroup = Path(name.lstrip("/"))
                yield from (root / "sys" / "fs" / "cgroup" / controllers / level for level in (cgroup, *cgroup.parents))


def _read_tokens(path: Path) -> list[str]:
    with suppress(OSError):
        return path.read_text("ascii", "replace").split()
    return []


def _read_numbers(group: Path, *files: str) -> list[int]:
    """Return the numbers in some files of a cgroup, skipping ``max`` and -1, which mean no limit."""
    return [int(token) for file in files for token in _read_tokens(group / file) if token.isdigit()]


def _read_cgroup_usage(group: Path) -> int:
    """Return the bytes that a cgroup's processes use, without the page cache, which the kernel can reclaim."""
    tokens = _read_tokens(group / "memory.stat")
    table = dict(zip(tokens[::2], tokens[1::2], strict=False))
    return int(table.get("anon") or table.get("total_rss") or 0)


def limit_threads(from_python: bool = True) -> None:
    """Limit the thread pools of PyTorch, OpenCV and Numba to the granted cores, unless the user has set them.

    The limits also apply to child processes. This function imports none of these libraries.

    Args:
        from_python: whether a user's program runs in this process, which may have called ``torch.set_num_threads``.
    """
    visible_cores = os.process_cpu_count() or 1
    granted_cores = max(1, int(HostResources.detect().cores))
    user_threads = os.environ.get("OMP_NUM_THREADS", "")
    if not user_threads and not os.environ.get("MKL_NUM_THREADS"):
        _limit_torch_threads(granted_cores, visible_cores, from_python)
    # OpenCV ignores OMP_NUM_THREADS, and its idle threads spin.
    opencv_threads = min(granted_cores, max(1, int(user_threads))) if user_threads.isdecimal() else granted_cores
    if opencv_threads < visible_cores:
        _limit_opencv_threads(opencv_threads)
    # Numba rejects a change after its import; medvid's own kernels follow PyTorch's count.
    if granted_cores < visible_cores and "numba" not in sys.modules:
        os.environ.setdefault("NUMBA_NUM_THREADS", str(granted_cores))


def _limit_torch_threads(granted_cores: int, visible_cores: int, from_python: bool) -> None:
    """Lower PyTorch's thread count, in this process and its children; see `limit_threads`."""
    logical_cores = os.cpu_count() or 1
    physical_cores = max(1, visible_cores * (psutil.cpu_count(logical=False) or logical_cores) // logical_cores)
    torch = sys.modules.get("torch")
    if torch and torch.get_num_threads() > granted_cores:
        # PyTorch does not record whether the user has set its thread count. A count in the range of its default is
        # taken to be that default, and is lowered. Any other count is kept, if a user's program may have set it.
        may_be_default = physical_cores <= torch.get_num_threads() <= logical_cores
        if may_be_default or not from_python:
            torch.set_num_threads(granted_cores)
    if granted_cores < physical_cores:
        os.environ["OMP_NUM_THREADS"] = str(granted_cores)


def _limit_opencv_threads(num_threads: int) -> None:
    """Set OpenCV's thread count, in this process and its children, unless it was set before."""
    if "OPENCV_FOR_THREADS_NUM" in os.environ:
        return
    os.environ["OPENCV_FOR_THREADS_NUM"] = str(num_threads)
    cv2 = sys.modules.get("cv2")
    if cv2 and cv2.getNumThreads() == cv2.getNumberOfCPUs():  # it is imported, and has its default count
        cv2.setNumThreads(num_threads)
