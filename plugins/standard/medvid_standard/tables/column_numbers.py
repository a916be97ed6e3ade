"""Settle what the numbers of a column leave open one by one: the meaning of ``1,234``, and the unit.

Throughout, ``numbers`` maps a row number to its parsed cell, and ``values`` maps it to the resulting number. An empty
unit or mark means that none is written.
"""

from collections.abc import Callable, Mapping
from typing import Protocol

from medvid_core.errors import DataError
from medvid_standard.tables.headers import split_header
from medvid_standard.tables.numbers import ParsedNumber, conversion_factor


class _Column(Protocol):
    """What this module uses of a `medvid_standard.tables.columns.TableColumn`, which documents these members."""

    @property
    def name(self) -> str: ...

    @property
    def texts(self) -> Mapping[int, str]: ...

    @property
    def get_decimal_mark(self) -> Callable[[], str]: ...

    def format_location(self, row: int) -> str: ...


def resolve_numbers(column: _Column, numbers: Mapping[int, ParsedNumber], target_unit: str) -> dict[int, float]:
    """Return the values in ``target_unit``, or else in the header's unit. Without either, nothing is converted.

    Raises:
        DataError: ``1,234`` could mean two numbers, or units do not fit.
    """
    values = _resolve_separators(column, numbers)
    _, header_unit = split_header(column.name)
    target_unit = target_unit or header_unit
    # The rows are visited from below, so that the first row of a unit overwrites its later ones.
    first_row_by_unit = {number.unit: row for row, number in reversed(list(numbers.items())) if number.unit}

    if not target_unit:
        _require_one_unit(column, first_row_by_unit)
    if "%" in first_row_by_unit:
        _reject_fractions(column, numbers, values, percentage_row=first_row_by_unit["%"])
    if not target_unit:
        return values

    rows_with_other_unit = [row for unit, row in first_row_by_unit.items() if unit != target_unit]
    converted = {}
    for row, number in numbers.items():
        stated_unit = number.unit or header_unit
        if not stated_unit and rows_with_other_unit:
            other_row = rows_with_other_unit[0]
            raise DataError(
                f"{column.format_location(row)}: {column.texts[row]!r} has no unit, "
                f"unlike {column.texts[other_row]!r} in row {other_row}. Write all in {target_unit}."
            )
        converted[row] = _convert(column, row, values[row], stated_unit or target_unit, target_unit)
    return converted


def _resolve_separators(column: _Column, numbers: Mapping[int, ParsedNumber]) -> dict[int, float]:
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
    decimal_marks = decimal_marks or set(column.get_decimal_mark())
    thousands_marks = {number.thousands_separator for number in numbers.values()}
    for row, mark in ambiguous_marks.items():
        if mark in thousands_marks and mark not in decimal_marks:
            values[row] = float(round(values[row] * 1000))
            continue
        is_point_by_default = mark != "," and "," not in decimal_marks
        if decimal_marks == {mark} or is_point_by_default:
            continue
        raise DataError(
            f"{column.format_location(row)}: {column.texts[row]!r} may mean {values[row]:g} or "
            f"{values[row] * 1000:.0f}. Write numbers without thousands separators, and decimals with a point "
            "throughout."
        )
    return values


def _require_one_unit(column: _Column, first_row_by_unit: Mapping[str, int]) -> None:
    """Raise a `DataError` if the cells have different units."""
    if len(first_row_by_unit) > 1:
        first, second = sorted(first_row_by_unit.values())[:2]
        raise DataError(
            f"{column.format_location(second)}: "
            f"{column.texts[second]!r} has a different unit from {column.texts[first]!r} in row {first}. "
            "Use one unit in the whole column."
        )


def _reject_fractions(
    column: _Column, numbers: Mapping[int, ParsedNumber], values: Mapping[int, float], percentage_row: int
) -> None:
    """Raise a `DataError` for a bare ``0.55`` beside ``60%``: it may mean 55 % or 0.55 %."""
    fraction_rows = [row for row, number in numbers.items() if not number.unit and 0 < number.value < 1]
    values_with_unit = (values[row] for row, number in numbers.items() if number.unit)
    if fraction_rows and max(values_with_unit) > 1:
        raise DataError(
            f"{column.format_location(fraction_rows[0])}: {column.texts[fraction_rows[0]]!r} may be a fraction, "
            f"while row {percentage_row} has {column.texts[percentage_row]!r}. Use one unit in the whole column."
        )


def _convert(column: _Column, row: int, value: float, unit: str, target_unit: str) -> float:
    """Return the value of a row in the target unit."""
    factor = conversion_factor(unit, target_unit)
    if factor is None:
        raise DataError(
            f"{column.format_location(row)}: the unit of {column.texts[row]!r} is {unit}. Write it in {target_unit}."
        )
    if factor == 1:
        return value
    return float(f"{value * factor:.12g}")  # without floating-point error in the last digits
