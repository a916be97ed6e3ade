"""The interface for stopping a run gracefully, and a helper that ends a worker process with its parent."""

import multiprocessing
import os
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext


class StopControl:
    """Holds a request to stop, and marks where the loops may be interrupted. A subclass in ``medvid`` handles signals.

    Attributes:
        is_requested: whether a stop was requested.
        is_single_process: whether this is the only process. The processes of a distributed run must all stop after the
            same step, so they are never interrupted in the middle of one.
        interrupted: whether code inside `waiting` has ended with an exception. The last complete step is then saved.
    """

    is_requested = False
    is_single_process = True
    interrupted = False

    def waiting(self) -> AbstractContextManager[None]:
        """Return a context for code that may block, and that can be interrupted since it changes no training state."""
        return nullcontext()

    def computing(self, undo: Callable[[], None]) -> AbstractContextManager[None]:
        """Return a context for the forward and backward passes; ``undo`` reverts their changes if they are cut off."""
        return nullcontext()

    def writing(self) -> AbstractContextManager[None]:
        """Return a context for writing a checkpoint, which is given time to finish."""
        return nullcontext()


def end_with_parent(*_: object) -> None:
    """Initialise a worker process so that it exits when its parent does, even in the middle of a read.

    A worker is meant to use one core, so this also limits OpenCV to one thread, through an environment variable that
    OpenCV reads on first use.
    """
    parent = multiprocessing.parent_process()
    if parent is not None:
        os.environ["OPENCV_FOR_THREADS_NUM"] = "1"

        def exit_after_parent() -> None:
            parent.join()
            os._exit(1)

        threading.Thread(target=exit_after_parent, daemon=True).start()
