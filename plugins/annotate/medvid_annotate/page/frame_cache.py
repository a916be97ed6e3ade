"""Serve frames to the browser as lossless PNG images, from a cache of limited size."""

import io
import threading
from collections import OrderedDict

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from medvid_core.data.cases import Source
from medvid_core.data.readers import read_images

CACHE_BYTES = 2**27
MAX_READ_AHEAD = 16
"""Frames that are decoded together while a video plays, since seeking in a video file costs more than decoding."""


class PageFrameCache:
    """A least-recently-used cache of decoded frames."""

    def __init__(self) -> None:
        self._frames: OrderedDict[tuple[int, int], NDArray[np.uint8]] = OrderedDict()
        self._lock = threading.Lock()

    def encode_png(self, video: int, source: Source, frame: int, num_frames: int) -> bytes:
        """Return a frame as a PNG file. ``video`` is the index of the video whose stream is ``source``.

        Raises:
            DataError: the frame cannot be read.
        """
        with self._lock:
            if (video, frame) not in self._frames:
                self._read(video, source, frame, num_frames)
            self._frames.move_to_end((video, frame))
            pixels = self._frames[video, frame]
            while sum(cached.nbytes for cached in self._frames.values()) > CACHE_BYTES:
                self._frames.popitem(last=False)
        file = io.BytesIO()
        Image.fromarray(pixels).save(file, "PNG", compress_level=0)  # it never leaves this machine
        return file.getvalue()

    def _read(self, video: int, source: Source, frame: int, num_frames: int) -> None:
        previous = self._frames.get((video, frame - 1))
        num_to_read = 1
        if previous is not None and source.reader != "frames":  # sequential playback of a video file
            num_to_read = max(1, min(MAX_READ_AHEAD, CACHE_BYTES // 4 // previous.nbytes))
        frames = range(frame, min(frame + num_to_read, num_frames))
        for index, pixels in zip(frames, read_images(source, frames), strict=True):
            self._frames[video, index] = pixels.copy()  # a view would keep its neighbours in memory
