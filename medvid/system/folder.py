"""The folder that a command writes to: reserved in one step when the command starts, and held until it ends."""

import datetime
import os
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, cast

from accelerate import Accelerator
from torch import distributed

from medvid.system.abandoned import LOCK, is_empty, remove_abandoned
from medvid_core.errors import DataError, MedvidError
from medvid_core.io.files import NoLocksError, locked
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import host_group

_MOST_TRIES = 100_000


@contextmanager
def reserved(
    accelerator: Accelerator, folder: Path, new: bool = False, check: Callable[[Path], None] | None = None
) -> Iterator[Path]:
    """Reserve a folder until the block ends or this process dies: no other command can take it meanwhile.

    The folder stays with its lock, also if nothing was written: another command may be about to lock that file. It
    then counts as empty. Only a ``new`` folder is removed, since no other command takes one that exists.

    Args:
        accelerator: the processes. The main one takes the folder for all of them.
        folder: where to write.
        new: whether the folder must be new; if it exists, ``folder-1``, ``folder-2``, … is taken instead. Job
            arrays start many runs in the same second.
        check: refuses a folder because of its content.

    Raises:
        DataError: on every process: another command works there, or the folder is refused or cannot be written to.
    """
    with ExitStack() as held:
        yield from_main(accelerator, lambda: held.enter_context(_reserved(folder, new, check)))


def from_main[T](accelerator: Accelerator, find: Callable[[], T]) -> T:
    """Return on every process what the main one finds: on other machines, a shared folder may look different.

    Raises:
        MedvidError: on every process, if the main one raises it.
    """
    answer: list[Any] = [None]
    if accelerator.is_main_process:
        try:
            answer[0] = find()
        except MedvidError as error:
            answer[0] = error
    if accelerator.num_processes > 1:
        distributed.broadcast_object_list(answer, src=0, group=host_group())
    if isinstance(answer[0], MedvidError):
        raise answer[0]
    return cast(T, answer[0])


@contextmanager
def _reserved(wanted: Path, new: bool, check: Callable[[Path], None] | None) -> Iterator[Path]:
    """Take a folder for one process."""
    folder = make_folder(wanted, new)
    if check is not None and not os.path.lexists(folder / LOCK):  # a refused folder of the user's gets no such file
        check(folder)
    with ExitStack() as after_release, alone(folder / LOCK):
        if new:
            after_release.callback(_remove_if_empty, folder)
        if check is not None:
            check(folder)
        remove_torn(folder)
        yield folder


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        if is_empty(folder):
            (folder / LOCK).unlink(missing_ok=True)
            folder.rmdir()


def remove_torn(folder: Path) -> None:
    """Remove what killed processes left in a folder that the caller has reserved, and in those directly inside.

    Of a checkpoint, these are hidden gigabytes.
    """
    remove_abandoned(folder, own=True)
    for inside in folder.glob("[!.]*/"):
        remove_abandoned(inside, own=inside.name == "checkpoints")


def make_folder(wanted: Path, new: bool = False) -> Path:
    """Return a folder, which is made unless it exists. For ``new``, see `reserved`.

    Raises:
        DataError: it cannot be made.
    """
    for number in range(_MOST_TRIES):
        folder = wanted.with_name(f"{wanted.name}-{number}") if new and number else wanted
        try:
            folder.mkdir(parents=True)
            return folder
        except FileExistsError as error:
            if blocking := next((each for each in folder.parents if os.path.lexists(each) and not each.is_dir()), None):
                what = _describe_non_folder(blocking)
                raise DataError(f"{folder} cannot be made, as {blocking} is {what}. Choose another --out.") from error
            if folder.is_dir() and not new:
                return folder
            if not new:
                what = _describe_non_folder(folder)
                raise DataError(f"{folder} is {what}; it must be a folder. Choose another --out.") from None
        except OSError as error:
            raise DataError(f"The folder {folder} cannot be made: {error.strerror}. Choose another --out.") from error
    raise DataError(f"The folder {wanted} cannot be made. Choose another --out.")


def _describe_non_folder(path: Path) -> str:
    return "a file" if path.exists() else "a link to a place that is not there"


@contextmanager
def alone(lock: Path) -> Iterator[None]:
    """Keep other commands from writing what a lock file stands for; its folder must exist.

    Raises:
        DataError: another command is writing it, or the folder cannot be written to.
    """
    with ExitStack() as held:
        try:
            mine = held.enter_context(locked(lock))
        except NoLocksError:
            mine = True
            warnings.warn(
                f"The file system of {lock.parent} has no locks. Make sure that only one command writes there.",
                stacklevel=2,
            )
        except OSError as error:
            raise DataError(f"{lock.parent} cannot be written to: {error.strerror}. Choose another --out.") from error
        if not mine:
            raise DataError(
                f"{lock.parent} is in use: {holder(lock)} is writing there. Wait until it has ended, or choose another "
                "folder."
            )
        try:
            yield
        except OSError as error:
            if error.filename or not error.errno:
                raise
            raise OSError(error.errno, error.strerror, str(lock.parent)) from error  # a failed write names no file


def run_folder(model: str, dataset: str) -> Path:
    """Return ``runs/<model>-<data set>-<time>``."""
    return Path("runs") / f"{model}-{dataset}-{datetime.datetime.now():%Y%m%d-%H%M%S}"


def refuse_run(folder: Path) -> None:
    """Refuse a folder that holds a run, unless it failed before it saved or logged anything.

    Raises:
        DataError: naming it.
    """
    run = StoredRun(folder)
    if run.is_run and (any((run / name).exists() for name in (run.LOG, run.LAST, run.MODEL)) or run.status != "failed"):
        raise DataError(f"{folder} already holds a run. Choose another --out, or resume it: {run.resume_command}")


def holder(path: Path) -> str:
    """Return, in words, who holds the lock of a file."""
    try:
        pid, host = path.read_text("utf-8").split()
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(path.stat().st_mtime))
    except OSError, ValueError:
        return "another process"
    return f"process {pid} on {host}, since {since},"
