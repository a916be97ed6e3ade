"""Match names across sources, such as a model's classes and a data set's, despite differences in spelling.

A name is reduced to a key, and names match if their keys are equal. From strict to lenient: `id_key` ignores case and
number formatting, `name_key` also separators, `term_key` also resolves aliases, and `number_key` also ignores a unit.
"""

import contextlib
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable

from medvid.measuring.quantities import split_unit
from medvid.measuring.vocabulary import find_term, fold_name

INVISIBLE_CHARACTERS = "\u00ad\u200b\u200c\u200d\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\ufeff"

_ASCII_EQUIVALENTS = str.maketrans(
    dict.fromkeys("\u2212\u2010\u2011\u2012\u2013", "-")
    | {"\u2019": "'", "\u066b": ".", "\u066a": "%"}
    | dict.fromkeys(INVISIBLE_CHARACTERS, "")
)
_MISSING_VALUE = re.compile(r"[-—?._/*]+|n[./]? ?[ad]\.?|#n/a|nan|null|k\. ?a\.?|\\n|\(blank\)")


def term_key(name: str) -> str:
    """Return what all spellings and aliases of a name have in common."""
    entry = find_term(name_key(name))
    return fold_name(entry.name) if entry else name_key(name)


def number_key(name: str) -> str:
    """Return the `term_key` of a number's name, without a unit at its end."""
    return term_key(split_unit(name)[0])


def build_key(name_groups: Iterable[Collection[str]], key: Callable[[str], str] = term_key) -> Callable[[str], object]:
    """Return a key function under which matching names are equal, and the names within each group stay distinct.

    If a group has two names for one term, it means two different things by them. Such names are compared by `name_key`
    instead and, if that does not distinguish them either, by their exact text.
    """
    key_functions = key, name_key
    ambiguous = set()
    for names in name_groups:
        counts = Counter((function, function(name)) for name in names for function in key_functions)
        ambiguous |= {tagged_key for tagged_key, count in counts.items() if count > 1}

    def get_unambiguous_key(name: str) -> object:
        for function in key_functions:
            tagged_key = function, function(name)
            if tagged_key not in ambiguous:
                return tagged_key
        return name

    return get_unambiguous_key


def match_names(names: Collection[str], known: Collection[str], numbers: bool = False) -> dict[str, str]:
    """Map names to the ``known`` names that mean the same, one to one. Names without a match are omitted."""
    key = build_key([names, known], number_key if numbers else term_key)
    by_key = {key(name): name for name in known}
    return {name: by_key[key(name)] for name in names if key(name) in by_key}


def respell(name: str, known: Collection[str], numbers: bool = False) -> str:
    """Return the known name that means the same, or the name itself if there is none."""
    return match_names([name], known, numbers).get(name, name)


def normalise_characters(text: str) -> str:
    """Return a text with ordinary digits, spaces and minus signs."""
    return text if text.isascii() else unicodedata.normalize("NFKC", text).translate(_ASCII_EQUIVALENTS)


def is_missing_value(text: str) -> bool:
    """Return whether a table cell holds a marker for a missing value, such as ``?``, ``-`` or ``n.a.``."""
    return bool(_MISSING_VALUE.fullmatch(normalise_characters(text).lower()))


def name_key(text: str) -> str:
    """Return what the spellings of a name share: ``B-lines`` and ``b lines``, ``1`` and ``1.0`` and ``01``."""
    key = id_key(text)
    if re.fullmatch(r"-?\d+,\d+", key):  # a decimal comma
        key = key.replace(",", ".")
    return fold_name(key).rstrip(".") or text


def id_key(text: str) -> str:
    """Return what the spellings of an id share: ``P01`` and ``p01``, ``101`` and ``101.0`` and ``0101``."""
    if not text.isascii():
        with contextlib.suppress(UnicodeError):  # UTF-8 that a program has read as Windows-1252
            text = text.encode("cp1252").decode()
    text = " ".join(normalise_characters(text).casefold().split())
    number = re.fullmatch(r"\+?(-?)([0-9]+)(?:[.,]0{1,2}|\.0+)?", text)
    return number[1] + (number[2].lstrip("0") or "0") if number else text
