"""Hold the decoded frames of a video that is about to be read several times.

To predict masks, a video is divided into stretches, compared with the training videos, segmented, measured and drawn.
Each step reads frames, often a few that lie far from a keyframe. The frames are held as the decoder gives them, which
usually takes half the memory of RGB. Once the memory is used up, further frames are decoded whenever they are read.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.data.readers import each_image, portions

if TYPE_CHECKING:
    from av.video.frame import VideoFrame

HELD_BYTES = 2**28
"""The memory for frames. It holds 20 seconds of 640 x 480 pixels, or 3 seconds of full HD."""

FRAMES_AT_ONCE = 8
"""The number of frames that are asked of a reader together."""


class HeldFrames:
    """The frames that were read first, as many as fit into some bytes.

    Attributes:
        converting: a lock for converting a frame, since PyAV changes the frame's colour tags meanwhile.
    """

    def __init__(self, room: int) -> None:
        self.converting = threading.Lock()
        self._room = room
        self._frames: dict[tuple[FileVersion, int], VideoFrame] = {}
        self._images: dict[FileVersion, Array] = {}

    def get(self, file: FileVersion, number: int) -> VideoFrame | None:
        """Return a frame; None if it is not held."""
        return self._frames.get((file, number))

    def offer(self, file: FileVersion, number: int, frame: VideoFrame) -> None:
        """Hold a frame, if there is room."""
        if (needed := count_bytes(frame)) <= self._room:
            self._room -= needed
            self._frames[file, number] = frame

    def read_image(self, path: str, decode: Callable[[str], Array]) -> Array:
        """Return the pixels of an image file: held ones, which cannot be changed, or else those of ``decode``."""
        if not self._room:
            return decode(path)
        file = FileVersion.of(path)
        if (image := self._images.get(file)) is None:
            image = decode(path)
            self.offer_image(file, image)
        return image

    def offer_image(self, file: FileVersion, image: Array) -> None:
        """Hold the pixels of an image file, if there is room."""
        if image.nbytes < self._room:
            self._room -= image.nbytes
            image.flags.writeable = False
            self._images[file] = image

    def release(self) -> None:
        """Drop all frames and take no more, even from a thread that goes on reading."""
        self._room = 0
        self._frames.clear()
        self._images.clear()


_current: ContextVar[HeldFrames | None] = ContextVar("held_frames", default=None)


@contextmanager
def hold_frames() -> Iterator[None]:
    """Hold the frames that the enclosed code and its background jobs read, and the masks that they write."""
    held = HeldFrames(HELD_BYTES)
    token = _current.set(held)
    try:
        yield
    finally:
        _current.reset(token)
        held.release()


def get_held_frames() -> HeldFrames:
    """Return the frames of the enclosing `hold_frames`; outside of one, there is no room for any."""
    return _current.get() or HeldFrames(0)


def read_in_order(source: Source, frames: Sequence[int]) -> Iterator[Array]:
    """Yield the frames one by one, in this order. An array of several large ones would take fresh memory each time."""
    for some in portions(source, frames, FRAMES_AT_ONCE):
        early: dict[int, Array] = {}
        due = 0
        for places, image in each_image(source, some):
            early |= dict.fromkeys(places, image)
            while due in early:
                yield early.pop(due)
                due += 1


def count_bytes(frame: VideoFrame) -> int:
    """Return the memory of a decoded frame, with a page for what describes it."""
    return 2**12 + sum(plane.buffer_size for plane in frame.planes)
