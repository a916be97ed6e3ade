"""Plausibility checks of a numeric column: impossible values, missing-value codes such as 999, and mixed units.

A column of a well-known `Quantity`, such as the ejection fraction, is checked against its ranges. A value that is not
*possible* is dropped; one that is possible, but far from *plausible*, is kept with a note; and values that fit only
another unit are an error.

Other columns can only be compared with themselves, so nothing is dropped. Among values from 50 to 70, each of these
gets a note: 999 (a code for "unknown"), 0.55 (a fraction among percentages), 5500 (an outlier) and 550 (a slipped
decimal point).
"""

import itertools
import re
from collections.abc import Collection, Iterable, Mapping
from statistics import median, median_low

from medvid.cohort.new_data import NewData
from medvid.measuring.quantities import Quantity, find_quantity, split_unit
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Remark
from medvid_standard.tables.columns import TableColumn, format_rows, split_header

_MISSING_VALUE_CODE = re.compile(r"-[1-9]|-?(9+[789]|8{3,}|7{3,}|9{2,}\.9+)|-(77|88)")
_WRONG_UNIT_FACTOR = 5  # a value this many times larger or smaller than the median may be in another unit
_OUTLIER_FACTOR = 15  # a value that is this factor beyond all others is an outlier
_MAGNITUDE_FACTOR = 8  # a factor that counts as an order of magnitude
_NARROW_RANGE_FACTOR = 5  # values within this factor of each other establish the scale of their column
_MIN_VALUES_FOR_OUTLIERS = 4  # the different typical values that a column needs before outliers are reported
_MIN_VALUES_FOR_SLIPS = 6  # the same for slipped decimal points
_ROWS_PER_SLIP = 20  # if more than one row in so many is atypical, they are not taken for slips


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
    if units and len(distinct_units := sorted({units[row] for row in values if row in units})) > 1:
        if not NewData.get_current():
            text = f"the rows are in {join_truncated(distinct_units)}, which training does not convert: use one unit"
            column.add_note(Remark("guess", text))
        return dict(values)
    if known_quantity is None or not values:
        possible_values = dict(values)
    else:
        possible_values = _check_against_quantity(column, values, known_quantity)
    if codes := _find_missing_value_codes(possible_values.values()):
        _note_missing_value_codes(column, possible_values, codes)
    elif known_quantity is None:
        _note_inconsistent_values(column, possible_values)
    return possible_values


def _note_missing_value_codes(column: TableColumn, values: Mapping[int, float], codes: set[float]) -> None:
    rows = [row for row, value in values.items() if value in codes]
    text = f"{_format_values(values, rows)} is far from all other values: if that means unknown, empty these cells"
    column.add_note(text if _may_be_measured(codes, set(values.values()) - codes) else Remark("guess", text))


def _note_inconsistent_values(column: TableColumn, values: Mapping[int, float]) -> None:
    """Note the first kind of error that the values suggest: fractions among percentages, outliers or decimal slips."""
    if rows := _find_fractions(values):
        text = f"{_format_values(values, rows)} may be fractions among percentages: use one unit in the whole column"
        percentages = [value for value in values.values() if value >= 1]
        is_skewed = max(percentages) > _NARROW_RANGE_FACTOR * min(percentages)  # as volumes are, of which some are tiny
        column.add_note(text if is_skewed else Remark("guess", text))
    elif rows := _find_outliers(values):
        column.add_note(
            f"{_format_values(values, rows)} is far from all other values: check these cells for their unit and sign"
        )
    elif rows := _find_decimal_slips(values):
        column.add_note(
            f"{_format_values(values, rows)} is about ten times off all other values: check the decimal point"
        )


def read_measurements(column: TableColumn, name: str, unit: str) -> dict[int, float]:
    """Return a column's values of the quantity ``name`` by row, converted to ``unit``, without impossible ones."""
    values = column.numbers(unit)
    converted = TableColumn(column.table, split_header(column.name)[0], column.texts, column.notes)
    return drop_impossible_values(converted, values, find_quantity(name))


def _format_values(values: Mapping[int, float], rows: Collection[int]) -> str:
    return f"{join_truncated([f'{value:g}' for value in sorted({values[row] for row in rows})])} in {format_rows(rows)}"


def _is_missing_value_code(value: float) -> bool:
    return bool(_MISSING_VALUE_CODE.fullmatch(f"{value:.12g}"))


def _check_against_quantity(
    column: TableColumn, values: Mapping[int, float], known_quantity: Quantity
) -> dict[int, float]:
    """Drop the values that are impossible for a quantity, in the unit in which most values are plausible."""
    measured_values = [value for value in values.values() if value and not _is_missing_value_code(value)]
    header_unit = split_unit(column.name)[1]
    plausible_by_unit = {
        unit: [value for value in measured_values if known_quantity.is_plausible(value, unit)]
        for unit in known_quantity.sizes
    }
    unit = max(plausible_by_unit, key=lambda unit: (len(plausible_by_unit[unit]), unit == header_unit))
    quantity_name = known_quantity.name.replace("_", " ")
    plausible_in_any_unit = set(itertools.chain(*plausible_by_unit.values()))
    if 2 * len(plausible_in_any_unit) < len(set(measured_values)):
        column.add_note(f"most values are not plausible for {quantity_name}; they are used as they are")
        return dict(values)
    if header_unit in plausible_by_unit and header_unit != unit:
        column.add_note(f"the values are plausible as {unit}, not as {header_unit}; they are used as they are")
    implausible_rows = [row for row, value in values.items() if not known_quantity.is_plausible(value, unit)]
    median_value = median(plausible_by_unit[unit]) if plausible_by_unit[unit] else 0
    _reject_mixed_units(column, {row: values[row] for row in implausible_rows}, known_quantity, unit, median_value)

    impossible_rows = {row for row in implausible_rows if not known_quantity.is_possible(values[row], unit)}
    if impossible_rows:
        listed_values = _format_values(values, impossible_rows)
        column.add_note(f"values that are impossible for {quantity_name} are treated as unknown: {listed_values}")
    rare_rows = set(implausible_rows) - impossible_rows
    if suspicious_rows := [row for row in rare_rows if _is_suspicious(values[row], known_quantity, unit)]:
        column.add_note(
            f"{_format_values(values, suspicious_rows)} is hardly plausible for {quantity_name}, but used: "
            "check these cells"
        )
    return {row: value for row, value in values.items() if row not in impossible_rows}


def _reject_mixed_units(
    column: TableColumn, implausible_values: Mapping[int, float], quantity: Quantity, unit: str, median_value: float
) -> None:
    """Raise `DataError` if values that are implausible in ``unit``, and far from the median, fit another unit."""
    low = median_value / _WRONG_UNIT_FACTOR
    high = median_value * _WRONG_UNIT_FACTOR
    far_values = {
        row: value
        for row, value in implausible_values.items()
        if not (low < value < high or _is_missing_value_code(value))
    }
    for other_unit in quantity.sizes:
        if rows := [row for row, value in far_values.items() if quantity.is_plausible(value, other_unit)]:
            raise DataError(
                f"{column.table}, column {column.name}: the units are mixed. {_format_values(far_values, rows)} would "
                f"fit {other_unit}, while other values, around {median_value:g}, fit {unit}. "
                "Use one unit in the whole column."
            )


def _is_suspicious(value: float, quantity: Quantity, unit: str) -> bool:
    """Return whether an implausible value needs a note. Published data reach a little beyond the plausible range."""
    if _is_missing_value_code(value):
        return True
    is_nearly_plausible = quantity.is_plausible(2 * value, unit) or quantity.is_plausible(value / 1.25, unit)
    return not is_nearly_plausible


def _find_missing_value_codes(values: Iterable[float]) -> set[float]:
    """Return the values such as -1 or 999 that lie far outside all others."""
    distinct = set(values)
    codes = set(filter(_is_missing_value_code, distinct))
    if len(measured_values := distinct - codes) < 2:
        return set()
    low = min(measured_values)
    high = max(measured_values)
    margin = max(3 * (high - low), abs(low), abs(high))
    far_codes = {code for code in codes if not low - margin <= code <= high + margin}
    has_positive_scale = low >= 0 and high >= 10  # then any negative code stands out, however near it is
    return far_codes | {code for code in codes if code < 0 and has_positive_scale}


def _may_be_measured(codes: set[float], measured_values: set[float]) -> bool:
    """Whether codes are as likely to be real: small losses, or 99 among other numbers of two digits."""
    if all(-10 < code < 0 for code in codes):
        return codes != {-1}
    return all(0 < code < 100 for code in codes) and max(measured_values) >= 10


def _find_outliers(values: Mapping[int, float]) -> list[int]:
    """Return the rows with another sign or order of magnitude than the others, if most values lie close together."""
    median_value = median_low(values.values()) if values else 0
    scaled = {row: value / median_value for row, value in values.items() if value and median_value}
    typical = [value for value in scaled.values() if 1 / _OUTLIER_FACTOR < value < _OUTLIER_FACTOR]
    are_most_typical = len(set(typical)) >= _MIN_VALUES_FOR_OUTLIERS and 2 * len(typical) > len(values)
    if not are_most_typical or max(typical) > _NARROW_RANGE_FACTOR * min(typical):
        return []
    low = min(typical)
    high = max(typical)
    return [
        row
        for row, value in scaled.items()
        if value < -low / 2 or 0 < value < low / _OUTLIER_FACTOR or value > high * _OUTLIER_FACTOR
    ]


def _find_decimal_slips(values: Mapping[int, float]) -> list[int]:
    """Return the few rows that would be typical with their decimal point moved, if the others lie close together."""
    median_value = median_low(values.values()) if values else 0
    typical = {value for value in values.values() if median_value / 2 < value < 2 * median_value}
    outlier_rows = [row for row, value in values.items() if value not in typical]
    if len(typical) < _MIN_VALUES_FOR_SLIPS or len(outlier_rows) > max(1, len(values) / _ROWS_PER_SLIP):
        return []
    low = min(typical)
    high = max(typical)
    are_all_slips = all(low <= values[row] / 10 <= high or low <= values[row] * 10 <= high for row in outlier_rows)
    return outlier_rows if are_all_slips else []


def note_other_scale(column: TableColumn, values: Mapping[int, float]) -> None:
    """Note the settings of a device, such as frame rates, that are an order of magnitude from the usual one."""
    median_value = median_low(values.values()) if values else 0
    low = median_value / _MAGNITUDE_FACTOR
    high = median_value * _MAGNITUDE_FACTOR
    if rows := [row for row, value in values.items() if not low < value < high]:
        column.add_note(
            f"{_format_values(values, rows)} is far from the usual {median_value:g}: check the decimal point and the "
            "unit"
        )


def _find_fractions(values: Mapping[int, float]) -> list[int]:
    """Return the rows that look like fractions among percentages: below 1, and far below all other values."""
    small = {row: value for row, value in values.items() if 0 < value < 1}
    large = [value for value in values.values() if value >= 1]
    if not small or not large or max(large) > 100 or min(large) < _OUTLIER_FACTOR * max(small.values()):
        return []
    # Multiplied by 100, the smallest fraction must reach half of the smallest percentage.
    return list(small) if 200 * min(small.values()) >= min(large) else []
