"""Take several short videos through their pipelines at once, so that their windows share the network's batches.

Each video has a thread, in which it is read, judged and scored. When it needs the network, it waits. Once all threads
wait or have ended, the caller's thread computes what they have asked for, in the order of the videos. So the batches
do not depend on timing, and the network stays in its own thread.
"""

import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import ExitStack, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

from medvid.prediction.batching.running import Computed, NetworkCall
from medvid.system.background import TICK_S
from medvid.system.helpers import count_helpers, start_helpers

MOST_VIDEOS = 32
"""The videos of a group. Each holds its own masks and a thread."""

_MOST_RUNNING = 4
"""The threads that work at the same time. More would only wait for Python's global lock."""

type _Request = NetworkCall | Callable[[], Any]

_submit: ContextVar[Callable[[_Request], Any] | None] = ContextVar("submit", default=None)


def run_network(call: NetworkCall) -> Computed:
    """Return the result of a call. In a group, it is computed together with those of the other videos."""
    submit = _submit.get()
    computed: Computed = submit(call) if submit else call.run()
    return computed


def call_in_network_thread[T](function: Callable[[], T]) -> T:
    """Return the result of a function that is not thread-safe, such as layers of the network or a plugin's hook."""
    if (submit := _submit.get()) is None:
        return function()
    with _submit.set(None):
        context = copy_context()
    result: T = submit(partial(context.run, function))
    return result


class _Group:
    """The threads of some videos, and what they have asked for."""

    def __init__(self, count: int) -> None:
        self._changed = threading.Condition()
        self._running = threading.Semaphore(min(_MOST_RUNNING, count_helpers()))
        self._unfinished = count
        self._requests: dict[int, tuple[_Request, Future[Any]]] = {}
        self._is_closed = False

    def work[T](self, index: int, task: Callable[[], T]) -> T:
        """Do the task of one video, in its thread."""
        try:
            with self._running, _submit.set(partial(self._ask, index)):
                if self._is_closed:
                    raise CancelledError
                return task()
        finally:
            with self._changed:
                self._unfinished -= 1
                self._changed.notify()

    def _ask(self, index: int, request: _Request) -> Any:
        answer = Future[Any]()
        with self._changed:
            if self._is_closed:
                raise CancelledError
            self._requests[index] = request, answer
            self._changed.notify()
        self._running.release()
        try:
            return answer.result()
        finally:
            self._running.acquire()

    def serve(self) -> None:
        """Answer the threads until all have ended."""
        try:
            while True:
                with self._changed:
                    while len(self._requests) < self._unfinished:
                        self._changed.wait(TICK_S)
                    if not self._unfinished:
                        return
                indices = sorted(self._requests)
                outcomes = _compute([self._requests[index][0] for index in indices])
                answers = [self._requests.pop(index)[1] for index in indices]
                for answer, outcome in zip(answers, outcomes, strict=True):
                    if isinstance(outcome, Exception):
                        answer.set_exception(outcome)
                    else:
                        answer.set_result(outcome)
        finally:
            with self._changed:
                self._is_closed = True
                for _, answer in self._requests.values():
                    answer.cancel()


def _compute(requests: Sequence[_Request]) -> list[Any]:
    """Return the result of each request, or its error."""
    outcomes: dict[_Request, Any] = {}
    for first, *others in _pack([request for request in requests if isinstance(request, NetworkCall)]):
        if others:
            with suppress(Exception):  # alone, each call survives a lack of memory, or meets its own error
                outcomes.update(zip([first, *others], first.run_with(others), strict=True))
    for request in requests:
        if request not in outcomes:
            try:
                outcomes[request] = request.run() if isinstance(request, NetworkCall) else request()
            except Exception as error:
                outcomes[request] = error
    return [outcomes[request] for request in requests]


def _pack(calls: Sequence[NetworkCall]) -> list[list[NetworkCall]]:
    """Divide calls into batches."""
    batches: list[list[NetworkCall]] = []
    latest: dict[Hashable, list[NetworkCall]] = {}
    for call in calls:
        batch = latest.get(call.kind)
        if batch is None or sum(len(member.samples) for member in [*batch, call]) > call.capacity:
            batch = latest[call.kind] = []
            batches.append(batch)
        batch.append(call)
    return batches


def form_groups(loads: Sequence[float]) -> list[range]:
    """Return the indices of each group of neighbours, given the fraction of a batch that each video fills."""
    groups: list[range] = []
    filled = 0.0
    for index, load in enumerate(loads):
        filled += load
        if groups and filled <= 1 and len(groups[-1]) < MOST_VIDEOS:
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
                helper.submit(partial(group.work, index, tasks[index]))
                for helper, index in zip(helpers, indices, strict=True)
            ]
            group.serve()
        yield from (job.result for job in jobs)
