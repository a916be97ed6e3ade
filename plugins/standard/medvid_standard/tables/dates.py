"""Parse dates and clock times in the many forms that people and spreadsheets write."""

import datetime
import re

from medvid.measuring.names import normalise_characters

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
_TIME = re.compile(
    r"(?:[\s,:]+|t)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,]\d+)?)?"
    r" ?(?:(?P<half_day>[ap])\.?m\.?)? ?(z|utc|gmt)?$"
)
_WEEKDAY = re.compile(r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? ")
_CLOCK = re.compile(r"(?:(\d{1,4}):)?(\d{1,6}):([0-5]\d(?:[.,]\d+)?)")
_MAX_DATE_LENGTH = 60
_CENTURY_PIVOT = 68  # as in POSIX, two-digit years up to this are 20xx, and later ones 19xx


def parse_date_candidates(text: str) -> dict[str, datetime.datetime]:
    """Return the dates that a cell may mean, keyed by ``dmy`` and ``mdy`` if the order matters, else by ``""``.

    ``03/04/2021`` gives both orders, ``25/04/2021`` only ``dmy``, and ``3 April 2021`` the key ``""``.
    """
    text = normalise_characters(text)
    if len(text) > _MAX_DATE_LENGTH:
        return {}
    if re.fullmatch(r"(19|20|21|22)\d{12}(\.\d+)?", text):  # DICOM's date and time
        text = f"{text[:8]}T{text[8:]}"
    if re.match(r"\d{4}-\d\d-\d\d|(19|20|21|22)\d{6}($|T)", text):
        try:
            return {"": datetime.datetime.fromisoformat(text)}
        except ValueError:
            pass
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


def _split_date(text: str) -> dict[str, tuple[str, str, str]]:
    """Return year, month and day for each order of day and month that the text allows."""
    tokens = re.findall(r"\d+|[^\W\d_]+", re.sub(r"(?<=\d)(st|nd|rd|th)\b|[年月日]", " ", text))
    if len(tokens) != 3:
        return {}
    numbers = [token for token in tokens if token.isdecimal()]
    if len(numbers) == 2:  # the month is a word, perhaps abbreviated
        (word,) = set(tokens) - set(numbers)
        months = [month for month, names in enumerate(_MONTHS, 1) if len(word) > 2 and f" {word}" in f" {names}"]
        day, year = reversed(numbers) if len(numbers[0]) == 4 else numbers
        is_date = len(months) == 1 and len(year) in (2, 4) and len(day) < 3
        return {"": (year, str(months[0]), day)} if is_date else {}
    first, second, third = tokens
    if len(numbers) < 3 or len(second) > 2:
        return {}
    if len(first) == 4 and len(third) < 3:
        return {"": (first, second, third)}
    if len(first) > 2 or len(third) not in (2, 4):
        return {}
    return {"dmy": (third, second, first), "mdy": (third, first, second)}


def clock_seconds(text: str) -> float | None:
    """Return the seconds of ``1:05``, ``1:05.5`` or ``0:01:05``; None for anything else."""
    match = _CLOCK.fullmatch(normalise_characters(text))
    if match is None:
        return None
    hours, minutes, seconds = match.groups()
    if hours and int(minutes) > 59:
        return None
    return 3600 * int(hours or 0) + 60 * int(minutes) + float(seconds.replace(",", "."))
