"""Read and write in threads beside the network, which stays in the caller's thread.

Decoders, NumPy and PyTorch release the GIL, so threads are enough. Each works through its jobs in order and is at most
a few jobs away from the network, so results do not depend on timing, and memory is bounded. An error is raised where
the result of its job is asked for.

Only code that is marked with ``thread_safe = True``, or whose package has ``THREAD_SAFE = True``, runs there. All else
stays in the caller's thread, to which it may be bound by a database connection, a signal or a GPU.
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

from medvid.system.cards import find_current_card, use_card
from medvid.system.hashes import OUR_PACKAGES
from medvid_core.data.cases import Case
from medvid_core.data.readers.formats import format_named, format_spec
from medvid_core.errors import PluginError
from medvid_core.specs import resolve

_BEHIND = 2
"""Items that may wait for `map_behind` while the next is made."""

TICK_S = 0.2  # on Windows, Ctrl-C does not interrupt a wait without a time limit
_PATIENCE_S = 8.0  # for a job that still computes after Ctrl-C
_BUSY = 0.05  # share of one core

_role = threading.local()
_DROPPED: contextvars.ContextVar[threading.Event] = contextvars.ContextVar("dropped")


def make_helper() -> None:
    """Mark this thread as one of many that work side by side. It does its background jobs itself."""
    _role.is_helper = True


def is_helper() -> bool:
    """Whether `make_helper` was called in this thread."""
    return getattr(_role, "is_helper", False)


class Job[T]:
    """A call that is handed to a `Worker`; ``dropped`` is set at the worker's end."""

    def __init__(self, call: Callable[[], T], dropped: threading.Event) -> None:
        self.call, self.future, self._context, self._dropped = call, Future[T](), contextvars.copy_context(), dropped
        self._card = find_current_card()
        self._context.run(_READER.set, None)  # a call that itself predicts must not wait for its own thread
        self._context.run(_DROPPED.set, dropped)

    def run(self) -> None:
        """Make the call, unless it was cancelled, and keep its result or error."""
        if self.future.set_running_or_notify_cancel():
            try:
                with use_card(self._card):
                    result = self._context.run(self.call)
                self.future.set_result(result)
            except BaseException as error:
                self.future.set_exception(error)

    def result(self) -> T:
        """Wait for the result, or raise the call's error. If the worker has ended without it, make the call here."""
        while not self.future.done():
            if self._dropped.is_set() and self.future.cancel():
                return self.call()
            wait([self.future], TICK_S)
        return self.call() if isinstance(self.future.exception(), CancelledError) else self.future.result()


def while_wanted[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items of a long job. CancelledError: its worker has ended, as after Ctrl-C."""
    dropped = _DROPPED.get(None)
    for item in items:
        if dropped and dropped.is_set():
            raise CancelledError
        yield item


class Worker:
    """A context with one thread that runs jobs in order. At its end, those that have not begun are dropped.

    Unlike a ``ThreadPoolExecutor``, it does not keep the process from ending after Ctrl-C if a read never returns.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[Job[Any] | None] = SimpleQueue()
        self._thread, self._closed = threading.Thread(target=self._work, name=name, daemon=True), threading.Event()

    def __enter__(self) -> Self:
        return self

    def submit[T](self, call: Callable[[], T]) -> Job[T]:
        """Add a job."""
        if is_helper():
            job = Job(call, _DROPPED.get(self._closed))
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
            del job  # it holds its result

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._closed.set()
        self._jobs.put(None)
        interrupted, deadline = not isinstance(error, Exception | None), time.monotonic() + _PATIENCE_S
        # the garbage collector may end an abandoned generator in any thread
        while self._thread.is_alive() and self._thread is not threading.current_thread():
            used = time.process_time()
            self._thread.join(TICK_S)
            if interrupted and (time.process_time() - used < _BUSY * TICK_S or time.monotonic() > deadline):
                return


def map_behind[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Return the results of a function for all items; it runs in another thread while this one makes the next items.

    Of several errors, that which a plain loop would have met first is raised.
    """
    results: list[R] = []
    waiting: deque[Job[R]] = deque()
    remaining = iter(items)
    with Worker("medvid-behind") as worker:
        while True:
            try:
                item = next(remaining)
            except StopIteration:
                return results + [job.result() for job in waiting]
            except Exception:
                for job in waiting:
                    job.result()
                raise
            waiting.append(worker.submit(partial(function, item)))
            while waiting and (len(waiting) > _BEHIND or waiting[0].future.done()):
                results.append(waiting.popleft().result())


type Reads[T] = Callable[[Case], Iterator[Callable[[], T]]]
"""Gives the calls that read a video part by part. They are made in order, each once the one before has succeeded."""


@dataclass(eq=False)
class _Reading[T]:
    """A video that is being read in a certain way: the job that is under way, and the calls after it."""

    video: Case
    way: object
    calls: Iterator[Callable[[], T]]
    job: Job[T] | None = None


class _Reader:
    """Reads one part ahead of the network; after the last part of a video, the first of the next."""

    def __init__(self, worker: Worker, videos: Sequence[Case]) -> None:
        self.worker, self.videos, self.process = worker, videos, os.getpid()
        self.places = {id(video): place for place, video in enumerate(videos)}
        self.begun: list[_Reading[Any]] = []

    def read[T](self, video: Case, way: object, reads: Reads[T]) -> Iterator[T]:
        place = self.places.get(id(video))
        if place is not None:
            self.begun = [each for each in self.begun if self.places[id(each.video)] >= place]
        if (reading := self._begun(video, way)) is not None:
            self.begun.remove(reading)
        else:
            reading = self._advance(_Reading(video, way, reads(video)))
        try:
            while reading.job is not None:
                part = reading.job.result()
                if self._advance(reading).job is None and place is not None and place + 1 < len(self.videos):
                    following = self.videos[place + 1]
                    if self._begun(following, way) is None and has_safe_readers(following):
                        self.begun.append(self._advance(_Reading(following, way, reads(following))))
                yield part
        finally:
            if reading.job is not None:
                reading.job.future.cancel()

    def _begun(self, video: Case, way: object) -> _Reading[Any] | None:
        return next((each for each in self.begun if each.video is video and each.way == way), None)

    def _advance[T](self, reading: _Reading[T]) -> _Reading[T]:
        call = next(reading.calls, None)
        reading.job = None if call is None else self.worker.submit(call)
        return reading


_READER: contextvars.ContextVar[_Reader | None] = contextvars.ContextVar("reader", default=None)


@contextmanager
def in_this_order(cases: Sequence[Case]) -> Iterator[None]:
    """Announce the cases that the enclosed code will read, so that `read_ahead` goes on from each video to the next."""
    videos = [video for case in cases for video in case.videos]
    with Worker("medvid-ahead") as worker, _READER.set(_Reader(worker, videos)):
        yield


def read_ahead[T](video: Case, way: object, reads: Reads[T]) -> Iterator[T]:
    """Yield the parts of a video; another thread reads the next while the caller works on one.

    Args:
        video: what is read; see `has_safe_readers`.
        way: equal for all ``reads`` that read the same parts.
        reads: how it is read, and how the next video will be.
    """
    with ExitStack() as stack:
        if (reader := _READER.get()) is None or reader.process != os.getpid():  # a forked process lacks the thread
            reader = _Reader(stack.enter_context(Worker("medvid-ahead")), ())
        yield from reader.read(video, way, reads)


def thread_safe(code: object) -> bool:
    """Whether a function, a module or an object may be called from any thread."""
    module = code.__name__ if isinstance(code, ModuleType) else getattr(code, "__module__", None) or ""
    package = sys.modules.get(module.partition(".")[0])
    return bool(getattr(code, "thread_safe", getattr(package, "THREAD_SAFE", False)))


def has_safe_readers(case: Case) -> bool:
    """Whether any thread may read a video, or all videos of a study."""
    readers = {name for video in case.videos for name in _readers(tuple(video.streams.values()))} - {"", "frames"}
    try:
        return all(thread_safe(resolve(name) if ":" in name else format_named(name)) for name in readers)
    except PluginError:  # it is raised when this case is read
        return False


@cache
def reads_by_frame(reader: str) -> bool:
    """Whether a frame is the same among any others. A plugin's reader must say so: it may scale them together."""
    module = reader if ":" in reader else format_spec(reader).module
    if module.partition(".")[0] in OUR_PACKAGES:
        return True
    return bool(getattr(resolve(reader) if ":" in reader else format_named(reader), "by_frame", False))


def has_frame_readers(video: Case) -> bool:
    """Whether the pictures of a video are the same in whichever groups they are read."""
    try:
        return all(map(reads_by_frame, set(_readers(video.streams.get("video"))) - {""}))
    except PluginError:  # it is raised when this video is read
        return False


def _readers(value: object) -> Iterator[str]:
    """Yield the readers of sources, and of the sources in their options."""
    if isinstance(reader := getattr(value, "reader", None), str):
        yield reader
        yield from _readers(getattr(value, "options", None))
    elif is_dataclass(value):
        yield from _readers(tuple(getattr(value, field.name) for field in fields(value)))
    elif isinstance(value, tuple):
        for part in value:
            if not isinstance(part, str | int | float):
                yield from _readers(part)
