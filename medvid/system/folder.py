"""Output folders: create and lock a command's folder atomically, and hold the lock until the command ends."""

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
from medvid_core.caller import spell_option
from medvid_core.errors import DataError, MedvidError
from medvid_core.io.files import NoLocksError, hold_lock
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import get_host_group

_MAX_ATTEMPTS = 100_000


@contextmanager
def reserve_folder(
    accelerator: Accelerator, folder: Path, new: bool = False, check: Callable[[Path], None] | None = None
) -> Iterator[Path]:
    """Reserve a folder until the block ends or this process dies: no other command can take it meanwhile.

    The folder and its lock file remain even if nothing was written, because another command may be about to lock that
    file. It then counts as empty. Only an empty ``new`` folder is removed, since no other command can have chosen it.

    Args:
        accelerator: the processes. The main one takes the folder for all of them.
        folder: where to write.
        new: whether the folder must be new; if it exists, ``folder-1``, ``folder-2``, … is taken instead. Job
            arrays start many runs in the same second.
        check: raises if the folder's content is unacceptable.

    Raises:
        DataError: on every process: another command works there, or the folder is refused or cannot be written to.
    """
    with ExitStack() as stack:
        yield broadcast_from_main(accelerator, lambda: stack.enter_context(_reserve_locally(folder, new, check)))


def broadcast_from_main[T](accelerator: Accelerator, compute: Callable[[], T]) -> T:
    """Call ``compute`` on the main process and broadcast the result. Other hosts may see a shared folder differently.

    Raises:
        MedvidError: on every process, if the main one raises it.
    """
    outcome: T | MedvidError | None = None
    if accelerator.is_main_process:
        try:
            outcome = compute()
        except MedvidError as error:
            outcome = error
    if accelerator.num_processes > 1:
        payload: list[Any] = [outcome]
        distributed.broadcast_object_list(payload, src=0, group=get_host_group())
        (outcome,) = payload
    if isinstance(outcome, MedvidError):
        raise outcome
    return cast(T, outcome)


@contextmanager
def _reserve_locally(requested: Path, new: bool, check: Callable[[Path], None] | None) -> Iterator[Path]:
    """Create, check and lock a folder in this process; see `reserve_folder`."""
    folder = make_folder(requested, new)
    if check is not None and not os.path.lexists(folder / LOCK):  # leave no lock file in a folder that is rejected
        check(folder)
    with ExitStack() as after_release, hold_write_lock(folder / LOCK):
        # ``after_release`` is entered first, so its callback runs once the lock is released.
        if new:
            after_release.callback(_remove_if_empty, folder)
        if check is not None:  # under the lock, since another command may have written there meanwhile
            check(folder)
        remove_partial_writes(folder)
        yield folder


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        if is_empty(folder):
            (folder / LOCK).unlink(missing_ok=True)
            folder.rmdir()


def remove_partial_writes(folder: Path) -> None:
    """Remove the temporary files of killed processes from a reserved folder and its direct subfolders.

    A partly written checkpoint may otherwise take up gigabytes in a hidden folder.
    """
    remove_abandoned(folder, is_reserved=True)
    for subfolder in folder.glob("[!.]*/"):
        remove_abandoned(subfolder, is_reserved=subfolder.name == "checkpoints")


def make_folder(requested: Path, new: bool = False) -> Path:
    """Return a folder, which is made unless it exists. For ``new``, see `reserve_folder`.

    Raises:
        DataError: it cannot be made.
    """
    for attempt in range(_MAX_ATTEMPTS):
        folder = requested.with_name(f"{requested.name}-{attempt}") if new and attempt else requested
        try:
            folder.mkdir(parents=True)
            return folder
        except FileExistsError as error:
            if blocking_parent := _find_non_folder_parent(folder):
                description = _describe_non_folder(blocking_parent)
                raise DataError(
                    f"{folder} cannot be made, as {blocking_parent} is {description}. "
                    f"Choose another {spell_option('out')}."
                ) from error
            if new:  # try the next number
                continue
            if folder.is_dir():
                return folder
            description = _describe_non_folder(folder)
            raise DataError(
                f"{folder} is {description}; it must be a folder. Choose another {spell_option('out')}."
            ) from None
        except OSError as error:
            raise DataError(
                f"The folder {folder} cannot be made: {error.strerror}. Choose another {spell_option('out')}."
            ) from error
    raise DataError(f"The folder {requested} cannot be made. Choose another {spell_option('out')}.")


def _find_non_folder_parent(path: Path) -> Path | None:
    """Return the nearest parent of a path that exists, but is not a folder."""
    return next((parent for parent in path.parents if os.path.lexists(parent) and not parent.is_dir()), None)


def _describe_non_folder(path: Path) -> str:
    return "a file" if path.exists() else "a broken symbolic link"


@contextmanager
def hold_write_lock(lock: Path) -> Iterator[None]:
    """Hold an exclusive lock on a lock file until the block ends. The file's folder must exist.

    Raises:
        DataError: another command is writing it, or the folder cannot be written to.
    """
    with ExitStack() as stack:
        try:
            is_acquired = stack.enter_context(hold_lock(lock))
        except NoLocksError:
            is_acquired = True
            warnings.warn(
                f"The file system of {lock.parent} has no locks. Make sure that only one command writes there.",
                stacklevel=2,
            )
        except OSError as error:
            raise DataError(
                f"{lock.parent} cannot be written to: {error.strerror}. Choose another {spell_option('out')}."
            ) from error
        if not is_acquired:
            raise DataError(
                f"{lock.parent} is in use: {describe_lock_holder(lock)} is writing there. "
                "Wait until it has ended, or choose another folder."
            )
        try:
            yield
        except OSError as error:
            if error.filename or not error.errno:
                raise
            raise OSError(error.errno, error.strerror, str(lock.parent)) from error  # a failed write names no file


def make_run_folder_name(model: str, dataset: str) -> Path:
    """Return ``runs/<model>-<data set>-<time>``."""
    return Path("runs") / f"{model}-{dataset}-{datetime.datetime.now():%Y%m%d-%H%M%S}"


def require_no_run(folder: Path) -> None:
    """Check that a folder holds no run. A run that failed before it saved or logged anything may be overwritten.

    Raises:
        DataError: it holds one.
    """
    run = StoredRun(folder)
    if not run.is_run:
        return
    has_output = any((run / name).exists() for name in (run.LOG, run.LAST, run.MODEL))
    if has_output or run.status != "failed":
        raise DataError(
            f"{folder} already holds a run. Choose another {spell_option('out')}, or resume it: {run.resume_hint}"
        )


def describe_lock_holder(path: Path) -> str:
    """Describe the process that holds a lock file, for an error message."""
    try:
        pid, host = path.read_text("utf-8").split()
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(path.stat().st_mtime))
    except OSError, ValueError:
        return "another process"
    return f"process {pid} on {host}, since {since},"
