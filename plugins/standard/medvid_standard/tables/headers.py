"""Matching the names of columns, whatever their case and spacing."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence

from medvid_standard.tables.numbers import unit_named

_UNIT = re.compile(r"(.+?)(?:[(\[]([^()\[\]]{1,12})[)\]]|(%))")


def column_key(name: str) -> str:
    """Return a name without case, spaces and punctuation: ``groupid`` for ``Group ID``."""
    name = unicodedata.normalize("NFKC", name).casefold()
    return name if name.isalnum() else re.sub(r"[\W_]", "", name)


def split_header(name: str) -> tuple[str, str]:
    """Return a column's name and the unit behind it, if any: ``LVIDd`` and ``mm`` for ``LVIDd (mm)``."""
    found = _UNIT.fullmatch(name) if name.endswith((")", "]", "%")) else None
    unit = unit_named(found[2] or found[3]) if found else ""
    return (found[1].strip(), unit) if found and unit else (name, "")


class Header:
    """The names in a line, indexed so that a search does not depend on their number."""

    def __init__(self, names: Iterable[str]) -> None:
        self._lower: dict[str, list[str]] = {}
        self._keys: dict[str, list[str]] = {}
        self._bare: dict[str, list[str]] = {}
        for name in filter(None, names):
            self._lower.setdefault(name.lower(), []).append(name)
            self._keys.setdefault(column_key(name), []).append(name)
            if (bare := split_header(name))[1]:
                self._bare.setdefault(column_key(bare[0]), []).append(name)

    def matches(self, names: Sequence[str]) -> list[str]:
        """Return the columns that best fit the first of these names that any fits; several if they fit equally."""
        for name in names:
            found = self._lower.get(name.lower(), [])
            if name in found and name != name.lower():
                return [each for each in found if each == name]
            if key := column_key(name):
                found = found or self._keys.get(key) or self._bare.get(key, [])
            if found:
                return found
        return []
