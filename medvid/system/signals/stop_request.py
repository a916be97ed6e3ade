"""Stop training gracefully after Ctrl-C or SIGTERM: finish the step, save a checkpoint, and never hang.

The training loop tells a `StopRequest` what it is doing::

    with StopRequest() as stop:
        while not stop.is_requested:
            with stop.waiting():  # may hang, but changes no training state
                batch = next(batches)
            with stop.computing(undo):
                model(batch).backward()
            optimizer.step()
        with stop.writing():
            save_checkpoint()

Two threads act on a signal. In the main thread, `_handle_signal` sets ``is_requested``, and may raise
KeyboardInterrupt. If the process then fails to stop, the watchdog's thread calls ``rescue`` to save what it can, and
ends the process by force (`_exit_if_overdue`). What each does depends on where the loop is:

    inside         raises KeyboardInterrupt   the process is ended by force after
    `waiting`      in a single-process run    `GRACE_S`
    `writing`      no                         `MAX_STOP_DELAY_S`
    anything else  no                         `STALLED_S` without CPU use, or `MAX_STOP_DELAY_S` in all

A repeated signal shortens `GRACE_S` and `STALLED_S`.

``accelerate launch`` may kill the process within seconds (`is_killed_soon`), which leaves no time to finish a step.
`computing` then acts like `waiting`, and the interrupted step is undone.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Self

from medvid.system.error_reporting import ExitReport, is_first_on_host
from medvid.system.signals import timeouts
from medvid.system.signals.watchdog import STOP_SIGNALS, Watchdog, force_exit
from medvid_core.errors import DataError
from medvid_core.runtime.stopping import StopControl

_ERROR_EXIT_CODE = 2
_STOPPING_MESSAGE = "Stopping after this step; the run can be resumed from there. Ctrl-C again stops at once."


def is_killed_soon() -> bool:
    """Whether this is the only process of ``accelerate launch``, which follows Ctrl-C with SIGTERM and kills in 5 s."""
    return "ACCELERATE_DYNAMO_BACKEND" in os.environ and "WORLD_SIZE" not in os.environ


class StopRequest(Watchdog, StopControl):
    """Records Ctrl-C and SIGTERM (sent by cluster schedulers), so that training can stop between two steps.

    Args:
        is_single_process: whether this is the run's only process.
        shards: whether the training state is sharded across the processes.

    Attributes:
        rescue: saves what it can. Called in another thread before a hung process is ended; its argument is whether
            the process hangs inside `waiting`.
        interrupted: whether training was interrupted inside `waiting`, where its state is consistent and can be saved.
            A `DataError` is no interruption. With sharded state this is always False.
    """

    def __init__(self, is_single_process: bool = True, shards: bool = False) -> None:
        super().__init__()
        self.rescue: Callable[[bool], None] = lambda is_waiting: None
        self.interrupted = False

        # Facts about the run, which never change.
        self.is_single_process = is_single_process
        self._is_sharded = shards and not is_single_process  # then a hung process cannot write a checkpoint by itself
        self._is_killed_soon = is_killed_soon()

        # What the main thread is doing. Each of these belongs to one of the context managers below.
        self._is_interruptible = False  # inside `interruptible`
        self._is_writing = False  # inside `writing`
        self._waiting_since: float | None = None  # when `waiting` was entered; None outside it
        self._undo_stack = ExitStack()  # inside `computing`, it holds the callback that undoes the step

        self._rescue_lock = threading.Lock()  # keeps the main thread from leaving `waiting` while `rescue` saves

    # -- Entering and leaving

    def __enter__(self) -> Self:
        super().__enter__()
        if not self.is_watching:
            return self
        for signal_number in STOP_SIGNALS:
            self._install_handler(signal_number, self._handle_signal)
            if not self.is_single_process and sys.platform != "win32":
                signal.siginterrupt(signal_number, False)  # an interrupted read would count as a damaged file
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        super().__exit__(kind, error, trace)
        if self.is_requested and isinstance(error, RuntimeError):  # the signal ended the loading processes too
            raise KeyboardInterrupt from error

    # -- What the training loop is doing

    @contextmanager
    def interruptible(self, enabled: bool) -> Iterator[None]:
        """If ``enabled``, let a stop request interrupt the enclosed code immediately, with KeyboardInterrupt."""
        was_interruptible = self._is_interruptible
        try:
            self._is_interruptible = enabled or was_interruptible
            if enabled and self.is_requested:
                raise KeyboardInterrupt
            yield
        finally:
            self._is_interruptible = was_interruptible

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Enclose code that may hang but changes no training state, so that a checkpoint can be written meanwhile."""
        if self._waiting_since is not None:  # nested in the `waiting` that `computing` may open
            yield
            return
        if not self._is_sharded:
            self._waiting_since = time.monotonic()
            self.interrupted = True  # cleared below, unless an exception interrupts the enclosed code
        try:
            with self.interruptible(self.is_single_process):
                yield
        except DataError:
            self.interrupted = False
            raise
        finally:
            with self._rescue_lock:  # if a rescue has begun, block here until it ends the process
                self._waiting_since = None
        # A signal should have raised KeyboardInterrupt above. If a library swallowed it, its result may be incomplete.
        if self.is_single_process and self.is_requested:
            raise KeyboardInterrupt
        self.interrupted = False

    @contextmanager
    def computing(self, undo: Callable[[], None]) -> Iterator[None]:
        """Enclose a step's forward and backward passes. If a signal leaves no time to finish, ``undo`` is called."""
        with self._undo_stack:
            self._undo_stack.callback(undo)
            if self._is_killed_soon:
                with self.waiting():
                    yield
            else:
                yield
            self._undo_stack.pop_all()  # the passes have finished, so discard the callback without calling it

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Enclose the writing of a checkpoint, which may be slow without computing."""
        self._is_writing = True
        try:
            yield
        finally:
            self._last_busy_time = time.monotonic()
            self._is_writing = False

    # -- The signal handler, in the main thread

    def _handle_signal(self, signal_number: int, frame: FrameType | None) -> None:
        """Record the first signal, and raise KeyboardInterrupt if the code is interruptible or Ctrl-C is repeated."""
        if self.is_requested:
            # A second Ctrl-C stops at once. Not under Accelerate's launcher, whose SIGTERM may have come first.
            if signal_number == signal.SIGINT and not self._is_killed_soon:
                raise KeyboardInterrupt
            return
        self.is_requested = True
        self._announce_stop()
        if self._is_interruptible:
            raise KeyboardInterrupt

    def _announce_stop(self) -> None:
        """Tell the user that training is stopping, unless it stops at once or another process reports that."""
        if not is_first_on_host() or ExitReport.is_reported_elsewhere:
            return
        stops_at_once = self._is_interruptible and not self._is_killed_soon
        if stops_at_once:
            return
        # A launcher may kill the process before it can print its advice at the end, so print that now.
        has_launcher = self._is_killed_soon or not self.is_single_process
        advice = f" {ExitReport.advice}" if has_launcher else ""
        with suppress(OSError):
            os.write(2, os.fsencode(f"{_STOPPING_MESSAGE}{advice}\n"))  # print is not safe in a signal handler

    # -- The forced end, in the watchdog's thread

    def _exit_if_overdue(self, now: float) -> None:
        """Call ``rescue`` and end the process if its time is up."""
        is_python_api = self.is_outermost  # a command would have put its own watchdog around this one
        is_only_ctrl_c = all(received.number == signal.SIGINT for received in self.signals)
        if is_python_api and is_only_ctrl_c:  # Ctrl-C must not end the user's program
            return
        with self._rescue_lock:
            if self._is_overdue(now) or self._is_second_ctrl_c_ignored(now):
                self._undo_stack.close()  # undoes a step that is in progress
                force_exit(
                    _ERROR_EXIT_CODE,
                    cleanup=lambda: self.rescue(self._waiting_since is not None),
                    patience_s=timeouts.MAX_STOP_DELAY_S,
                    should_abort=self._poll_for_ctrl_c,
                )

    def _is_overdue(self, now: float) -> bool:
        """Return whether the process has taken too long to stop; see the table at the top of this module."""
        if self._waiting_since is not None:
            return self._has_waited_too_long(now, self._waiting_since)
        max_idle_s = timeouts.GRACE_S if self._is_signal_repeated() else timeouts.STALLED_S
        is_stalled = not self._is_writing and now - self._last_busy_time > max_idle_s
        return is_stalled or self._is_past_deadline(now)

    def _has_waited_too_long(self, now: float, waiting_since: float) -> bool:
        """Return whether the process has stayed inside `waiting` for too long after the first signal."""
        waited_s = now - max(self.signals[0].arrival_time, waiting_since)
        if self._is_killed_soon:
            return waited_s > timeouts.GRACE_BEFORE_KILL_S
        if self._is_signal_repeated():
            return waited_s > min(timeouts.DUPLICATE_SIGNAL_S, timeouts.GRACE_S)
        return waited_s > timeouts.GRACE_S

    def _is_signal_repeated(self) -> bool:
        """Return whether another signal has come, too late to be a mere duplicate of the first."""
        return self.signals[-1].arrival_time - self.signals[0].arrival_time > timeouts.DUPLICATE_SIGNAL_S
