"""The parallel loop of the CPU kernels. They release the GIL, so threads can run them side by side."""

import ctypes
import functools
import itertools
import os
import pickle
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import torch

from medvid_scan.lanes.compiling import get_cache_folder

_WORK_PER_THREAD = 50_000
"""The number of vector operations that justifies one more thread."""

_RANGES_PER_THREAD = 4
"""More ranges of items than threads balance the load if a core is busy elsewhere."""

_OpenMPBody = ctypes.CFUNCTYPE(None, ctypes.c_void_p)
"""The C type of the function that each OpenMP thread runs: ``void body(void *data)``."""

_is_forked = False
"""Whether this process is a forked child, which cannot use OpenMP; see `_after_fork`."""


def run_in_parallel(run: Callable[[int, int], None], items: int, work: int) -> None:
    """Divide ``range(items)`` into ranges, and call ``run(first, end)`` for each, in up to as many threads as PyTorch.

    Args:
        run: calls a kernel; no call may touch memory that another call writes.
        items: number of items.
        work: approximate total number of vector operations; small workloads get fewer threads.
    """
    if items == 0:
        return
    threads = min(torch.get_num_threads(), items, 1 + work // _WORK_PER_THREAD)
    num_ranges = 1 if threads == 1 else min(items, _RANGES_PER_THREAD * threads)
    edges = [items * index // num_ranges for index in range(num_ranges + 1)]  # 10 items in 4 ranges: 0, 2, 5, 7, 10
    try:
        _run_in_threads(run, edges, threads)
    except pickle.UnpicklingError, EOFError:  # cached code was truncated, for example by a full disk: recompile
        for file in get_cache_folder().rglob("*.nb?"):  # Numba's .nbi and .nbc files
            file.unlink(missing_ok=True)
        _run_in_threads(run, edges, threads)


def _run_in_threads(run: Callable[[int, int], None], edges: list[int], threads: int) -> None:
    """Run the ranges between the edges, on PyTorch's OpenMP threads if possible, and otherwise in a thread pool."""
    pending_ranges = itertools.pairwise(edges)  # shared: any free thread takes the next range
    errors: list[BaseException] = []

    def run_pending(_openmp_data: object = None) -> None:
        try:
            for first, end in pending_ranges:
                run(first, end)
        except BaseException as error:  # an exception cannot pass through OpenMP's C code
            errors.append(error)

    if threads == 1:
        run_pending()
    elif _load_openmp() is not None and not _is_forked:
        gomp_parallel = _load_openmp()  # its arguments: function, data, number of threads, flags
        gomp_parallel(_OpenMPBody(run_pending), None, threads, 0)
    else:
        futures = [_get_thread_pool(threads).submit(run_pending) for _ in range(threads)]
        _wait_for_threads(futures, pending_ranges)
    if errors:
        raise errors[0]


def _wait_for_threads(futures: list[Future[None]], pending_ranges: Iterator[tuple[int, int]]) -> None:
    """Wait for all, even when interrupted: the memory they write to may be gone after this returns."""
    try:
        wait(futures)
    except BaseException:
        for _ in pending_ranges:  # exhaust the iterator, so that no thread starts another range
            pass
        wait(futures)
        raise


@functools.cache
def _load_openmp() -> Any:
    """``GOMP_parallel`` of the GNU OpenMP that PyTorch has loaded; None if it uses another OpenMP.

    Its threads keep spinning for milliseconds after each PyTorch operation. Separate threads would compete with them
    for the cores, so the kernels run on PyTorch's.
    """
    try:
        return ctypes.CDLL("libgomp.so.1", mode=os.RTLD_NOLOAD | os.RTLD_NOW).GOMP_parallel
    except AttributeError, OSError:
        return None


@functools.cache
def _get_thread_pool(threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, thread_name_prefix="medvid-ops")


def _after_fork() -> None:
    """Threads do not survive a fork, which would leave OpenMP with a wrong record of them."""
    global _is_forked
    _is_forked = True
    _get_thread_pool.cache_clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
