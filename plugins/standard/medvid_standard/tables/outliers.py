"""Warn of numbers that do not fit the others in their column. No value is changed or dropped.

Among values from 50 to 70, each of these gets a note: 999 (a code for "unknown"), 0.55 (a fraction among percentages),
5500 (an outlier) and 550 (a slipped decimal point). A note in plain text is a warning, while a
``Remark("guess", …)`` makes training reject the data.

Throughout, ``values`` maps row numbers to numbers.
"""

import re
from collections.abc import Iterable, Mapping
from statistics import median_low

from medvid_core.errors import join_truncated
from medvid_core.remarks import Remark
from medvid_standard.tables.columns import TableColumn, format_rows

# -1 to -9; with either sign 97, 98, 99, 999, 777, 888, 99.9 and longer ones like these; -77 and -88.
_MISSING_VALUE_CODE = re.compile(r"-[1-9]|-?(9+[789]|8{3,}|7{3,}|9{2,}\.9+)|-(77|88)")
_OUTLIER_FACTOR = 15  # a value that is this factor beyond all others is an outlier
_MAGNITUDE_FACTOR = 8  # a factor that counts as an order of magnitude
_NARROW_RANGE_FACTOR = 5  # values within this factor of each other establish the scale of their column
_MIN_VALUES_FOR_OUTLIERS = 4  # the different typical values that a column needs before outliers are reported
_MIN_VALUES_FOR_SLIPS = 6  # the same for slipped decimal points
_ROWS_PER_SLIP = 20  # if more than one row in so many is atypical, they are not taken for slips


def format_values(values: Mapping[int, float]) -> str:
    """Return ``0.5, 999 in rows 3, 7``."""
    texts = [f"{value:g}" for value in sorted(set(values.values()))]
    return f"{join_truncated(texts)} in {format_rows(values)}"


def is_missing_value_code(value: float) -> bool:
    """Whether a number is one that people write for "unknown", such as -1 or 999."""
    return bool(_MISSING_VALUE_CODE.fullmatch(f"{value:.12g}"))


def find_missing_value_codes(numbers: Iterable[float]) -> set[float]:
    """Return the numbers such as -1 or 999 that lie far outside all others."""
    distinct = set(numbers)
    codes = set(filter(is_missing_value_code, distinct))
    measurements = distinct - codes
    if len(measurements) < 2:
        return set()
    low = min(measurements)
    high = max(measurements)
    margin = max(3 * (high - low), abs(low), abs(high))
    far_codes = {code for code in codes if not low - margin <= code <= high + margin}
    has_positive_scale = low >= 0 and high >= 10  # then any negative code stands out, however near it is
    return far_codes | {code for code in codes if code < 0 and has_positive_scale}


def note_missing_value_codes(column: TableColumn, values: Mapping[int, float], codes: set[float]) -> None:
    """Note the rows that hold one of the codes that `find_missing_value_codes` has found."""
    coded = {row: value for row, value in values.items() if value in codes}
    measurements = set(values.values()) - codes
    text = f"{format_values(coded)} is far from all other values: if that means unknown, empty these cells"
    column.add_note(text if _may_be_measured(codes, measurements) else Remark("guess", text))


def _may_be_measured(codes: set[float], measurements: set[float]) -> bool:
    """Whether codes may well be real values: small losses other than a lone -1, or 99 among two-digit numbers."""
    if all(-10 < code < 0 for code in codes):
        return codes != {-1}
    return all(0 < code < 100 for code in codes) and max(measurements) >= 10


def note_inconsistent_values(column: TableColumn, values: Mapping[int, float]) -> None:
    """Note the first kind of error that the values suggest: fractions among percentages, outliers or decimal slips."""
    if fractions := _find_fractions(values):
        text = f"{format_values(fractions)} may be fractions among percentages: use one unit in the whole column"
        percentages = [value for value in values.values() if value >= 1]
        is_skewed = max(percentages) > _NARROW_RANGE_FACTOR * min(percentages)  # as volumes are, of which some are tiny
        column.add_note(text if is_skewed else Remark("guess", text))
    elif outliers := _find_outliers(values):
        column.add_note(
            f"{format_values(outliers)} is far from all other values: check these cells for their unit and sign"
        )
    elif slips := _find_decimal_slips(values):
        column.add_note(f"{format_values(slips)} is about ten times off all other values: check the decimal point")


def _find_fractions(values: Mapping[int, float]) -> dict[int, float]:
    """Return the values that look like fractions among percentages: below 1, and far below all other values."""
    fractions = {row: value for row, value in values.items() if 0 < value < 1}
    percentages = [value for value in values.values() if value >= 1]
    if not fractions or not percentages or max(percentages) > 100:
        return {}
    is_far_below = min(percentages) >= _OUTLIER_FACTOR * max(fractions.values())
    would_fit_as_percentage = 100 * min(fractions.values()) >= min(percentages) / 2
    return fractions if is_far_below and would_fit_as_percentage else {}


def _find_outliers(values: Mapping[int, float]) -> dict[int, float]:
    """Return the values with another sign or order of magnitude than the others, if most lie close together."""
    median = _compute_median(values)
    if median == 0:
        return {}
    ratios = {row: value / median for row, value in values.items() if value != 0}
    typical_ratios = [ratio for ratio in ratios.values() if 1 / _OUTLIER_FACTOR < ratio < _OUTLIER_FACTOR]
    are_most_typical = len(typical_ratios) > len(values) / 2
    if not are_most_typical or len(set(typical_ratios)) < _MIN_VALUES_FOR_OUTLIERS:
        return {}
    low = min(typical_ratios)
    high = max(typical_ratios)
    if high > _NARROW_RANGE_FACTOR * low:
        return {}

    def is_outlier(ratio: float) -> bool:
        has_other_sign = ratio < -low / 2
        is_too_small = 0 < ratio < low / _OUTLIER_FACTOR
        is_too_large = ratio > high * _OUTLIER_FACTOR
        return has_other_sign or is_too_small or is_too_large

    return {row: values[row] for row, ratio in ratios.items() if is_outlier(ratio)}


def _find_decimal_slips(values: Mapping[int, float]) -> dict[int, float]:
    """Return the few values that would be typical with their decimal point moved, if the others lie close together."""
    median = _compute_median(values)
    typical = {value for value in values.values() if median / 2 < value < 2 * median}
    atypical = {row: value for row, value in values.items() if value not in typical}
    max_slips = max(1, len(values) / _ROWS_PER_SLIP)
    if len(typical) < _MIN_VALUES_FOR_SLIPS or len(atypical) > max_slips:
        return {}
    low = min(typical)
    high = max(typical)
    are_all_slips = all(low <= value / 10 <= high or low <= value * 10 <= high for value in atypical.values())
    return atypical if are_all_slips else {}


def note_other_scale(column: TableColumn, values: Mapping[int, float]) -> None:
    """Note the settings of a device, such as frame rates, that are an order of magnitude from the usual one."""
    median = _compute_median(values)
    low = median / _MAGNITUDE_FACTOR
    high = median * _MAGNITUDE_FACTOR
    if far_values := {row: value for row, value in values.items() if not low < value < high}:
        column.add_note(
            f"{format_values(far_values)} is far from the usual {median:g}: check the decimal point and the unit"
        )


def _compute_median(values: Mapping[int, float]) -> float:
    """Return the median, which is one of the values; 0 if there are none."""
    return median_low(values.values()) if values else 0
