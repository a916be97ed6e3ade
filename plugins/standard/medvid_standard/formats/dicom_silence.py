"""Suppress pydicom's warnings and logs, which quote header values and may thus reveal a patient's name.

Several threads read DICOM files at once, while the warnings of other threads must still be shown. Unless Python runs
with context-aware warnings, all threads share one list of warning filters. `silence_pydicom` therefore inserts a filter
that matches only in a thread that is inside such a block, and removes it afterwards. No lock is needed.
"""

import functools
import importlib
import logging
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, cast


class _ThreadState(threading.local):
    """The `silence_pydicom` blocks that are open in this thread, the innermost last.

    Each block records the lists into which it inserted `_IGNORE`, so that it can remove it again. There may be several,
    because `warnings.catch_warnings` in another thread replaces ``warnings.filters`` with a copy.
    """

    def __init__(self) -> None:
        self.blocks: list[list[list[Any]]] = []


class _ReadingThreadMatcher:
    """Replaces a warning filter's regular expression, and matches any warning of a thread that is reading DICOM.

    `warnings.catch_warnings` cannot be used, as it is not thread-safe.
    """

    pattern = "(?!)"  # for libraries that copy the filters to other processes

    def match(self, text: str) -> bool:
        return bool(_thread_state.blocks)


_thread_state = _ThreadState()
_IGNORE = ("ignore", _ReadingThreadMatcher(), Warning, None, 0)


def _ignore_warnings() -> None:
    """Put the filter before all others until this thread's innermost block ends."""
    filters = cast(list[Any], warnings.filters)
    filters.insert(0, _IGNORE)
    _thread_state.blocks[-1].append(filters)


def _is_logged(record: logging.LogRecord) -> bool:
    """Return whether to keep a log record of pydicom: not if this thread is inside `silence_pydicom`.

    pydicom logs a problem just before it warns about it. So this is also the moment to put `_IGNORE` first again, in
    case another thread has changed the warning filters since the block began.
    """
    if _thread_state.blocks and _IGNORE not in cast(list[Any], warnings.filters)[:1]:
        _ignore_warnings()
    return not _thread_state.blocks


@functools.cache
def _install_log_filters() -> None:
    """Attach the filter to every logger of pydicom: a logger does not apply the filters of its parents."""
    importlib.import_module("pydicom.pixels.decoders")  # its loggers exist once it is imported
    for name in list(logging.Logger.manager.loggerDict):
        if name.split(".")[0] == "pydicom":
            logging.getLogger(name).addFilter(_is_logged)


@contextmanager
def silence_pydicom() -> Iterator[None]:
    """Suppress pydicom's warnings and log records: they quote values, which may be names."""
    _install_log_filters()
    _thread_state.blocks.append([])
    try:
        if sys.flags.context_aware_warnings:  # each thread has its own filters
            with warnings.catch_warnings(action="ignore"):
                yield
        else:
            _ignore_warnings()
            yield
    finally:
        for filters in _thread_state.blocks.pop():
            with suppress(ValueError):  # the filters were reset
                filters.remove(_IGNORE)
