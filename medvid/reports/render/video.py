"""Writing overlay videos that a browser plays, one frame at a time.

The format is VP8 in WebM, which every current browser plays. VP8 is encoded nearly twice as fast as VP9, at the price
of files that are about 1.5 times as large for the same quality.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from fractions import Fraction
from itertools import islice
from pathlib import Path

import av
import cv2
import numpy as np
from av.error import FFmpegError
from PIL import Image

from medvid.prediction.drawing import Bytes
from medvid.system.abandoned import remove_abandoned
from medvid_core.io.files import atomic_write

DEFAULT_FPS = 12.0
MIN_FPS = 5.0
MAX_FPS = 60.0
_MAX_PAUSE_S = 60.0  # a longer gap between frames separates two recordings, and is skipped

_TIME_BASE = Fraction(1, 1000)  # WebM counts milliseconds
_ENCODER_OPTIONS = {
    "deadline": "realtime",
    "cpu-used": "-16",  # a negative speed is fixed; a positive one would follow the machine's load
    "profile": "2",  # the simpler filters
    "static-thresh": "200",  # a block that has hardly changed is not searched for motion
    "crf": "30",
    "qmin": "12",  # keyframes would otherwise be needlessly large
    "b": "50M",  # so high that the quality alone counts
}
_TO_CHROMA = np.array([[-0.148, -0.291, 0.439, 128], [0.439, -0.368, -0.071, 128], [0, 0, 0, 0]], np.float32)
"""From RGB to U and V, by BT.601; the last column is the offset. The unused third row makes OpenCV faster."""


def choose_display_fps(fps: float | None) -> float:
    """Return the frame rate at which to play a clip: its true rate, clamped to a range that is watchable."""
    if fps is None or not math.isfinite(fps) or fps <= 0:
        return DEFAULT_FPS
    return min(max(fps, MIN_FPS), MAX_FPS)


def compute_timestamps_ms(times_s: Sequence[float], fps: float | None) -> list[int]:
    """Return strictly increasing timestamps in milliseconds for unevenly spaced frames; empty without ``times_s``.

    The intervals are scaled so that the video plays at `choose_display_fps` on average, and long pauses are skipped.
    """
    steps = np.diff(times_s)
    display_fps = choose_display_fps(fps)
    steps = np.where(steps < _MAX_PAUSE_S, steps * (fps or display_fps) / display_fps, 1 / display_fps)
    stamps = np.append(0, np.cumsum(np.maximum(1000 * steps, 1)))
    return [int(stamp + 0.5) for stamp in stamps] if len(times_s) else []


def read_video_frame(path: Path, frame: int = 0) -> Image.Image | None:
    """Return a frame of a video that `VideoWriter` has written; None if it cannot be read."""
    with suppress(OSError, FFmpegError, StopIteration), av.open(f"file:{path}", "r", format="webm") as video:
        video_frame = next(islice(video.decode(video=0), frame, None))
        return Image.fromarray(video_frame.to_ndarray(format="rgb24"))
    return None


def _to_yuv(image: Bytes) -> av.VideoFrame:
    """Convert an RGB image [H,W,3] to YUV 4:2:0, twice as fast as FFmpeg. An odd side is padded by repetition."""
    height, width = image.shape[:2]
    if height % 2 or width % 2:
        image = np.asarray(cv2.copyMakeBorder(image, 0, height % 2, 0, width % 2, cv2.BORDER_REPLICATE))
    planes = np.asarray(cv2.cvtColor(image, cv2.COLOR_RGB2YUV_I420), np.uint8)
    # OpenCV takes the chroma of one pixel in four, which would break thin outlines. Replace it with their mean.
    # In the I420 layout, the U and V planes follow the rows of Y.
    halved = cv2.resize(image, None, fx=0.5, fy=0.5, interpolation=cv2.INTER_AREA)
    planes[len(image) :].reshape(2, *halved.shape[:2])[:] = cv2.split(cv2.transform(halved, _TO_CHROMA))[:2]
    return av.VideoFrame.from_numpy_buffer(planes, format="yuv420p")


class VideoWriter(ExitStack):
    """Streams images into a video for browsers, with memory that does not grow with its length.

    The file appears under its name only when it is complete; after an exception inside ``with`` it does not appear.
    A background thread encodes each image while the caller draws the next.

    Args:
        path: the file to write, ending in ``.webm``.
        fps: frames per second of the clip; None if unknown.
        times_s: the acquisition time of each image, if they are not evenly spaced.
    """

    def __init__(self, path: Path, fps: float | None = None, *, times_s: Sequence[float] = ()) -> None:
        super().__init__()
        self.path = path
        self.fps = choose_display_fps(fps)
        self.frames = 0
        self._stamps = compute_timestamps_ms(times_s, fps)
        self._encode: Callable[[av.VideoFrame], None] | None = None

    def append(self, image: Bytes) -> None:
        """Append an image, uint8 [H,W,3]; all must have one size."""
        frame = _to_yuv(image)
        if self._stamps:
            frame.pts = self._stamps[self.frames]
            frame.time_base = _TIME_BASE
        self._encode = self._encode or self.enter_context(self._open(frame.height, frame.width))
        self._encode(frame)
        self.frames += 1

    @contextmanager
    def _open(self, height: int, width: int) -> Iterator[Callable[[av.VideoFrame | None], None]]:
        """Yield a function that waits until the previous frame is encoded, and hands the next to the encoder."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        remove_abandoned(self.path.parent)
        with (
            atomic_write(self.path) as temporary,
            av.open(f"file:{temporary}", "w", format="webm") as container,
            ThreadPoolExecutor(1, "medvid-encoder") as thread,
        ):
            rate = Fraction(self.fps).limit_denominator(1001)
            stream = container.add_stream("libvpx", rate=rate, options=dict(_ENCODER_OPTIONS))
            codec = stream.codec_context
            codec.height = height
            codec.width = width
            codec.pix_fmt = "yuv420p"
            codec.thread_count = 1  # further encoder threads would busy-wait for each other
            if self._stamps:
                codec.time_base = _TIME_BASE
            encoding = thread.submit(lambda: None)  # a placeholder, so that the first frame has a job to wait for

            def encode(frame: av.VideoFrame | None) -> None:
                nonlocal encoding
                encoding.result()
                encoding = thread.submit(lambda: container.mux(stream.encode(frame)))

            yield encode
            encode(None)  # flushes the encoder
            encoding.result()
