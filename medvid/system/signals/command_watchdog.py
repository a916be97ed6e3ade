"""Make sure that a command ends after Ctrl-C (SIGINT) or SIGTERM, even if one of its threads is blocked.

A `Watchdog` is a background thread that records these signals, and ends the process if it then hangs. A process can
hang at two times: during the command, and afterwards, when Python exits and waits for all threads.
"""

import atexit
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from medvid.system.error_reporting import is_distributed_launch
from medvid.system.signals.stop_request import is_killed_soon
from medvid.system.signals.watchdog import Watchdog


@contextmanager
def watch_command() -> Iterator[None]:
    """Watch the enclosed command and, if it receives a signal, also Python's exit. An interactive session is spared."""
    is_interactive = hasattr(sys, "ps1")  # as with %run in a notebook
    if is_interactive:
        yield
        return
    watchdog = Watchdog()
    if _needs_sigterm_handler():
        _treat_sigterm_as_ctrl_c(watchdog)
    try:
        with watchdog:
            yield
    finally:
        if watchdog.signals:
            _watch_python_exit(watchdog)
    # This is reached only after success. Only a command is certain to be finished then; a script could still fail.
    if is_distributed_launch():
        from medvid.system.groups import destroy_process_groups

        atexit.register(destroy_process_groups, have_all_finished=True)


def _needs_sigterm_handler() -> bool:
    """Return whether SIGTERM's default action, which ends the process at once, would not work or would come early."""
    is_first_in_container = os.getpid() == 1  # this process ignores signals that have no handler
    return is_first_in_container or is_killed_soon()  # ``accelerate launch`` follows Ctrl-C with SIGTERM


def _treat_sigterm_as_ctrl_c(watchdog: Watchdog) -> None:
    """Make SIGTERM raise `KeyboardInterrupt`, unless the command is already stopping after a real Ctrl-C."""

    def interrupt(signal_number: int, frame: object) -> None:
        has_received_ctrl_c = any(received.number == signal.SIGINT for received in watchdog.signals)
        if not has_received_ctrl_c:
            raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, interrupt)


def _watch_python_exit(ended_watchdog: Watchdog) -> None:
    """Start a new watchdog that acts on the first signal of the ended one. It runs until the process is gone."""
    exit_watchdog = Watchdog().__enter__()
    exit_watchdog.take_over(ended_watchdog.signals[0].number, ended_watchdog.patience_s)
