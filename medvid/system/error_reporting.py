"""Error reporting in distributed runs: only one process prints why the job has ended. Imports no torch.

When a job fails, each of its processes usually raises an error, and printing them all would bury the cause.
`report_error_once` encloses a command, and silences the processes that are not the one to report. Once the processes
are connected, `medvid.system.peers` decides which one that is. Before that, it is the first process of each host.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar

from medvid_core.errors import MedvidError, StoppedError

HEAD_START_S = 3.0
"""Seconds that a silent process delays its exit. Once it exits, the launcher kills the process that is reporting."""

_PRINT_AFTER_EXIT_SCRIPT = """import contextlib, psutil, sys, time
deadline = time.monotonic() + 45
with contextlib.suppress(psutil.Error):
    while psutil.Process(int(sys.argv[1])).status() != psutil.STATUS_ZOMBIE and time.monotonic() < deadline:
        time.sleep(0.05)
print(sys.argv[2], file=sys.stderr)"""


class ExitReport:
    """Process-wide state on how the end of the current command is reported. `report_error_once` resets it."""

    is_reported_elsewhere: ClassVar[bool | None] = None
    """Whether another process prints the error; None until the processes have agreed on that."""
    advice: ClassVar[str] = ""
    """A sentence on how to resume the run."""


def is_distributed_launch() -> bool:
    """Whether a launcher has started this process together with others."""
    return "RANK" in os.environ and int(os.environ.get("WORLD_SIZE", "1")) > 1


class ResumableError(MedvidError):
    """A failure of the machine. The run can be resumed once it is fixed."""


def is_first_on_host() -> bool:
    """Return whether this process has local rank 0, and thus prints the messages common to all on its host."""
    return not is_distributed_launch() or os.environ.get("LOCAL_RANK", "0") == "0"


@contextmanager
def report_error_once(is_command: bool) -> Iterator[None]:
    """Suppress the printing of an error that another process reports.

    A command (``is_command``) then exits silently with status 2. A caller in Python still gets the exception, and can
    catch it.
    """
    try:
        yield
    except BaseException as error:
        if _is_reported_elsewhere(error):
            time.sleep(HEAD_START_S)
            if is_command:
                sys.exit(2)
            _hide_if_uncaught(error)
        elif is_command and isinstance(error, Exception):
            # The advice to resume is omitted after an error in the data or settings, which resuming would not mend.
            needs_new_run = isinstance(error, MedvidError) and not isinstance(error, StoppedError | ResumableError)
            print_after_torchrun("" if needs_new_run else ExitReport.advice)
        raise
    finally:
        ExitReport.is_reported_elsewhere = None
        ExitReport.advice = ""


def _is_reported_elsewhere(error: BaseException) -> bool:
    if ExitReport.is_reported_elsewhere is not None:
        return ExitReport.is_reported_elsewhere
    is_user_error = isinstance(error, MedvidError) or (isinstance(error, SystemExit) and error.code == 2)
    # Before they connect, all processes of a host fail in the same way, so the first one reports for the others.
    return is_user_error and not is_first_on_host()


def _hide_if_uncaught(error: BaseException) -> None:
    """Keep ``sys.excepthook`` from printing an error.

    The hook recognises the error by a flag on it. Holding a reference instead would keep its traceback alive, and with
    that the tensors of the failed call.
    """
    vars(error)["is_explained"] = True
    previous_hook = sys.excepthook
    sys.excepthook = lambda kind, raised, trace: (
        None if "is_explained" in vars(raised) else previous_hook(kind, raised, trace)
    )


def print_after_torchrun(advice: str) -> None:
    """Start a process that prints a hint once torchrun has exited, below the long traceback that torchrun ends with."""
    if "TORCHELASTIC_RUN_ID" in os.environ:
        text = f"medvid-run: the error that ended this run is printed further up. {advice}".strip()
        subprocess.Popen(
            [sys.executable, "-c", _PRINT_AFTER_EXIT_SCRIPT, str(os.getppid()), text], start_new_session=True
        )
