"""Stop PyTorch's idle OpenMP threads from busy-waiting (spinning) while other processes need the cores.

GNU OpenMP lets a waiting thread spin 300,000 times, which is quick on a free machine and very slow on a busy one. Its
settings are fixed once PyTorch is imported. But as long as it has more threads than there are cores, it spins only 100
times (see ``GOMP_SPINCOUNT`` in its manual). So a team of sleeping threads turns spinning off, and changes no result.
"""

import ctypes
import functools
import os
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

import psutil
import torch

_INTERVAL_S = 1.0
_TOLERATED_CORES = 0.25
"""Other processes may take this much of the cores that PyTorch needs: no machine is ever quite idle."""


@functools.cache
def limit_spinning_under_load() -> None:
    """Start a thread that monitors the load, unless the user has set a wait policy or PyTorch has another OpenMP."""
    user_settings = {"OMP_WAIT_POLICY", "GOMP_SPINCOUNT"} & os.environ.keys()
    if hasattr(os, "sched_getaffinity") and not user_settings and torch.get_num_threads() > 1:
        cores = os.sched_getaffinity(0)
        is_crowded = functools.partial(_is_crowded, cores, torch.get_num_threads())
        with suppress(OSError):
            openmp = ctypes.CDLL("libgomp.so.1", mode=os.RTLD_NOLOAD)
            Thread(target=_monitor_load, args=(openmp, len(cores), is_crowded), name="medvid-load", daemon=True).start()


def _is_crowded(cores: set[int], threads: int) -> bool:
    """Measure the load for a moment, and return whether other processes leave fewer free cores than ``threads``."""
    start_time = time.monotonic()
    start_cpu_time = time.process_time()
    percents = psutil.cpu_percent(_INTERVAL_S, percpu=True)
    own_load = (time.process_time() - start_cpu_time) / (time.monotonic() - start_time)  # in cores
    total_load: float = sum(percent / 100 for core, percent in enumerate(percents) if core in cores)
    return total_load - own_load > len(cores) - threads + _TOLERATED_CORES


def _monitor_load(openmp: ctypes.CDLL, cores: int, is_crowded: Callable[[], bool]) -> None:
    while True:
        if is_crowded():
            holder = Thread(target=_hold_sleeping_team, args=(openmp, cores, is_crowded), daemon=True)
            holder.start()
            holder.join()


def _hold_sleeping_team(openmp: ctypes.CDLL, cores: int, is_crowded: Callable[[], bool]) -> None:
    """Keep an idle OpenMP team, larger than the core count, while the load lasts. It ends with the calling thread."""
    # Run a trivial function in a parallel region of ``cores + 1`` threads. OpenMP keeps them afterwards, asleep.
    openmp.GOMP_parallel(openmp.omp_get_thread_num, None, cores + 1, 0)
    while is_crowded():  # each call sleeps for `_INTERVAL_S`, so this loop uses no CPU
        pass
