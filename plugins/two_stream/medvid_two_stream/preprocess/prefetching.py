"""Decoding frames in a thread, ahead of the pose network that needs them."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np

from medvid_core.arrays import Array

_CHUNK_FRAMES = 10  # frames that are read together


class PrefetchingReader:
    """Reads frames in chunks. While the caller moves forward, a thread prefetches the next chunk."""

    def __init__(self, read: Callable[[Sequence[int]], Array], frames: list[int], executor: ThreadPoolExecutor) -> None:
        self._read = read
        self._frames = frames
        self._executor = executor
        self._chunks: dict[int, Future[Array]] = {}
        self._previous_index = -1

    def read_frame(self, index: int) -> Array:
        """Return the frame ``frames[index]``, and release the chunks that are no longer needed."""
        chunk_index, index_in_chunk = divmod(index, _CHUNK_FRAMES)
        is_forward = index > self._previous_index
        has_next_chunk = (chunk_index + 1) * _CHUNK_FRAMES < len(self._frames)
        needed_chunks = [chunk_index, chunk_index + 1] if is_forward and has_next_chunk else [chunk_index]
        self._chunks = {needed: self._chunks.get(needed) or self._submit_chunk(needed) for needed in needed_chunks}
        self._previous_index = index
        return np.asarray(self._chunks[chunk_index].result()[index_in_chunk])

    def _submit_chunk(self, chunk_index: int) -> Future[Array]:
        start = chunk_index * _CHUNK_FRAMES
        return self._executor.submit(self._read, self._frames[start : start + _CHUNK_FRAMES])
