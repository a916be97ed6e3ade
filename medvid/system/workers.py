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
        cgroups = list(_list_cgroups(root))
        cores = _count_granted_cores(cgroups)
        total_bytes, free_bytes = _measure_memory(cgroups)
        num_processes = int(os.environ.get("LOCAL_WORLD_SIZE") or os.environ.get("OMPI_COMM_WORLD_LOCAL_SIZE") or 1)
        return HostResources(
            cores=cores / num_processes,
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
        prefetched_bytes = (PREFETCH + 1) * batch_bytes  # per worker: its queued batches, and one more
        memory_limit = self.memory / 2 / (WORKER_BYTES + 2 * prefetched_bytes)  # one shared and one pinned copy
        if memory_limit < 0.5:
            return 0
        # Batches that do not fit into shared memory go through pipes. The training process reads those at a fixed
        # pace, so more than two such workers would not help.
        shared_memory_limit = max(2, self.shared_memory / prefetched_bytes) if prefetched_bytes else math.inf
        workload_limit = min(batches, max(4, batches / _MIN_BATCHES_PER_WORKER))
        return max(1, int(min(self.cores - 1, memory_limit, shared_memory_limit, workload_limit, MAX_WORKERS)))


def _count_granted_cores(cgroups: list[Path]) -> float:
    """Return the lowest limit on the cores: that of the CPU affinity, of Slurm, or of a cgroup."""
    limits = [float(os.process_cpu_count() or 1)]
    slurm_cores = os.environ.get("SLURM_CPUS_PER_TASK") or os.environ.get("SLURM_CPUS_ON_NODE", "")
    if slurm_cores.isdigit():
        limits.append(int(slurm_cores))
    for cgroup in cgroups:
        limits += _read_core_limits(cgroup)
    return min(limits)


def _measure_memory(cgroups: list[Path]) -> tuple[float, float]:
    """Return the total and the free bytes, within the limits of the host, of Slurm and of the cgroups."""
    host_memory = psutil.virtual_memory()
    total_bytes = min(host_memory.total, _read_slurm_memory_limit())
    free_bytes = min(host_memory.available, total_bytes)
    for cgroup in cgroups:
        for limit_bytes in _read_numbers(cgroup, "memory.max", "memory.limit_in_bytes"):  # cgroup v2, v1
            total_bytes = min(total_bytes, limit_bytes)
            free_bytes = min(free_bytes, limit_bytes - _read_cgroup_usage(cgroup))
    return total_bytes, free_bytes


def _measure_free_shared_memory(root: Path) -> float:
    """Return the free bytes in ``/dev/shm``; infinity if there is no such limit."""
    if os.name == "posix":
        with suppress(OSError):
            return shutil.disk_usage(root / "dev" / "shm").free
    return math.inf


def _read_core_limits(cgroup: Path) -> Iterator[float]:
    """Yield the CPU quota of a cgroup in cores, if it has one: 2.0 for a ``cpu.max`` of ``200000 100000``."""
    for quota_files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # cgroup v2, v1
        numbers = _read_numbers(cgroup, *quota_files)
        if len(numbers) == 2:
            quota, period = numbers
            yield quota / period


def _read_slurm_memory_limit() -> float:
    """Return the bytes that Slurm grants on this host, or infinity. Not every cluster enforces them with a cgroup."""
    node_mib = _read_integer_variable("SLURM_MEM_PER_NODE")
    cores_mib = _read_integer_variable("SLURM_MEM_PER_CPU") * _read_integer_variable("SLURM_CPUS_ON_NODE")
    granted_mib = node_mib or cores_mib
    return granted_mib * 2**20 if granted_mib else math.inf


def _read_integer_variable(name: str) -> int:
    """Return the value of an environment variable; 0 if it is unset or no whole number."""
    value = os.environ.get(name, "")
    return int(value) if value.isdigit() else 0


def _list_cgroups(root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups, and all above them: any may set a limit.

    A line of ``/proc/self/cgroup``, and its folder::

        0::/slurm/job7              /sys/fs/cgroup/slurm/job7               (cgroup v2)
        4:cpu,cpuacct:/slurm/job7   /sys/fs/cgroup/cpu,cpuacct/slurm/job7   (cgroup v1)
    """
    try:
        lines = (root / "proc" / "self" / "cgroup").read_text("utf-8", "replace").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        is_v2 = not controllers
        limits_cpu_or_memory = not {"cpu", "memory"}.isdisjoint(controllers.split(","))
        if is_v2 or limits_cpu_or_memory:
            mount_point = root / "sys" / "fs" / "cgroup" / controllers
            cgroup = Path(name.lstrip("/"))
            yield from (mount_point / level for level in (cgroup, *cgroup.parents))


def _read_tokens(path: Path) -> list[str]:
    with suppress(OSError):
        return path.read_text("ascii", "replace").split()
    return []


def _read_numbers(group: Path, *files: str) -> list[int]:
    """Return the numbers in some files of a cgroup, skipping ``max`` and -1, which mean no limit."""
    return [int(token) for file in files for token in _read_tokens(group / file) if token.isdigit()]


def _read_cgroup_usage(group: Path) -> int:
    """Return the bytes that a cgroup's processes use, without the page cache, which the kernel can reclaim."""
    tokens = _read_tokens(group / "memory.stat")  # lines such as "anon 4096" (v2) or "total_rss 4096" (v1)
    table = dict(zip(tokens[::2], tokens[1::2], strict=False))
    return int(table.get("anon") or table.get("total_rss") or 0)


def limit_threads(from_python: bool = True) -> None:
    """Limit the thread pools of PyTorch, OpenCV and Numba to the granted cores, unless the user has set them.

    The limits also apply to child processes. This function imports none of these libraries.

    Args:
        from_python: whether a user's program runs in this process, which may have called ``torch.set_num_threads``.
    """
    visible_cores = os.process_cpu_count() or 1  # by CPU affinity; a quota of Slurm or a cgroup may grant fewer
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
    host_physical_cores = psutil.cpu_count(logical=False) or logical_cores
    physical_cores = max(1, visible_cores * host_physical_cores // logical_cores)  # among the visible ones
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
