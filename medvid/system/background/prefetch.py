"""Read the next chunk of frames in a background thread, while the caller runs the network on the current chunk.

`read_ahead` does so within one video. Inside `prefetch_in_order`, it goes on to the first chunk of the next video:

    with prefetch_in_order(videos):
        for video in videos:
            for chunk in read_ahead(video, read_key, reads):
                network(chunk)
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from medvid.system.background.jobs import CURRENT_PREFETCHER, Job, Worker
from medvid.system.background.readers import has_safe_readers
from medvid_core.data.cases import Case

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
        self.index_by_object_id = {id(video): index for index, video in enumerate(videos)}
        self.prefetched: list[_VideoRead[Any]] = []

    def read[T](self, video: Case, read_key: object, reads: ChunkReads[T]) -> Iterator[T]:
        """Yield the chunks of a video, see `read_ahead`. Prefetched reads of earlier videos are discarded."""
        index = self.index_by_object_id.get(id(video))  # None if the video is not in `self.videos`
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
        self.prefetched = [
            reading for reading in self.prefetched if self.index_by_object_id[id(reading.video)] >= index
        ]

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


@contextmanager
def prefetch_in_order(cases: Sequence[Case]) -> Iterator[None]:
    """Declare the order in which the block will read cases, so that `read_ahead` can prefetch the next video."""
    videos = [video for case in cases for video in case.videos]
    with Worker("medvid-ahead") as worker, CURRENT_PREFETCHER.set(_Prefetcher(worker, videos)):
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
        prefetcher: _Prefetcher | None = CURRENT_PREFETCHER.get()
        if prefetcher is None or prefetcher.pid != os.getpid():
            prefetcher = _Prefetcher(stack.enter_context(Worker("medvid-ahead")), videos=())
        yield from prefetcher.read(video, read_key, reads)
