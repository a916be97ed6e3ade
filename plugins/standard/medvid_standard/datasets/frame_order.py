"""The order of frames that are stored one file each, by what their names say; and what those names leave in doubt.

Names are read together, because one alone is ambiguous: ``1.10`` follows ``1.9`` if frames are counted and precedes it
if these are seconds, and the hyphen in ``t-3`` is a minus only beside ``t3``.
"""

import itertools
import os
import re
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

from medvid_core.data.cases import Case
from medvid_core.errors import DataError

_WHOLE = re.compile(r"(-?)([0-9]+)")
_DECIMAL = re.compile(r"(-?)((?<![0-9][.,])[0-9]+[.,][0-9]+(?:e-[0-9]{2})?(?![.,]?[0-9])|[0-9]e-0[0-9]\b|[0-9]+)")
_FRACTION = re.compile(r"(?<![0-9][.,])(?<![0-9])[0-9]+[.,]([0-9]+)(?![.,]?[0-9])")
CLOCK = re.compile(
    r"(?<![0-9])([012]?[0-9])([-_.:])([0-5][0-9])\2([0-5][0-9](?:\.[0-9]+)?)(?:\s?([ap])m\b)?(?=[^0-9]*$)"
)
_COPY = re.compile(r"(?:[-_ ]+(?:copy|kopie|copie|copia)(?: [0-9]+)?)?(?: ?\([0-9]+\))?$")
_UNITS = ("h", "m", "min", "s")

_GAPS = "the numbers of its frame files have gaps: frames are counted without the missing ones, as if evenly spaced"
_DOUBT = "the names of its frame files can be put in more than one order: number the files 1, 2, 3 … to be sure"
RESTART = "the numbers of its frame files start again, as if of several sequences: these are read one after the other"


class _Name(NamedTuple):
    """The numbers in a name, and the texts before, between and after them."""

    texts: tuple[str, ...]
    numbers: tuple[Decimal, ...]

    def key(self) -> list[tuple[int, Any]]:
        """Sorts numbers by value and before letters."""
        parts = [part for pair in itertools.zip_longest(self.texts, self.numbers, fillvalue="") for part in pair]
        return [(isinstance(part, str), part) for part in parts if part != ""]


def frame_order(names: Sequence[str]) -> list[str]:
    """Sort the names of frame files, given in natural order. That order stays unless their numbers say otherwise."""
    stems = [_stem(name) for name in names]
    if not any(mark in stem for stem in stems for mark in ".,-:(") and not (stems and CLOCK.search(stems[0])):
        return list(names)
    read, _, natural = _read(stems)
    if natural:
        return list(names)
    return [name for _, name in sorted(zip(read, names, strict=True), key=lambda pair: pair[0].key())]


def in_frame_order(paths: Sequence[Path]) -> list[Path]:
    """Sort the files of one folder, given in natural order; see `frame_order`. Those of several folders stay as is."""
    by_name = {path.name: path for path in paths}
    if len({path.parent for path in paths}) > 1:
        return list(paths)
    return [by_name[name] for name in frame_order(list(by_name))]


def _stem(name: str) -> str:
    return name.rpartition(".")[0].lower()


def _read(stems: Sequence[str]) -> tuple[list[_Name], bool, bool]:
    """Return what some names say, whether that is in doubt, and whether it is just what natural order assumes."""
    plain = [_COPY.sub("", stem, count=1) for stem in stems]
    if len(set(plain)) == 1 and plain[0] in stems:  # a, a (1), a (2), as browsers and file managers name them
        return _split(stems, _WHOLE)[0], False, False
    timed = _in_24_hours(stems)
    whole, signed, doubt = _split(timed, _WHOLE)
    fractions = [digits for stem in timed for digits in _FRACTION.findall(stem)]
    same = not signed and timed == list(stems)
    if not fractions or any(len(digits) > 1 and digits.endswith("0") for digits in fractions):
        return whole, doubt, same  # counted, or padded to one width
    decimal, signed, doubt = _split(timed, _DECIMAL)
    if any(len(digits) > 1 and digits.startswith("0") for digits in fractions) or _ranks(decimal) == _ranks(whole):
        return decimal, doubt, same and not signed and _ranks(decimal) == _ranks(whole)
    as_decimal, as_counted = _unevenness(decimal), _unevenness(whole)
    doubt |= min(as_decimal, as_counted) > 0.5
    return (whole, doubt, same) if as_counted < as_decimal else (decimal, doubt, False)


def _in_24_hours(stems: Sequence[str]) -> list[str]:
    """Rewrite times of day so that they rise, past noon and past midnight; other names stay."""
    clocks = [found for stem in stems if (found := CLOCK.search(stem))]
    if len(clocks) < len(stems):
        return list(stems)
    hours = [int(clock[1]) % 12 + 12 * (clock[5] == "p") if clock[5] else int(clock[1]) for clock in clocks]
    if set(hours) == {23, 0} and len({clock.string[: clock.start()] for clock in clocks}) == 1:
        hours = [hour or 24 for hour in hours]
    elif not any(clock[5] for clock in clocks):
        return list(stems)
    return [
        f"{clock.string[: clock.start()]}{hour}h{clock[3]}m{clock[4]}{clock.string[clock.end() :]}"
        for hour, clock in zip(hours, clocks, strict=True)
    ]


def _split(stems: Sequence[str], number: re.Pattern[str]) -> tuple[list[_Name], bool, bool]:
    """Return texts and numbers of each name; whether some are negative; and whether a hyphen may be a minus after all.

    A hyphen is a minus if other names have none after the same text.
    """
    rows = [number.split(stem) for stem in stems]  # text, hyphen, number, text, …
    hyphens: dict[tuple[int, str], set[str]] = {}
    for row in rows:
        for place in range(0, len(row) - 1, 3):
            hyphens.setdefault((place, row[place]), set()).add(row[place + 1])
    minus = {where for where, found in hyphens.items() if len(found) > 1}
    names = []
    for row in rows:
        texts, numbers = [], []
        for place in range(0, len(row) - 1, 3):
            text, hyphen, digits = row[place : place + 3]
            texts.append(text if (place, text) in minus else text + hyphen)
            numbers.append(Decimal((hyphen if (place, text) in minus else "") + digits.replace(",", ".")))
        names.append(_Name((*texts, row[-1]), tuple(numbers)))
    doubt = any(found == {"-"} and text.endswith(("_", "=")) for (_, text), found in hyphens.items())
    return names, bool(minus), doubt


def _ranks(names: Sequence[_Name]) -> list[int]:
    return sorted(range(len(names)), key=lambda place: names[place].key())


def _varying(names: Sequence[_Name]) -> list[int]:
    """Places of the numbers that differ between names."""
    shared = min(len(name.numbers) for name in names)
    return [place for place in range(shared) if len({name.numbers[place] for name in names}) > 1]


def _unevenness(names: Sequence[_Name]) -> float:
    """The share of steps between names, in their last number that varies, which differ from the most common step."""
    places = _varying(names)
    if not places:
        return 1.0
    values = [names[rank].numbers[places[-1]] for rank in _ranks(names)]
    steps = [float(later - earlier) for earlier, later in itertools.pairwise(values)]
    usual = statistics.median_low(steps)
    return sum(abs(step - usual) > 0.1 * abs(usual) for step in steps) / len(steps)


def order_notes(paths: Sequence[str]) -> tuple[str, ...]:
    """Return what the names of a video's frame files, given in their order, leave in doubt.

    Raises:
        DataError: the files are not one sequence: some are copies, of a second sequence, or no frames at all.
    """
    files = [os.path.basename(path) for path in paths]
    if len(files) < 3 or len({os.path.dirname(path) for path in paths}) > 1:
        return ()
    stems = [_stem(file) for file in files]
    names, doubt, _ = _read(stems)
    if problem := _intruder(files, stems, names):
        raise DataError(
            f"{os.path.dirname(paths[0])}: {problem}, so the order of the frames is unknown. "
            "Keep only the frames of one video in the folder, or name them with a pattern such as frame_*.png."
        )
    numbers = [name.numbers for name in names]
    places = _varying(names)
    if len({name.texts[:-1] for name in names}) > 1 and places and numbers != sorted(numbers):
        doubt = True
    checks: dict[str, Callable[[Sequence[_Name], list[int]], bool]] = {_GAPS: _has_gaps, RESTART: _restarts}
    return (*([_DOUBT] if doubt else []), *(note for note, applies in checks.items() if applies(names, places)))


def _intruder(files: Sequence[str], stems: Sequence[str], names: Sequence[_Name]) -> str:
    """Say which file does not belong among numbered frames; empty if all do, or they are not numbered."""
    plain = [_COPY.sub("", stem, count=1) for stem in stems]
    if len(set(plain)) == 1:
        return ""
    by_stem = dict(zip(stems, files, strict=True))
    for file, stem, original in zip(files, stems, plain, strict=True):
        if original != stem and original in by_stem:
            return f"{file} is named like a copy of {by_stem[original]}"
    if len({name.numbers for name in names if name.numbers}) < 2:
        return ""
    first: dict[tuple[Decimal, ...], str] = {}
    for file, name in zip(files, names, strict=True):
        if name.numbers and first.setdefault(name.numbers, file) != file:
            return f"{first[name.numbers]} and {file} have the same number"
    usual, count = Counter(len(name.numbers) for name in names).most_common(1)[0]
    fewer = (file for file, name in zip(files, names, strict=True) if len(name.numbers) < usual)
    odd = next(fewer, "") if count >= max(3, 0.75 * len(names)) else ""
    return odd and f"{odd} is not numbered like the other images"


def _has_gaps(names: Sequence[_Name], places: list[int]) -> bool:
    """Whether numbers are missing from an otherwise even sequence; a clock, as in 101559 and 101600, misses none."""
    if len(places) != 1:
        return False
    pairs = list(itertools.pairwise(name.numbers[places[0]] for name in names))
    usual = statistics.median_low(float(later - earlier) for earlier, later in pairs)
    steps = [float(b - a) / usual for a, b in pairs if not str(a).endswith("59") or b - a != 41] if usual > 0 else []
    even = sum(abs(step - 1) < 0.1 for step in steps)
    return even >= 0.7 * len(steps) and any(step > 1.9 for step in steps)


def _restarts(names: Sequence[_Name], places: list[int]) -> bool:
    """Whether a named part, as in ``cam1_07`` and ``cam2_00``, has its own count of frames."""
    if len(places) != 2:
        return False
    part, frame = places
    texts = names[0].texts
    named = texts[part][-1:].isalpha() or any(letter.isalpha() for letter in texts[frame])
    repeats = len({name.numbers[frame] for name in names}) < len(names)
    return named and repeats and texts[frame].strip("-_ ") not in _UNITS


def with_order_notes(case: Case) -> Case:
    """Return a case with the notes on the names of its frame files, if it has such files.

    Raises:
        DataError: see `order_notes`.
    """
    source = case.streams.get("video")
    notes = order_notes(source.paths) if source is not None and source.reader == "frames" else ()
    return replace(case, notes=tuple(dict.fromkeys((*case.notes, *notes)))) if notes else case
