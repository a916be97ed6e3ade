"""Parse numbers as people write them: with decimal commas, thousands separators and units."""

import math
import re
import unicodedata
from dataclasses import dataclass

from medvid.measuring.names import normalise_characters

_UNIT_FACTORS = (
    {"mm": 1.0, "cm": 10.0, "m": 1000.0, "μm": 0.001},
    {"mm2": 1.0, "cm2": 100.0, "m2": 1e6},
    {"ml": 1.0, "l": 1000.0},
    {"ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0},
    {"g": 1.0, "kg": 1000.0},
    {"cm/s": 1.0, "m/s": 100.0, "mm/s": 0.1},
)
_UNITS = {unit: unit for scale in _UNIT_FACTORS for unit in scale}
_UNITS |= {unit: unit for unit in ("%", "°", "mmhg", "bpm", "px", "fps", "kg/m2", "ml/m2", "g/m2", "l/min", "lb")}
_UNITS |= {unit + ending: f"{unit}s" for unit in ("year", "month", "week", "day") for ending in ("", "s")}
_UNITS |= {"cc": "ml", "cm3": "ml", "um": "μm", "sec": "s", "seconds": "s", "hz": "fps", "percent": "%", "deg": "°"}
_UNITS |= {"y": "years", "yr": "years", "yrs": "years", "d": "days", "pixel": "px", "pixels": "px", "lbs": "lb"}
# Sign, digits with their separators, exponent and unit.
_NUMBER = re.compile(r"([-+]?) ?([.,]?\d(?:[\d.,' ]*[\d.,])?)(e[-+]?\d+)? ?(\D.*)?")
# Digits such as 1.234,5: the whole part, its thousands separator, the decimal mark and the decimals.
_GROUPED = re.compile(r"([1-9]\d{0,2}([,.' ])\d{3}(?:\2\d{3})*)(?:(?!\2)([.,])(\d*))?")
_SIMPLE = re.compile(r"\d*([.,]?)\d*")  # digits with at most one separator, such as 55,5
_AMBIGUOUS = re.compile(r"[1-9]\d{0,2}([.,])\d{3}")  # such as 1,234
_MAX_NUMBER_LENGTH = 400


@dataclass(frozen=True)
class ParsedNumber:
    """A number in a cell.

    Attributes:
        value: with a lone point or comma read as the decimal mark.
        unit: in lower case; empty if none is written.
        decimal_mark: the point or comma before its decimals, if any.
        is_ambiguous: whether that mark may separate thousands instead, as in ``1,234``.
        thousands_separator: the character that groups its digits, if that is unambiguous.
    """

    value: float
    unit: str = ""
    decimal_mark: str = ""
    is_ambiguous: bool = False
    thousands_separator: str = ""


def normalise_unit(text: str) -> str:
    """Return the usual name of a unit, in lower case; empty if the text is none."""
    return _UNITS.get(unicodedata.normalize("NFKC", text).casefold().replace(" ", "").replace("^", ""), "")


def conversion_factor(unit: str, target_unit: str) -> float | None:
    """Return the factor that converts from one unit to another; None if they are incompatible."""
    if unit == target_unit:
        return 1.0
    return next(
        (scale[unit] / scale[target_unit] for scale in _UNIT_FACTORS if unit in scale and target_unit in scale), None
    )


def parse_number_cell(text: str) -> ParsedNumber | None:
    """Read one finite number, perhaps with a unit; None for anything else."""
    match = _NUMBER.fullmatch(normalise_characters(text).lower()) if len(text) < _MAX_NUMBER_LENGTH else None
    if match is None:
        return None
    sign, digits, exponent, unit_text = match.groups("")
    if unit_text and not normalise_unit(unit_text):
        return None
    is_ambiguous = not exponent and bool(_AMBIGUOUS.fullmatch(digits))
    if simple := _SIMPLE.fullmatch(digits):
        mark = simple[1]
        grouping = ""
        digits = digits.replace(",", ".")
    elif grouped := _GROUPED.fullmatch(digits):
        whole, grouping, written_mark, decimals = grouped.groups()
        if grouping == "." and not written_mark:  # a spreadsheet with decimal commas turns 78.49840 into 7.849.840
            return None
        mark = written_mark or ("." if grouping == "," else "")
        digits = f"{whole.replace(grouping, '')}.{decimals or 0}"
    else:
        return None
    value = float(sign + digits + exponent)
    if not math.isfinite(value):
        return None
    unit = normalise_unit(unit_text) if unit_text else ""
    return ParsedNumber(value, unit, mark, is_ambiguous, grouping)


def strip_decimal_zeros(text: str) -> str:
    """Return ``1.0`` as ``1``, since pandas writes whole numbers so if their column has empty cells; else the text."""
    number = re.fullmatch(r"([-+]?[0-9]+)\.0+", text)
    return number[1] if number else text


def advise_on_non_number(text: str) -> str:
    """Return advice, for an error message, on a cell that is not a number."""
    text = normalise_characters(text)[:_MAX_NUMBER_LENGTH]
    if re.match(r"[<>≤≥~≈]", text) or text.endswith("+"):
        return "It is a bound or an estimate: write one number, or leave the cell empty."
    if re.fullmatch(r"-?\d{1,3}(\.\d{3}){2,}", text):
        return "A spreadsheet may have taken its decimal point for a thousands separator: go back to the original."
    if re.fullmatch(r"\d{4}-\d\d-\d\d.*|\d\d?[./]\d\d?[./]\d{2,4}|\d\d?[-. ]+[^\W\d]{3}|[^\W\d]{3}[- ]\d\d", text):
        return "A spreadsheet may have turned it into a date: format the column as text and enter it again."
    if re.fullmatch(r"[\d.,]+ ?%? ?(-|to) ?[\d.,]+\D*", text):
        return "It is a range: write one number, such as its middle."
    return "Write one number; leave it empty if unknown."
