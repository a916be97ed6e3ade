"""Keep the paths that name patients out of errors, and so out of all records, tables and logs that quote these.

A file may fail at any time, in any reader. So the paths are known to the whole process, and `MedvidError` replaces them
whenever its text is asked for. The user finds the file of a case in ``paths.csv``.
"""

import os
import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress

from medvid_core.errors import MedvidError

_LABELS: dict[str, str] = {}
"""Absolute path → what stands for it in a text."""
_LAST_WORDS: set[str] = set()
"""Those of the paths in `_LABELS`. A text is searched for paths only where one of them ends."""

_WORD = re.compile(r"[^\W_]*")
_PATH_START = re.compile(r"""(?<![^\s'"(\[=])(?=\S)""")
_PATH_END = re.compile(r"""(?<=\S)(?=[\s'",;:)\]/\\]|\.(?!\w)|$)""")
_FOLDER_OR_ENDING = re.compile(r"[/\\]\S|\w\.\w")  # a plain word is no path, although a folder may be called so
_PHRASE_START = re.compile(r"(?<![^\W_])(?=\S)")
_PHRASE_END = re.compile(r"(?<=\S)(?![^\W_])")
_LONGEST_PATH = 1024
_LONGEST_PHRASE = 256


def mark_private(labels: Mapping[str, str]) -> None:
    """Let each label stand for its path in all errors and logs of this process."""
    absolute = {os.path.abspath(path): label for path, label in labels.items()}
    _LAST_WORDS.update(list_last_words(absolute))
    _LABELS.update(absolute)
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

    last_words = _LAST_WORDS if labels is _LABELS else list_last_words(labels)
    ends = [end for end in _list_matches(_PATH_END, text) if _find_last_word(text, end) in last_words]
    return _replace_longest(text, _PATH_START, lambda start: _select_ends(text, start, ends, _LONGEST_PATH), find_label)


def find_paths(text: str) -> list[str]:
    """Return the existing files and folders that a text quotes. Their names may hold spaces."""
    paths = []
    ends = _list_matches(_PATH_END, text)

    def list_ends(start: int) -> Iterator[int]:
        if (sign := _FOLDER_OR_ENDING.search(text, start, start + _LONGEST_PATH)) is None:
            return
        for end in _select_ends(text, start, ends, _LONGEST_PATH):
            path = text[start:end]
            if " " in path and text[end : end + 1] in (os.sep, os.altsep) and not os.path.lexists(path):
                return  # words of the message: nothing lies below a folder that does not exist
            if end >= sign.end():
                yield end

    def note_path(start: int, end: int) -> str | None:
        path = text[start:end]
        if not os.path.lexists(path):
            return None
        paths.append(path)
        return path

    _replace_longest(text, _PATH_START, list_ends, note_path)
    return paths


def replace_phrases(text: str, find_substitute: Callable[[str, bool], str | None], last_words: Set[str]) -> str:
    """Replace the longest runs of whole words that have a substitute, given a run and whether it is in quotes.

    Runs outside quotes are tried only if they end in one of the ``last_words``: see `list_last_words`.
    """

    def find_at(start: int, end: int) -> str | None:
        quotes = text[start - 1 : start] + text[end : end + 1]
        return find_substitute(text[start:end], quotes in ("''", '""'))

    ends = _list_matches(_PHRASE_END, text)
    ends = [end for end in ends if text.startswith(("'", '"'), end) or _find_last_word(text, end) in last_words]
    return _replace_longest(
        text, _PHRASE_START, lambda start: _select_ends(text, start, ends, _LONGEST_PHRASE), find_at
    )


def list_last_words(phrases: Iterable[str]) -> set[str]:
    """Return the letters and digits in which each phrase ends; the empty word for one that ends in a sign."""
    return {_find_last_word(phrase, len(phrase)) for phrase in phrases}


def _find_last_word(text: str, end: int) -> str:
    backwards = text[max(0, end - _LONGEST_PHRASE) : end][::-1]
    return match[0][::-1] if (match := _WORD.match(backwards)) else ""


def _list_matches(pattern: re.Pattern[str], text: str) -> list[int]:
    return [match.start() for match in pattern.finditer(text)]


def _select_ends(text: str, start: int, ends: Sequence[int], longest: int) -> Sequence[int]:
    """Return those of the sorted ends that follow a start closely enough, and in the same line."""
    line_end = text.find("\n", start, start + longest)
    limit = start + longest if line_end < 0 else line_end
    return ends[bisect_left(ends, start + 1) : bisect_right(ends, limit)]


def _replace_longest(
    text: str, start: re.Pattern[str], list_ends: Callable[[int], Iterable[int]], find: Callable[[int, int], str | None]
) -> str:
    """From left to right, replace the longest stretch from a start to one of its ends for which something is found."""
    pieces = []
    done = 0
    for first in _list_matches(start, text):
        if first < done:
            continue
        for last in sorted(list_ends(first), reverse=True):
            if (substitute := find(first, last)) is not None:
                pieces += [text[done:first], substitute]
                done = last
                break
    return "".join([*pieces, text[done:]])
