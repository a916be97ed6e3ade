"""Background threads that read and write videos while the network runs in the caller's thread.

Decoders, NumPy and PyTorch release the GIL, so threads are enough. Each thread runs its jobs in order and is at most a
few jobs ahead of or behind the network, so results do not depend on timing, and memory is bounded. A job's error is
raised when its result is requested.

Only code that is marked with ``thread_safe = True``, or whose package has ``THREAD_SAFE = True``, runs there. All else
stays in the caller's thread, to which it may be bound by a database connection, a signal or a GPU.

    Worker, Job         one thread with a queue, and one call in that queue
    read_ahead          reads the next chunk of frames while the caller runs the network on the current one
    prefetch_in_order   lets `read_ahead` go on to the first chunk of the next video
    map_in_background   processes the caller's results, such as writing them, while it computes the next ones

The functions at the end, such as `has_safe_readers`, say whether a video's readers may run in these threads.
"""

import contextvars
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, wait
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, fields, is_dataclass
from functools import cache, partial
from queue import SimpleQueue
from types import ModuleType
from typing import Any, Self

from medvid.system.current_gpu import find_current_gpu, use_gpu
from medvid.system.hashes import OUR_PACKAGES
from medvid_core.data.cases import Case
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.errors import PluginError
from medvid_core.specs import resolve

_MAX_PENDING_JOBS = 2
"""Jobs that `map_in_background` may have pending while the caller produces the next item."""

POLL_INTERVAL_S = 0.2  # on Windows, Ctrl-C does not interrupt a wait without a time limit
_SHUTDOWN_TIMEOUT_S = 8.0  # for a job that still computes after Ctrl-C
_MIN_BUSY_CPU_FRACTION = 0.05  # fraction of one core above which the process counts as computing

_thread_state = threading.local()
# Inside a job: the event that is set when its worker shuts down. See `iterate_until_cancelled`.
_WORKER_CLOSED: contextvars.ContextVar[threading.Event] = contextvars.ContextVar("worker_closed")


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
        self._context.run(_PREFETCHER.set, None)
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
        self._jobs: SimpleQueue[Job[Any] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._closed = threading.Event()

    def __enter__(self) -> Self:
        return self

    def submit[T](self, call: Callable[[], T]) -> Job[T]:
        """Queue a call, and return its job. In a helper thread, the call runs immediately instead."""
        if is_helper():
            job = Job(call, _WORKER_CLOSED.get(self._closed))
            job.run()
            return job
        if self._thread.ident is None:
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
        is_interrupted = not isinstance(error, Exception | None)  # such as KeyboardInterrupt
        deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_S
        # A thread cannot join itself, as it would if the garbage collector closed this worker's generator there.
        while self._thread.is_alive() and self._thread is not threading.current_thread():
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


type ChunkReads[T] = Callable[[Case], Iterator[Callable[[], T]]]
"""Given a video, yields one function per chunk of frames, which reads that chunk. They are called in order."""


@dataclass(eq=False)
class _VideoRead[T]:
    """A read of one video in progress: the running job, and the calls for the remaining chunks.

    ``read_key`` is that of `read_ahead`. ``job`` is None once all chunks have been read.
    """

    video: Case
    read_key: object
    calls: Iterator[Callable[[], T]]
    job: Job[T] | None = None


class _Prefetcher:
    """Reads one chunk ahead of the network. After a video's last chunk, it starts on the first of the next video.

    For two videos A and B with two chunks each, over time::

        the thread reads    A1   A2   B1   B2
        the network runs         A1   A2   B1   B2

    Attributes:
        videos: the videos in the order in which they will be read, as declared with `prefetch_in_order`.
        prefetched: the reads that were started before the caller asked for their videos.
    """

    def __init__(self, worker: Worker, videos: Sequence[Case]) -> None:
        self.worker = worker
        self.videos = videos
        self.pid = os.getpid()
        self.index_by_id = {id(video): index for index, video in enumerate(videos)}
        self.prefetched: list[_VideoRead[Any]] = []

    def read[T](self, video: Case, read_key: object, reads: ChunkReads[T]) -> Iterator[T]:
        """Yield the chunks of a video, see `read_ahead`. Prefetched reads of earlier videos are discarded."""
        index = self.index_by_id.get(id(video))  # None if the video is not in `self.videos`
        if index is not None:
            self._discard_before(index)
        reading = self._find_prefetched(video, read_key)
        if reading is None:
            reading = self._start_reading(video, read_key, reads)
        else:
            self.prefetched.remove(reading)
        try:
            while reading.job is not None:
                chunk = reading.job.result()
                self._submit_next_chunk(reading)
                is_last_chunk = reading.job is None
                if is_last_chunk and index is not None:
                    self._prefetch_video(index + 1, read_key, reads)
                yield chunk
        finally:
            if reading.job is not None:
                reading.job.future.cancel()

    def _discard_before(self, index: int) -> None:
        """Drop what was prefetched of the videos before this one: the caller has skipped them."""
        self.prefetched = [reading for reading in self.prefetched if self.index_by_id[id(reading.video)] >= index]

    def _prefetch_video[T](self, index: int, read_key: object, reads: ChunkReads[T]) -> None:
        """Start on the first chunk of a video, if it exists, is not started yet, and any thread may read it."""
        if index >= len(self.videos):
            return
        video = self.videos[index]
        if self._find_prefetched(video, read_key) is None and has_safe_readers(video):
            self.prefetched.append(self._start_reading(video, read_key, reads))

    def _start_reading[T](self, video: Case, read_key: object, reads: ChunkReads[T]) -> _VideoRead[T]:
        reading = _VideoRead(video, read_key, reads(video))
        self._submit_next_chunk(reading)
        return reading

    def _find_prefetched(self, video: Case, read_key: object) -> _VideoRead[Any] | None:
        return next(
            (reading for reading in self.prefetched if reading.video is video and reading.read_key == read_key), None
        )

    def _submit_next_chunk[T](self, reading: _VideoRead[T]) -> None:
        """Submit the job for the next chunk; ``job`` becomes None after the last one."""
        call = next(reading.calls, None)
        reading.job = None if call is None else self.worker.submit(call)


# The prefetcher of the enclosing `prefetch_in_order`, if any.
_PREFETCHER: contextvars.ContextVar[_Prefetcher | None] = contextvars.ContextVar("prefetcher", default=None)


@contextmanager
def prefetch_in_order(cases: Sequence[Case]) -> Iterator[None]:
    """Declare the order in which the block will read cases, so that `read_ahead` can prefetch the next video."""
    videos = [video for case in cases for video in case.videos]
    with Worker("medvid-ahead") as worker, _PREFETCHER.set(_Prefetcher(worker, videos)):
        yield


def read_ahead[T](video: Case, read_key: object, reads: ChunkReads[T]) -> Iterator[T]:
    """Yield the chunks of a video, while a background thread prefetches the next chunk.

    Args:
        video: the video to read. Its readers must be thread-safe, see `has_safe_readers`.
        read_key: the settings with which ``reads`` reads. A prefetched chunk is used only if its key is equal.
        reads: yields the calls that read the chunks of this video, and later of the next one.
    """
    with ExitStack() as stack:
        # Use a temporary thread outside `prefetch_in_order`, and in a forked process, which inherits no threads.
        prefetcher = _PREFETCHER.get()
        if prefetcher is None or prefetcher.pid != os.getpid():
            prefetcher = _Prefetcher(stack.enter_context(Worker("medvid-ahead")), ())
        yield from prefetcher.read(video, read_key, reads)


def thread_safe(code: object) -> bool:
    """Whether a function, a module or an object may be called from any thread."""
    module = code.__name__ if isinstance(code, ModuleType) else getattr(code, "__module__", None) or ""
    package = sys.modules.get(module.partition(".")[0])
    return bool(getattr(code, "thread_safe", getattr(package, "THREAD_SAFE", False)))


def has_safe_readers(case: Case) -> bool:
    """Whether any thread may read a video, or all videos of a study."""
    readers = {name for video in case.videos for name in _list_readers(tuple(video.streams.values()))}
    readers -= {"", "frames"}  # a source without files, and the built-in reader of image files, need no check
    try:
        return all(thread_safe(_load_reader(name)) for name in readers)
    except PluginError:  # the same error is raised, and reported, when this case is read
        return False


def _load_reader(reader: str) -> object:
    """Import a reader, which is named either as ``package:function`` or by its file format."""
    return resolve(reader) if ":" in reader else load_format(reader)


@cache
def reads_by_frame(reader: str) -> bool:
    """Return whether a reader gives the same pixels for a frame, whichever other frames are read with it.

    A plugin's reader must declare that with ``by_frame = True``, since it might normalise a group of frames together.
    """
    module = reader if ":" in reader else get_format_spec(reader).module
    if module.partition(".")[0] in OUR_PACKAGES:
        return True
    return bool(getattr(_load_reader(reader), "by_frame", False))


def has_frame_readers(video: Case) -> bool:
    """Return whether all image readers of a video satisfy `reads_by_frame`."""
    try:
        return all(map(reads_by_frame, set(_list_readers(video.streams.get("video"))) - {""}))
    except PluginError:  # the same error is raised, and reported, when this video is read
        return False


def _list_readers(value: object) -> Iterator[str]:
    """Yield the reader names of all sources in a value, searching tuples and dataclasses recursively.

    A source may wrap another one in its ``options``, as a subsampled video does. Both readers then run.
    """
    if isinstance(reader := getattr(value, "reader", None), str):
        yield reader
        yield from _list_readers(getattr(value, "options", None))
    elif is_dataclass(value):
        yield from _list_readers(tuple(getattr(value, field.name) for field in fields(value)))
    elif isinstance(value, tuple):
        for item in value:
            if not isinstance(item, str | int | float):
                yield from _list_readers(item)
