"""Every error medvid raises on purpose. The command shows their text and exits with 2, without a traceback."""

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
    """Hides what no record or log may quote. The program puts its own function here."""

    def __str__(self) -> str:
        return MedvidError.conceal(super().__str__())


class ConfigError(MedvidError):
    """A configuration value or key that cannot be used."""


class DataError(MedvidError):
    """A file, folder or table that cannot be read as what it should be."""


class UnavailableError(DataError):
    """A file that is missing, forbidden or out of reach. Nothing is known against its content, so it is tried again."""


class TransientError(UnavailableError):
    """A file on a drive or network that fails for the moment. It gets more tries than a missing one."""


class NoMemoryError(MedvidError, MemoryError):
    """The memory ran out while a file was read. That is no `DataError`, so no case is left out for it."""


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


_NOT_NOW = "Check the drive and the connection to it"
_NOT_NOW_OR_IN_USE = f"{_NOT_NOW}, or close the program that has the file open"
_FULL = "Make room"
_NO_MEMORY = "Close other programs, or raise the job's limit on memory"
_FAILED_ALLOCATION = re.compile(
    r"DefaultCPUAllocator: |\(-4:Insufficient memory\)|std::bad_alloc|Failed to allocate memory|Cannot allocate memory"
    r"|The paging file is too small|^(bad allocation|out of memory|can't start new thread)( error| when .*)?$"
)
"""What PyTorch, OpenCV, C++, ONNX Runtime, Pillow and the system say in place of a MemoryError.

The phrases are whole, since an error's text may hold the name of a user's file. A GPU's memory is not meant.
"""
_REMEDIES = {
    _FULL: "ENOSPC EDQUOT",
    _NO_MEMORY: "ENOMEM",
    "Choose a drive that takes larger files": "EFBIG",
    "Get permission, or close the program that has it open": "EACCES EPERM",
    "Choose another folder": "EROFS EEXIST ENOTDIR ELOOP",
    _NOT_NOW: "EIO ESTALE ETIMEDOUT EAGAIN EBUSY EMFILE ENFILE ENOTCONN ENETDOWN ENETUNREACH EHOSTDOWN EHOSTUNREACH",
}
_NOT_NOW_ON_WINDOWS = (21, 32, 33, 51, 53, 54, 55, 59, 64, 121, 1231)
"""Codes for a drive that is not ready, a file that is in use, and the faults of a network."""
_PAUSES_S = (0.02, 0.2, 1.0)


def find_remedy(error: BaseException) -> str:
    """Return what to do about an error of the file system or a lack of memory; nothing for any other error."""
    text = str(getattr(error, "strerror", None) or error)  # without the name of the file
    if isinstance(error, MemoryError | BrokenExecutor) or _FAILED_ALLOCATION.search(text):
        return _NO_MEMORY  # the system kills an executor's worker if the memory runs out
    if re.match(r"\d+ requested and \d+ written|Not enough free space", text):  # NumPy gives no code
        return _FULL
    if getattr(error, "winerror", None) in _NOT_NOW_ON_WINDOWS:
        return _NOT_NOW_OR_IN_USE
    remedies = {getattr(errno, name): remedy for remedy, names in _REMEDIES.items() for name in names.split()}
    return remedies.get(getattr(error, "errno", None), "")


def trouble(error: BaseException) -> str:
    """Return a sentence for what may happen to any disk or memory, with what to do; empty for any other error."""
    remedy = find_remedy(error)
    if remedy and isinstance(error, OSError):
        place = f"{error.filename}: " if error.filename else ""
        return f"{place}{error.strerror or error.args[0]}. {remedy}"
    return f"There is not enough memory ({str(error) or 'MemoryError'}). {remedy}" if remedy == _NO_MEMORY else ""


def raise_if_unavailable(error: BaseException, what: str, kind: type[MedvidError] = UnavailableError) -> None:
    """Raise ``kind`` if a read has failed because of the file system, so that nobody calls the file damaged.

    ``what`` names the file, as the beginning of a sentence. If the memory has run out, `NoMemoryError` is raised.
    """
    try:
        mmap.mmap(-1, 2**27, access=mmap.ACCESS_COPY).close()
    except OSError as refusal:  # with less than 128 MB left, decoders such as H.264's and OpenJPEG blame the file
        error = refusal if find_remedy(refusal) == _NO_MEMORY else error
    if find_remedy(error) == _NO_MEMORY:
        raise NoMemoryError(f"{what} cannot be loaded: there is not enough memory. {_NO_MEMORY}.") from error
    if kind is UnavailableError and find_remedy(error) in (_NOT_NOW, _NOT_NOW_OR_IN_USE):
        kind = TransientError
    is_missing = isinstance(error, FileNotFoundError | NotADirectoryError)
    if is_missing and find_remedy(error) != _NOT_NOW_OR_IN_USE:  # Windows calls a share that is away missing
        remedy = ", or remove its case from the data" if kind is UnavailableError else ""
        raise kind(f"{what} does not exist. Restore it{remedy}.") from error
    if isinstance(error, OSError) and (remedy := find_remedy(error)):
        raise kind(f"{what} cannot be read ({error.strerror}). {remedy}.") from error


def wait_for_retry(error: UnavailableError, failures: int) -> None:
    """Pause before a read is repeated, or raise its error. A missing or forbidden file gets only one more try."""
    if failures > (len(_PAUSES_S) if isinstance(error, TransientError) else 1):
        raise error
    time.sleep(_PAUSES_S[failures - 1])


def retry_reads[**P, T](read: Callable[P, T]) -> Callable[P, T]:
    """Return a function that is repeated a few times if the file system fails to deliver a file."""

    @functools.wraps(read)
    def read_patiently(*arguments: P.args, **named: P.kwargs) -> T:
        for failures in itertools.count(1):
            try:
                return read(*arguments, **named)
            except UnavailableError as error:
                wait_for_retry(error, failures)
        raise AssertionError

    return read_patiently


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return `` Did you mean 'x'?`` for the closest known name, or an empty string."""
    close = difflib.get_close_matches(name, list(known), n=1, cutoff=0.6)
    return f" Did you mean {close[0]!r}?" if close else ""


def quoted(word: object) -> str:
    """Return a word so that the shells of this system hand it on unchanged. A path does not become an option.

    Most words get a form that is right on every system: none, or double quotes. `shlex.quote` takes single ones,
    which mean nothing to cmd.exe, and the commands in a report are also pasted on other machines.
    """
    text = f"./{word}" if isinstance(word, os.PathLike) and str(word).startswith("-") else str(word)
    if _PLAIN_WORD.fullmatch(text.replace("\\", "/") if sys.platform == "win32" else text):
        return text
    if sys.platform == "win32":
        return _quote_for_windows(text)
    return shlex.quote(text) if set(text) & set('$`\\"!') else f'"{text}"'  # double quotes do not protect these


def _quote_for_windows(text: str) -> str:
    """Quote a word for both cmd.exe and PowerShell, as far as they have a common form.

    `subprocess.list2cmdline` quotes for no shell: it leaves ``R&D``, ``budget$2026`` and ``[a,b]`` bare.

    They have none for a backtick or a typographic double quote: PowerShell's is chosen. Nor have they one for a word
    that begins with a sign and holds ``$``, two ``%`` or a last backslash: cmd.exe's is chosen.
    """
    text = re.sub("([`\u201c-\u201e])", r"`\1", text)  # PowerShell's escape
    text = re.sub(r'(\\*)"', r'\1\1""', text)  # a quote is doubled, and so are the backslashes before it
    needs_pieces = "$" in text or text.count("%") > 1 or text.endswith("\\")
    return re.sub(_PIECE_START + _PIECE_REST, r'"\g<0>"', text) if needs_pieces else f'"{text}"'


_PLAIN_WORD = re.compile(r"(?![=@])[\w./:=@+-]+")
_PIECE_START = r"(?:(?<=[$%])|(?=\\*[^\w./:=\\$%]))"  # after $ or %, or at the first sign that needs quotes
_PIECE_REST = r"[^$%]*(?<!\\)"  # up to the next $ or %, without backslashes at the end
"""On Windows, such a piece of a word gets quotes of its own, as in ``budget$"2026"``.

PowerShell expands ``$name`` within double quotes, and cmd.exe ``%name%``, but neither if a quote follows the sign.
A backslash would escape a closing quote, and PowerShell ends a word that begins with a quote at the next one.
"""


def few(names: Sequence[str], most: int = 5) -> str:
    """Return the first few names as text."""
    return ", ".join(names[:most]) + (", …" if len(names) > most else "")
