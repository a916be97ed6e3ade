"""The thread that takes in the frames of a stream while another thread predicts."""

import queue
import threading
from collections.abc import Iterator
from contextlib import suppress

from medvid.prediction.stages.base import LiveFrame


class FrameProducer(threading.Thread):
    """A producer thread that reads frames into a bounded queue. Iterating yields them until the source ends.

    If the queue is full, the source waits; with ``drop``, the oldest waiting frame is discarded instead.

    Attributes:
        waiting: the queue. The consumer shuts it down to stop the thread.
        num_received: the number of frames taken from the source.
        dropped: how many of them were discarded.
        error: what the source raised, if anything.
    """

    def __init__(self, frames: Iterator[LiveFrame], queue_size: int, drop: bool) -> None:
        super().__init__(daemon=True, name="medvid-intake")
        self._frames = frames
        self._drop = drop
        self.waiting = queue.Queue[LiveFrame](queue_size)
        self.num_received = 0
        self.dropped = 0
        self.error: BaseException | None = None

    def run(self) -> None:
        """Fill the queue until the source ends or fails, or the consumer stops."""
        try:
            for frame in self._frames:
                self.num_received += 1
                if self._drop and self.waiting.full():
                    with suppress(queue.Empty):
                        self.waiting.get_nowait()
                        self.dropped += 1
                self.waiting.put(frame)
        except queue.ShutDown:  # nobody waits for more frames
            pass
        except BaseException as error:  # `stream` raises it in its own thread, after the waiting frames are predicted
            self.error = error
        self.waiting.shutdown()

    def __iter__(self) -> Iterator[LiveFrame]:
        """Yield the waiting frames, oldest first."""
        with suppress(queue.ShutDown):
            while True:
                yield self.waiting.get()
