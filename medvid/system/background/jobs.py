"""Run calls in a background thread. A `Worker` is one thread with a queue, and a `Job` is one call in that queue.

Decoders, NumPy and PyTorch release the GIL, so threads are enough. Each thread runs its jobs in order and is at most a
few jobs ahead of or behind the network, so results do not depend on timing, and memory is bounded. A job's error is
raised when its result is requested.

A *helper* is a thread of the pool in `medvid.system.helper_threads`. It runs the jobs that it submits itself.
"""

import contextvars
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, Future, wait
from functools import partial
from queue import SimpleQueue
from typing import Any, Self

from medvid.system.current_gpu import find_current_gpu, use_gpu

_MAX_PENDING_JOBS = 2
"""Jobs that `map_in_background` may have pending while the caller produces the next item."""

POLL_INTERVAL_S = 0.2  # on Windows, Ctrl-C does not interrupt a wait without a time limit
_SHUTDOWN_TIMEOUT_S = 8.0  # for a job that still computes after Ctrl-C
_MIN_BUSY_CPU_FRACTION = 0.05  # fraction of one core above which the process counts as computing

_thread_state = threading.local()
# Inside a job: the event that is set when its worker shuts down. See `iterate_until_cancelled`.
_WORKER_CLOSED: contextvars.ContextVar[threading.Event] = contextvars.ContextVar("worker_closed")

CURRENT_PREFETCHER: contextvars.ContextVar[Any] = contextvars.ContextVar("prefetcher", default=None)
"""The prefetcher of the enclosing `prefetch_in_order` (see ``prefetch.py``), if any. Jobs do not inherit it."""


def mark_as_helper() -> None:
    """Mark this thread as a member of a thread pool. Its background jobs then run inline, without further threads."""
    _thread_state.is_helper = True


def is_helper() -> bool:
    """Whether `mark_as_helper` was called in this thread."""
    return getattr(_thread_state, "is_helper", False)


class Job[T]:
    """A call submitted to a `Worker`. It runs with the submitter's context variables and current GPU.

    The event ``worker_closed`` is set when the worker shuts down.
    """

    def __init__(self, call: Callable[[], T], worker_closed: threading.Event) -> None:
        self.call = call
        self.future = Future[T]()
        self._context = contextvars.copy_context()
        self._worker_closed = worker_closed
        self._gpu = find_current_gpu()
        # If the call itself uses `read_ahead`, it needs a new prefetcher: the submitter's may run on this very thread.
        self._context.run(CURRENT_PREFETCHER.set, None)
        self._context.run(_WORKER_CLOSED.set, worker_closed)

    def run(self) -> None:
        """Make the call, unless it was cancelled, and keep its result or error."""
        if self.future.set_running_or_notify_cancel():
            try:
                with use_gpu(self._gpu):
                    result = self._context.run(self.call)
                self.future.set_result(result)
            except BaseException as error:
                self.future.set_exception(error)

    def result(self) -> T:
        """Wait for the result, or raise the call's error. If the worker has ended without it, make the call here."""
        while not self.future.done():
            if self._worker_closed.is_set() and self.future.cancel():  # it has not started, and never will
                return self.call()
            wait([self.future], POLL_INTERVAL_S)
        was_abandoned = isinstance(self.future.exception(), CancelledError)  # raised by `iterate_until_cancelled`
        return self.call() if was_abandoned else self.future.result()


def iterate_until_cancelled[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items of a long job. Raises CancelledError once the job's worker has shut down, as after Ctrl-C."""
    worker_closed = _WORKER_CLOSED.get(None)
    for item in items:
        if worker_closed and worker_closed.is_set():
            raise CancelledError
        yield item


class Worker:
    """A context manager with one thread that runs jobs in order. On exit, jobs that have not started are dropped.

    Unlike a ``ThreadPoolExecutor``, it does not keep the process from ending after Ctrl-C if a read never returns.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[Job[Any] | None] = SimpleQueue()  # None ends the thread
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._closed = threading.Event()

    def __enter__(self) -> Self:
        return self

    def submit[T](self, call: Callable[[], T]) -> Job[T]:
        """Queue a call, and return its job. In a helper thread, the call runs immediately instead."""
        if is_helper():
            worker_closed = _WORKER_CLOSED.get(self._closed)  # inside another job, the call ends with that job
            job = Job(call, worker_closed)
            job.run()
            return job
        if self._thread.ident is None:  # not started yet
            self._thread.start()
        job = Job(call, self._closed)
        self._jobs.put(job)
        return job

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None and not self._closed.is_set():
            job.run()
            del job  # free its result now, rather than when the next job arrives

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Wait for the running job. After Ctrl-C, give up once the process is idle (a read hangs), or on a timeout."""
        self._closed.set()
        self._jobs.put(None)
        is_interrupted = error is not None and not isinstance(error, Exception)  # such as KeyboardInterrupt
        if self._thread is threading.current_thread():
            return  # the garbage collector has closed this worker's generator in its thread, which cannot join itself
        deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_S
        while self._thread.is_alive():
            cpu_time_before = time.process_time()
            self._thread.join(POLL_INTERVAL_S)
            is_idle = time.process_time() - cpu_time_before < _MIN_BUSY_CPU_FRACTION * POLL_INTERVAL_S
            if is_interrupted and (is_idle or time.monotonic() > deadline):
                return


def map_in_background[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Map a function over items in a background thread, while this thread produces the next items.

    If several errors occur, the one that a sequential loop would have met first is raised.
    """
    results: list[R] = []
    pending: deque[Job[R]] = deque()
    remaining = iter(items)
    with Worker("medvid-behind") as worker:
        while True:
            try:
                item = next(remaining)
            except StopIteration:
                return results + [job.result() for job in pending]
            except Exception:
                # Producing the next item has failed. An error of an earlier item's job takes precedence.
                for job in pending:
                    job.result()
                raise
            pending.append(worker.submit(partial(function, item)))
            # Collect the finished jobs, and wait for the oldest one if too many are pending.
            while pending and (len(pending) > _MAX_PENDING_JOBS or pending[0].future.done()):
                results.append(pending.popleft().result())
