"""Read the numbers in the names of a video's image files: as counters, decimals, signed numbers or times of day.

All names of a folder are parsed together, because one alone is ambiguous: ``1.10`` follows ``1.9`` if these are
counters and precedes it if they are seconds, and the hyphen in ``t-3`` is a minus sign only if ``t3`` exists too.
"Natural order" sorts runs of digits by value, so that ``frame2`` precedes ``frame10``.

| sorted names | read as |
| --- | --- |
| ``1.9 1.10 1.11`` | counters: as decimals, they would be unevenly spaced |
| ``1.05 1.1 1.15`` | decimals |
| ``t-2 t-1 t0 t1`` | signed numbers |
| ``23-59-59 00-00-00`` | times of day, past midnight |
| ``a``, ``a (1)``, ``a (2)`` | numbered copies |

The entry point is `interpret_names`. All functions take *stems*: file names in lower case, without their ending.
"""

import itertools
import re
import statistics
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, NamedTuple

_INTEGER = re.compile(r"(-?)([0-9]+)")
"""An optional hyphen, and digits."""
_DECIMAL = re.compile(
    r"(-?)("
    r"(?<![0-9][.,])[0-9]+[.,][0-9]+(?:e-[0-9]{2})?(?![.,]?[0-9])"  # 1.5, 1,5 or 1.5e-05, but no part of 1.2.3
    r"|[0-9]e-0[0-9]\b"  # 5e-05
    r"|[0-9]+"
    r")"
)
"""An optional hyphen, and a decimal or whole number."""
_FRACTION = re.compile(r"(?<![0-9][.,])(?<![0-9])[0-9]+[.,]([0-9]+)(?![.,]?[0-9])")
"""The digits after a decimal point or comma: "05" in ``1.05``, and nothing in ``1.2.3``."""
CLOCK = re.compile(
    r"(?<![0-9])(?P<hour>[012]?[0-9])"
    r"(?P<separator>[-_.:])(?P<minute>[0-5][0-9])"
    r"(?P=separator)(?P<second>[0-5][0-9](?:\.[0-9]+)?)"
    r"(?:\s?(?P<half_day>[ap])m\b)?"
    r"(?=[^0-9]*$)"  # no other number follows
)
"""A time of day, such as ``1-30-05 pm``. ``half_day`` is the "a" or "p" of am/pm."""
_COPY_SUFFIX = re.compile(r"(?:[-_ ]+(?:copy|kopie|copie|copia)(?: [0-9]+)?)?(?: ?\([0-9]+\))?$")
"""What file managers append to the name of a copy: `` copy``, `` - Copy (2)`` or `` (1)``."""
STEP_TOLERANCE = 0.1
"""A step between frame numbers is regular if it differs from the median step by at most this fraction."""
_MAX_CLEAR_UNEVENNESS = 0.5
"""If more than this fraction of the steps is irregular, as integers and as decimals, the order is ambiguous."""


class ParsedName(NamedTuple):
    """The numbers in a name and the texts around them: (1, 7) and ("cam", "_", "") for ``cam1_07``."""

    texts: tuple[str, ...]
    numbers: tuple[Decimal, ...]

    def get_sort_key(self) -> list[tuple[int, Any]]:
        """Return a key that sorts numbers by value and before letters."""
        tokens = [token for pair in itertools.zip_longest(self.texts, self.numbers, fillvalue="") for token in pair]
        return [(isinstance(token, str), token) for token in tokens if token != ""]


class Interpretation(NamedTuple):
    """One interpretation of the names in a folder.

    Attributes:
        names: the parsed names.
        is_ambiguous: whether another interpretation, with another order, is also plausible.
        is_natural_order: whether natural order is already correct.
    """

    names: list[ParsedName]
    is_ambiguous: bool
    is_natural_order: bool


class _Slot(NamedTuple):
    """Where a number stands in a name: how many numbers precede it, and the text directly before it."""

    position: int
    text_before: str


class _WrittenNumber(NamedTuple):
    """A number as a name spells it: in ``t-3s``, the hyphen is "-" and the digits are "3". The hyphen may be empty."""

    slot: _Slot
    hyphen: str
    digits: str


class _SplitStem(NamedTuple):
    numbers: list[_WrittenNumber]
    ending: str


def strip_copy_suffix(stem: str) -> str:
    """Return the name of a copy's original: ``a (1)`` gives ``a``. Other names are unchanged."""
    return _COPY_SUFFIX.sub("", stem, count=1)


def interpret_names(stems: Sequence[str]) -> Interpretation:
    """Parse the numbers in the names of a folder. The first rule that applies decides how ``1.5`` is read.

    1. As two integers, if all files are copies of one.
    2. As two integers, if a name is like ``1.10``: that is a counter, or is padded like all others.
    3. As a decimal, if a name is like ``1.05``, which is no counter, or if the order is the same either way.
    4. In the way that spaces the frames more evenly.
    """
    originals = [strip_copy_suffix(stem) for stem in stems]
    are_copies_of_one = len(set(originals)) == 1 and originals[0] in stems  # a, a (1), a (2), as browsers name them
    if are_copies_of_one:
        return Interpretation(_parse_numbers(stems, _INTEGER).names, is_ambiguous=False, is_natural_order=False)

    stems_24h = _convert_to_24_hours(stems)
    as_integers = _parse_numbers(stems_24h, _INTEGER)
    were_times_converted = stems_24h != list(stems)
    if were_times_converted:
        as_integers = as_integers._replace(is_natural_order=False)
    fractions = [digits for stem in stems_24h for digits in _FRACTION.findall(stem)]
    has_trailing_zero = any(len(digits) > 1 and digits.endswith("0") for digits in fractions)
    if not fractions or has_trailing_zero:
        return as_integers

    as_decimals = _parse_numbers(stems_24h, _DECIMAL)
    has_leading_zero = any(len(digits) > 1 and digits.startswith("0") for digits in fractions)
    is_same_order = argsort_names(as_decimals.names) == argsort_names(as_integers.names)
    if has_leading_zero or is_same_order:
        is_natural_order = as_integers.is_natural_order and as_decimals.is_natural_order and is_same_order
        return as_decimals._replace(is_natural_order=is_natural_order)

    return _choose_more_even(as_integers, as_decimals)


def _convert_to_24_hours(stems: Sequence[str]) -> list[str]:
    """Rewrite times of day so that they keep increasing past noon and midnight. Other names are unchanged.

    ``1-30-05 pm`` becomes ``13h30m05``. Beside ``23-59-59``, the name ``00-00-00`` becomes ``24h00m00``.
    """
    clocks = [clock for clock in map(CLOCK.search, stems) if clock]
    if len(clocks) < len(stems):
        return list(stems)
    hours = [_parse_hour(clock) for clock in clocks]
    prefixes = [stem[: clock.start()] for stem, clock in zip(stems, clocks, strict=True)]
    passes_midnight = set(hours) == {23, 0} and len(set(prefixes)) == 1
    has_am_or_pm = any(clock["half_day"] for clock in clocks)
    if not passes_midnight and not has_am_or_pm:
        return list(stems)
    if passes_midnight:
        hours = [24 if hour == 0 else hour for hour in hours]
    return [
        f"{prefix}{hour}h{clock['minute']}m{clock['second']}{stem[clock.end() :]}"
        for stem, prefix, hour, clock in zip(stems, prefixes, hours, clocks, strict=True)
    ]


def _parse_hour(clock: re.Match[str]) -> int:
    """Return the hour of a match of `CLOCK` on the 24-hour clock."""
    hour = int(clock["hour"])
    if not clock["half_day"]:
        return hour
    return hour % 12 + (12 if clock["half_day"] == "p" else 0)


def _parse_numbers(stems: Sequence[str], pattern: re.Pattern[str]) -> Interpretation:
    """Parse the names with `_INTEGER` or `_DECIMAL`, and decide which hyphens are minus signs.

    A hyphen before a number is a minus sign if other names have no hyphen in the same slot. Natural order is then
    wrong. The result is ambiguous if all names have a hyphen that could also be a minus sign, as in ``t=-3``.
    """
    split_stems = [_split_stem(stem, pattern) for stem in stems]
    numbers = [number for split_stem in split_stems for number in split_stem.numbers]
    slots_with_hyphen = {number.slot for number in numbers if number.hyphen}
    slots_without_hyphen = {number.slot for number in numbers if not number.hyphen}
    signed_slots = slots_with_hyphen & slots_without_hyphen
    always_hyphenated_slots = slots_with_hyphen - slots_without_hyphen
    return Interpretation(
        names=[_parse_split_stem(split_stem, signed_slots) for split_stem in split_stems],
        is_ambiguous=any(slot.text_before.endswith(("_", "=")) for slot in always_hyphenated_slots),
        is_natural_order=not signed_slots,
    )


def _split_stem(stem: str, pattern: re.Pattern[str]) -> _SplitStem:
    *tokens, ending = pattern.split(stem)  # "t-3s" → ["t", "-", "3", "s"]
    numbers = [
        _WrittenNumber(_Slot(position, text_before), hyphen, digits)
        for position, (text_before, hyphen, digits) in enumerate(itertools.batched(tokens, 3, strict=True))
    ]
    return _SplitStem(numbers, ending)


def _parse_split_stem(split_stem: _SplitStem, signed_slots: set[_Slot]) -> ParsedName:
    """Parse a split name. A hyphen is a minus sign in the ``signed_slots``, and part of the text elsewhere."""
    texts = []
    numbers = []
    for slot, hyphen, digits in split_stem.numbers:
        magnitude = digits.replace(",", ".")
        if slot in signed_slots:
            texts.append(slot.text_before)
            numbers.append(Decimal(hyphen + magnitude))
        else:
            texts.append(slot.text_before + hyphen)
            numbers.append(Decimal(magnitude))
    return ParsedName(texts=(*texts, split_stem.ending), numbers=tuple(numbers))


def _choose_more_even(integers: Interpretation, decimals: Interpretation) -> Interpretation:
    """Of two interpretations that sort differently, return the one that spaces the frames more evenly."""
    decimal_unevenness = _measure_unevenness(decimals.names)
    integer_unevenness = _measure_unevenness(integers.names)
    is_ambiguous = decimals.is_ambiguous or min(decimal_unevenness, integer_unevenness) > _MAX_CLEAR_UNEVENNESS
    if integer_unevenness < decimal_unevenness:
        return integers._replace(is_ambiguous=is_ambiguous)
    return Interpretation(decimals.names, is_ambiguous, is_natural_order=False)


def _measure_unevenness(names: Sequence[ParsedName]) -> float:
    """Return the fraction of steps in the last varying number that differ from the median step by more than 10%."""
    positions = find_varying_positions(names)
    if not positions:
        return 1.0
    values = [names[rank].numbers[positions[-1]] for rank in argsort_names(names)]
    steps = [float(later - earlier) for earlier, later in itertools.pairwise(values)]
    median_step = statistics.median_low(steps)
    return sum(abs(step - median_step) > STEP_TOLERANCE * abs(median_step) for step in steps) / len(steps)


def argsort_names(names: Sequence[ParsedName]) -> list[int]:
    """Return the indices that sort the names."""
    return sorted(range(len(names)), key=lambda index: names[index].get_sort_key())


def find_varying_positions(names: Sequence[ParsedName]) -> list[int]:
    """Return the positions of the numbers that differ between names."""
    min_length = min(len(name.numbers) for name in names)
    return [position for position in range(min_length) if len({name.numbers[position] for name in names}) > 1]
