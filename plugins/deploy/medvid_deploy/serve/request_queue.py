"""A first-in, first-out queue that lets one request at a time use the model, and can cancel requests.

Each request runs in its own thread, and is identified by its `threading.Event`, which is set to cancel it. A thread
cannot be interrupted from outside. So during a cancellation, a global forward pre-hook raises `StoppedError` as soon as
the network enters its next layer.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from torch.nn.modules.module import register_module_forward_pre_hook

from medvid_core.errors import DataError, MedvidError, StoppedError

_STOPPED_MESSAGE = "The server was stopped."


class QueueTimeoutError(MedvidError):
    """A request timed out while it waited for the model."""


class RequestQueue:
    """The requests that need the model. The first one is running, and the others wait."""

    def __init__(self) -> None:
        self._requests: list[threading.Event] = []
        self._changed = threading.Condition()
        self._is_stopped = False

    def __len__(self) -> int:
        return len(self._requests)

    @contextmanager
    def take_turn(self, cancelled: threading.Event, wait_s: float | None) -> Iterator[None]:
        """Join the queue, and wait until the request is first. It leaves the queue when the context ends.

        Args:
            cancelled: the request's event.
            wait_s: the timeout in seconds; None for no timeout.

        Raises:
            DataError: the request did not get its turn. The cause, from which the routes choose the HTTP status, is a
                `StoppedError` if the server was stopped, and a `QueueTimeoutError` after a timeout or a cancellation.
        """

        def is_first_or_cancelled() -> bool:
            return self._requests[0] is cancelled or cancelled.is_set()

        with self._changed:
            if self._is_stopped:  # the server's temporary folder may be gone
                raise DataError(_STOPPED_MESSAGE) from StoppedError(_STOPPED_MESSAGE)
            self._requests.append(cancelled)
            has_timed_out = not self._changed.wait_for(is_first_or_cancelled, wait_s)
        try:
            if has_timed_out or cancelled.is_set():
                message = f"The model was busy for {wait_s} s. Send the clip again later, or raise --max-wait."
                raise DataError(message) from QueueTimeoutError(message)
            yield
        finally:
            with self._changed:
                self._requests.remove(cancelled)
                self._changed.notify_all()

    @contextmanager
    def cancel(self, cancelled: threading.Event) -> Iterator[None]:
        """Cancel a running or waiting request. While the context is active, its prediction stops at the next layer."""
        with self._changed:
            cancelled.set()
            self._changed.notify_all()
        with register_module_forward_pre_hook(self.raise_if_cancelled):
            yield

    def stop(self) -> None:
        """Refuse new requests, abort the running one at its next layer, and wait until the queue is empty."""
        self._is_stopped = True
        with register_module_forward_pre_hook(self.raise_if_cancelled), self._changed:
            self._changed.wait_for(lambda: not self._requests)

    def raise_if_cancelled(self, *_hook_arguments: object) -> None:
        """Raise a `StoppedError` if the server stops or the running request is cancelled."""
        if self._is_stopped:
            raise StoppedError(_STOPPED_MESSAGE)
        running = self._requests[:1]  # a copy, because another thread may empty the queue at any moment
        if running and running[0].is_set():
            raise StoppedError("The caller has hung up.")
