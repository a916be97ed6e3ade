"""Parse the cells of a column as numbers, dates, times or names. Ambiguous cells are resolved by the other cells.

For example:

- ``1,234`` is 1.234 in a column that also has ``0,5``, and 1234 in one that has ``1,234,567``.
- ``03/04/2021`` is the 3rd of April in a column that also has ``25/04/2021``.
- ``benign`` becomes ``Benign`` in a column where that spelling is commoner.

A number or date that the table does not settle raises a `DataError` that names its row. `HeaderIndex` looks columns up
by name.
"""

import datetime
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from medvid.cohort.identifiers import is_identifying
from medvid.cohort.notes import reword
from medvid.measuring.names import id_key, is_missing_value, normalise_characters
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_standard.tables.classes import warn_of_suspicious_classes
from medvid_standard.tables.dates import clock_seconds, parse_date_candidates
from medvid_standard.tables.numbers import (
    ParsedNumber,
    advise_on_non_number,
    conversion_factor,
    normalise_unit,
    parse_number_cell,
    strip_decimal_zeros,
)
from medvid_standard.tables.spellings import group_spellings, is_placeholder, loose_key, quote_spellings

MAX_QUOTED_CHARACTERS = 60
"""How much of a cell a message quotes."""

_SCIENTIFIC_NOTATION = re.compile(r"\d(?:[.,]\d+)?[Ee]\+\d\d")

_NAME_WITH_UNIT = re.compile(r"(.+?)(?:[(\[]([^()\[\]]{1,12})[)\]]|(%))")


def format_rows(numbers: Iterable[int]) -> str:
    """Return ``row 3`` or ``rows 3, 5, …``."""
    names = [str(number) for number in sorted(set(numbers))]
    if len(names) == 1:
        return f"row {names[0]}"
    total = f" ({len(names)} in all)" if len(names) > 5 else ""
    return f"rows {join_truncated(names)}{total}"


def _is_placeholder_id(text: str) -> bool:
    """Whether an id is ``same``, or a placeholder of more than two characters, such as ``unknown``."""
    return (len(text) > 2 and is_placeholder(text)) or text.lower() == "same"


def _find_proven_orders(all_candidates: Iterable[Mapping[str, datetime.datetime]]) -> set[str]:
    """Return the orders of day and month that some cell proves: ``25/04/2021`` proves ``dmy``."""
    orders = {order for date_by_order in all_candidates if len(date_by_order) == 1 for order in date_by_order}
    return orders - {""}  # the key of a date whose order does not matter, such as 3 April 2021


def _list_possible_dates(
    text: str, date_by_order: Mapping[str, datetime.datetime], proven_orders: set[str]
) -> set[datetime.datetime]:
    """Return the dates that a cell may mean, given the orders of day and month that its column proves."""
    if len(date_by_order) == 1:
        return set(date_by_order.values())
    if proven_orders:
        orders = proven_orders
    elif re.match(r"\d+\. ?\d+\.", text):  # 03.04.2021
        orders = {"dmy"}
    else:
        orders = set(date_by_order)
    return {date_by_order[order] for order in orders if order in date_by_order}


def _explain_unreadable_date(text: str, has_candidates: bool) -> str:
    if re.fullmatch(r"\d{5}([.,]\d+)?", text):
        return "it may be a spreadsheet's count of days"
    if has_candidates:
        return "day and month could be in either order"
    return "it is not a calendar date"


def _find_class_placeholders(texts: set[str], configured_names: set[str]) -> set[str]:
    """Return the texts in a column of classes that mean "unknown"."""
    possible_classes = {text for text in texts if text.isalpha() and len(text) == 2}  # such as ND
    if any(text.startswith("+") for text in texts):
        possible_classes.add("-")  # the opposite of +
    return {text for text in texts - configured_names - possible_classes if is_missing_value(text)}


def _normalise_numeric_classes(class_by_text: Mapping[str, str], configured_names: set[str]) -> dict[str, str]:
    """Return text → class, with classes that are numbers in their plain form. Configured names stay as they are.

    A typographic minus becomes ``-``, so that the classes are ordered by value. ``1.0`` becomes ``1`` if all classes
    are integers, or if ``1`` is configured.
    """
    normalised = dict(class_by_text)
    for text, name in class_by_text.items():
        is_negative_number = re.fullmatch(r"-[\d.]+", normalise_characters(name))
        if is_negative_number and name not in configured_names:
            normalised[text] = normalise_characters(name)
    short_name_by_text = {text: strip_decimal_zeros(name) for text, name in normalised.items() if name}
    are_all_integers = all(name.lstrip("+-").isdecimal() for name in short_name_by_text.values())
    for text, short_name in short_name_by_text.items():
        if normalised[text] in configured_names:
            continue
        if are_all_integers or short_name in configured_names:
            normalised[text] = short_name
    return normalised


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
    get_decimal_mark: Callable[[], str] = str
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
        if placeholders:
            rows = format_rows(row for row, text in self.texts.items() if text in placeholders)
            self.add_note(f"{quote_spellings(sorted(placeholders))} in {rows} is treated as unknown")
        return {row: text for row, text in self.texts.items() if text not in placeholders}

    def numbers(self, unit: str = "") -> dict[int, float]:
        """Read numbers.

        Args:
            unit: the unit to convert to, and that of bare numbers if the header names none. Default: the header's,
                else the one that the cells share.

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
        values = self._resolve_separators(numbers)
        return self._convert_units(numbers, values, target_unit=normalise_unit(unit) or unit)

    def _resolve_separators(self, numbers: Mapping[int, ParsedNumber]) -> dict[int, float]:
        """Return the values, after deciding whether ``1,234`` or ``1.234`` has a decimal or a thousands separator.

        Such an ambiguous cell was parsed as 1.234. Its mark is, by the first rule that applies:

        1. a thousands separator, if other cells use it only as that;
        2. a decimal mark, if it is the only one that other cells use, or if it is a point and none uses a comma;
        3. an error.
        """
        values = {row: number.value for row, number in numbers.items()}
        ambiguous_marks = {row: number.decimal_mark for row, number in numbers.items() if number.is_ambiguous}
        if not ambiguous_marks:
            return values
        # What the unambiguous cells use: those of this column, or else those of the whole table.
        decimal_marks = {
            number.decimal_mark for number in numbers.values() if number.decimal_mark and not number.is_ambiguous
        }
        decimal_marks = decimal_marks or set(self.get_decimal_mark())
        thousands_marks = {number.thousands_separator for number in numbers.values()}
        for row, mark in ambiguous_marks.items():
            is_thousands_mark = mark in thousands_marks and mark not in decimal_marks
            is_point_by_default = mark != "," and "," not in decimal_marks
            is_decimal_mark = decimal_marks == {mark} or is_point_by_default
            if is_thousands_mark:
                values[row] = float(round(values[row] * 1000))
            elif not is_decimal_mark:
                text = self.texts[row]
                raise DataError(
                    f"{self.format_location(row)}: {text!r} may mean {values[row]:g} or {values[row] * 1000:.0f}. "
                    "Write numbers without thousands separators, and decimals with a point throughout."
                )
        return values

    def _convert_units(
        self, numbers: Mapping[int, ParsedNumber], values: dict[int, float], target_unit: str
    ) -> dict[int, float]:
        """Convert the values to one unit; by default, to that of the header."""
        first_row_by_unit = {number.unit: row for row, number in reversed(list(numbers.items())) if number.unit}
        header_unit = split_header(self.name)[1]
        target_unit = target_unit or header_unit
        if not target_unit:
            self._require_one_unit(first_row_by_unit)
        if "%" in first_row_by_unit:
            self._reject_fractions(numbers, values, percentage_row=first_row_by_unit["%"])
        if not target_unit:
            return values
        rows_with_other_unit = [row for unit, row in first_row_by_unit.items() if unit != target_unit]
        for row, number in numbers.items():
            stated_unit = number.unit or header_unit
            if not stated_unit and rows_with_other_unit:
                other_row = rows_with_other_unit[0]
                raise DataError(
                    f"{self.format_location(row)}: {self.texts[row]!r} has no unit, "
                    f"unlike {self.texts[other_row]!r} in row {other_row}. Write all in {target_unit}."
                )
            unit = stated_unit or target_unit
            if (scale := conversion_factor(unit, target_unit)) is None:
                raise DataError(
                    f"{self.format_location(row)}: the unit of {self.texts[row]!r} is {unit}. "
                    f"Write it in {target_unit}."
                )
            if scale != 1:
                values[row] = float(f"{values[row] * scale:.12g}")  # without floating-point error in the last digits
        return values

    def _require_one_unit(self, first_row_by_unit: Mapping[str, int]) -> None:
        """Raise a `DataError` if the cells have different units."""
        if len(first_row_by_unit) > 1:
            first, second = sorted(first_row_by_unit.values())[:2]
            raise DataError(
                f"{self.format_location(second)}: "
                f"{self.texts[second]!r} has a different unit from {self.texts[first]!r} in row {first}. "
                "Use one unit in the whole column."
            )

    def _reject_fractions(
        self, numbers: Mapping[int, ParsedNumber], values: Mapping[int, float], percentage_row: int
    ) -> None:
        """Raise a `DataError` for a bare ``0.55`` beside ``60%``: it may mean 55 % or 0.55 %."""
        fraction_rows = [row for row, number in numbers.items() if not number.unit and 0 < number.value < 1]
        if fraction_rows and max(values[row] for row in numbers if numbers[row].unit) > 1:
            raise DataError(
                f"{self.format_location(fraction_rows[0])}: {self.texts[fraction_rows[0]]!r} may be a fraction, "
                f"while row {percentage_row} has {self.texts[percentage_row]!r}. Use one unit in the whole column."
            )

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

        ``03/04/2021`` is read in the day-month order that unambiguous cells establish; ``03.04.2021`` has the day first
        unless they establish the opposite. Errors do not quote the cell, since a date may identify a patient.

        Raises:
            DataError: a cell is no date, or the order of day and month is unknown.
        """
        texts = self.drop_placeholders()
        candidates_by_text = {text: parse_date_candidates(text) for text in set(texts.values())}
        proven_orders = _find_proven_orders(candidates_by_text.values())
        date_by_row = {}
        for row, text in texts.items():
            candidates = _list_possible_dates(text, candidates_by_text[text], proven_orders)
            if len(candidates) != 1:
                reason = _explain_unreadable_date(text, has_candidates=bool(candidates))
                raise DataError(
                    f"{self.format_location(row)}: the date is ambiguous or invalid ({reason}). "
                    "Write it as year-month-day: 2020-12-31."
                )
            (date_by_row[row],) = candidates
        return date_by_row

    def unify_spellings(
        self, configured: Sequence[str] = (), setting: str = "", texts: Sequence[str] = ()
    ) -> dict[str, str]:
        """Map each text to its canonical spelling: the configured one, else the commonest. Merges get a note.

        Args:
            configured: names that stay distinct, however similar they are.
            setting: the setting that configures them, for the notes.
            texts: the names in the cells, if a cell may hold several.
        """
        texts = texts or list(self.texts.values())
        configured_names = set(configured)
        canonical = {text: text for text in texts}
        remedy = f"; if they are separate classes, list all in dataset.{setting}" if setting else ""
        for group in group_spellings([*texts, *configured_names]):
            configured_spellings = [text for text in group if text in configured_names]
            if len(configured_spellings) > 1:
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
        placeholders = _find_class_placeholders(set(texts), configured_names)
        self.drop_placeholders(placeholders.__contains__)  # adds the note on them
        class_by_text = self.unify_spellings(configured, setting, texts) | dict.fromkeys(placeholders, "")
        class_by_text = _normalise_numeric_classes(class_by_text, configured_names)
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
        groups = group_spellings(known_ids.values(), id_key)
        if groups:
            self.add_note(f"{self._name_spellings(groups)} are treated as one {kind}: spell it in one way")
        canonical = {text: group[0] for group in groups for text in group}
        id_by_row = {row: canonical.get(text, text) for row, text in known_ids.items()}
        if similar_groups := group_spellings(id_by_row.values(), loose_key):
            spellings = self._name_spellings(similar_groups)
            self.add_note(f"{spellings} are treated as different: if they are one {kind}, spell it one way")
        if placeholders := sorted({text for text in id_by_row.values() if _is_placeholder_id(text)}):
            self.add_note(f"all rows with {quote_spellings(placeholders)} are treated as one {kind}")
        return id_by_row

    def _name_spellings(self, groups: Sequence[Sequence[str]]) -> str:
        """Return the spellings of the first few ids for a note; only their rows if they identify patients."""
        if not is_identifying(self.name):
            return join_truncated([quote_spellings(group) for group in groups], 3)
        rows_of_ids = ([row for row, text in self.texts.items() if text in group] for group in groups[:4])
        return join_truncated([f"the spellings in {format_rows(rows)}" for rows in rows_of_ids], 3)

    def check_ids(self) -> None:
        """Raise a `DataError` for ids such as ``1.23E+11``, whose last digits a spreadsheet has dropped."""
        for row, text in self.texts.items():
            if _SCIENTIFIC_NOTATION.fullmatch(text):
                raise DataError(
                    f"{self.format_location(row)}: a spreadsheet has rounded the id to the form 1.23E+11. "
                    "Export the table again with this column as text."
                )


def column_key(name: str) -> str:
    """Return a name without case, spaces and punctuation: ``groupid`` for ``Group ID``."""
    name = unicodedata.normalize("NFKC", name).casefold()
    return name if name.isalnum() else re.sub(r"[\W_]", "", name)


def split_header(name: str) -> tuple[str, str]:
    """Return a column's name and the unit behind it, if any: ``LVIDd`` and ``mm`` for ``LVIDd (mm)``."""
    match = _NAME_WITH_UNIT.fullmatch(name) if name.endswith((")", "]", "%")) else None
    unit = normalise_unit(match[2] or match[3]) if match else ""
    return (match[1].strip(), unit) if match and unit else (name, "")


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
            columns = self._by_lower_case.get(name.lower(), [])
            is_exact_with_capitals = name in columns and name != name.lower()  # then "EF" is preferred to "ef"
            if is_exact_with_capitals:
                return [column for column in columns if column == name]
            if key := column_key(name):
                columns = columns or self._by_key.get(key) or self._by_key_without_unit.get(key, [])
            if columns:
                return columns
        return []
