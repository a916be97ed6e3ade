"""Group the image files of a folder into *series*: files whose names differ only in the frame number.

| file names | series |
| --- | --- |
| ``a9_1 a9_2 a10_1 a10_2`` | ``a9`` and ``a10`` |
| ``f7_cam1 f8_cam1 f9_cam1 f7_cam2 f8_cam2 f9_cam2`` | ``f_cam1`` and ``f_cam2`` |
| ``echo_0.96s echo_1.00s`` | one: the names end in a time |

A ``position`` selects one of the numbers in a name, counted from the end: in ``a9_01``, -1 is "01" and -2 is "9".
"""

import itertools
import os
import re
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from medvid.media.whole_folders import are_folders_kept
from medvid_standard.datasets.name_words import Words, split_words
from medvid_standard.datasets.timed_frames import find_timed_videos

_NUMBER = re.compile(r"([0-9]+)")
_LAST_DIGITS = re.compile(r"[0-9]+$")  # "01" in "a9_01"
_LAST_NUMBER = re.compile(r"[-_. ]*[0-9]*$")  # "_01" in "a9_01"
_SEPARATORS = "-_. "
_FRAME_WORD = re.compile(r"(frame|frm|f|image|img|im|picture|pic|rgb|colou?r)s?")
TIME_WORD = re.compile(r"t|time|h|m|min|s|sec|ms")
_FRACTION_WIDTHS = ({3}, {6}, {9})
"""The digits of milliseconds, microseconds and nanoseconds, which need no decimal point before them."""


class Series(NamedTuple):
    """Files whose names differ only in the frame number.

    Attributes:
        name: their name without the frame number.
        paths: the files, in order.
        numbers: the frame number of each file.
    """

    name: str
    paths: list[Path]
    numbers: list[int]

    @property
    def words(self) -> Words:
        """The words and numbers of its name, except those that only mean frame: ("a", "9") for ``img_a9``."""
        return tuple(word for word in split_words(self.name) if not _FRAME_WORD.fullmatch(word))


class SplitName(NamedTuple):
    """A name, split at its numbers: ``a9_01s`` has the texts ("a", "_"), numbers ("9", "01") and ending "s"."""

    texts_before: tuple[str, ...]
    numbers: tuple[str, ...]
    ending: str


def split_name(name: str) -> SplitName:
    """Split a name into its numbers and the texts around them."""
    *texts_and_numbers, ending = _NUMBER.split(name)
    return SplitName(texts_before=tuple(texts_and_numbers[::2]), numbers=tuple(texts_and_numbers[1::2]), ending=ending)


def cut_out_number(name: str, position: int) -> tuple[str, str]:
    """Return all that precedes and all that follows a number: ``("f", "_cam2")`` for the 7 of ``f7_cam2``."""
    number = list(_NUMBER.finditer(name))[position]
    return name[: number.start()], name[number.end() :]


def list_series(paths: Sequence[Path]) -> list[Series]:
    """Group files by their names without the frame number. Empty if one has no number, or all are one series.

    Raises:
        UnclearTimesError: see `find_timed_videos`.
    """
    stems = [path.stem for path in paths]
    has_several_names = len({_LAST_DIGITS.sub("", stem) for stem in stems}) > 1
    if not has_several_names or len(set(map(os.path.dirname, paths))) > 1:
        return []
    names = [split_name(stem) for stem in stems]
    position = _find_frame_number(names)
    if position is None or _are_fractions_of_seconds(names, position):
        return []

    has_text_after_numbers = any(name.ending for name in names)
    ends_in_number_or_time = position == -1 and (not has_text_after_numbers or _are_all_timed(paths))
    groups = group_series(paths) if ends_in_number_or_time else _group_without_number(paths, position)
    number_by_path = {path: int(name.numbers[position]) for path, name in zip(paths, names, strict=True)}
    return [Series(name, files, [number_by_path[path] for path in files]) for name, files in groups.items()]


def _find_frame_number(names: Sequence[SplitName]) -> int | None:
    """Return the position of the frame number; None if no number varies.

    It is the last number that varies, except in names like ``frame7_cam2``, where it is the one before.
    """
    num_positions = min(len(name.numbers) for name in names)
    positions = range(-1, -num_positions - 1, -1)
    num_values = {position: len({int(name.numbers[position]) for name in names}) for position in positions}
    varying_positions = [position for position in positions if num_values[position] > 1]
    if not varying_positions:
        return None
    if len(varying_positions) == 1:
        return varying_positions[0]

    last, earlier = varying_positions[:2]
    texts_before = names[0].texts_before
    is_last_an_identifier = ends_in_identifier(texts_before[last])  # the 2 of "cam2"
    is_earlier_a_counter = not ends_in_identifier(texts_before[earlier]) and num_values[earlier] > num_values[last]
    return earlier if is_last_an_identifier and is_earlier_a_counter else last


def ends_in_identifier(text: str) -> bool:
    """Whether the text before a number ends in a word such as ``cam`` or ``a``, which means neither frame nor time."""
    words = split_words(text)
    if not words:
        return False
    word = words[-1]
    return word.isalpha() and not (_FRAME_WORD.fullmatch(word) or TIME_WORD.fullmatch(word))


def _are_fractions_of_seconds(names: Sequence[SplitName], position: int) -> bool:
    """Return whether the numbers at a position are decimal fractions, as in ``0.92``, ``0.96``, ``1.00``.

    They are if the step into the next second is about as large as the steps within a second.
    """
    have_same_texts = len({(name.texts_before, name.ending) for name in names}) == 1
    follows_decimal_point = names[0].texts_before[position] in (".", ",")
    widths = {len(name.numbers[position]) for name in names}
    if not have_same_texts or not (follows_decimal_point or widths in _FRACTION_WIDTHS):
        return False

    steps_within_second = list[float]()
    steps_into_next_second = list[float]()
    for earlier, later in itertools.pairwise(names):
        step = float(f"0.{later.numbers[position]}") - float(f"0.{earlier.numbers[position]}")
        is_same_second = earlier.numbers[:position] == later.numbers[:position]
        if is_same_second:
            steps_within_second.append(step)
        else:
            steps_into_next_second.append(1 + step)
    if not steps_within_second or not steps_into_next_second or min(steps_within_second) <= 0:
        return False
    return statistics.median(steps_into_next_second) < 1.5 * statistics.median(steps_within_second)


def _are_all_timed(paths: Sequence[Path]) -> bool:
    """Return whether all names end in a time, as ``echo_0.96s`` does."""
    videos = find_timed_videos(paths)
    return sum(map(len, videos.values())) == len(paths)


def _group_without_number(paths: Sequence[Path], position: int) -> dict[str, list[Path]]:
    """Group files by their names without the number at a position: ``f7_cam2`` and ``f8_cam2`` form ``f_cam2``."""
    groups: dict[str, list[Path]] = {}
    for path in paths:
        before, after = cut_out_number(path.stem, position)
        parts = (before.rstrip(_SEPARATORS), after.lstrip(_SEPARATORS))
        name = "_".join(part for part in parts if part)
        groups.setdefault(name, []).append(path)
    return groups


def group_series(paths: Sequence[Path], parsed_names: Mapping[Path, str] | None = None) -> dict[str, list[Path]]:
    """Group the ordered images of a folder by their names without the last number, or without the time at their end.

    Args:
        paths: the images.
        parsed_names: the series of each, if an annotation tool has added to the names of the files.

    Raises:
        UnclearTimesError: see `find_timed_videos`.
    """
    name_by_path = {path: parsed_names[path] if parsed_names else _LAST_NUMBER.sub("", path.stem) for path in paths}
    # The setting split.keep_folders reproduces earlier releases, which made a case of each second of an export.
    ignores_times = parsed_names and are_folders_kept()
    timed_videos = {} if ignores_times else find_timed_videos(paths)
    name_by_path |= {path: name for name, frames in timed_videos.items() for path in frames}
    groups: dict[str, list[Path]] = {}
    for path, name in name_by_path.items():
        groups.setdefault(name, []).append(path)
    for name, frames_in_time_order in timed_videos.items():
        are_all_timed = len(frames_in_time_order) == len(groups[name])
        if are_all_timed:
            groups[name] = frames_in_time_order
    return groups
