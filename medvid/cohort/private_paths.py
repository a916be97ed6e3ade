"""Hide paths that identify patients from error messages, and so from all records, tables and logs that quote them.

Any reader may fail on a file at any time. The private paths are therefore registered for the whole process, and
`MedvidError` replaces them whenever it is converted to text. The user can look up a case's file in ``paths.csv``.
"""

import os
import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress

from medvid_core.errors import MedvidError

_LABELS: dict[str, str] = {}
"""Absolute path → the label that replaces it in messages."""
_LAST_WORDS: set[str] = set()
"""The last word of each path in `_LABELS`. For speed, a text is searched for paths only where one of them ends."""

_WORD = re.compile(r"[^\W_]*")
_PATH_START = re.compile(r"""(?<![^\s'"(\[=])(?=\S)""")
_PATH_END = re.compile(r"""(?<=\S)(?=[\s'",;:)\]/\\]|\.(?!\w)|$)""")
_SEPARATOR_OR_EXTENSION = re.compile(r"[/\\]\S|\w\.\w")  # a plain word is no path, although a folder may be called so
_PHRASE_START = re.compile(r"(?<![^\W_])(?=\S)")
_PHRASE_END = re.compile(r"(?<=\S)(?![^\W_])")
_MAX_PATH_LENGTH = 1024
_MAX_PHRASE_LENGTH = 256


def mark_private(labels: Mapping[str, str]) -> None:
    """Register path → label, so that the label replaces the path in all errors and logs of this process."""
    absolute = {os.path.abspath(path): label for path, label in labels.items()}
    _LAST_WORDS.update(list_last_words(absolute))
    _LABELS.update(absolute)
    MedvidError.conceal = hide_paths


def mark_public(paths: Iterable[str]) -> None:
    """Undo `mark_private` for some files and their folders."""
    if not _LABELS:
        return
    for path in map(os.path.abspath, paths):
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
        return (
            labels.get(os.path.normpath(os.path.join(folder, path))) if _SEPARATOR_OR_EXTENSION.search(path) else None
        )

    last_words = _LAST_WORDS if labels is _LABELS else list_last_words(labels)
    ends = [end for end in _list_match_positions(_PATH_END, text) if _find_last_word(text, end) in last_words]
    return _replace_longest(
        text, _PATH_START, lambda start: _select_ends(text, start, ends, _MAX_PATH_LENGTH), find_label
    )


def find_paths(text: str) -> list[str]:
    """Return the existing files and folders that a text quotes. Their names may hold spaces."""
    paths = []
    ends = _list_match_positions(_PATH_END, text)

    def list_ends(start: int) -> Iterator[int]:
        if (marker := _SEPARATOR_OR_EXTENSION.search(text, start, start + _MAX_PATH_LENGTH)) is None:
            return
        for end in _select_ends(text, start, ends, _MAX_PATH_LENGTH):
            path = text[start:end]
            if " " in path and text[end : end + 1] in (os.sep, os.altsep) and not os.path.lexists(path):
                return  # the rest is message text: a path cannot continue below a folder that does not exist
            if end >= marker.end():
                yield end

    def record_path(start: int, end: int) -> str | None:
        path = text[start:end]
        if not os.path.lexists(path):
            return None
        paths.append(path)
        return path

    _replace_longest(text, _PATH_START, list_ends, record_path)
    return paths


def replace_phrases(text: str, find_substitute: Callable[[str, bool], str | None], last_words: Set[str]) -> str:
    """Replace the longest runs of whole words for which ``find_substitute(phrase, is_quoted)`` returns a text.

    Runs outside quotes are tried only if they end in one of the ``last_words``: see `list_last_words`.
    """

    def find_at(start: int, end: int) -> str | None:
        quotes = text[start - 1 : start] + text[end : end + 1]
        return find_substitute(text[start:end], quotes in ("''", '""'))

    ends = _list_match_positions(_PHRASE_END, text)
    ends = [end for end in ends if text.startswith(("'", '"'), end) or _find_last_word(text, end) in last_words]
    return _replace_longest(
        text, _PHRASE_START, lambda start: _select_ends(text, start, ends, _MAX_PHRASE_LENGTH), find_at
    )


def list_last_words(phrases: Iterable[str]) -> set[str]:
    """Return the last word (letters and digits) of each phrase; an empty string if it ends in punctuation."""
    return {_find_last_word(phrase, len(phrase)) for phrase in phrases}


def _find_last_word(text: str, end: int) -> str:
    backwards = text[max(0, end - _MAX_PHRASE_LENGTH) : end][::-1]
    return match[0][::-1] if (match := _WORD.match(backwards)) else ""


def _list_match_positions(pattern: re.Pattern[str], text: str) -> list[int]:
    return [match.start() for match in pattern.finditer(text)]


def _select_ends(text: str, start: int, ends: Sequence[int], max_length: int) -> Sequence[int]:
    """Return the positions in the sorted ``ends`` that are within ``max_length`` after ``start``, in the same line."""
    line_end = text.find("\n", start, start + max_length)
    limit = start + max_length if line_end < 0 else line_end
    return ends[bisect_left(ends, start + 1) : bisect_right(ends, limit)]


def _replace_longest(
    text: str,
    start_pattern: re.Pattern[str],
    list_ends: Callable[[int], Iterable[int]],
    find_substitute: Callable[[int, int], str | None],
) -> str:
    """Replace spans of a text from left to right, always taking the longest that has a substitute.

    A span begins at a match of ``start_pattern``, and ends at one of the positions that ``list_ends`` returns for it.
    """
    chunks = []
    position = 0
    for start in _list_match_positions(start_pattern, text):
        if start < position:
            continue
        for end in sorted(list_ends(start), reverse=True):
            if (substitute := find_substitute(start, end)) is not None:
                chunks += [text[position:start], substitute]
                position = end
                break
    return "".join([*chunks, text[position:]])
