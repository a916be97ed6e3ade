"""Hide paths that identify patients from error messages, and so from all records, tables and logs that quote them.

Any reader may fail on a file at any time. The private paths are therefore registered for the whole process, and
`MedvidError` replaces them whenever it is converted to text. The user can look up a case's file in ``paths.csv``.
For example, after ``mark_private({"/data/Jo Doe.mp4": "<3f9c/video>"})``::

    raised    /data/Jo Doe.mp4 cannot be read.
    shown     <3f9c/video> cannot be read.

A path may contain spaces, so several ends are tried for each position at which one may start, and the longest wins.
"""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from medvid.cohort.pseudonymisation.text_spans import (
    Replacement,
    find_last_word,
    list_last_words,
    list_match_positions,
    replace_spans,
    select_ends,
)
from medvid_core.errors import MedvidError

_LABELS: dict[str, str] = {}
"""Absolute path → the label that replaces it in messages."""
_LAST_WORDS: set[str] = set()
"""The last word of each path in `_LABELS`. For speed, a text is searched for paths only where one of them ends."""

_PATH_START = re.compile(r"""(?<![^\s'"(\[=])(?=\S)""")
"""A position where a path may start: at the start of the text, or after a space, a quote, an opening bracket or =."""
_PATH_END = re.compile(r"""(?<=\S)(?=[\s'",;:)\]/\\]|\.(?!\w)|$)""")
"""A position where a path may end: before a space, a quote, punctuation, a slash, or the end of the text."""
_SEPARATOR_OR_EXTENSION = re.compile(r"[/\\]\S|\w\.\w")
"""Occurs in ``videos/a`` and ``a.mp4``. A plain word is not taken for a path, although a folder may be called so."""
_MAX_PATH_LENGTH = 1024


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
    """Replace paths in a text by their ``labels`` (absolute path → label); by default, those of `mark_private`."""
    if not labels:
        return text
    working_folder = ""
    with suppress(OSError):  # the working directory has been removed
        working_folder = os.getcwd()
    last_words = _LAST_WORDS if labels is _LABELS else list_last_words(labels)
    ends = [end for end in list_match_positions(_PATH_END, text) if find_last_word(text, end) in last_words]

    def find_label(start: int) -> Replacement | None:
        for end in reversed(select_ends(text, start, ends, _MAX_PATH_LENGTH)):
            path = text[start:end]
            if not _SEPARATOR_OR_EXTENSION.search(path):
                continue
            absolute_path = os.path.normpath(os.path.join(working_folder, path))
            label = labels.get(absolute_path)
            if label is not None:
                return Replacement(end, label)
        return None

    return replace_spans(text, _PATH_START, find_label)


def find_paths(text: str) -> list[str]:
    """Return the existing files and folders that a text quotes. Their names may hold spaces."""
    ends = list_match_positions(_PATH_END, text)
    paths = []
    end_of_last_path = 0
    for start in list_match_positions(_PATH_START, text):
        if start < end_of_last_path:
            continue
        for candidate in reversed(_list_candidate_paths(text, start, ends)):
            if os.path.lexists(candidate):
                paths.append(candidate)
                end_of_last_path = start + len(candidate)
                break
    return paths


def _list_candidate_paths(text: str, start: int, ends: Sequence[int]) -> list[str]:
    """Return the parts of a text from ``start`` to one of the ``ends`` that could be a path, the shortest first."""
    first_separator_or_extension = _SEPARATOR_OR_EXTENSION.search(text, start, start + _MAX_PATH_LENGTH)
    if first_separator_or_extension is None:
        return []
    candidates = []
    for end in select_ends(text, start, ends, _MAX_PATH_LENGTH):
        candidate = text[start:end]
        is_before_slash = text[end : end + 1] in (os.sep, os.altsep)
        if " " in candidate and is_before_slash and not os.path.lexists(candidate):
            break  # the rest is message text: a path cannot continue below a folder that does not exist
        if end >= first_separator_or_extension.end():
            candidates.append(candidate)
    return candidates
