"""Read a manifest's column ``visit_time``, which orders the visits of a patient for forecasting.

The column holds either dates (``2021-03-04``, or DICOM's ``20210304``) or durations since a fixed start (``90`` for
days, or ``3 months``). Both are converted to seconds. Numbers that look like a mangled date are rejected. Dates can
identify a patient, so no message shows one.
"""

import datetime
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from medvid.statistics.forecasting import DAY_S
from medvid_core.errors import ConfigError, DataError
from medvid_core.remarks import Remark
from medvid_standard.tables import TableColumn, strip_decimal_zeros
from medvid_standard.tables.dates import parse_date_candidates
from medvid_standard.tables.headers import split_header
from medvid_standard.tables.numbers import parse_number_cell

YEAR_S = 365.25 * DAY_S

_SECONDS_PER_UNIT = {
    "s": 1.0,
    "min": 60.0,
    "h": 3600.0,
    "days": DAY_S,
    "weeks": 7 * DAY_S,
    "months": YEAR_S / 12,
    "years": YEAR_S,
}
_DICOM = re.compile(  # the value representations DA and DT
    r"((?:1[89]|2[0-2])\d{6})"  # the day: 20210304
    r"(\d\d(?:\d\d(?:\d\d(?:\.\d{1,6})?)?)?)?"  # the time: 09, 0930, 093015 or 093015.5
    r"([+-]\d{4})?"  # the zone: +0100
)
_NO_DATE = re.compile(r"0{8}|0000-00-00( 00:00:00)?|00[./]00[./]0{2,4}|9{8}")  # placeholders such as 00.00.0000
_SHORT_DATE = re.compile(r"(?P<first>\d\d?)(?P<separator>[-/.])\d\d?(?P=separator)(?P<last>\d\d)")  # such as 04.03.21
_MAX_DAYS = 100_000  # large enough for a spreadsheet's dates, which count days from 1900
_DAY_COUNT_RANGES = ((693_962, 767_011), (2_415_020, 2_488_070))  # the years 1900 to 2100, as MATLAB and Julian days
_MISSING_VALUE_CODES = {-99, -999, -9999, 9999, 99999}
_ADVICE = "Write dates as 2020-12-31, or days since the patient's first visit."


class Horizon(NamedTuple):
    """The time to forecast for: a duration after the last measurement or, if ``is_date``, a visit time."""

    seconds: float
    is_date: bool


def read_visit_seconds(column: TableColumn) -> dict[int, float]:
    """Return the time of each row that has one, in seconds from an arbitrary start.

    Raises:
        DataError: a cell is neither a date nor a time span, the column mixes both, or its numbers cannot be days.
    """
    filled_column = replace(column, texts=column.drop_placeholders())  # without cells such as "?"
    texts = filled_column.drop_placeholders(lambda text: bool(_NO_DATE.fullmatch(text)))
    iso_texts = {row: _convert_dicom_date(text) for row, text in texts.items()}
    dates = {row: text for row, text in iso_texts.items() if parse_date_candidates(text)}
    numbers = {row: text for row, text in texts.items() if row not in dates}
    for row, text in numbers.items():
        if parse_number_cell(text) is None:
            raise DataError(
                f"{column.format_location(row)}: it is neither a date such as 2021-03-04 nor a number of days."
            )
    seconds = _parse_durations(replace(column, texts=numbers))
    if dates and numbers:
        raise DataError(
            f"{column.table}: some visit_time are dates and some are numbers of days (rows {min(dates)} and "
            f"{min(numbers)}). Use one form for all; a spreadsheet may have turned dates into numbers."
        )
    return _parse_dates(replace(column, texts=dates)) if dates else seconds


def read_horizon(text: str, column: TableColumn) -> Horizon:
    """Read ``dataset.horizon``, such as ``6months`` or ``2030-12-31``. A date is on the clock of `read_visit_seconds`.

    Raises:
        ConfigError: it is neither a date nor a time span, or it is a date and the column holds none.
    """
    if re.fullmatch(r"\d{4}-\d\d-\d\d", text) and parse_date_candidates(text):
        if not any(parse_date_candidates(_convert_dicom_date(cell)) for cell in column.texts.values()):
            raise ConfigError(f"dataset.horizon is a date, but {column.table} has none. Give a time, such as 6months.")
        date = datetime.datetime.fromisoformat(text).replace(tzinfo=datetime.UTC)
        return Horizon(date.timestamp(), is_date=True)
    span = parse_number_cell(text)
    if span is None or span.unit not in _SECONDS_PER_UNIT or span.value <= 0:
        raise ConfigError(
            "dataset.horizon cannot be read. Give a date, such as 2030-12-31, or a time above 0 with its unit, such "
            "as 90days, 6months or 2years."
        )
    return Horizon(span.value * _SECONDS_PER_UNIT[span.unit], is_date=False)


def _convert_dicom_date(text: str) -> str:
    """Return a DICOM date, with or without time and zone, in ISO form; any other text as it is."""
    if not (match := _DICOM.fullmatch(strip_decimal_zeros(text))):
        return text
    day, time, zone = match.groups("")
    return f"{day[:4]}-{day[4:6]}-{day[6:]}T{time or '00'}{zone}"


def _parse_dates(column: TableColumn) -> dict[int, float]:
    """Read dates; those without a time zone count as UTC."""
    moments = column.dates()
    if len({moment.tzinfo is None for moment in moments.values()}) > 1:
        column.add_note("only some dates have a time zone: the others are taken for UTC, which may be hours off")
    matches = (_SHORT_DATE.fullmatch(text) for text in column.texts.values())
    short_dates = [match for match in matches if match]
    year_may_be_first = all(len(date["first"]) == 2 and int(date["last"]) <= 31 for date in short_dates)
    if short_dates and year_may_be_first:
        if any(date["separator"] == "-" for date in short_dates):
            raise DataError(
                f"{column.format_location(min(moments))}: a year of two digits could come first or last. {_ADVICE}"
            )
        column.add_note("the last two digits of each date are taken for its year: write all four to be sure")
    return {row: moment.replace(tzinfo=moment.tzinfo or datetime.UTC).timestamp() for row, moment in moments.items()}


def _parse_durations(column: TableColumn) -> dict[int, float]:
    """Read numbers of days, or of the unit that the header or the cells name."""
    values = column.numbers()
    cell_units = {
        row: number.unit for row in values if (number := parse_number_cell(column.texts[row])) and number.unit
    }
    _, header_unit = split_header(column.name)
    unit = header_unit or next(iter(cell_units.values()), "")
    if not unit:
        _check_bare_days(column, values)
        return {row: value * DAY_S for row, value in values.items()}

    cells_need_unit = not header_unit and unit != "days"
    for row, value in values.items():
        if unit not in _SECONDS_PER_UNIT:
            raise DataError(f"{column.format_location(row)}: {unit} is not a unit of time. {_ADVICE}")
        if cells_need_unit and row not in cell_units and value != 0:
            raise DataError(
                f"{column.format_location(row)}: it has no unit, while others are in {unit}. Use one form for all."
            )
    return {row: value * _SECONDS_PER_UNIT[unit] for row, value in values.items()}


def _check_bare_days(column: TableColumn, values: Mapping[int, float]) -> None:
    """Raise or warn if numbers without any unit, which count as days, look like dates, years or missing values."""
    for row, value in values.items():
        if resemblance := _describe_implausible_days(column.texts[row], value):
            raise DataError(
                f"{column.format_location(row)}: it is not a number of days, but looks like {resemblance}. {_ADVICE}"
            )
    if values and all(1950 <= value <= 2100 for value in values.values()):
        raise DataError(
            f"{column.table}, column {column.name}: all numbers look like calendar years, not days. {_ADVICE} If only "
            "years are known, call the column 'visit_time (years)'; if they are days, 'visit_time (days)'."
        )
    if _MISSING_VALUE_CODES & set(values.values()):
        remedy = "empty the cell if the time is unknown, or else call the column 'visit_time (days)'"
        column.add_note(Remark("guess", f"a code such as -99 or 9999 is taken for days: {remedy}"))


def _describe_implausible_days(text: str, value: float) -> str:
    """Describe what a number looks like if it cannot be a count of days; otherwise return ""."""
    is_padded_date = re.fullmatch(r"0\d(0[1-9]|1[0-2])\d\d", text)  # such as 040321
    is_day_count = abs(value) < _MAX_DAYS or any(low <= value <= high for low, high in _DAY_COUNT_RANGES)
    if is_day_count and not is_padded_date:
        return ""
    if abs(value) >= 1e8:
        return "Unix time, or a date and time without dashes"
    return "a date without dashes that is invalid, or not in the order year, month, day with all eight digits"
