"""Parse dates and clock times in the many forms that people and spreadsheets write.

A cell alone may not tell whether its day or its month comes first. So `parse_date_candidates` returns a date for each
possible *order*: ``dmy``, ``mdy``, or `_ANY_ORDER` if the question does not arise. `list_possible_dates` then narrows
them down to the orders that other cells of the column prove.
"""

import datetime
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from medvid.measuring.names import normalise_characters

_ANY_ORDER = ""

_MONTHS = (
    "january januar jänner janvier enero",
    "february februar février febrero",
    "march märz mrz mars marzo",
    "april avril abril",
    "may mai mayo",
    "june juni juin junio",
    "july juli juillet julio",
    "august août agosto",
    "september septembre septiembre",
    "october oktober octobre octubre",
    "november novembre noviembre",
    "december dezember décembre diciembre",
)
_DICOM_DATE_TIME = re.compile(r"(?P<date>(19|20|21|22)\d{6})(?P<time>\d{6}(\.\d+)?)")  # 20210403153000
_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d|(19|20|21|22)\d{6}($|T)")  # 2021-04-03 or 20210403
_DATE_SUFFIX = re.compile(r"(?<=\d)(st|nd|rd|th)\b|[年月日]")  # the "rd" of 3rd, or the signs in 2021年4月3日
_NUMBER_OR_WORD = re.compile(r"\d+|[^\W\d_]+")
_TIME = re.compile(  # at the end of a date: " 15:30", "t15:30:05.2z" or ", 3:30 p.m."
    r"(?:[\s,:]+|t)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,]\d+)?)?"
    r" ?(?:(?P<half_day>[ap])\.?m\.?)? ?(z|utc|gmt)?$"
)
_WEEKDAY = re.compile(r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? ")
_CLOCK = re.compile(r"(?:(\d{1,4}):)?(\d{1,6}):([0-5]\d(?:[.,]\d+)?)")  # 1:05.5 or 0:01:05
_MAX_DATE_LENGTH = 60
_CENTURY_PIVOT = 68  # as in POSIX, two-digit years up to this are 20xx, and later ones 19xx


class _DateParts(NamedTuple):
    """The digits of a date, which may not exist in the calendar."""

    year: str
    month: str
    day: str


def parse_date_candidates(text: str) -> dict[str, datetime.datetime]:
    """Return order → date for each date that a cell may mean; nothing if it is no date.

    ``03/04/2021`` gives both orders, ``25/04/2021`` only ``dmy``, and ``3 April 2021`` gives `_ANY_ORDER`.
    """
    text = normalise_characters(text)
    if len(text) > _MAX_DATE_LENGTH:
        return {}
    if dicom := _DICOM_DATE_TIME.fullmatch(text):
        text = f"{dicom['date']}T{dicom['time']}"
    if _ISO_DATE.match(text):
        try:
            return {_ANY_ORDER: datetime.datetime.fromisoformat(text)}
        except ValueError:
            pass  # it may be one of the looser forms below
    text = _WEEKDAY.sub("", text.lower())
    time_of_day = (0, 0, 0)
    if time := _TIME.search(text):
        time_of_day = _parse_time_of_day(time)
        text = text[: time.start()]
    date_by_order = {}
    for order, (year, month, day) in _split_date(text).items():
        full_year = int(year)
        if len(year) != 4:
            full_year += 2000 if full_year <= _CENTURY_PIVOT else 1900
        try:
            date_by_order[order] = datetime.datetime(full_year, int(month), int(day), *time_of_day)
        except ValueError:
            continue
    return date_by_order


def _parse_time_of_day(time: re.Match[str]) -> tuple[int, int, int]:
    """Return hour, minute and second of a match of `_TIME`, on the 24-hour clock."""
    hour = int(time["hour"])
    if time["half_day"]:  # a.m. or p.m.
        hour = hour % 12 + (12 if time["half_day"] == "p" else 0)
    return hour, int(time["minute"]), int(time["second"] or 0)


def _split_date(text: str) -> dict[str, _DateParts]:
    """Return year, month and day for each order of day and month that the text allows."""
    tokens = _NUMBER_OR_WORD.findall(_DATE_SUFFIX.sub(" ", text))
    if len(tokens) != 3:
        return {}
    numbers = [token for token in tokens if token.isdecimal()]
    words = [token for token in tokens if not token.isdecimal()]
    if not words:
        return _split_numeric_date(*numbers)
    if len(words) == 1:
        return _split_date_with_month_name(words[0], numbers)
    return {}


def _split_numeric_date(first: str, second: str, third: str) -> dict[str, _DateParts]:
    """Interpret the numbers of ``2021/4/3``, ``3/4/2021`` or ``3/4/21``."""
    if len(first) == 4 and _is_day_or_month(second) and _is_day_or_month(third):
        return {_ANY_ORDER: _DateParts(year=first, month=second, day=third)}
    if _is_day_or_month(first) and _is_day_or_month(second) and _is_year(third):
        return {
            "dmy": _DateParts(year=third, month=second, day=first),
            "mdy": _DateParts(year=third, month=first, day=second),
        }
    return {}


def _split_date_with_month_name(word: str, numbers: Sequence[str]) -> dict[str, _DateParts]:
    """Interpret ``3 april 21`` or ``2021 apr 3``. The month's name may be cut to three letters, if that is unique."""
    months = [
        month
        for month, names in enumerate(_MONTHS, 1)
        if len(word) >= 3 and any(name.startswith(word) for name in names.split())
    ]
    is_year_first = len(numbers[0]) == 4
    day, year = reversed(numbers) if is_year_first else numbers
    if len(months) == 1 and _is_year(year) and _is_day_or_month(day):
        return {_ANY_ORDER: _DateParts(year, str(months[0]), day)}
    return {}


def _is_day_or_month(digits: str) -> bool:
    return len(digits) <= 2


def _is_year(digits: str) -> bool:
    return len(digits) in (2, 4)


def find_proven_orders(all_candidates: Iterable[Mapping[str, datetime.datetime]]) -> set[str]:
    """Return the orders of day and month that some cell proves: ``25/04/2021`` proves ``dmy``."""
    orders = {order for date_by_order in all_candidates if len(date_by_order) == 1 for order in date_by_order}
    return orders - {_ANY_ORDER}


def list_possible_dates(
    text: str, date_by_order: Mapping[str, datetime.datetime], proven_orders: set[str]
) -> set[datetime.datetime]:
    """Return the dates that a cell may mean, given the orders of day and month that its column proves.

    If the column proves none, a date with points, ``03.04.2021``, has the day first.
    """
    if len(date_by_order) == 1:
        return set(date_by_order.values())
    if proven_orders:
        orders = proven_orders
    elif re.match(r"\d+\. ?\d+\.", text):
        orders = {"dmy"}
    else:
        orders = set(date_by_order)
    return {date_by_order[order] for order in orders if order in date_by_order}


def explain_unreadable_date(text: str, is_ambiguous: bool) -> str:
    """Return, for an error message, why a cell does not give exactly one date."""
    if re.fullmatch(r"\d{5}([.,]\d+)?", text):  # such as 44197
        return "it may be a spreadsheet's count of days"
    if is_ambiguous:
        return "day and month could be in either order"
    return "it is not a calendar date"


def clock_seconds(text: str) -> float | None:
    """Return the seconds of ``1:05``, ``1:05.5`` or ``0:01:05``; None for anything else."""
    match = _CLOCK.fullmatch(normalise_characters(text))
    if match is None:
        return None
    hours, minutes, seconds = match.groups()
    if hours and int(minutes) > 59:
        return None
    return 3600 * int(hours or 0) + 60 * int(minutes) + float(seconds.replace(",", "."))
