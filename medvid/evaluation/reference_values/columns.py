"""Read the reference columns of a data set, and match each by its name with a measurement (a `Value`).

A column's name may have a unit and may be an abbreviation: ``EF``, ``LVEF (%)`` and ``ejection_fraction_percent`` all
name the measurement ``ejection_fraction``. A measurement that is too unreliable to report is "withheld", and
`Value.withheld` holds the reason.
"""

import math
import re
import statistics
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.measurements import Value

_ALIASES = {
    "ef": "ejection_fraction",
    "lvef": "ejection_fraction",
    "lvedv": "edv",
    "lvesv": "esv",
    "gls": "longitudinal_strain",
}
"""Common abbreviations in column names → the name of the measurement."""

_UNITS = ("percent", "ml", "mm", "cm", "pixels")
"""The unit suffixes that a column name may have."""

_POSITIVE_UNITS = ("ml", "mm", "pixels", "bpm", "steps/min")
"""The units of quantities that cannot be zero or negative."""


def read_reference_values(case: Case) -> dict[str, float]:
    """Return the finite numbers among the targets and metadata of a case, except frame numbers."""
    numbers = {name: value for name, value in case.targets.items() if isinstance(value, float)}
    for name, text in case.metadata.items():
        with suppress(ValueError):
            # "55,5 %" has a decimal comma. A comma before three digits might separate thousands, and is not read.
            number = re.sub(r",(?=\d{1,2}$)", ".", text.removesuffix("%").strip())
            numbers.setdefault(name, float(number))
    return {name: value for name, value in numbers.items() if math.isfinite(value) and not name.endswith("_frame")}


def is_possible(measurement: Value, number: float) -> bool:
    """Return whether a reference value is physically possible. Tables often code a missing value as -1 or similar."""
    if measurement.name == "ejection_fraction":
        return 0 < number < 100
    if measurement.name == "longitudinal_strain":
        return abs(number) < 100
    return number > 0 or measurement.unit not in _POSITIVE_UNITS


def check_column(name: str, measurement: Value, numbers: Sequence[float]) -> None:
    """Raise a `DataError` if the numbers of a reference column seem to have another unit or sign than is measured."""
    if numbers and measurement.unit == "%" and all(abs(number) <= 1 for number in numbers):
        raise DataError(f"The column {name} seems to hold fractions. State it in percent, as in 55.")
    if numbers and measurement.name == "longitudinal_strain" and statistics.median(numbers) > 0:
        raise DataError(f"The column {name} seems to lack its sign. State a shortening as negative, as in -18.")
    if normalise_column(name).endswith("_cm"):
        raise DataError(f"The column {name} is in cm. State it in mm, and name it so.")


def normalise_column(name: str) -> str:
    """Spell a column as medvid's tables do, so that ``EF (%)`` becomes ``ef_percent``."""
    return "_".join(re.findall(r"[^\W_]+", name.lower().replace("%", " percent")))


def find_measurement(column_name: str, measurements: Iterable[Value]) -> Value | None:
    """Return the first measurement that a column names, with or without a unit: ``LVEF (%)`` is the EF."""
    column = normalise_column(column_name)
    without_unit = re.sub(f"_({'|'.join(_UNITS)})$", "", column)
    quantity = _ALIASES.get(without_unit, without_unit)
    return next((value for value in measurements if value.column == column or value.name == quantity), None)


def select_measurement(name: str, values: Sequence[Value]) -> Value:
    """Return the value to compare with a column, or the reason why there is none."""
    value = find_measurement(name, values)
    if value is None:
        return Value(name, withheld="it was not measured" if values else "the video cannot be read")
    if not value.withheld and not _has_unit_of_column(value, name):
        return replace(value, withheld=f"it is measured in {value.unit}")
    return value


def _has_unit_of_column(value: Value, column_name: str) -> bool:
    """Return whether a value has a column's unit: ``EDV (ml)`` needs ml, and a plain ``EDV`` anything but pixels."""
    last_word = normalise_column(column_name).rpartition("_")[2]
    if last_word in _UNITS:
        return value.column.endswith(last_word)
    return value.unit != "pixels"
