"""End a process that hangs after Ctrl-C or SIGTERM.

Python runs a signal's handler in the main thread, and only between its own instructions: not while a decoder or a
collective operation blocks. With ``signal.set_wakeup_fd``, however, Python at once writes the signal's number to a
socket, as one byte. A `Watchdog` reads that socket in a thread of its own, and ends the process if it does not react.
"""

import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, ClassVar, NamedTuple, Self

from medvid.system.signals import timeouts

STOP_SIGNALS = tuple(getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGBREAK") if hasattr(signal, name))

_POLL_INTERVAL_S = 0.2
# Fraction of one core above which the process counts as computing. A progress bar uses less.
_MIN_BUSY_CPU_FRACTION = 0.05
_CTRL_C_EXIT_CODE = 130  # as in the shell
_STOP_WATCHING = b"\0"  # tells a watchdog's thread to end; no signal has this number


class ReceivedSignal(NamedTuple):
    """A signal's number, and the time of its arrival on the monotonic clock."""

    number: int
    arrival_time: float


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
        self.patience_s = timeouts.GRACE_S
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
        if not self.is_watching:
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
            outer_watchdog.take_over(self.signals[0].number, timeouts.STALLED_S)

    @property
    def is_watching(self) -> bool:
        """True inside the ``with`` block, unless it was entered outside the main thread or this process is a fork."""
        return self in self._active

    @property
    def is_outermost(self) -> bool:
        """Whether no other watchdog encloses this one."""
        return self._active[0] is self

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

    def _install_handler(self, signal_number: int, handler: Callable[[int, FrameType | None], None]) -> None:
        """Set a signal's handler until the ``with`` block ends. For subclasses: a plain watchdog sets none."""
        self._previous_handlers[signal_number] = signal.signal(signal_number, handler)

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
            self.signals += [ReceivedSignal(number, now) for number in received if number in STOP_SIGNALS]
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
        if self._is_second_ctrl_c_ignored(now) or is_idle or self._is_past_deadline(now):
            force_exit(_CTRL_C_EXIT_CODE, cleanup=sys.stdout.flush, patience_s=timeouts.DUPLICATE_SIGNAL_S)

    def _is_past_deadline(self, now: float) -> bool:
        """Whether the first signal came so long ago that even a busy process is ended."""
        return now - self.signals[0].arrival_time > timeouts.MAX_STOP_DELAY_S

    def _is_second_ctrl_c_ignored(self, now: float) -> bool:
        """Whether Ctrl-C was pressed a second time, and the process has had a moment to react."""
        ctrl_c_times = [received.arrival_time for received in self.signals if received.number == signal.SIGINT]
        return len(ctrl_c_times) > 1 and now - ctrl_c_times[1] > timeouts.DUPLICATE_SIGNAL_S

    def _poll_for_ctrl_c(self) -> bool:
        """Whether another Ctrl-C arrives within a moment."""
        with suppress(TimeoutError):
            return signal.SIGINT in self._receiver.recv(64)
        return False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=Watchdog.detach_after_fork)


def force_exit(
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
