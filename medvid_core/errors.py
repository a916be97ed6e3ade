"""medvid's exceptions, and helpers for their messages and for retrying failed reads.

The command line prints the message of a `MedvidError` without a traceback, and exits with status 2.
"""

import difflib
import errno
import functools
import itertools
import mmap
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import BrokenExecutor

from medvid_core.windows_quoting import quote_for_windows


class MedvidError(Exception):
    """Something the user can fix: the text says what was wrong, where, and what to do."""

    conceal: Callable[[str], str] = str
    """Replaces patient identifiers in a message by pseudonyms, so that no record or log holds them.

    The default, ``str``, changes nothing. The package ``medvid`` assigns the real function to this class attribute.
    """

    def __str__(self) -> str:
        return MedvidError.conceal(super().__str__())


class ConfigError(MedvidError):
    """A configuration value or key that cannot be used."""


class DataError(MedvidError):
    """A file, folder or table that cannot be read as what it should be."""


class UnavailableError(DataError):
    """A file that is missing, forbidden or unreachable. Its content may be intact, so the read is retried."""


class TransientError(UnavailableError):
    """A temporary failure of a drive or network. The read is retried more often than for a missing file."""


class NoMemoryError(MedvidError, MemoryError):
    """The memory ran out while a file was read. This is not a `DataError`, so the case is not skipped."""


class CacheError(MedvidError):
    """A cache folder that cannot be used: the data are not at fault."""


class PluginError(MedvidError):
    """A plugin that failed to load, or a name that no plugin offers."""


class ReportError(PluginError):
    """A plugin that could not show a result; the result itself is written."""


class StoppedError(MedvidError):
    """A run stopped by the user or a scheduler: the text says how to resume it."""


class CheckpointError(MedvidError):
    """A model file or training checkpoint that cannot be used."""


# -- Errors of the operating system ------------------------------------------------------------------------------------

# A remedy is the sentence of advice that ends a message. The following remedies also identify the kind of a failure.
_CHECK_DRIVE = "Check the drive and the connection to it"
_CHECK_DRIVE_OR_CLOSE_FILE = f"{_CHECK_DRIVE}, or close the program that has the file open"
_FREE_DISK_SPACE = "Make room"
_FREE_MEMORY = "Close other programs, or raise the job's limit on memory"
_FAILED_ALLOCATION = re.compile(
    r"DefaultCPUAllocator: |\(-4:Insufficient memory\)|std::bad_alloc|Failed to allocate memory|Cannot allocate memory"
    r"|The paging file is too small|^(bad allocation|out of memory|can't start new thread)( error| when .*)?$"
)
"""How PyTorch, OpenCV, C++, ONNX Runtime, Pillow and the system report a lack of host memory.

Whole phrases are matched, since a message may also contain the name of a user's file. GPU memory is not covered.
"""
_NUMPY_DISK_FULL = re.compile(r"\d+ requested and \d+ written|Not enough free space")
"""How NumPy reports a full disk. Its error has no ``errno``."""
_ERRNO_NAMES_BY_REMEDY = {
    _FREE_DISK_SPACE: "ENOSPC EDQUOT",
    _FREE_MEMORY: "ENOMEM",
    "Choose a drive that takes larger files": "EFBIG",
    "Get permission, or close the program that has it open": "EACCES EPERM",
    "Choose another folder": "EROFS EEXIST ENOTDIR ELOOP",
    _CHECK_DRIVE: (
        "EIO ESTALE ETIMEDOUT EAGAIN EBUSY EMFILE ENFILE ENOTCONN ENETDOWN ENETUNREACH EHOSTDOWN EHOSTUNREACH"
    ),
}
_TRANSIENT_WINDOWS_ERRORS = (21, 32, 33, 51, 53, 54, 55, 59, 64, 121, 1231)
"""Codes for a drive that is not ready, a file that is in use, and the faults of a network."""
_MEMORY_PROBE_BYTES = 128 * 2**20
"""If this much cannot be allocated, a failed read is blamed on the memory."""


def find_remedy(error: BaseException) -> str:
    """Return advice for a file system error or a lack of memory; an empty string for any other error."""
    text = str(getattr(error, "strerror", None) or error)  # without the name of the file
    has_lost_worker = isinstance(error, BrokenExecutor)  # the system kills a worker if the memory runs out
    if isinstance(error, MemoryError) or has_lost_worker or _FAILED_ALLOCATION.search(text):
        return _FREE_MEMORY
    if _NUMPY_DISK_FULL.match(text):
        return _FREE_DISK_SPACE
    if getattr(error, "winerror", None) in _TRANSIENT_WINDOWS_ERRORS:
        return _CHECK_DRIVE_OR_CLOSE_FILE
    remedies = {
        getattr(errno, name): remedy for remedy, names in _ERRNO_NAMES_BY_REMEDY.items() for name in names.split()
    }
    return remedies.get(getattr(error, "errno", None), "")


def describe_system_error(error: BaseException) -> str:
    """Describe a file system error or a lack of memory, with advice; return an empty string for any other error."""
    remedy = find_remedy(error)
    if remedy and isinstance(error, OSError):
        prefix = f"{error.filename}: " if error.filename else ""
        return f"{prefix}{error.strerror or error.args[0]}. {remedy}"
    if remedy == _FREE_MEMORY:
        return f"There is not enough memory ({str(error) or 'MemoryError'}). {remedy}"
    return ""


def raise_if_unavailable(error: BaseException, subject: str, error_type: type[MedvidError] = UnavailableError) -> None:
    """Raise ``error_type`` if the file system caused a failed read, so that the file is not reported as damaged.

    Readers call this first when they catch an error, and report the file as damaged only if it returns.

    The first case that applies decides:

    1. The memory has run out: `NoMemoryError`, whatever ``error_type`` is.
    2. The file is missing, or the file system has refused it: ``error_type``. If the drive or the network is at fault,
       the default type becomes `TransientError`, which is retried more often.
    3. Otherwise the function returns.

    ``subject`` names the file, as the beginning of a sentence: ``"The video a.avi"``.
    """
    # When memory is short, decoders such as H.264's and OpenJPEG report a damaged file instead.
    error = _probe_memory() or error
    remedy = find_remedy(error)
    if remedy == _FREE_MEMORY:
        raise NoMemoryError(f"{subject} cannot be loaded: there is not enough memory. {_FREE_MEMORY}.") from error
    is_drive_fault = remedy in (_CHECK_DRIVE, _CHECK_DRIVE_OR_CLOSE_FILE)
    if error_type is UnavailableError and is_drive_fault:
        error_type = TransientError
    is_missing = isinstance(error, FileNotFoundError | NotADirectoryError)
    # Windows also reports an unreachable network share as a missing file.
    is_unreachable_on_windows = remedy == _CHECK_DRIVE_OR_CLOSE_FILE
    if is_missing and not is_unreachable_on_windows:
        alternative = ", or remove its case from the data" if error_type is UnavailableError else ""
        raise error_type(f"{subject} does not exist. Restore it{alternative}.") from error
    if isinstance(error, OSError) and remedy:
        raise error_type(f"{subject} cannot be read ({error.strerror}). {remedy}.") from error


def _probe_memory() -> OSError | None:
    """Try an allocation, and return its error if the memory has run out."""
    try:
        mmap.mmap(-1, _MEMORY_PROBE_BYTES, access=mmap.ACCESS_COPY).close()
    except OSError as error:
        if find_remedy(error) == _FREE_MEMORY:
            return error
    return None


# -- Retrying a failed read --------------------------------------------------------------------------------------------

_RETRY_DELAYS_S = (0.02, 0.2, 1.0)
"""The pause before each retry of a failed read."""


def wait_for_retry(error: UnavailableError, failures: int) -> None:
    """Pause before a read is repeated, or raise its error. A missing or forbidden file gets only one more try."""
    max_retries = len(_RETRY_DELAYS_S) if isinstance(error, TransientError) else 1
    if failures > max_retries:
        raise error
    time.sleep(_RETRY_DELAYS_S[failures - 1])


def retry_reads[**P, T](read: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function so that it is retried a few times if it raises `UnavailableError`."""

    @functools.wraps(read)
    def read_with_retries(*arguments: P.args, **keywords: P.kwargs) -> T:
        for failures in itertools.count(1):
            try:
                return read(*arguments, **keywords)
            except UnavailableError as error:
                wait_for_retry(error, failures)
        raise AssertionError  # unreachable: `wait_for_retry` raises after the last retry

    return read_with_retries


# -- Parts of messages -------------------------------------------------------------------------------------------------

_NEEDS_NO_QUOTES = re.compile(r"(?![=@])[\w./:=@+-]+")
"""An argument that every shell leaves alone, such as ``runs/a-1`` or ``train.epochs=5``, but not ``=ls``."""
_SPECIAL_WITHIN_DOUBLE_QUOTES = '$`\\"!'
"""The characters that a POSIX shell interprets even between double quotes."""


def did_you_mean(name: str, known_names: Iterable[str]) -> str:
    """Return `` Did you mean 'x'?`` for the closest known name, or an empty string."""
    matches = difflib.get_close_matches(name, list(known_names), n=1, cutoff=0.6)
    return f" Did you mean {matches[0]!r}?" if matches else ""


def shell_quote(argument: object) -> str:
    """Quote a command-line argument for this system's shells. A path that begins with ``-`` gets ``./`` in front.

    Most arguments get a form that works on every system: no quotes, or double quotes. `shlex.quote` uses single
    quotes, which cmd.exe does not understand, and the commands in a report are also pasted on other machines.
    """
    looks_like_option = isinstance(argument, os.PathLike) and str(argument).startswith("-")
    text = f"./{argument}" if looks_like_option else str(argument)
    if sys.platform == "win32":
        is_plain = _NEEDS_NO_QUOTES.fullmatch(text.replace("\\", "/"))  # a backslash is an ordinary character there
        return text if is_plain else quote_for_windows(text)
    if _NEEDS_NO_QUOTES.fullmatch(text):
        return text
    needs_single_quotes = any(character in text for character in _SPECIAL_WITHIN_DOUBLE_QUOTES)
    return shlex.quote(text) if needs_single_quotes else f'"{text}"'


def join_truncated(names: Sequence[str], max_count: int = 5) -> str:
    """Join the first ``max_count`` names with commas, and add an ellipsis if there are more."""
    return ", ".join(names[:max_count]) + (", …" if len(names) > max_count else "")
