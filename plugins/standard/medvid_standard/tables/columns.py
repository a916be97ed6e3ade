"""Parse the cells of a column as numbers, dates, times or names. Ambiguous cells are resolved by the other cells.

For example:

- ``1,234`` is 1.234 in a column that also has ``0,5``, and 1234 in one that has ``1,234,567``.
- ``03/04/2021`` is the 3rd of April in a column that also has ``25/04/2021``.
- ``benign`` becomes ``Benign`` in a column where that spelling is commoner.

A number or date that the table does not settle raises a `DataError` that names its row. A *placeholder* is a
cell that means "unknown", such as ``?``. A *note* is a warning for the user; the methods add theirs to ``notes``.
"""

import datetime
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.identifiers import is_identifying
from medvid.cohort.notes import reword
from medvid.measuring.names import id_key, is_missing_value
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_standard.tables.classes import (
    find_class_placeholders,
    normalise_numeric_classes,
    warn_of_suspicious_classes,
)
from medvid_standard.tables.column_numbers import resolve_numbers
from medvid_standard.tables.dates import (
    clock_seconds,
    explain_unreadable_date,
    find_proven_orders,
    list_possible_dates,
    parse_date_candidates,
)
from medvid_standard.tables.numbers import ParsedNumber, advise_on_non_number, normalise_unit, parse_number_cell
from medvid_standard.tables.spellings import group_spellings, is_placeholder, loose_key, quote_spellings

MAX_QUOTED_CHARACTERS = 60
"""How much of a cell a message quotes."""

_MAX_LISTED_IDS = 3
_SCIENTIFIC_NOTATION = re.compile(r"\d(?:[.,]\d+)?[Ee]\+\d\d")


def format_rows(numbers: Iterable[int]) -> str:
    """Return ``row 3`` or ``rows 3, 5, …``."""
    names = [str(number) for number in sorted(set(numbers))]
    if len(names) == 1:
        return f"row {names[0]}"
    total = f" ({len(names)} in all)" if len(names) > 5 else ""
    return f"rows {join_truncated(names)}{total}"


@dataclass(frozen=True)
class TableColumn:
    """One column. Its methods return values by row number, without the rows whose value is unknown.

    Attributes:
        table: the file.
        name: the column's name in messages.
        texts: row number → cell; empty cells are omitted.
        notes: the list to which warnings are added.
        get_decimal_mark: returns the decimal mark that the whole table uses; empty if unknown.
        table_description: what notes call the table; empty for the name of its file.
    """

    table: Path
    name: str
    texts: Mapping[int, str]
    notes: list[Note] = field(default_factory=list)
    get_decimal_mark: Callable[[], str] = str  # str() is "": unknown
    table_description: str = ""

    def format_location(self, row: int) -> str:
        """Return file, row and column, as the prefix of an error message."""
        return f"{self.table}, row {row}, column {self.name}"

    def add_note(self, text: Note) -> None:
        """Add a warning, unless it is already there. ``text`` completes the sentence "In FILE, column NAME, …"."""
        title = self.table_description or self.table.name
        note = reword(text, f"In {title}, column {self.name}, {text}.")
        if note not in self.notes:
            self.notes.append(note)

    def drop_placeholders(self, is_unknown: Callable[[str], bool] = is_placeholder) -> dict[int, str]:
        """Return the cells that are not placeholders such as ``?``; the placeholders get a note."""
        placeholders = {text for text in set(self.texts.values()) if is_unknown(text)}
        self._note_placeholders(placeholders)
        return {row: text for row, text in self.texts.items() if text not in placeholders}

    def _note_placeholders(self, placeholders: set[str]) -> None:
        if placeholders:
            rows = format_rows(row for row, text in self.texts.items() if text in placeholders)
            self.add_note(f"{quote_spellings(sorted(placeholders))} in {rows} is treated as unknown")

    def numbers(self, unit: str = "") -> dict[int, float]:
        """Read numbers.

        Args:
            unit: the unit to convert to. A cell without a unit is in the header's, or else in this one. By default,
                numbers are converted to the header's unit; if it names none, all cells must have the same.

        Raises:
            DataError: a cell is not one number, ``1,234`` could mean two, or units do not fit.
        """
        texts = self.drop_placeholders(lambda text: is_placeholder(text) or text.lower() == "none")
        parsed = {text: parse_number_cell(text) for text in set(texts.values())}
        numbers: dict[int, ParsedNumber] = {}
        for row, text in texts.items():
            if (number := parsed[text]) is None:
                raise DataError(
                    f"{self.format_location(row)}: {text[:MAX_QUOTED_CHARACTERS]!r} is not a number. "
                    f"{advise_on_non_number(text)}"
                )
            numbers[row] = number
        return resolve_numbers(self, numbers, target_unit=normalise_unit(unit) or unit)

    def seconds(self) -> dict[int, float]:
        """Read seconds, or clock times: ``1:05`` is 65 seconds, and so is ``0:01:05``.

        Raises:
            DataError: a cell is neither.
        """
        clock_times = {row: time for row, text in self.texts.items() if (time := clock_seconds(text)) is not None}
        other_texts = {row: text for row, text in self.texts.items() if row not in clock_times}
        other_cells = replace(self, texts=other_texts)
        seconds = clock_times | other_cells.numbers("s")
        return dict(sorted(seconds.items()))

    def dates(self) -> dict[int, datetime.datetime]:
        """Read dates, with or without a time of day; only one in ISO form can have a time zone.

        The other cells decide whether ``03/04/2021`` has the day first; see `list_possible_dates`. Errors do not quote
        the cell, since a date may identify a patient.

        Raises:
            DataError: a cell is no date, or the order of day and month is unknown.
        """
        texts = self.drop_placeholders()
        candidates_by_text = {text: parse_date_candidates(text) for text in set(texts.values())}
        proven_orders = find_proven_orders(candidates_by_text.values())
        date_by_row = {}
        for row, text in texts.items():
            dates = list_possible_dates(text, candidates_by_text[text], proven_orders)
            if len(dates) != 1:
                reason = explain_unreadable_date(text, is_ambiguous=len(dates) > 1)
                raise DataError(
                    f"{self.format_location(row)}: the date is ambiguous or invalid ({reason}). "
                    "Write it as year-month-day: 2020-12-31."
                )
            date_by_row[row] = dates.pop()
        return date_by_row

    def unify_spellings(
        self, configured: Sequence[str] = (), setting: str = "", texts: Sequence[str] = ()
    ) -> dict[str, str]:
        """Map each text to its canonical spelling: the configured one, else the commonest. Merges get a note.

        Args:
            configured: names that the user has listed in a setting. They stay distinct, however similar they are.
            setting: the name of that setting without ``dataset.``, for the notes.
            texts: the single names, if a cell may hold several, as ``a|b`` does. Default: the cells.
        """
        texts = texts or list(self.texts.values())
        configured_names = set(configured)
        canonical = {text: text for text in texts}
        remedy = f"; if they are separate classes, list all in dataset.{setting}" if setting else ""
        for group in group_spellings([*texts, *configured_names]):
            configured_spellings = [text for text in group if text in configured_names]
            if len(configured_spellings) > 1:  # the user tells them apart
                continue
            used_spellings = [text for text in group if text in canonical]
            name = configured_spellings[0] if configured_spellings else group[0]  # the commonest comes first
            canonical |= dict.fromkeys(used_spellings, name)
            if len(used_spellings) > 1:
                self.add_note(f"{quote_spellings(used_spellings)} are treated as one name, {name!r}{remedy}")
        return canonical

    def classes(self, configured: Sequence[str] = (), setting: str = "", texts: Sequence[str] = ()) -> dict[str, str]:
        """Map each text to the name of its class; to an empty name for a placeholder such as ``?``.

        Spellings are merged by `unify_spellings`, which has the same arguments. ``1.0`` becomes ``1`` only if all
        classes are whole numbers: beside ``1.10`` it is a version.
        """
        texts = texts or list(self.texts.values())
        configured_names = set(configured)
        placeholders = find_class_placeholders(set(texts), configured_names)
        self._note_placeholders(placeholders.intersection(self.texts.values()))
        class_by_text = self.unify_spellings(configured, setting, texts) | dict.fromkeys(placeholders, "")
        class_by_text = normalise_numeric_classes(class_by_text, configured_names)
        class_counts = Counter(class_by_text[text] for text in texts if class_by_text[text])
        for warning in warn_of_suspicious_classes(class_counts, configured_names):
            self.add_note(warning)
        return class_by_text

    def ids(self, kind: str) -> dict[int, str]:
        """Read the ids of patients or studies. Different spellings of an id become the commonest one, with a note.

        Args:
            kind: what they name, for the notes.

        Raises:
            DataError: a spreadsheet has rounded an id, so that several may have become one.
        """
        self.check_ids()
        known_ids = self.drop_placeholders(lambda text: is_missing_value(text) and not text.isalpha())

        # Ids with the same `id_key` are merged. Those that are merely similar, as P-01 and p1 are, only get a note.
        merged_groups = group_spellings(known_ids.values(), id_key)
        if merged_groups:
            self.add_note(f"{self._describe_spellings(merged_groups)} are treated as one {kind}: spell it in one way")
        commonest_spelling = {text: group[0] for group in merged_groups for text in group}
        id_by_row = {row: commonest_spelling.get(text, text) for row, text in known_ids.items()}
        if similar_groups := group_spellings(id_by_row.values(), loose_key):
            spellings = self._describe_spellings(similar_groups)
            self.add_note(f"{spellings} are treated as different: if they are one {kind}, spell it one way")
        if placeholders := sorted({text for text in id_by_row.values() if _is_placeholder_id(text)}):
            self.add_note(f"all rows with {quote_spellings(placeholders)} are treated as one {kind}")
        return id_by_row

    def _describe_spellings(self, groups: Sequence[Sequence[str]]) -> str:
        """Return the spellings of the first few ids for a note; only their rows if they identify patients."""
        if not is_identifying(self.name):
            return join_truncated([quote_spellings(group) for group in groups], _MAX_LISTED_IDS)
        first_groups = groups[: _MAX_LISTED_IDS + 1]  # one more, so that the list is shown as truncated
        rows_of_ids = ([row for row, text in self.texts.items() if text in group] for group in first_groups)
        return join_truncated([f"the spellings in {format_rows(rows)}" for rows in rows_of_ids], _MAX_LISTED_IDS)

    def check_ids(self) -> None:
        """Raise a `DataError` for ids such as ``1.23E+11``, whose last digits a spreadsheet has dropped."""
        for row, text in self.texts.items():
            if _SCIENTIFIC_NOTATION.fullmatch(text):
                raise DataError(
                    f"{self.format_location(row)}: a spreadsheet has rounded the id to the form 1.23E+11. "
                    "Export the table again with this column as text."
                )


def _is_placeholder_id(text: str) -> bool:
    """Whether an id is ``same``, or a placeholder of more than two characters, such as ``unknown``."""
    return (len(text) > 2 and is_placeholder(text)) or text.lower() == "same"
