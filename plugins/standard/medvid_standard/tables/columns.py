"""The cells of one column as numbers, dates, times or names. The whole column is the evidence for each cell."""

import datetime
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from medvid.cohort.identifiers import is_identifying
from medvid.cohort.notes import reword
from medvid.measuring.names import id_key, is_gap, plain
from medvid_core.errors import DataError, few
from medvid_core.remarks import Note
from medvid_standard.tables.classes import doubtful
from medvid_standard.tables.dates import clock_seconds, readings
from medvid_standard.tables.numbers import Written, factor, parse, strip_decimal_zeros, unit_named, why_not
from medvid_standard.tables.spellings import is_placeholder, listed, loose_key, spellings

SHOWN = 60
"""Characters of a cell that a message shows."""

_ROUNDED = re.compile(r"\d(?:[.,]\d+)?[Ee]\+\d\d")

_UNIT = re.compile(r"(.+?)(?:[(\[]([^()\[\]]{1,12})[)\]]|(%))")


def rows_named(numbers: Iterable[int]) -> str:
    """Return ``row 3`` or ``rows 3, 5, …``."""
    names = [str(number) for number in sorted(set(numbers))]
    return f"row {names[0]}" if len(names) == 1 else f"rows {few(names)}" + f" ({len(names)} in all)" * (len(names) > 5)


def _is_no_id(text: str) -> bool:
    return (len(text) > 2 and is_placeholder(text)) or text.lower() == "same"


@dataclass(frozen=True)
class TableColumn:
    """One column. Its methods return values by row number, without the rows whose value is unknown.

    Attributes:
        table: the file.
        name: the column, as messages call it.
        texts: row number → cell; empty cells are left out.
        notes: the list to which remarks are added.
        decimal: returns the decimal mark that the whole table shows, if any.
    """

    table: Path
    name: str
    texts: Mapping[int, str]
    notes: list[Note] = field(default_factory=list)
    decimal: Callable[[], str] = str

    def where(self, row: int) -> str:
        """Return file, row and column, with which an error begins."""
        return f"{self.table}, row {row}, column {self.name}"

    def note(self, text: Note) -> None:
        """Add a remark on this column, unless it has been made."""
        if (note := reword(text, f"{self.table.name}, column {self.name}: {text}")) not in self.notes:
            self.notes.append(note)

    def known(self, is_unknown: Callable[[str], bool] = is_placeholder) -> dict[int, str]:
        """Return the cells without placeholders such as ``?``, which are noted."""
        gaps = {text for text in set(self.texts.values()) if is_unknown(text)}
        if gaps:
            rows = rows_named(row for row, text in self.texts.items() if text in gaps)
            self.note(f"{listed(sorted(gaps))} in {rows} taken for unknown")
        return {row: text for row, text in self.texts.items() if text not in gaps}

    def numbers(self, unit: str = "") -> dict[int, float]:
        """Read numbers.

        Args:
            unit: the unit to convert to, and that of bare numbers if the header names none. Default: the header's,
                else the one that the cells share.

        Raises:
            DataError: a cell is not one number, ``1,234`` could mean two, or units do not fit.
        """
        texts = self.known(lambda text: is_placeholder(text) or text.lower() == "none")
        parsed = {text: parse(text) for text in set(texts.values())}
        written: dict[int, Written] = {}
        for row, text in texts.items():
            if (number := parsed[text]) is None:
                raise DataError(f"{self.where(row)}: {text[:SHOWN]!r} is not a number. {why_not(text)}")
            written[row] = number
        return self._converted(written, self._values(written), unit_named(unit) or unit)

    def _values(self, written: Mapping[int, Written]) -> dict[int, float]:
        """Decide whether the mark in ``1,234`` or ``1.234`` is the decimal one."""
        values = {row: number.value for row, number in written.items()}
        if not (unsure := {row: number.mark for row, number in written.items() if number.unsure}):
            return values
        marks = {number.mark for number in written.values() if number.mark and not number.unsure}
        marks = marks or set(self.decimal())
        groupings = {number.grouping for number in written.values()}
        for row, mark in unsure.items():
            if mark in groupings and mark not in marks:
                values[row] = float(round(values[row] * 1000))
            elif marks != {mark} and (mark == "," or "," in marks):
                text = self.texts[row]
                raise DataError(
                    f"{self.where(row)}: {text!r} may mean {values[row]:g} or {values[row] * 1000:.0f}. Write numbers "
                    "without thousands separators, and decimals with a point throughout."
                )
        return values

    def _converted(self, written: Mapping[int, Written], values: dict[int, float], wanted: str) -> dict[int, float]:
        stated = {number.unit: row for row, number in reversed(list(written.items())) if number.unit}
        header = split_header(self.name)[1]
        wanted = wanted or header
        if not wanted and len(stated) > 1:
            first, second = sorted(stated.values())[:2]
            raise DataError(
                f"{self.where(second)}: {self.texts[second]!r} has another unit than {self.texts[first]!r} in row "
                f"{first}. Use one unit in the whole column."
            )
        bare = [row for row, number in written.items() if not number.unit and 0 < number.value < 1]
        if bare and "%" in stated and max(values[row] for row in written if written[row].unit) > 1:
            raise DataError(
                f"{self.where(bare[0])}: {self.texts[bare[0]]!r} may be a fraction, while row {stated['%']} has "
                f"{self.texts[stated['%']]!r}. Use one unit in the whole column."
            )
        if not wanted:
            return values
        for row, number in written.items():
            unit = number.unit or header or wanted
            if not number.unit and not header and set(stated) - {wanted}:
                other = next(row for unit, row in stated.items() if unit != wanted)
                raise DataError(
                    f"{self.where(row)}: {self.texts[row]!r} has no unit, unlike {self.texts[other]!r} in row {other}. "
                    f"Write all in {wanted}."
                )
            if (scale := factor(unit, wanted)) is None:
                raise DataError(f"{self.where(row)}: the unit of {self.texts[row]!r} is {unit}. Write it in {wanted}.")
            if scale != 1:
                values[row] = float(f"{values[row] * scale:.12g}")
        return values

    def seconds(self) -> dict[int, float]:
        """Read seconds, or clock times: ``1:05`` is 65 seconds, and so is ``0:01:05``.

        Raises:
            DataError: a cell is neither.
        """
        clocks = {row: time for row, text in self.texts.items() if (time := clock_seconds(text)) is not None}
        others = {row: text for row, text in self.texts.items() if row not in clocks}
        found = clocks | TableColumn(self.table, self.name, others, self.notes, self.decimal).numbers("s")
        return dict(sorted(found.items()))

    def dates(self) -> dict[int, datetime.datetime]:
        """Read dates, with or without a time of day; only one in ISO form can have a time zone.

        ``03/04/2021`` is read in the order that other cells prove; ``03.04.2021`` has the day first unless they prove
        the opposite. Errors do not show the cell, since a date may identify a patient.

        Raises:
            DataError: a cell is no date, or the order of day and month is unknown.
        """
        texts = self.known()
        meanings = {text: readings(text) for text in set(texts.values())}
        proven = {order for each in meanings.values() if len(each) == 1 for order in each} - {""}
        found = {}
        for row, text in texts.items():
            meant = meanings[text]
            orders = proven or ({"dmy"} if re.match(r"\d+\. ?\d+\.", text) else set(meant))
            options = set(meant.values()) if len(meant) == 1 else {meant[order] for order in orders if order in meant}
            if len(options) != 1:
                why = "day and month could be in either order" if options else "it is no day of the calendar"
                why = "it may be a spreadsheet's count of days" if re.fullmatch(r"\d{5}([.,]\d+)?", text) else why
                raise DataError(
                    f"{self.where(row)}: the date is ambiguous or invalid ({why}). Write it as year-month-day: "
                    "2020-12-31."
                )
            (found[row],) = options
        return found

    def unified(self, configured: Sequence[str] = (), setting: str = "", texts: Sequence[str] = ()) -> dict[str, str]:
        """Return the usual spelling of each text: the configured one, else the commonest. Differences are noted.

        Args:
            configured: names that stay apart, however alike they are.
            setting: the setting that configures them, for the notes.
            texts: the names in the cells, if a cell may hold several.
        """
        texts = texts or list(self.texts.values())
        given, meant = set(configured), {text: text for text in texts}
        remedy = f"; if they are classes of their own, list all in dataset.{setting}" if setting else ""
        for group in spellings([*texts, *given]):
            named, written = [text for text in group if text in given], [text for text in group if text in meant]
            if len(named) < 2:
                meant |= dict.fromkeys(written, name := (named or group)[0])
                if len(written) > 1:
                    self.note(f"{listed(written)} are taken for one, {name!r}{remedy}")
        return meant

    def classes(self, configured: Sequence[str] = (), setting: str = "", texts: Sequence[str] = ()) -> dict[str, str]:
        """Return the name of the class that each text stands for; an empty one for a sign such as ``?``.

        Spellings are `unified`. ``1.0`` is called ``1`` if all are whole numbers; it may be a version beside ``1.10``.
        """
        texts, given = texts or list(self.texts.values()), set(configured)
        used = set(texts)
        signs = {"-"} if any(text.startswith("+") for text in used) else set()  # the opposite of +
        signs |= {text for text in used if text.isalpha() and len(text) == 2}  # ND may be an abbreviation
        gaps = {text for text in used - given - signs if is_gap(text)}
        self.known(gaps.__contains__)
        meant = self.unified(configured, setting, texts) | dict.fromkeys(gaps, "")
        for text, name in meant.items():
            if name not in given and re.fullmatch(r"-[\d.]+", plain(name)):
                meant[text] = plain(name)  # with an ordinary minus sign, grades are ordered by value
        bare = {text: strip_decimal_zeros(name) for text, name in meant.items() if name}
        are_whole = all(name.lstrip("+-").isdecimal() for name in bare.values())
        meant |= {
            text: name for text, name in bare.items() if meant[text] not in given and (are_whole or name in given)
        }
        for remark in doubtful(Counter(meant[text] for text in texts if meant[text]), given):
            self.note(remark)
        return meant

    def ids(self, kind: str) -> dict[int, str]:
        """Read the ids of patients or studies; the spellings of one become the commonest, with a note.

        Args:
            kind: what they name, for the notes.

        Raises:
            DataError: a spreadsheet has rounded an id, so that several may have become one.
        """
        self.check_ids()
        known = self.known(lambda text: is_gap(text) and not text.isalpha())
        groups = spellings(known.values(), id_key)
        if groups:
            self.note(f"{self._name_spellings(groups)} are taken for one {kind}: spell it in one way")
        usual = {text: group[0] for group in groups for text in group}
        found = {row: usual.get(text, text) for row, text in known.items()}
        if alike := spellings(found.values(), loose_key):
            self.note(f"{self._name_spellings(alike)} are kept apart: if one {kind}, spell it one way")
        if odd := sorted({text for text in found.values() if _is_no_id(text)}):
            self.note(f"all rows with {listed(odd)} are taken for one {kind}")
        return found

    def _name_spellings(self, groups: Sequence[Sequence[str]]) -> str:
        """Return the spellings of the first few ids for a note; only their rows if they identify patients."""
        if not is_identifying(self.name):
            return few([listed(group) for group in groups], 3)
        rows_of_ids = ([row for row, text in self.texts.items() if text in group] for group in groups[:4])
        return few([f"the spellings in {rows_named(rows)}" for rows in rows_of_ids], 3)

    def check_ids(self) -> None:
        """Refuse ids such as ``1.23E+11``, whose last digits a spreadsheet has dropped."""
        for row, text in self.texts.items():
            if _ROUNDED.fullmatch(text):
                raise DataError(
                    f"{self.where(row)}: a spreadsheet has rounded the id to the form 1.23E+11. Export the table again "
                    "with this column as text."
                )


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
