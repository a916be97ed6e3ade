"""Replace phrases (runs of whole words) and paths in a message, in which nothing marks where they begin and end.

Both may contain spaces. So each possible start is tried from left to right, and for each start the possible ends, the
furthest first. If both ``Jo Doe`` and ``Jo`` have a substitute, then all of ``Jo Doe`` is replaced.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence, Set
from typing import NamedTuple

# [^\W_] is a letter or digit. The last two patterns match positions between characters.
_WORD = re.compile(r"[^\W_]*")
_PHRASE_START = re.compile(r"(?<![^\W_])(?=\S)")  # before a visible character, and not after a letter or digit
_PHRASE_END = re.compile(r"(?<=\S)(?![^\W_])")  # after a visible character, and not before a letter or digit
_MAX_PHRASE_LENGTH = 256


class Replacement(NamedTuple):
    """The position at which a span of text ends, and what replaces the span."""

    end: int
    substitute: str


def replace_spans(
    text: str, start_pattern: re.Pattern[str], find_replacement: Callable[[int], Replacement | None]
) -> str:
    """Apply ``find_replacement(start)`` at each match of ``start_pattern`` that is not inside an earlier span."""
    chunks = []
    position = 0
    for start in list_match_positions(start_pattern, text):
        if start < position:
            continue
        replacement = find_replacement(start)
        if replacement is not None:
            chunks += [text[position:start], replacement.substitute]
            position = replacement.end
    return "".join([*chunks, text[position:]])


def replace_phrases(text: str, find_substitute: Callable[[str, bool], str | None], last_words: Set[str]) -> str:
    """Replace the longest phrases for which ``find_substitute(phrase, is_quoted)`` returns a text, and not None.

    For speed, a phrase is tried only if a quote follows it, or it ends in one of the ``last_words``. `list_last_words`
    makes these from the phrases that have a substitute.
    """
    ends = [
        end
        for end in list_match_positions(_PHRASE_END, text)
        if text.startswith(("'", '"'), end) or find_last_word(text, end) in last_words
    ]

    def find_replacement(start: int) -> Replacement | None:
        for end in reversed(select_ends(text, start, ends, _MAX_PHRASE_LENGTH)):
            surrounding_characters = text[start - 1 : start] + text[end : end + 1]
            is_quoted = surrounding_characters in ("''", '""')
            substitute = find_substitute(text[start:end], is_quoted)
            if substitute is not None:
                return Replacement(end, substitute)
        return None

    return replace_spans(text, _PHRASE_START, find_replacement)


def list_last_words(phrases: Iterable[str]) -> set[str]:
    """Return the last word (letters and digits) of each phrase; an empty string if it ends in punctuation."""
    return {find_last_word(phrase, len(phrase)) for phrase in phrases}


def find_last_word(text: str, end: int) -> str:
    """Return the letters and digits just before the position ``end``: ``mp4`` at the end of ``doe.mp4``."""
    backwards = text[max(0, end - _MAX_PHRASE_LENGTH) : end][::-1]
    return match[0][::-1] if (match := _WORD.match(backwards)) else ""


def list_match_positions(pattern: re.Pattern[str], text: str) -> list[int]:
    """Return the positions in a text at which a pattern matches."""
    return [match.start() for match in pattern.finditer(text)]


def select_ends(text: str, start: int, ends: Sequence[int], max_length: int) -> Sequence[int]:
    """Return the positions in the sorted ``ends`` that are within ``max_length`` after ``start``, in the same line."""
    line_end = text.find("\n", start, start + max_length)
    limit = start + max_length if line_end < 0 else line_end
    return ends[bisect_left(ends, start + 1) : bisect_right(ends, limit)]
