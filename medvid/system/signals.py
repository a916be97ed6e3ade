"""Graceful handling of Ctrl-C and SIGTERM, even if a read hangs, as it may on an unresponsive network drive.

Python runs a signal's handler in the main thread, and only between its own instructions: not while a decoder or a
collective operation blocks. A `Watchdog` thread therefore receives the signal through ``signal.set_wakeup_fd``, and
ends the process if it does not react.

There are two levels:

- `Watchdog` only ends a process that hangs after a signal.
- `StopRequest` is for training. It also records the signal, so that the loop can finish its step and save a checkpoint.

The training loop tells a `StopRequest` what it is doing, with context managers. That decides what a signal does:

    inside         raises KeyboardInterrupt   the process is ended by force after
    `waiting`      in a single-process run    `GRACE_S`
    `writing`      no                         `MAX_STOP_DELAY_S`
    anything else  no                         `STALLED_S` without CPU use, or `MAX_STOP_DELAY_S` in all

Before a forced end, ``rescue`` tries to save a checkpoint. A repeated signal shortens `GRACE_S` and `STALLED_S`.

``accelerate launch`` may kill the process within seconds (`is_killed_soon`), which leaves no time to finish a step.
`computing` then acts like `waiting`, and the interrupted step is undone.
"""

import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from types import FrameType
from typing import Any, ClassVar, NamedTuple, Self

from medvid.system.error_reporting import ExitReport, is_first_on_host
from medvid_core.errors import DataError
from medvid_core.runtime.stopping import StopControl

GRACE_S = 10.0
"""Seconds after a signal until a process that only waits is ended."""

STALLED_S = 40.0
"""Seconds without computing after which a training step counts as hung."""

MAX_STOP_DELAY_S = 300.0
"""Seconds that a step which still computes, or the writing of a checkpoint, may take after a signal."""

_DUPLICATE_SIGNAL_S = 2.0  # SIGTERM often comes twice at once: from a scheduler and from torchrun
_GRACE_BEFORE_KILL_S = 0.5  # replaces GRACE_S if the launcher is about to kill the process
_POLL_INTERVAL_S = 0.2
# Fraction of one core above which the process counts as computing. A progress bar uses less.
_MIN_BUSY_CPU_FRACTION = 0.05
_SIGNALS = tuple(getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGBREAK") if hasattr(signal, name))
_CTRL_C_EXIT_CODE = 130  # as in the shell
_ERROR_EXIT_CODE = 2
_STOP_WATCHING = b"\0"  # tells a watchdog's thread to end; no signal has this number
_STOPPING_MESSAGE = "Stopping after this step; the run can be resumed from there. Ctrl-C again stops at once."


class ReceivedSignal(NamedTuple):
    """A signal's number, and the time of its arrival on the monotonic clock."""

    number: int
    arrival_time: float


def is_killed_soon() -> bool:
    """Whether this is the only process of ``accelerate launch``, which follows Ctrl-C with SIGTERM and kills in 5 s."""
    return "ACCELERATE_DYNAMO_BACKEND" in os.environ and "WORLD_SIZE" not in os.environ


class _CpuSampler:
    """A measurement of this process's CPU use, in intervals of at least a second from the time ``now``."""

    def __init__(self, now: float) -> None:
        self._start_time = now
        self._start_cpu_time = time.process_time()

    def detect_activity(self, now: float) -> bool:
        """If an interval has ended, begin the next, and return whether the process was computing. Else False."""
        elapsed_s = now - self._start_time
        if elapsed_s < 1:
            return False
        cpu_time = time.process_time()
        was_busy = cpu_time - self._start_cpu_time > _MIN_BUSY_CPU_FRACTION * elapsed_s
        self._start_time = now
        self._start_cpu_time = cpu_time
        return was_busy


class Watchdog:
    """A context manager that ends the process if, after Ctrl-C, it neither exits by itself nor uses the CPU.

    It sees only signals that have a handler in Python; by default, SIGTERM has none and ends the process at once.
    Outside the main thread, it does nothing.

    Attributes:
        signals: every stop signal received, in order.
        patience_s: the seconds without CPU use, after a signal, until the process is ended.
    """

    _active: ClassVar[list[Watchdog]] = []  # the watchdogs that have been entered, outermost first

    def __init__(self) -> None:
        self.signals: list[ReceivedSignal] = []
        self.patience_s = GRACE_S
        self._last_busy_time = 0.0
        self._previous_handlers: dict[int, Any] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            self._receiver, self._sender = socket.socketpair()  # Windows does not accept a pipe as wakeup fd
            self._sender.setblocking(False)
            self._previous_wakeup_fd = signal.set_wakeup_fd(self._sender.fileno(), warn_on_full_buffer=False)
            self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)
            self._thread.start()
            self._active.append(self)
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self not in self._active:  # outside the main thread, or in a forked process
            return
        self._restore_handlers()
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        self._sender.send(_STOP_WATCHING)
        self._thread.join()
        self._sender.close()
        self._receiver.close()
        self._active.remove(self)
        # Pass the signal on, since the code that follows may hang too. Experiment trackers get time to flush.
        if self.signals and self._active:
            outer_watchdog = self._active[-1]
            outer_watchdog.take_over(self.signals[0].number, STALLED_S)

    def take_over(self, signal_number: int, patience_s: float) -> None:
        """Act as if a signal had just arrived, and end the process after ``patience_s`` seconds without computing."""
        self.patience_s = patience_s
        self._sender.send(bytes([signal_number]))

    @classmethod
    def has_signal(cls) -> bool:
        """Return whether this process has received a stop signal."""
        return any(watchdog.signals for watchdog in cls._active)

    @classmethod
    def detach_after_fork(cls) -> None:
        """In a forked process: stop passing its signals to the parent's watchdog, which would end the parent."""
        while cls._active:
            cls._active.pop()._restore_handlers()
            signal.set_wakeup_fd(-1)

    def _restore_handlers(self) -> None:
        while self._previous_handlers:
            signal_number, handler = self._previous_handlers.popitem()
            signal.signal(signal_number, handler or signal.SIG_DFL)  # None: it was not set from Python

    def _watch(self) -> None:
        """Receive signals, sample the CPU usage once a second, and end the process if it is overdue."""
        cpu_sampler = _CpuSampler(time.monotonic())
        while True:
            received = self._receive()
            now = time.monotonic()
            if not self.signals:  # idle time counts only from the first signal on
                self._last_busy_time = now
                cpu_sampler = _CpuSampler(now)
            self.signals += [ReceivedSignal(number, now) for number in received if number in _SIGNALS]
            if _STOP_WATCHING in received:
                return
            if cpu_sampler.detect_activity(now):
                self._last_busy_time = now
            if self.signals:
                self._exit_if_overdue(now)

    def _receive(self) -> bytes:
        """Wait for signals, and return their numbers, one byte each. After the first signal, wait only briefly."""
        self._receiver.settimeout(_POLL_INTERVAL_S if self.signals else None)
        try:
            return self._receiver.recv(64)
        except TimeoutError:
            return b""

    def _exit_if_overdue(self, now: float) -> None:
        """End the process if its time is up."""
        is_idle = now - self._last_busy_time > self.patience_s
        is_past_deadline = now - self.signals[0].arrival_time > MAX_STOP_DELAY_S
        if self._is_second_ctrl_c_ignored(now) or is_idle or is_past_deadline:
            _force_exit(_CTRL_C_EXIT_CODE, cleanup=sys.stdout.flush, patience_s=_DUPLICATE_SIGNAL_S)

    def _is_second_ctrl_c_ignored(self, now: float) -> bool:
        """Whether Ctrl-C was pressed a second time, and the process has had a moment to react."""
        ctrl_c_times = [received.arrival_time for received in self.signals if received.number == signal.SIGINT]
        return len(ctrl_c_times) > 1 and now - ctrl_c_times[1] > _DUPLICATE_SIGNAL_S


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=Watchdog.detach_after_fork)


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

    def __enter__(self) -> Self:
        super().__enter__()
        if self not in self._active:  # outside the main thread
            return self
        for signal_number in _SIGNALS:
            self._previous_handlers[signal_number] = signal.signal(signal_number, self._handle_signal)
            if not self.is_single_process and sys.platform != "win32":
                signal.siginterrupt(signal_number, False)  # an interrupted read would count as a damaged file
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        super().__exit__(kind, error, trace)
        if self.is_requested and isinstance(error, RuntimeError):  # the signal ended the loading processes too
            raise KeyboardInterrupt from error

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
            with self.waiting() if self._is_killed_soon else nullcontext():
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
        is_reporter = is_first_on_host() and not ExitReport.is_reported_elsewhere
        reports_at_once = self._is_interruptible and not self._is_killed_soon
        if not is_reporter or reports_at_once:
            return
        # A launcher may kill the process before it can print its advice at the end, so print that now.
        has_launcher = self._is_killed_soon or not self.is_single_process
        advice = f" {ExitReport.advice}" if has_launcher else ""
        with suppress(OSError):
            os.write(2, os.fsencode(f"{_STOPPING_MESSAGE}{advice}\n"))  # print is not safe in a signal handler

    def _exit_if_overdue(self, now: float) -> None:
        """Call ``rescue`` and end the process if its time is up."""
        is_python_api = self._active[0] is self  # a command has an outer watchdog
        is_only_ctrl_c = all(received.number == signal.SIGINT for received in self.signals)
        if is_python_api and is_only_ctrl_c:  # Ctrl-C must not end the user's program
            return
        with self._rescue_lock:
            if self._is_overdue(now) or self._is_second_ctrl_c_ignored(now):
                self._undo_stack.close()  # undoes a step that is in progress
                _force_exit(
                    _ERROR_EXIT_CODE,
                    cleanup=lambda: self.rescue(self._waiting_since is not None),
                    patience_s=MAX_STOP_DELAY_S,
                    should_abort=self._poll_for_ctrl_c,
                )

    def _is_overdue(self, now: float) -> bool:
        """Return whether the process has taken too long to stop; see the table at the top of this module."""
        if self._waiting_since is not None:
            return self._has_waited_too_long(now, self._waiting_since)
        max_idle_s = GRACE_S if self._is_signal_repeated() else STALLED_S
        is_stalled = not self._is_writing and now - self._last_busy_time > max_idle_s
        is_past_deadline = now - self.signals[0].arrival_time > MAX_STOP_DELAY_S
        return is_stalled or is_past_deadline

    def _has_waited_too_long(self, now: float, waiting_since: float) -> bool:
        """Return whether the process has stayed inside `waiting` for too long after the first signal."""
        waited_s = now - max(self.signals[0].arrival_time, waiting_since)
        if self._is_killed_soon:
            return waited_s > _GRACE_BEFORE_KILL_S
        if self._is_signal_repeated():
            return waited_s > min(_DUPLICATE_SIGNAL_S, GRACE_S)
        return waited_s > GRACE_S

    def _is_signal_repeated(self) -> bool:
        """Return whether another signal has come, too late to be a mere duplicate of the first."""
        return self.signals[-1].arrival_time - self.signals[0].arrival_time > _DUPLICATE_SIGNAL_S

    def _poll_for_ctrl_c(self) -> bool:
        """Whether another Ctrl-C arrives within a moment."""
        with suppress(TimeoutError):
            return signal.SIGINT in self._receiver.recv(64)
        return False


def _force_exit(
    exit_code: int, cleanup: Callable[[], object], patience_s: float, should_abort: Callable[[], bool] = lambda: False
) -> None:
    """Run ``cleanup`` for at most ``patience_s`` seconds, then kill the workers and exit without joining threads.

    ``should_abort`` is polled to end the wait early.
    """
    try:
        thread = threading.Thread(target=cleanup, daemon=True)
        deadline = time.monotonic() + patience_s
        thread.start()
        while thread.is_alive() and time.monotonic() < deadline and not should_abort():
            thread.join(_POLL_INTERVAL_S)
        for child in multiprocessing.active_children():
            child.kill()
        if os.isatty(2):
            os.write(2, b"\x1b[?25h\n")  # progress bars hide the cursor
    finally:
        os._exit(exit_code)
