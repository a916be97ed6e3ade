"""The one rule by which the names of outputs, classes, numbers and points of two sides are matched."""

import contextlib
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable

from medvid.measuring.quantities import split_unit
from medvid.measuring.vocabulary import folded, term

INVISIBLE = "\u00ad\u200b\u200c\u200d\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\ufeff"

_PLAIN = str.maketrans(
    dict.fromkeys("\u2212\u2010\u2011\u2012\u2013", "-")
    | {"\u2019": "'", "\u066b": ".", "\u066a": "%"}
    | dict.fromkeys(INVISIBLE, "")
)
_NO_VALUE = re.compile(r"[-—?._/*]+|n[./]? ?[ad]\.?|#n/a|nan|null|k\. ?a\.?|\\n|\(blank\)")


def term_key(name: str) -> str:
    """Return what all spellings and aliases of a name have in common."""
    known = term(name_key(name))
    return folded(known.name) if known else name_key(name)


def number_key(name: str) -> str:
    """Return the `term_key` of a number's name, without a unit at its end."""
    return term_key(split_unit(name)[0])


def build_key(sides: Iterable[Collection[str]], key: Callable[[str], str] = term_key) -> Callable[[str], object]:
    """Return a function that has equal values for names that match.

    A side with two names of one term means two things by them. Only their spelling counts then, and if that does not
    tell them apart either, only their exact text.
    """
    keys = key, name_key
    counts = [Counter((each, each(name)) for name in names for each in keys) for names in sides]
    ambiguous = {value for count in counts for value, times in count.items() if times > 1}
    return lambda name: next(((each, each(name)) for each in keys if (each, each(name)) not in ambiguous), name)


def match_names(names: Collection[str], known: Collection[str], numbers: bool = False) -> dict[str, str]:
    """Map names to the ``known`` names that mean the same, one to one. Names without a match are left out."""
    key = build_key([names, known], number_key if numbers else term_key)
    by_key = {key(name): name for name in known}
    return {name: by_key[key(name)] for name in names if key(name) in by_key}


def respell(name: str, known: Collection[str], numbers: bool = False) -> str:
    """Return the known name that means the same, or the name itself if there is none."""
    return match_names([name], known, numbers).get(name, name)


def plain(text: str) -> str:
    """Return a text with ordinary digits, spaces and minus signs."""
    return text if text.isascii() else unicodedata.normalize("NFKC", text).translate(_PLAIN)


def is_gap(text: str) -> bool:
    """Whether a cell holds a sign that people type for no value: ``?``, ``-``, ``n.a.``."""
    return bool(_NO_VALUE.fullmatch(plain(text).lower()))


def name_key(text: str) -> str:
    """Return what the spellings of a name share: ``B-lines`` and ``b lines``, ``1`` and ``1.0`` and ``01``."""
    key = id_key(text)
    return folded(key.replace(",", ".") if re.fullmatch(r"-?\d+,\d+", key) else key).rstrip(".") or text


def id_key(text: str) -> str:
    """Return what the spellings of an id share: ``P01`` and ``p01``, ``101`` and ``101.0`` and ``0101``."""
    if not text.isascii():
        with contextlib.suppress(UnicodeError):  # UTF-8 that a program has read as Windows-1252
            text = text.encode("cp1252").decode()
    text = " ".join(plain(text).casefold().split())
    number = re.fullmatch(r"\+?(-?)([0-9]+)(?:[.,]0{1,2}|\.0+)?", text)
    return number[1] + (number[2].lstrip("0") or "0") if number else text
