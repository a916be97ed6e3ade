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
_RETRY_DELAYS_S = (0.02, 0.2, 1.0)
"""The pause before each retry of a failed read."""
_MEMORY_PROBE_BYTES = 128 * 2**20
"""If this much cannot be allocated, a failed read is blamed on the memory."""


def find_remedy(error: BaseException) -> str:
    """Return advice for a file system error or a lack of memory; an empty string for any other error."""
    text = str(getattr(error, "strerror", None) or error)  # without the name of the file
    if isinstance(error, MemoryError | BrokenExecutor) or _FAILED_ALLOCATION.search(text):
        return _FREE_MEMORY  # the system kills an executor's worker if the memory runs out
    if re.match(r"\d+ requested and \d+ written|Not enough free space", text):  # NumPy gives no code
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

    ``subject`` names the file, as the beginning of a sentence. If the memory has run out, `NoMemoryError` is raised.
    """
    # When memory is short, decoders such as H.264's and OpenJPEG report a damaged file instead.
    error = _probe_memory() or error
    remedy = find_remedy(error)
    if remedy == _FREE_MEMORY:
        raise NoMemoryError(f"{subject} cannot be loaded: there is not enough memory. {_FREE_MEMORY}.") from error
    if error_type is UnavailableError and remedy in (_CHECK_DRIVE, _CHECK_DRIVE_OR_CLOSE_FILE):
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
        raise AssertionError

    return read_with_retries


def did_you_mean(name: str, known_names: Iterable[str]) -> str:
    """Return `` Did you mean 'x'?`` for the closest known name, or an empty string."""
    matches = difflib.get_close_matches(name, list(known_names), n=1, cutoff=0.6)
    return f" Did you mean {matches[0]!r}?" if matches else ""


def shell_quote(argument: object) -> str:
    """Quote a command-line argument for this system's shells. A path that begins with ``-`` gets ``./`` in front.

    Most arguments get a form that works on every system: no quotes, or double quotes. `shlex.quote` uses single
    quotes, which cmd.exe does not understand, and the commands in a report are also pasted on other machines.
    """
    text = f"./{argument}" if isinstance(argument, os.PathLike) and str(argument).startswith("-") else str(argument)
    if _NEEDS_NO_QUOTES.fullmatch(text.replace("\\", "/") if sys.platform == "win32" else text):
        return text
    if sys.platform == "win32":
        return _quote_for_windows(text)
    return shlex.quote(text) if set(text) & set('$`\\"!') else f'"{text}"'  # double quotes do not protect these


def _quote_for_windows(text: str) -> str:
    """Quote an argument for both cmd.exe and PowerShell, as far as they have a common form.

    `subprocess.list2cmdline` does not quote for a shell: it leaves ``R&D``, ``budget$2026`` and ``[a,b]`` bare.

    There is no common form for a backtick or a typographic double quote, so PowerShell's is used. Nor is there one for
    an argument that begins with a special character and has ``$``, two ``%`` or a final backslash: cmd.exe's is used.
    """
    text = re.sub("([`\u201c-\u201e])", r"`\1", text)  # PowerShell's escape
    text = re.sub(r'(\\*)"', r'\1\1""', text)  # a quote is doubled, and so are the backslashes before it
    needs_segment_quotes = "$" in text or text.count("%") > 1 or text.endswith("\\")
    return re.sub(_SEGMENT_START + _SEGMENT_REST, r'"\g<0>"', text) if needs_segment_quotes else f'"{text}"'


_NEEDS_NO_QUOTES = re.compile(r"(?![=@])[\w./:=@+-]+")
_SEGMENT_START = r"(?:(?<=[$%])|(?=\\*[^\w./:=\\$%]))"  # after $ or %, or at the first sign that needs quotes
_SEGMENT_REST = r"[^$%]*(?<!\\)"  # up to the next $ or %, without backslashes at the end
"""On Windows, each such segment of an argument is quoted separately, as in ``budget$"2026"``.

PowerShell expands ``$name`` within double quotes, and cmd.exe ``%name%``, but neither if a quote follows the sign.
A backslash would escape a closing quote, and PowerShell ends a word that begins with a quote at the next one.
"""


def join_truncated(names: Sequence[str], max_count: int = 5) -> str:
    """Join the first ``max_count`` names with commas, and add an ellipsis if there are more."""
    return ", ".join(names[:max_count]) + (", …" if len(names) > max_count else "")
