"""A pool of helper threads that parallelises per-frame CPU work, so that it keeps up with a GPU."""

import functools
import itertools
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

import cv2

from medvid.system.background.jobs import Job, Worker, is_helper, mark_as_helper
from medvid.system.background.readers import has_safe_readers
from medvid_core.data.cases import Case
from medvid_core.errors import DataError

_MAX_HELPERS = 8
"""More threads would only wait for Python's global lock."""

_startup_lock = threading.RLock()


def count_helpers() -> int:
    """Return how many helper threads to use. OpenCV's thread count reflects the cores available to this process."""
    return max(1, min(_MAX_HELPERS, cv2.getNumThreads()))


def start_helpers(count: int) -> list[Worker]:
    """Start single-core worker threads: neither their jobs nor PyTorch start further threads inside them."""
    import torch

    def use_one_core() -> None:
        mark_as_helper()
        torch.get_num_threads()  # PyTorch sets up a thread at its first use, which would undo the next line
        torch.set_num_threads(1)

    helpers = [Worker("medvid-helper") for _ in range(count)]
    with _startup_lock:
        threads = torch.get_num_threads()
        try:
            for helper in helpers:
                helper.submit(use_one_core).result()
        finally:
            torch.set_num_threads(threads)  # they have also changed the default of the threads that start later
    return helpers


@functools.cache
def _get_shared_helpers(pid: int, count: int) -> list[Worker]:
    """Return the process-wide helper threads. ``pid`` is a cache key, since a forked process inherits no threads."""
    return start_helpers(count)


def map_on_cores[T, R](function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Map a side-effect-free function over items in the helper threads, and yield the results in order.

    Only about one item per thread is in flight at a time, which bounds the memory.
    """
    if is_helper() or (count := count_helpers()) == 1:
        yield from map(function, items)
        return
    with _startup_lock:
        helpers = _get_shared_helpers(os.getpid(), count)
    jobs = deque[Job[R]]()
    for helper, item in zip(itertools.cycle(helpers), items, strict=False):
        jobs.append(helper.submit(functools.partial(function, item)))
        if len(jobs) > count:
            yield jobs.popleft().result()
    while jobs:
        yield jobs.popleft().result()


def measure_readable[T](measure: Callable[[Case], T], videos: Sequence[Case]) -> list[tuple[Case, T]]:
    """Return (video, ``measure(video)``) pairs in order, skipping unreadable videos. Parallel if readers allow it."""

    def try_video(video: Case) -> tuple[Case, T] | None:
        try:
            return video, measure(video)
        except DataError:
            return None

    map_videos = map_on_cores if all(map(has_safe_readers, videos)) else map
    return [pair for pair in map_videos(try_video, videos) if pair]
