"""Plausibility checks of a numeric column: impossible values, missing-value codes such as 999, and mixed units.

A column of a well-known `Quantity`, such as the ejection fraction, is checked against its two ranges: the wide one of
*possible* values, and the narrower one of *plausible* values. An impossible value is dropped; a possible one that is
far from plausible is kept with a note; and values that fit only another unit are an error.

Other columns can only be compared with themselves, so nothing is dropped; see `medvid_standard.tables.outliers`.
Throughout, ``values`` maps row numbers to numbers.
"""

import itertools
from collections.abc import Mapping
from dataclasses import replace
from statistics import median

from medvid.cohort.new_data import NewData
from medvid.measuring.quantities import Quantity, find_quantity, split_unit
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Remark
from medvid_standard.tables.columns import TableColumn
from medvid_standard.tables.headers import split_header
from medvid_standard.tables.outliers import (
    find_missing_value_codes,
    format_values,
    is_missing_value_code,
    note_inconsistent_values,
    note_missing_value_codes,
)

_WRONG_UNIT_FACTOR = 5  # a value this many times larger or smaller than the median may be in another unit


def drop_impossible_values(
    column: TableColumn,
    values: Mapping[int, float],
    known_quantity: Quantity | None,
    units: Mapping[int, str] | None = None,
) -> dict[int, float]:
    """Return the values of a column without the impossible ones. Impossible and suspicious values get a note.

    Args:
        column: where they come from.
        values: by row.
        known_quantity: what they measure, if it is a well-known quantity.
        units: the unit of each row, if another column states them.

    Raises:
        DataError: they are in two units.
    """
    distinct_units = sorted({units[row] for row in values if row in units}) if units else []
    if len(distinct_units) > 1:  # the values cannot be compared
        is_for_training = not NewData.get_current()  # "new data" are read for a model that is already trained
        if is_for_training:
            text = f"the rows are in {join_truncated(distinct_units)}, which training does not convert: use one unit"
            column.add_note(Remark("guess", text))
        return dict(values)
    if known_quantity is None or not values:
        possible_values = dict(values)
    else:
        possible_values = _check_against_quantity(column, values, known_quantity)
    if codes := find_missing_value_codes(possible_values.values()):
        note_missing_value_codes(column, possible_values, codes)
    elif known_quantity is None:
        note_inconsistent_values(column, possible_values)
    return possible_values


def read_measurements(column: TableColumn, name: str, unit: str) -> dict[int, float]:
    """Return a column's values of the quantity ``name`` by row, converted to ``unit``, without impossible ones."""
    values = column.numbers(unit)
    name_without_unit, _ = split_header(column.name)  # the header's unit no longer applies
    converted_column = replace(column, name=name_without_unit)
    return drop_impossible_values(converted_column, values, find_quantity(name))


def _check_against_quantity(column: TableColumn, values: Mapping[int, float], quantity: Quantity) -> dict[int, float]:
    """Infer the unit of the values, and drop those that are impossible in it."""
    measurements = [value for value in values.values() if value != 0 and not is_missing_value_code(value)]
    known_units = list(quantity.sizes)
    plausible_by_unit = {
        unit: [value for value in measurements if quantity.is_plausible(value, unit)] for unit in known_units
    }
    plausible_in_any_unit = set(itertools.chain(*plausible_by_unit.values()))
    if len(plausible_in_any_unit) < len(set(measurements)) / 2:
        column.add_note(f"most values are not plausible for {_format_name(quantity)}; they are used as they are")
        return dict(values)

    # The unit is the one in which most values are plausible; in a tie, the header's.
    _, header_unit = split_unit(column.name)
    unit = max(known_units, key=lambda unit: (len(plausible_by_unit[unit]), unit == header_unit))
    if header_unit in known_units and header_unit != unit:
        column.add_note(f"the values are plausible as {unit}, not as {header_unit}; they are used as they are")

    implausible = {row: value for row, value in values.items() if not quantity.is_plausible(value, unit)}
    median_value = median(plausible_by_unit[unit]) if plausible_by_unit[unit] else 0
    _reject_mixed_units(column, implausible, quantity, unit, median_value)

    impossible = {row: value for row, value in implausible.items() if not quantity.is_possible(value, unit)}
    if impossible:
        column.add_note(
            f"values that are impossible for {_format_name(quantity)} are treated as unknown: "
            f"{format_values(impossible)}"
        )
    rare = {row: value for row, value in implausible.items() if row not in impossible}
    if suspicious := {row: value for row, value in rare.items() if _is_suspicious(value, quantity, unit)}:
        column.add_note(
            f"{format_values(suspicious)} is hardly plausible for {_format_name(quantity)}, but used: check these cells"
        )
    return {row: value for row, value in values.items() if row not in impossible}


def _format_name(quantity: Quantity) -> str:
    return quantity.name.replace("_", " ")


def _reject_mixed_units(
    column: TableColumn, implausible_values: Mapping[int, float], quantity: Quantity, unit: str, median_value: float
) -> None:
    """Raise `DataError` if values that are implausible in ``unit``, and far from the median, fit another unit."""
    low = median_value / _WRONG_UNIT_FACTOR
    high = median_value * _WRONG_UNIT_FACTOR
    far_values = {
        row: value
        for row, value in implausible_values.items()
        if not (low < value < high or is_missing_value_code(value))
    }
    for other_unit in quantity.sizes:
        in_other_unit = {row: value for row, value in far_values.items() if quantity.is_plausible(value, other_unit)}
        if in_other_unit:
            raise DataError(
                f"{column.table}, column {column.name}: the units are mixed. {format_values(in_other_unit)} would "
                f"fit {other_unit}, while other values, around {median_value:g}, fit {unit}. "
                "Use one unit in the whole column."
            )


def _is_suspicious(value: float, quantity: Quantity, unit: str) -> bool:
    """Return whether an implausible value needs a note. Published data reach a little beyond the plausible range."""
    if is_missing_value_code(value):
        return True
    is_slightly_low = quantity.is_plausible(2 * value, unit)
    is_slightly_high = quantity.is_plausible(value / 1.25, unit)
    return not (is_slightly_low or is_slightly_high)
