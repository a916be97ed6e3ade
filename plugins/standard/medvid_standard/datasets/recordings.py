"""The one rule by which every layout tells the recordings in a folder of frames apart.

A file's name consists of a frame number and the rest, which names its series: ``a9_0001`` is frame 1 of ``a9``.

| series | are |
| --- | --- |
| ``a9_1 a9_2 a10_1 a10_2``, ``left_1 left_2 right_1 right_2`` | recordings: each counts its own frames |
| ``part1_1 part1_2 part2_3 part2_4`` | one recording: the count runs on |
| ``00m59s 01m00s``, ``echo_00-59 echo_01-00``, ``0_24 1_00`` | one recording: the names are a clock |
| ``echo_0.96s echo_1.00s``, ``echo_101559_967 echo_101600_000`` | one recording: the names end in parts of a second |
| ``img_1 img_2 flow_x_1 flow_y_1`` | one recording, with the two components of its optical flow |
| ``scan_1 scan_2 scan_flow_1 scan_flow_2`` | recordings, if the second shows colour Doppler or has another length |
| ``img_1 img_2 other_1 other_2`` | unclear. They stay together, and `order_notes` refuses them |

A folder that stands for a class or a split is no video. There, `group_series` makes each series a clip.
"""

import itertools
import os
import re
import statistics
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from medvid.audience import for_commands
from medvid.media.whole_folders import are_folders_kept
from medvid_standard.datasets.frame_content import are_deep, are_grey, are_mid_grey, show_colour_flow
from medvid_standard.datasets.frame_order import CLOCK
from medvid_standard.datasets.name_words import Words, has_mask_word, split_words
from medvid_standard.datasets.timed_frames import POSSIBLE_CLOCK, UnclearTimesError, find_timed_videos

_NUMBER = re.compile(r"([0-9]+)")
_LAST_DIGITS = re.compile(r"[0-9]+$")
_LAST_NUMBER = re.compile(r"[-_. ]*[0-9]*$")
_SEPARATORS = "-_. "
_FRAME_WORD = re.compile(r"(frame|frm|f|image|img|im|picture|pic|rgb|colou?r)s?")
_TIME_WORD = re.compile(r"t|time|h|m|min|s|sec|ms")
_STREAM_WORD = re.compile(r"(optical)?flow[xyuv]?|optical|[xyuv]|depth|disp(arity)?|overlay|thumb(nail)?")
_AXES = ({"x", "y"}, {"u", "v"})
_TIME_OR_DATE = re.compile(r"(?:[tTzZ]?[0-9]+(?:[-_. ]+|T|$))*")
_MINUTES_AND_SECONDS = re.compile(r"[0-9]m(in)?[-_ ]?[0-5]?[0-9]s(ec)?(?![a-z])", re.IGNORECASE)
_FRACTION_WIDTHS = ({3}, {6}, {9})
"""The digits of milliseconds, microseconds and nanoseconds, which need no decimal point before them."""
_LAST_SECOND = 59
_LEAST_BASE = 10
"""A place of a clock counts at least so many values before the next place rises."""


class _Series(NamedTuple):
    """The files that are named alike but for their frame numbers, and these numbers."""

    name: str
    paths: list[Path]
    numbers: list[int]

    @property
    def words(self) -> Words:
        """The words and numbers of its name, except those that only mean frame."""
        return tuple(word for word in split_words(self.name) if not _FRAME_WORD.fullmatch(word))


def drop_other_streams(paths: Sequence[Path]) -> list[Path]:
    """Return the images of a folder without the optical flow or depth maps that lie beside their frames.

    A word such as ``flow`` is not enough: the files must also be unfit as frames.
    """
    if are_folders_kept():
        return list(paths)
    series = []
    with suppress(UnclearTimesError):  # `find_recordings` refuses them
        series = _list_series(paths)
    by_words = {one.words: one for one in series}
    streams_of: dict[str, list[_Series]] = {}
    for stream in series:
        frames = by_words.get(_strip_streams(stream.words), stream)
        if frames.words != stream.words and _show_same_moments(stream, frames):
            streams_of.setdefault(frames.name, []).append(stream)
    others: set[Path] = set()
    for streams in streams_of.values():
        for stream in (*_find_optical_flow(streams), *(stream for stream in streams if are_deep(stream.paths))):
            others.update(stream.paths)
    return [path for path in paths if path not in others]


def _show_same_moments(stream: _Series, frames: _Series) -> bool:
    shared = len({*stream.numbers} & {*frames.numbers})
    return shared >= max(2, len(stream.numbers) - 1)  # flow may count from 0


def _find_optical_flow(streams: Sequence[_Series]) -> list[_Series]:
    """Return the streams that are the horizontal and the vertical component of optical flow, if both are there."""
    by_axis: dict[str, _Series] = {}
    for stream in streams:
        axes = [word[-1] for word in stream.words if re.fullmatch("(.*flow)?[xyuv]", word)]
        if axes and are_grey(stream.paths) and (_is_named_flow(stream) or are_mid_grey(stream.paths)):
            by_axis[axes[-1]] = stream
    return [by_axis[axis] for pair in _AXES if pair <= by_axis.keys() for axis in pair]


def _is_named_flow(series: _Series) -> bool:
    return any("flow" in word for word in series.words)


def find_recordings(paths: Sequence[Path], is_collection: bool = False) -> dict[str, list[Path]]:
    """Return the frames of each recording by the name of its series; of a single one, under the empty name.

    Args:
        paths: the images of one folder, in their order.
        is_collection: whether the folder need not stand for one video. Series with a number before that of the
            frame are then recordings, unless it is a time of day or has a unit of time.

    Raises:
        UnclearTimesError: see `find_timed_videos`.
    """
    if are_folders_kept():
        groups = group_series(paths) if is_collection else {}
        return groups if _have_several_frames(groups) else {"": list(paths)}
    try:
        series = _list_series(paths)
    except UnclearTimesError as error:
        if is_collection:
            raise
        advice = for_commands(" To train on each folder as one video, set split.keep_folders=true.")
        raise UnclearTimesError(f"{error}{advice}") from None
    groups = {one.name: one.paths for one in series}
    return groups if _have_several_frames(groups) and _are_recordings(series, is_collection) else {"": list(paths)}


def group_series(paths: Sequence[Path], parsed_names: Mapping[Path, str] | None = None) -> dict[str, list[Path]]:
    """Group the ordered images of a folder by their names without the last number, or without the time at their end.

    Args:
        paths: the images.
        parsed_names: the series of each, if an annotation tool has added to the names of the files.

    Raises:
        UnclearTimesError: see `find_timed_videos`.
    """
    name_of = {path: parsed_names[path] if parsed_names else _LAST_NUMBER.sub("", path.stem) for path in paths}
    ignores_times = parsed_names and are_folders_kept()  # stored runs know each second of an export as a case
    timed = {} if ignores_times else find_timed_videos(paths)
    name_of |= {path: name for name, frames in timed.items() for path in frames}
    groups: dict[str, list[Path]] = {}
    for path, name in name_of.items():
        groups.setdefault(name, []).append(path)
    return groups | {name: frames for name, frames in timed.items() if len(frames) == len(groups[name])}


def are_named_videos(groups: Mapping[str, Sequence[Path]]) -> bool:
    """Whether the series of a collection have names of videos, such as ``P01``, but not ``12-30`` or ``t1``."""
    return _have_several_frames(groups) and not any(map(_TIME_OR_DATE.fullmatch, groups))


def _have_several_frames(groups: Mapping[str, Sequence[Path]]) -> bool:
    """Whether there are several series, of two files or more on average."""
    return 1 < len(groups) <= sum(map(len, groups.values())) / 2


def _list_series(paths: Sequence[Path]) -> list[_Series]:
    """Group files by their names without the frame number. Nothing if one has no number, or all are one series."""
    stems = [path.stem for path in paths]
    if len({_LAST_DIGITS.sub("", stem) for stem in stems}) < 2 or len(set(map(os.path.dirname, paths))) > 1:
        return []
    rows = [_NUMBER.split(stem) for stem in stems]  # text, number, text, …
    place = _find_frame_number(rows)
    if place is None or _are_parts_of_seconds(rows, place):
        return []
    number_of = {path: int(row[place]) for path, row in zip(paths, rows, strict=True)}
    groups: dict[str, list[Path]] = {}
    if place == -2 and (not any(row[-1] for row in rows) or _are_all_timed(paths)):
        groups = group_series(paths)
    else:
        for path, row in zip(paths, rows, strict=True):
            around = ("".join(row[:place]).rstrip(_SEPARATORS), "".join(row[place + 1 :]).lstrip(_SEPARATORS))
            groups.setdefault("_".join(filter(None, around)), []).append(path)
    return [_Series(name, own, [number_of[path] for path in own]) for name, own in groups.items()]


def _are_all_timed(paths: Sequence[Path]) -> bool:
    videos = find_timed_videos(paths)
    return sum(map(len, videos.values())) == len(paths)


def _find_frame_number(rows: Sequence[Sequence[str]]) -> int | None:
    """Return the index, from the end, of the last number that varies; in ``frame7_cam2``, of the one before it."""
    shared = range(-2, -1 - min(map(len, rows)), -2)
    counts = {place: len({int(row[place]) for row in rows}) for place in shared}
    varying = [place for place in shared if counts[place] > 1]
    if len(varying) > 1:
        last, earlier = varying[:2]
        is_frame = not _names_something(rows[0][earlier - 1]) and counts[earlier] > counts[last]
        if is_frame and _names_something(rows[0][last - 1]):
            return earlier
    return varying[0] if varying else None


def _are_parts_of_seconds(rows: Sequence[Sequence[str]], place: int) -> bool:
    """Whether the numbers at a place are fractions, which keep their pace when the number before them rises."""
    if len({tuple(row[::2]) for row in rows}) > 1:
        return False
    if rows[0][place - 1] not in (".", ",") and {len(row[place]) for row in rows} not in _FRACTION_WIDTHS:
        return False
    steps = list[float]()
    carries = list[float]()
    for earlier, later in itertools.pairwise(rows):
        step = float(f"0.{later[place]}") - float(f"0.{earlier[place]}")
        if earlier[:place] == later[:place]:
            steps.append(step)
        else:
            carries.append(1 + step)
    return bool(steps and carries) and min(steps) > 0 and statistics.median(carries) < 1.5 * statistics.median(steps)


def _names_something(text: str) -> bool:
    """Whether the text before a number ends in a word such as ``cam`` or ``a``, which means neither frame nor time."""
    word = (split_words(text) or ("",))[-1]
    return word.isalpha() and not (_FRAME_WORD.fullmatch(word) or _TIME_WORD.fullmatch(word))


def _are_recordings(series: Sequence[_Series], is_collection: bool) -> bool:
    are_numbered = all(_NUMBER.search(one.name) for one in series)
    if are_numbered and _is_clock(series, is_collection):
        return False
    is_frame_last = all(one.paths[0].stem.startswith(one.name) for one in series)  # else a tag of the frame may follow
    if are_numbered and is_collection and is_frame_last:
        return True
    has_lone_file = min(len(one.paths) for one in series) == 1
    are_named_alike = are_numbered and len({_NUMBER.sub("#", one.name) for one in series}) == 1
    if _may_hold_streams(series) or (has_lone_file and not are_named_alike):  # it may be a copy, or no frame
        return False
    numbers = [number for one in series for number in one.numbers]
    return len(set(numbers)) < len(numbers) or (are_numbered and _has_pauses(series))


def _may_hold_streams(series: Sequence[_Series]) -> bool:
    """Whether the names allow that two series show the same moments, as frames and their masks do."""
    by_words = {one.words: one for one in series}
    names = [one.words for one in series if not _is_colour_flow(one, by_words)]
    if len({has_mask_word(one.name) for one in series}) > 1 or _has_extension(names):
        return True
    return len(set(map(_strip_streams, names))) < len(names)


def _is_colour_flow(series: _Series, by_words: Mapping[Words, _Series]) -> bool:
    """Whether a series that is named like the flow of another one is a recording of its own."""
    frames = by_words.get(tuple(word for word in series.words if word != "flow"), series)
    if frames.words == series.words:
        return False
    return abs(len(series.paths) - len(frames.paths)) > 1 or show_colour_flow(series.paths)


def _has_extension(names: Sequence[Words]) -> bool:
    """Whether one name is another with further words, as that of a stream is."""
    known = set(names)
    parts = (part for name in names for end in range(len(name)) for part in (name[:end], name[len(name) - end :]))
    return any(part in known for part in parts)


def _strip_streams(name: Words) -> Words:
    return tuple(word for word in name if not _STREAM_WORD.fullmatch(word))


def _is_clock(series: Sequence[_Series], is_collection: bool) -> bool:
    """Whether the names of numbered series differ only in a higher place of a clock."""
    first, second = (_NUMBER.split(one.name) for one in series[:2])
    place = next((place for place, pair in enumerate(zip(first, second, strict=False)) if pair[0] != pair[1]), 0)
    if place % 2 == 0:  # they differ in a word
        return False
    unit = (split_words(first[place + 1]) or ("",))[0]
    if _names_something(first[place - 1]):
        seconds = _MINUTES_AND_SECONDS.search(series[0].paths[0].stem)
        return bool(seconds and seconds.start() < len("".join(first[: place + 1])))
    ends_in_clock = all((clock := CLOCK.search(one.paths[0].stem)) and clock.end() > len(one.name) for one in series)
    if ends_in_clock or (_TIME_WORD.fullmatch(unit) and first[place + 1][0].isalpha()):
        return True
    starts = [one.numbers[0] for one in series]
    ends = [one.numbers[-1] for one in series]
    # Unlike recordings, the places of a clock are all full, except the first and the last.
    carries = len(set(ends[:-1])) == 1 and ends[-1] <= ends[0] and set(starts[1:]) == {0} and ends[0] + 1 >= _LEAST_BASE
    is_judged = POSSIBLE_CLOCK.fullmatch(series[0].paths[-1].stem) and ends[0] == _LAST_SECOND  # and found to have cuts
    return not is_collection and ((carries and not is_judged) or len(set(starts)) > 1)


def _has_pauses(series: Sequence[_Series]) -> bool:
    """Whether the series follow each other, with numbers missing between them."""
    step = statistics.median(later - earlier for one in series for earlier, later in itertools.pairwise(one.numbers))
    ordered = sorted(series, key=lambda one: one.numbers[0])
    return all(later.numbers[0] - earlier.numbers[-1] > 2 * step for earlier, later in itertools.pairwise(ordered))
