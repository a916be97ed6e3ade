"""Look columns up by name, in any spelling, and find the line of a file that is the header of its table."""

import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from medvid_standard.tables.numbers import normalise_unit
from medvid_standard.tables.text import Line

Synonyms = Mapping[str, Sequence[str]]
"""Each expected column → the names that it may have in a file, the best first."""

WIDE_TABLE_COLUMNS = 1000
"""A table with more columns than this is neither searched nor padded line by line."""

HEADER_SEARCH_LINES = 50
"""The header must be among this many first lines."""

_NAME_WITH_UNIT = re.compile(  # "LVIDd (mm)", "LVIDd [mm]" or "EF %"
    r"(?P<name>.+?)(?:[(\[](?P<unit>[^()\[\]]{1,12})[)\]]|(?P<percent>%))"
)


def column_key(name: str) -> str:
    """Return a name without case, spaces and punctuation: ``groupid`` for ``Group ID``."""
    name = unicodedata.normalize("NFKC", name).casefold()
    return name if name.isalnum() else re.sub(r"[\W_]", "", name)


def split_header(name: str) -> tuple[str, str]:
    """Return a column's name and the unit behind it, if any: ``LVIDd`` and ``mm`` for ``LVIDd (mm)``."""
    match = _NAME_WITH_UNIT.fullmatch(name) if name.endswith((")", "]", "%")) else None
    if match is None:
        return name, ""
    unit = normalise_unit(match["unit"] or match["percent"])
    if not unit:  # the brackets hold something else, as in "EF (echo)"
        return name, ""
    return match["name"].strip(), unit


class HeaderIndex:
    """The column names of a header line, indexed for lookup by exact, normalised or unit-less name."""

    def __init__(self, names: Iterable[str]) -> None:
        self._by_lower_case: dict[str, list[str]] = {}
        self._by_key: dict[str, list[str]] = {}
        self._by_key_without_unit: dict[str, list[str]] = {}
        for name in filter(None, names):
            self._by_lower_case.setdefault(name.lower(), []).append(name)
            self._by_key.setdefault(column_key(name), []).append(name)
            base_name, unit = split_header(name)
            if unit:
                self._by_key_without_unit.setdefault(column_key(base_name), []).append(name)

    def matches(self, names: Sequence[str]) -> list[str]:
        """Return the best matching columns for the first of these names that has any; several if they tie."""
        for name in names:
            if columns := self._look_up(name):
                return columns
        return []

    def _look_up(self, name: str) -> list[str]:
        """Return the columns that match a name, by the first rule that finds any.

        1. Exactly, if the name has capitals: ``EF`` prefers the column ``EF`` to ``ef``.
        2. In any case: ``ef`` finds ``EF``.
        3. Without spaces and punctuation: ``group_id`` finds ``Group ID``.
        4. Without the column's unit: ``ef`` finds ``EF (%)``.
        """
        in_any_case = self._by_lower_case.get(name.lower(), [])
        has_capitals = name != name.lower()
        if has_capitals and name in in_any_case:
            return [column for column in in_any_case if column == name]
        if in_any_case:
            return in_any_case
        key = column_key(name)
        if not key:  # the name is only punctuation
            return []
        return self._by_key.get(key) or self._by_key_without_unit.get(key, [])


class HeaderLine(NamedTuple):
    """The index of the header among the lines, and how many of the expected columns it has."""

    line_index: int
    num_matches: int


def find_header(lines: Sequence[Line], expected_columns: Synonyms) -> HeaderLine:
    """Return the line near the top that has most of the expected columns.

    In a tie the first line wins, but a line of one cell, such as a title, loses to a wider one.
    """
    if not lines:
        return HeaderLine(line_index=0, num_matches=0)
    top_lines = [cells for _, cells in lines[:HEADER_SEARCH_LINES]]
    widths = [sum(map(bool, cells)) for cells in top_lines]  # the numbers of filled cells
    [(typical_width, _)] = Counter(widths).most_common(1)

    candidates = []
    for line_index, (cells, width) in enumerate(zip(top_lines, widths, strict=True)):
        # In a line of one or two cells, "Patient:" introduces a value, and names no column.
        header = HeaderIndex({cell for cell in cells if width > 2 or not cell.endswith(":")})
        num_matches = sum(bool(header.matches(names)) for names in expected_columns.values())
        candidates.append(HeaderLine(line_index, num_matches))
        is_full_width = width >= max(typical_width, 2)
        has_enough_matches = num_matches >= min(2, len(expected_columns)) or width > WIDE_TABLE_COLUMNS
        if num_matches and is_full_width and has_enough_matches:
            break  # the lines below are data

    def rank(line: HeaderLine) -> tuple[int, bool]:
        is_title = widths[line.line_index] < min(typical_width, 2)
        return line.num_matches, not is_title

    return max(candidates, key=rank)
