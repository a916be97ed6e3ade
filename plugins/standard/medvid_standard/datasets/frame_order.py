"""Sort the image files of a video by their names, and check that they form one sequence.

"Natural order" sorts runs of digits by value, so that ``frame2`` precedes ``frame10``. `sort_frame_paths` corrects it
for decimals (``1.05 1.1``), signed numbers (``t-1 t0``), times of day and numbered copies. `check_frame_order` then
looks for these faults:

| sorted names | result |
| --- | --- |
| ``a_1``, ``a_1 copy``, ``a_2`` | error: a copy |
| ``a_1 a_2 b_1`` | error: a repeated number |
| ``a_1 a_2 a_3 preview`` | error: a file that is no frame |
| ``a_2 a_3 b_1`` | warning: the order is ambiguous |
| ``1 2 3 4 9`` | warning: a gap |
| ``cam1_0 cam1_1 cam2_0`` | warning: the count restarts |

A `ParsedName` holds the numbers of a name and the texts around them: (1, 7) and ("cam", "_", "") for ``cam1_07``.
``varying_positions`` are the indices of the numbers that differ between the names of a folder.
"""

import itertools
import os
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from pathlib import Path

from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_standard.datasets.frame_names import (
    CLOCK,
    STEP_TOLERANCE,
    ParsedName,
    argsort_names,
    find_varying_positions,
    interpret_names,
    strip_copy_suffix,
)

_TIME_UNITS = ("h", "m", "min", "s")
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


def sort_frame_names(names: Sequence[str]) -> list[str]:
    """Sort frame file names, given in natural order. Only decimals, negative numbers, times and copies change it."""
    stems = [_get_lower_stem(name) for name in names]
    has_punctuation = any(mark in stem for stem in stems for mark in ".,-:(")
    if not has_punctuation and not (stems and CLOCK.search(stems[0])):
        return list(names)
    interpretation = interpret_names(stems)
    if interpretation.is_natural_order:
        return list(names)
    return [names[index] for index in argsort_names(interpretation.names)]


def sort_frame_paths(paths: Sequence[Path]) -> list[Path]:
    """Sort the files of one folder by `sort_frame_names`. Files from several folders are returned unchanged."""
    by_name = {path.name: path for path in paths}
    if len({path.parent for path in paths}) > 1:
        return list(paths)
    return [by_name[name] for name in sort_frame_names(list(by_name))]


def _get_lower_stem(name: str) -> str:
    return name.rpartition(".")[0].lower()


def add_order_warnings(case: Case) -> Case:
    """Return the case with warnings about the names of its frame files, if it has such files.

    Raises:
        DataError: see `check_frame_order`.
    """
    source = case.streams.get("video")
    if source is None or source.reader != "frames":
        return case
    warnings = check_frame_order(source.paths)
    if not warnings:
        return case
    return replace(case, notes=tuple(dict.fromkeys((*case.notes, *warnings))))


def check_frame_order(paths: Sequence[str]) -> tuple[str, ...]:
    """Return warnings about the names of a video's sorted frame files: an ambiguous order, gaps, or restarts.

    Raises:
        DataError: the files are not one sequence: some are copies, of a second sequence, or no frames at all.
    """
    files = [os.path.basename(path) for path in paths]
    if len(files) < 3 or len({os.path.dirname(path) for path in paths}) > 1:
        return ()
    stems = [_get_lower_stem(file) for file in files]
    interpretation = interpret_names(stems)
    names = interpretation.names
    if problem := _describe_stray_file(files, stems, names):
        raise DataError(
            f"{os.path.dirname(paths[0])}: {problem}, so the order of the frames is unknown. "
            "Keep only the frames of one video in the folder, or name them with a pattern such as frame_*.png."
        )
    varying_positions = find_varying_positions(names)
    warnings = []
    if interpretation.is_ambiguous or _do_texts_override_numbers(names, varying_positions):
        warnings.append(_AMBIGUOUS_ORDER_WARNING)
    if _has_gaps(names, varying_positions):
        warnings.append(_GAPS_WARNING)
    if _has_restarts(names, varying_positions):
        warnings.append(RESTART_WARNING)
    return tuple(warnings)


def _describe_stray_file(files: Sequence[str], stems: Sequence[str], names: Sequence[ParsedName]) -> str:
    """Describe a file that does not belong among numbered frames; empty if all do, or they are not numbered."""
    originals = [strip_copy_suffix(stem) for stem in stems]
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


def _describe_repeated_number(files: Sequence[str], names: Sequence[ParsedName]) -> str:
    """Describe two files with the same numbers, such as ``a_1.png`` and ``b_1.png``; empty if there are none."""
    file_by_numbers: dict[tuple[Decimal, ...], str] = {}
    for file, name in zip(files, names, strict=True):
        if not name.numbers:
            continue
        first_file = file_by_numbers.setdefault(name.numbers, file)
        if first_file != file:
            return f"{first_file} and {file} have the same number"
    return ""


def _describe_missing_number(files: Sequence[str], names: Sequence[ParsedName]) -> str:
    """Describe a file with fewer numbers than most, such as ``preview.png`` among frames; empty if there is none."""
    usual_count, num_alike = Counter(len(name.numbers) for name in names).most_common(1)[0]
    is_clear_majority = num_alike >= max(3, 0.75 * len(names))
    if is_clear_majority:
        for file, name in zip(files, names, strict=True):
            if len(name.numbers) < usual_count:
                return f"{file} is not numbered like the other images"
    return ""


def _do_texts_override_numbers(names: Sequence[ParsedName], varying_positions: list[int]) -> bool:
    """Whether the sorted names are out of numerical order because of their texts, as ``a_2``, ``b_1`` are."""
    numbers = [name.numbers for name in names]
    have_different_texts = len({name.texts[:-1] for name in names}) > 1
    return have_different_texts and bool(varying_positions) and numbers != sorted(numbers)


def _has_gaps(names: Sequence[ParsedName], varying_positions: list[int]) -> bool:
    """Whether numbers are missing from an otherwise even sequence; a clock, as in 101559 and 101600, misses none."""
    if len(varying_positions) != 1:
        return False
    frame_numbers = [name.numbers[varying_positions[0]] for name in names]
    pairs = list(itertools.pairwise(frame_numbers))
    median_step = statistics.median_low(float(later - earlier) for earlier, later in pairs)
    if median_step <= 0:
        return False
    relative_steps = []
    for earlier, later in pairs:
        is_minute_carry = str(earlier).endswith("59") and later - earlier == _MINUTE_CARRY_STEP
        if not is_minute_carry:
            relative_steps.append(float(later - earlier) / median_step)
    num_regular = sum(abs(step - 1) < STEP_TOLERANCE for step in relative_steps)
    is_mostly_regular = num_regular >= _MIN_REGULAR_FRACTION * len(relative_steps)
    return is_mostly_regular and any(step > _MIN_GAP_STEPS for step in relative_steps)


def _has_restarts(names: Sequence[ParsedName], varying_positions: list[int]) -> bool:
    """Return whether the frame counter restarts for each named sequence, as in ``cam1_07`` and ``cam2_00``."""
    if len(varying_positions) != 2:
        return False
    sequence_position, frame_position = varying_positions
    text_before_sequence = names[0].texts[sequence_position]
    text_before_frame = names[0].texts[frame_position]
    follows_word = text_before_sequence[-1:].isalpha()  # cam1_07
    has_word_between = any(letter.isalpha() for letter in text_before_frame)  # 1_frame07
    is_time = text_before_frame.strip("-_ ") in _TIME_UNITS  # 1m07
    has_repeats = len({name.numbers[frame_position] for name in names}) < len(names)
    return (follows_word or has_word_between) and has_repeats and not is_time
