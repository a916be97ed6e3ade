"""An in-memory cache for the decoded frames of a video that is about to be read several times.

To predict masks, a video is split into segments, compared with the training videos, segmented, measured and rendered.
Each step reads frames, often a few that lie far from a keyframe. Frames are cached in the decoder's pixel format, which
usually takes half the memory of RGB. Once the cache is full, further frames are decoded whenever they are read.

`cache_frames` opens the cache for a block of code. The readers `medvid.media.video` and `medvid.media.frames` look it
up with `get_frame_cache`, so it need not be passed down to them.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.cases import Source
from medvid_core.data.readers import iterate_images, split_into_chunks

if TYPE_CHECKING:
    from av.video.frame import VideoFrame

FRAME_CACHE_BYTES = 2**28
"""The memory for frames. It holds 20 seconds of 640 x 480 pixels, or 3 seconds of full HD."""

FRAMES_PER_READ = 8
"""The number of frames that are requested from a reader in one call."""


class DecodedFrameCache:
    """A cache of frames and images with a fixed capacity. Nothing is evicted: once it is full, it accepts no more.

    Attributes:
        conversion_lock: a lock for converting a frame, since PyAV changes the frame's colour tags meanwhile.
    """

    def __init__(self, capacity_bytes: int) -> None:
        self.conversion_lock = threading.Lock()
        self._free_bytes = capacity_bytes
        self._frames: dict[tuple[FileVersion, int], VideoFrame] = {}
        self._images: dict[FileVersion, Array] = {}

    def get(self, file: FileVersion, index: int) -> VideoFrame | None:
        """Return a frame; None if it is not cached."""
        return self._frames.get((file, index))

    def offer(self, file: FileVersion, index: int, frame: VideoFrame) -> None:
        """Cache a frame, if it fits."""
        if (num_bytes := count_frame_bytes(frame)) <= self._free_bytes:
            self._free_bytes -= num_bytes
            self._frames[file, index] = frame

    def read_image(self, path: str, decode: Callable[[str], Array]) -> Array:
        """Return the pixels of an image file from the cache, or else from ``decode``. Cached arrays are read-only."""
        if not self._free_bytes:
            return decode(path)
        file = FileVersion.of(path)
        if (image := self._images.get(file)) is None:
            image = decode(path)
            self.offer_image(file, image)
        return image

    def offer_image(self, file: FileVersion, image: Array) -> None:
        """Cache the pixels of an image file, if they fit."""
        if image.nbytes < self._free_bytes:
            self._free_bytes -= image.nbytes
            image.flags.writeable = False
            self._images[file] = image

    def release(self) -> None:
        """Drop all frames and take no more, even from a thread that goes on reading."""
        self._free_bytes = 0
        self._frames.clear()
        self._images.clear()


_current: ContextVar[DecodedFrameCache | None] = ContextVar("held_frames", default=None)


@contextmanager
def cache_frames() -> Iterator[None]:
    """Cache the frames that the enclosed code and its background jobs read, and the masks that they write."""
    cache = DecodedFrameCache(FRAME_CACHE_BYTES)
    token = _current.set(cache)
    try:
        yield
    finally:
        _current.reset(token)
        cache.release()


def get_frame_cache() -> DecodedFrameCache:
    """Return the cache of the enclosing `cache_frames`; outside of one, a cache of capacity 0."""
    return _current.get() or DecodedFrameCache(0)


def read_in_order(source: Source, frames: Sequence[int]) -> Iterator[Array]:
    """Yield the frames one by one, in the given order. This avoids allocating one large array for all of them."""
    for chunk in split_into_chunks(source, frames, FRAMES_PER_READ):
        # A reader yields each image once, in file order, with its positions in the chunk. Restore the requested order.
        pending: dict[int, Array] = {}
        next_position = 0
        for positions, image in iterate_images(source, chunk):
            pending |= dict.fromkeys(positions, image)
            while next_position in pending:
                yield pending.pop(next_position)
                next_position += 1


def count_frame_bytes(frame: VideoFrame) -> int:
    """Return the bytes of a decoded frame, plus 4 KiB for its metadata."""
    return 2**12 + sum(plane.buffer_size for plane in frame.planes)
