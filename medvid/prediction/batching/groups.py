"""Dynamic batching across videos: several short videos run at once, and their windows share the network's batches.

Each video has a thread, which reads, post-processes and scores it. When a thread needs the network, it submits a
request and waits. Once all threads wait or have ended, the caller's thread executes the requests, in the order of the
videos. So the batches do not depend on timing, and the network runs in only one thread.
"""

import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import ExitStack, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

from medvid.prediction.batching.running import NetworkCall, NetworkResult
from medvid.system.background.jobs import POLL_INTERVAL_S
from medvid.system.helper_threads import count_helpers, start_helpers

MAX_GROUP_SIZE = 32
"""The largest number of videos in a group. Each needs a thread, and memory for its masks."""

_MAX_RUNNING_THREADS = 4
"""The number of threads that work at the same time. More would only wait for the GIL."""

type _Request = NetworkCall | Callable[[], Any]

_submit: ContextVar[Callable[[_Request], Any] | None] = ContextVar("submit", default=None)
"""In a video's thread, the function that submits a request to its group and waits for the result; elsewhere None."""


def run_network(call: NetworkCall) -> NetworkResult:
    """Return the result of a call. In a group, it is computed together with those of the other videos."""
    submit = _submit.get()
    computed: NetworkResult = submit(call) if submit else call.run()
    return computed


def call_in_network_thread[T](function: Callable[[], T]) -> T:
    """Call a function that is not thread-safe, such as layers of the network or a plugin's hook, in the main thread."""
    submit = _submit.get()
    if submit is None:
        return function()
    # The function runs with this thread's context variables, but without `_submit`. Otherwise a nested request would
    # wait for the very thread that is executing it.
    with _submit.set(None):
        context = copy_context()
    result: T = submit(partial(context.run, function))
    return result


class _Group:
    """Coordinates the threads of several videos with the thread that executes their requests."""

    def __init__(self, count: int) -> None:
        self._condition = threading.Condition()
        self._running = threading.Semaphore(min(_MAX_RUNNING_THREADS, count_helpers()))
        self._num_unfinished = count
        self._requests: dict[int, tuple[_Request, Future[Any]]] = {}
        self._is_closed = False

    def run_task[T](self, index: int, task: Callable[[], T]) -> T:
        """Run the task of one video. It is called in that video's thread."""
        try:
            with self._running, _submit.set(partial(self._submit_and_wait, index)):
                if self._is_closed:
                    raise CancelledError
                return task()
        finally:
            with self._condition:
                self._num_unfinished -= 1
                self._condition.notify()

    def _submit_and_wait(self, index: int, request: _Request) -> Any:
        """Hand a request of the video ``index`` to `serve`, and block its thread until there is a result."""
        future = Future[Any]()
        with self._condition:
            if self._is_closed:
                raise CancelledError
            self._requests[index] = request, future
            self._condition.notify()
        self._running.release()  # let another thread work while this one waits
        try:
            return future.result()
        finally:
            self._running.acquire()

    def serve(self) -> None:
        """Execute the threads' requests, round by round, until all threads have ended."""
        try:
            while True:
                with self._condition:
                    # Wait until every thread that has not ended has submitted a request.
                    while len(self._requests) < self._num_unfinished:
                        self._condition.wait(POLL_INTERVAL_S)
                    if not self._num_unfinished:
                        return
                indices = sorted(self._requests)
                outcomes = _execute_requests([self._requests[index][0] for index in indices])
                futures = [self._requests.pop(index)[1] for index in indices]
                for future, outcome in zip(futures, outcomes, strict=True):
                    if isinstance(outcome, Exception):
                        future.set_exception(outcome)
                    else:
                        future.set_result(outcome)
        finally:
            with self._condition:
                self._is_closed = True
                for _, future in self._requests.values():
                    future.cancel()


def _execute_requests(requests: Sequence[_Request]) -> list[Any]:
    """Return the result of each request, or its error."""
    outcomes: dict[_Request, Any] = {}
    for first, *others in _pack_into_batches([request for request in requests if isinstance(request, NetworkCall)]):
        if others:
            # If a shared batch fails, each call is retried alone below, where it handles or reports its own error.
            with suppress(Exception):
                outcomes.update(zip([first, *others], first.run_with(others), strict=True))
    for request in requests:
        if request not in outcomes:
            try:
                outcomes[request] = request.run() if isinstance(request, NetworkCall) else request()
            except Exception as error:
                outcomes[request] = error
    return [outcomes[request] for request in requests]


def _pack_into_batches(calls: Sequence[NetworkCall]) -> list[list[NetworkCall]]:
    """Pack calls of the same kind into batches, in order, up to their capacity."""
    batches: list[list[NetworkCall]] = []
    open_batches: dict[Hashable, list[NetworkCall]] = {}
    for call in calls:
        batch = open_batches.get(call.kind)
        if batch is None or sum(len(member.samples) for member in [*batch, call]) > call.capacity:
            batch = []
            open_batches[call.kind] = batch
            batches.append(batch)
        batch.append(call)
    return batches


def form_groups(loads: Sequence[float]) -> list[range]:
    """Group consecutive videos that fit into one batch, given the fraction of a batch that each fills."""
    groups: list[range] = []
    filled = 0.0
    for index, load in enumerate(loads):
        filled += load
        if groups and filled <= 1 and len(groups[-1]) < MAX_GROUP_SIZE:
            groups[-1] = range(groups[-1].start, index + 1)
        else:
            groups.append(range(index, index + 1))
            filled = load
    return groups


def run_in_groups[T](tasks: Sequence[Callable[[], T]], loads: Sequence[float]) -> Iterator[Callable[[], T]]:
    """Yield for each task, in order, a function that returns its result or raises its error.

    Args:
        tasks: the work for each video.
        loads: the fraction of a batch that each fills. With more than 1, it is done alone, in the caller's thread.
    """
    for indices in form_groups(loads):
        if len(indices) == 1:
            yield tasks[indices[0]]
            continue
        group = _Group(len(indices))
        with ExitStack() as stack:
            helpers = map(stack.enter_context, start_helpers(len(indices)))
            jobs = [
                helper.submit(partial(group.run_task, index, tasks[index]))
                for helper, index in zip(helpers, indices, strict=True)
            ]
            group.serve()
        yield from (job.result for job in jobs)
