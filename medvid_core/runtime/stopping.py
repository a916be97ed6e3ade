"""What the loops know about a request to stop, and how a worker ends with its parent."""

import multiprocessing
import os
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext


class StopControl:
    """Tells the loops when to stop, and learns where they may be interrupted. The program's subclass handles signals.

    Attributes:
        asked: whether a stop was requested.
        alone: whether this is the only process. Several must stop after the same step, so none is interrupted.
        interrupted: whether `waiting` has ended with an exception. The last complete step is then saved.
    """

    asked = False
    alone = True
    interrupted = False

    def waiting(self) -> AbstractContextManager[None]:
        """Enclose code that may hang, and that changes nothing of a checkpoint."""
        return nullcontext()

    def computing(self, undo: Callable[[], None]) -> AbstractContextManager[None]:
        """Enclose the passes of a step; ``undo`` takes back what they have changed if they do not finish."""
        return nullcontext()

    def writing(self) -> AbstractContextManager[None]:
        """Enclose the writing of a checkpoint."""
        return nullcontext()


def end_with_parent(*_: object) -> None:
    """In a worker process: end when the process that started it does, even in the middle of a read.

    The worker has one core, so this also keeps OpenCV to one thread. OpenCV reads its variable when it first computes.
    """
    if (parent := multiprocessing.parent_process()) is not None:
        os.environ["OPENCV_FOR_THREADS_NUM"] = "1"

        def follow() -> None:
            parent.join()
            os._exit(1)

        threading.Thread(target=follow, daemon=True).start()
