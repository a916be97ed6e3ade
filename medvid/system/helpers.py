"""Spread the host's work on single frames over several cores, so that it keeps up with a GPU."""

import functools
import itertools
import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence

import cv2

from medvid.system.background import Job, Worker, has_safe_readers, is_helper, make_helper
from medvid_core.data.cases import Case
from medvid_core.errors import DataError

_MOST_HELPERS = 8
"""More threads would only wait for Python's global lock."""

_starting = threading.RLock()


def count_helpers() -> int:
    """Return the number of threads that may work at once. OpenCV's follows the cores that this process may use."""
    return max(1, min(_MOST_HELPERS, cv2.getNumThreads()))


def start_helpers(count: int) -> list[Worker]:
    """Return workers that use a core each: their jobs start no further threads, and neither does PyTorch in them."""
    import torch

    def use_one_core() -> None:
        make_helper()
        torch.get_num_threads()  # PyTorch sets up a thread at its first use, which would undo the next line
        torch.set_num_threads(1)

    helpers = [Worker("medvid-helper") for _ in range(count)]
    with _starting:
        threads = torch.get_num_threads()
        try:
            for helper in helpers:
                helper.submit(use_one_core).result()
        finally:
            torch.set_num_threads(threads)  # they have also changed the default of the threads that start later
    return helpers


@functools.cache
def _get_shared_helpers(process: int, count: int) -> list[Worker]:
    """Return the helpers that live as long as a process. A forked one lacks those of its parent."""
    return start_helpers(count)


def map_on_cores[T, R](function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Yield the results of a function that only computes, in order. A few items are worked on at a time."""
    if is_helper() or (count := count_helpers()) == 1:
        yield from map(function, items)
        return
    with _starting:
        helpers = _get_shared_helpers(os.getpid(), count)
    jobs = deque[Job[R]]()
    for helper, item in zip(itertools.cycle(helpers), items, strict=False):
        jobs.append(helper.submit(functools.partial(function, item)))
        if len(jobs) > count:
            yield jobs.popleft().result()
    while jobs:
        yield jobs.popleft().result()


def measure_readable[T](measure: Callable[[Case], T], videos: Sequence[Case]) -> list[tuple[Case, T]]:
    """Return each video that can be read with its result, in order. Several are read at once if that is safe."""

    def try_video(video: Case) -> tuple[Case, T] | None:
        try:
            return video, measure(video)
        except DataError:
            return None

    map_videos = map_on_cores if all(map(has_safe_readers, videos)) else map
    return [pair for pair in map_videos(try_video, videos) if pair]
