"""Portable file names for arbitrary text, and natural sorting of names."""

import itertools
import ntpath
import re
import unicodedata
from collections import Counter
from collections.abc import Sequence

from medvid_core.io.files import hash_text

_MAX_NAME_BYTES = 150
DIGITS = re.compile(r"([0-9]+)")


def make_safe_names(texts: Sequence[str]) -> list[str]:
    """Return a readable file name for each text, valid on every system: no path, not hidden, and all different.

    Letters and digits of any script stay, as do ``.``, ``_``, ``-``, ``=`` and ``+``; anything else becomes ``_``.
    Names that would then be the same, or differ in case only, get a short hash of their text. Names reserved by Windows
    are changed.
    """
    sanitised = [_sanitise(text) for text in texts]
    name_counts = Counter(name.casefold() for name in sanitised)
    names = [
        name if name_counts[name.casefold()] == 1 else f"{name}-{hash_text(text)}"
        for name, text in zip(sanitised, texts, strict=True)
    ]
    # Identical texts have identical hashes, so names may still collide. Number those.
    taken = set[str]()
    for index, name in enumerate(names):
        candidates = (name if number == 1 else f"{name}-{number}" for number in itertools.count(1))
        names[index] = next(candidate for candidate in candidates if candidate.casefold() not in taken)
        taken.add(names[index].casefold())
    return names


def _sanitise(text: str) -> str:
    name = re.sub(r"[^\w.=+-]+", "_", unicodedata.normalize("NFC", text)).strip("._-")
    # File systems limit a name's bytes. Long texts, such as paths, may begin alike, so a hash keeps them apart.
    if len(name.encode()) > _MAX_NAME_BYTES:
        name = f"{name.encode()[:_MAX_NAME_BYTES].decode(errors='ignore')}-{hash_text(text)}"
    return f"case-{name}" if not name or ntpath.isreserved(name) else name


def natural_key(text: str) -> tuple[tuple[int, int, str], ...]:
    """Return the key that sorts ``frame2`` before ``frame10``, digits before letters, ignoring case.

    Texts that differ only in case or leading zeros are sorted as plain text.
    """
    # Each token's key begins with 0 for digits and 1 for text. The final key, with -1, sorts a name before its
    # continuations, and breaks ties by the plain text.
    tokens = DIGITS.split(text)  # text, digits, text, digits, …, text
    keys = [_number_key(token) if index % 2 else (1, 0, token.lower()) for index, token in enumerate(tokens) if token]
    return (*keys, (-1, 0, text))


def _number_key(digits: str) -> tuple[int, int, str]:
    """Return a number's sort key: its length, then its digits. ``int`` would reject thousands of digits."""
    digits = digits.lstrip("0")
    return 0, len(digits), digits
