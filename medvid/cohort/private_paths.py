"""Keep the paths that name patients out of errors, and so out of all records, tables and logs that quote these.

A file may fail at any time, in any reader. So the paths are known to the whole process, and `MedvidError` replaces them
whenever its text is asked for. The user finds the file of a case in ``paths.csv``.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from medvid_core.errors import MedvidError

_LABELS: dict[str, str] = {}
"""Absolute path → what stands for it in a text."""

_PATH_START = re.compile(r"""(?<![^\s'"(\[=])(?=\S)""")
_PATH_END = re.compile(r"""(?<=\S)(?=[\s'",;:)\]/\\]|\.(?!\w)|$)""")
_FOLDER_OR_ENDING = re.compile(r"[/\\]\S|\w\.\w")  # a plain word is no path, although a folder may be called so
_PHRASE_START = re.compile(r"(?<![^\W_])(?=\S)")
_PHRASE_END = re.compile(r"(?<=\S)(?![^\W_])")
_LONGEST_PATH = 1024
_LONGEST_PHRASE = 256


def mark_private(labels: Mapping[str, str]) -> None:
    """Let each label stand for its path in all errors and logs of this process."""
    _LABELS.update((os.path.abspath(path), label) for path, label in labels.items())
    MedvidError.conceal = hide_paths


def mark_public(paths: Iterable[str]) -> None:
    """Undo `mark_private` for some files and their folders."""
    for path in map(os.path.abspath, paths if _LABELS else ()):
        _LABELS.pop(path, None)
        _LABELS.pop(os.path.dirname(path), None)


def hide_paths(text: str, labels: Mapping[str, str] = _LABELS) -> str:
    """Return a text with a label in place of each private path, or of each absolute path in ``labels``."""
    if not labels:
        return text
    folder = ""
    with suppress(OSError):  # the working directory has been removed
        folder = os.getcwd()

    def find_label(start: int, end: int) -> str | None:
        path = text[start:end]
        return labels.get(os.path.normpath(os.path.join(folder, path))) if _FOLDER_OR_ENDING.search(path) else None

    return _replace_longest(text, _PATH_START, _PATH_END, _LONGEST_PATH, find_label)


def find_paths(text: str) -> list[str]:
    """Return the existing files and folders that a text quotes. Their names may hold spaces."""
    paths = []

    def note_path(start: int, end: int) -> str | None:
        path = text[start:end]
        if not _FOLDER_OR_ENDING.search(path) or not os.path.lexists(path):
            return None
        paths.append(path)
        return path

    _replace_longest(text, _PATH_START, _PATH_END, _LONGEST_PATH, note_path)
    return paths


def replace_phrases(text: str, find_substitute: Callable[[str, bool], str | None]) -> str:
    """Replace the longest runs of whole words that have a substitute, given a run and whether it is in quotes."""

    def find_at(start: int, end: int) -> str | None:
        quotes = text[start - 1 : start] + text[end : end + 1]
        return find_substitute(text[start:end], quotes in ("''", '""'))

    return _replace_longest(text, _PHRASE_START, _PHRASE_END, _LONGEST_PHRASE, find_at)


def _replace_longest(
    text: str, start: re.Pattern[str], end: re.Pattern[str], longest: int, find: Callable[[int, int], str | None]
) -> str:
    """From left to right, replace the longest stretch between a start and an end for which something is found."""
    pieces = []
    done = 0
    for first in (match.start() for match in start.finditer(text)):
        if first < done:
            continue
        line_end = text.find("\n", first, first + longest)
        ends = [match.start() for match in end.finditer(text, first + 1, first + longest if line_end < 0 else line_end)]
        for last in reversed(ends):
            if (substitute := find(first, last)) is not None:
                pieces += [text[done:first], substitute]
                done = last
                break
    return "".join([*pieces, text[done:]])
