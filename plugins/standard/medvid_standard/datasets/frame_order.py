"""Sort the image files of a video by their names, and warn if the order is ambiguous.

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

`sort_frame_paths` sorts, and `check_frame_order` checks the result.
"""

import itertools
import os
import re
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

from medvid_core.data.cases import Case
from medvid_core.errors import DataError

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
    r"(?<![0-9])(?P<hour>[012]?[0-9])(?P<separator>[-_.:])(?P<minute>[0-5][0-9])(?P=separator)"
    r"(?P<second>[0-5][0-9](?:\.[0-9]+)?)(?:\s?(?P<half_day>[ap])m\b)?(?=[^0-9]*$)"
)
"""A time of day, such as ``1-30-05 pm``. ``half_day`` is the "a" or "p" of am/pm."""
_COPY_SUFFIX = re.compile(r"(?:[-_ ]+(?:copy|kopie|copie|copia)(?: [0-9]+)?)?(?: ?\([0-9]+\))?$")
"""What file managers append to the name of a copy: `` copy``, `` - Copy (2)`` or `` (1)``."""
_TIME_UNITS = ("h", "m", "min", "s")
_STEP_TOLERANCE = 0.1
"""A step between frame numbers is regular if it differs from the median step by at most this fraction."""
_MAX_CLEAR_UNEVENNESS = 0.5
"""If more than this fraction of the steps is irregular, as integers and as decimals, the order is ambiguous."""
_MIN_REGULAR_FRACTION = 0.7
"""Gaps are reported only if at least this fraction of the steps is regular."""
_MIN_GAP_STEPS = 1.9
"""A step of more than this many median steps is a gap."""
_MINUTE_CARRY_STEP = 41
"""The step from a time that ends in 59 to the next that ends in 00, if both are read as integers."""

_GAPS_WARNING = (
    "The numbers of the frame files have gaps: the frames that exist are treated as consecutive and evenly spaced."
)
_AMBIGUOUS_ORDER_WARNING = (
    "The names of the frame files can be sorted in more than one order: number the files 1, 2, 3 … to be sure."
)
RESTART_WARNING = (
    "The numbers of the frame files start again, as if there were several sequences: these are read one after the "
    "other."
)


class _ParsedName(NamedTuple):
    """The numbers in a name, and the texts before, between and after them."""

    texts: tuple[str, ...]
    numbers: tuple[Decimal, ...]

    def get_sort_key(self) -> list[tuple[int, Any]]:
        """Return a key that sorts numbers by value and before letters."""
        tokens = [token for pair in itertools.zip_longest(self.texts, self.numbers, fillvalue="") for token in pair]
        return [(isinstance(token, str), token) for token in tokens if token != ""]


class _NumberPosition(NamedTuple):
    """Where a number stands in a name: how many numbers precede it, and the text directly before it."""

    position: int
    text_before: str


class _Interpretation(NamedTuple):
    """One interpretation of the names in a folder.

    Attributes:
        names: the parsed names.
        is_ambiguous: whether another interpretation, with another order, is also plausible.
        is_natural_order: whether natural order is already correct.
    """

    names: list[_ParsedName]
    is_ambiguous: bool
    is_natural_order: bool


def sort_frame_names(names: Sequence[str]) -> list[str]:
    """Sort frame file names, given in natural order. Only decimals, negative numbers, times and copies change it."""
    stems = [_get_lower_stem(name) for name in names]
    has_punctuation = any(mark in stem for stem in stems for mark in ".,-:(")
    if not has_punctuation and not (stems and CLOCK.search(stems[0])):
        return list(names)
    interpretation = _parse_names(stems)
    if interpretation.is_natural_order:
        return list(names)
    return [names[index] for index in _argsort(interpretation.names)]


def sort_frame_paths(paths: Sequence[Path]) -> list[Path]:
    """Sort the files of one folder by `sort_frame_names`. Files from several folders are returned unchanged."""
    by_name = {path.name: path for path in paths}
    if len({path.parent for path in paths}) > 1:
        return list(paths)
    return [by_name[name] for name in sort_frame_names(list(by_name))]


def _get_lower_stem(name: str) -> str:
    return name.rpartition(".")[0].lower()


def _parse_names(stems: Sequence[str]) -> _Interpretation:
    """Parse the numbers in file names, choosing between integers, decimals and times of day."""
    originals = [_COPY_SUFFIX.sub("", stem, count=1) for stem in stems]
    are_copies_of_one = len(set(originals)) == 1 and originals[0] in stems  # a, a (1), a (2), as browsers name them
    if are_copies_of_one:
        return _Interpretation(_split_numbers(stems, _INTEGER).names, is_ambiguous=False, is_natural_order=False)

    stems_24h = _convert_to_24_hours(stems)
    integers = _split_numbers(stems_24h, _INTEGER)
    if stems_24h != list(stems):
        integers = integers._replace(is_natural_order=False)
    fractions = [digits for stem in stems_24h for digits in _FRACTION.findall(stem)]
    has_trailing_zero = any(len(digits) > 1 and digits.endswith("0") for digits in fractions)
    if not fractions or has_trailing_zero:  # 1.10 is a counter, or is padded like all others: integers sort both
        return integers

    decimals = _split_numbers(stems_24h, _DECIMAL)
    has_leading_zero = any(len(digits) > 1 and digits.startswith("0") for digits in fractions)  # 1.05 is no counter
    is_same_order = _argsort(decimals.names) == _argsort(integers.names)
    if has_leading_zero or is_same_order:
        is_natural_order = integers.is_natural_order and decimals.is_natural_order and is_same_order
        return decimals._replace(is_natural_order=is_natural_order)

    return _choose_more_even(integers, decimals)


def _choose_more_even(integers: _Interpretation, decimals: _Interpretation) -> _Interpretation:
    """Of two interpretations that sort differently, return the one that spaces the frames more evenly."""
    decimal_unevenness = _measure_unevenness(decimals.names)
    integer_unevenness = _measure_unevenness(integers.names)
    is_ambiguous = decimals.is_ambiguous or min(decimal_unevenness, integer_unevenness) > _MAX_CLEAR_UNEVENNESS
    if integer_unevenness < decimal_unevenness:
        return integers._replace(is_ambiguous=is_ambiguous)
    return _Interpretation(decimals.names, is_ambiguous, is_natural_order=False)


def _convert_to_24_hours(stems: Sequence[str]) -> list[str]:
    """Rewrite times of day so that they keep increasing past noon and midnight. Other names are unchanged."""
    clocks = [clock for clock in map(CLOCK.search, stems) if clock]
    if len(clocks) < len(stems):
        return list(stems)
    hours = [_parse_hour(clock) for clock in clocks]
    passes_midnight = set(hours) == {23, 0} and len({clock.string[: clock.start()] for clock in clocks}) == 1
    has_am_or_pm = any(clock["half_day"] for clock in clocks)
    if passes_midnight:
        hours = [hour or 24 for hour in hours]
    elif not has_am_or_pm:
        return list(stems)
    return [
        f"{clock.string[: clock.start()]}{hour}h{clock['minute']}m{clock['second']}{clock.string[clock.end() :]}"
        for hour, clock in zip(hours, clocks, strict=True)
    ]


def _parse_hour(clock: re.Match[str]) -> int:
    """Return the hour of a match of `CLOCK` on the 24-hour clock."""
    hour = int(clock["hour"])
    if not clock["half_day"]:
        return hour
    return hour % 12 + (12 if clock["half_day"] == "p" else 0)


def _split_numbers(stems: Sequence[str], number: re.Pattern[str]) -> _Interpretation:
    """Split each name into texts and the numbers that match a pattern.

    A hyphen before a number is a minus sign if other names have no hyphen after the same text. Natural order is then
    wrong. The result is ambiguous if all names have a hyphen that could also be a minus sign, as in ``t=-3``.
    """
    split_stems = [number.split(stem) for stem in stems]  # "t-3s" → ["t", "-", "3", "s"]
    hyphens_by_slot: dict[_NumberPosition, set[str]] = {}  # which of "-" and "" precede the number in each slot
    for tokens in split_stems:
        for slot, hyphen, _ in _iter_numbers(tokens):
            hyphens_by_slot.setdefault(slot, set()).add(hyphen)
    signed_slots = {slot for slot, hyphens in hyphens_by_slot.items() if len(hyphens) > 1}
    is_ambiguous = any(
        hyphens == {"-"} and slot.text_before.endswith(("_", "=")) for slot, hyphens in hyphens_by_slot.items()
    )
    names = [_parse_tokens(tokens, signed_slots) for tokens in split_stems]
    return _Interpretation(names, is_ambiguous, is_natural_order=not signed_slots)


def _iter_numbers(tokens: Sequence[str]) -> Iterator[tuple[_NumberPosition, str, str]]:
    """Yield the slot, the hyphen (or "") and the digits of each number in a split name."""
    for position, (text, hyphen, digits) in enumerate(itertools.batched(tokens[:-1], 3, strict=True)):
        yield _NumberPosition(position, text), hyphen, digits


def _parse_tokens(tokens: Sequence[str], signed_slots: set[_NumberPosition]) -> _ParsedName:
    """Parse a split name. A hyphen is a minus sign in the ``signed_slots``, and part of the text elsewhere."""
    texts = []
    numbers = []
    for slot, hyphen, digits in _iter_numbers(tokens):
        is_signed = slot in signed_slots
        sign = hyphen if is_signed else ""
        texts.append(slot.text_before if is_signed else slot.text_before + hyphen)
        numbers.append(Decimal(sign + digits.replace(",", ".")))
    return _ParsedName(texts=(*texts, tokens[-1]), numbers=tuple(numbers))


def _argsort(names: Sequence[_ParsedName]) -> list[int]:
    return sorted(range(len(names)), key=lambda index: names[index].get_sort_key())


def _find_varying_positions(names: Sequence[_ParsedName]) -> list[int]:
    """Return the positions of the numbers that differ between names."""
    min_length = min(len(name.numbers) for name in names)
    return [position for position in range(min_length) if len({name.numbers[position] for name in names}) > 1]


def _measure_unevenness(names: Sequence[_ParsedName]) -> float:
    """Return the fraction of steps in the last varying number that differ from the median step by more than 10%."""
    positions = _find_varying_positions(names)
    if not positions:
        return 1.0
    values = [names[rank].numbers[positions[-1]] for rank in _argsort(names)]
    steps = [float(later - earlier) for earlier, later in itertools.pairwise(values)]
    median_step = statistics.median_low(steps)
    return sum(abs(step - median_step) > _STEP_TOLERANCE * abs(median_step) for step in steps) / len(steps)


def check_frame_order(paths: Sequence[str]) -> tuple[str, ...]:
    """Return warnings about the names of a video's sorted frame files: an ambiguous order, gaps, or restarts.

    Raises:
        DataError: the files are not one sequence: some are copies, of a second sequence, or no frames at all.
    """
    files = [os.path.basename(path) for path in paths]
    if len(files) < 3 or len({os.path.dirname(path) for path in paths}) > 1:
        return ()
    stems = [_get_lower_stem(file) for file in files]
    interpretation = _parse_names(stems)
    names = interpretation.names
    if problem := _describe_stray_file(files, stems, names):
        raise DataError(
            f"{os.path.dirname(paths[0])}: {problem}, so the order of the frames is unknown. "
            "Keep only the frames of one video in the folder, or name them with a pattern such as frame_*.png."
        )
    positions = _find_varying_positions(names)
    warnings = []
    if interpretation.is_ambiguous or _do_texts_override_numbers(names, positions):
        warnings.append(_AMBIGUOUS_ORDER_WARNING)
    if _has_gaps(names, positions):
        warnings.append(_GAPS_WARNING)
    if _has_restarts(names, positions):
        warnings.append(RESTART_WARNING)
    return tuple(warnings)


def _describe_stray_file(files: Sequence[str], stems: Sequence[str], names: Sequence[_ParsedName]) -> str:
    """Describe a file that does not belong among numbered frames; empty if all do, or they are not numbered."""
    originals = [_COPY_SUFFIX.sub("", stem, count=1) for stem in stems]
    if len(set(originals)) == 1:
        return ""
    file_by_stem = dict(zip(stems, files, strict=True))
    for file, stem, original in zip(files, stems, originals, strict=True):
        if original != stem and original in file_by_stem:
            return f"{file} is named like a copy of {file_by_stem[original]}"
    are_numbered = len({name.numbers for name in names if name.numbers}) >= 2
    if not are_numbered:
        return ""
    return _describe_repeated_number(files, names) or _describe_missing_number(files, names)


def _describe_repeated_number(files: Sequence[str], names: Sequence[_ParsedName]) -> str:
    """Describe two files with the same numbers, such as ``a_1.png`` and ``b_1.png``; empty if there are none."""
    file_by_numbers: dict[tuple[Decimal, ...], str] = {}
    for file, name in zip(files, names, strict=True):
        if name.numbers and file_by_numbers.setdefault(name.numbers, file) != file:
            return f"{file_by_numbers[name.numbers]} and {file} have the same number"
    return ""


def _describe_missing_number(files: Sequence[str], names: Sequence[_ParsedName]) -> str:
    """Describe a file with fewer numbers than most, such as ``preview.png`` among frames; empty if there is none."""
    common_length, num_alike = Counter(len(name.numbers) for name in names).most_common(1)[0]
    is_clear_majority = num_alike >= max(3, 0.75 * len(names))
    if is_clear_majority:
        for file, name in zip(files, names, strict=True):
            if len(name.numbers) < common_length:
                return f"{file} is not numbered like the other images"
    return ""


def _do_texts_override_numbers(names: Sequence[_ParsedName], positions: list[int]) -> bool:
    """Whether the sorted names are out of numerical order because of their texts, as ``a_2``, ``b_1`` are."""
    numbers = [name.numbers for name in names]
    have_different_texts = len({name.texts[:-1] for name in names}) > 1
    return have_different_texts and bool(positions) and numbers != sorted(numbers)


def _has_gaps(names: Sequence[_ParsedName], positions: list[int]) -> bool:
    """Whether numbers are missing from an otherwise even sequence; a clock, as in 101559 and 101600, misses none."""
    if len(positions) != 1:
        return False
    pairs = list(itertools.pairwise(name.numbers[positions[0]] for name in names))
    median_step = statistics.median_low(float(later - earlier) for earlier, later in pairs)
    if median_step <= 0:
        return False
    relative_steps = []
    for earlier, later in pairs:
        is_minute_carry = str(earlier).endswith("59") and later - earlier == _MINUTE_CARRY_STEP
        if not is_minute_carry:
            relative_steps.append(float(later - earlier) / median_step)
    num_regular = sum(abs(step - 1) < _STEP_TOLERANCE for step in relative_steps)
    is_mostly_regular = num_regular >= _MIN_REGULAR_FRACTION * len(relative_steps)
    return is_mostly_regular and any(step > _MIN_GAP_STEPS for step in relative_steps)


def _has_restarts(names: Sequence[_ParsedName], positions: list[int]) -> bool:
    """Return whether the frame counter restarts for each named sequence, as in ``cam1_07`` and ``cam2_00``."""
    if len(positions) != 2:
        return False
    sequence_position, frame_position = positions
    texts = names[0].texts
    follows_word = texts[sequence_position][-1:].isalpha()  # cam1_07
    has_word_between = any(letter.isalpha() for letter in texts[frame_position])  # 1_frame07
    is_time = texts[frame_position].strip("-_ ") in _TIME_UNITS  # 1m07
    has_repeats = len({name.numbers[frame_position] for name in names}) < len(names)
    return (follows_word or has_word_between) and has_repeats and not is_time


def add_order_warnings(case: Case) -> Case:
    """Return the case with warnings about the names of its frame files, if it has such files.

    Raises:
        DataError: see `check_frame_order`.
    """
    source = case.streams.get("video")
    notes = check_frame_order(source.paths) if source is not None and source.reader == "frames" else ()
    return replace(case, notes=tuple(dict.fromkeys((*case.notes, *notes)))) if notes else case
