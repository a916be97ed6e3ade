"""Detect separate recordings in one folder of frame files. All layouts use this heuristic.

A file name consists of a frame number and a remainder, the name of its *series*: ``a9_0001`` is frame 1 of ``a9``.
Several series may be separate recordings, or one recording, or auxiliary *streams* such as optical flow:

| file names | interpretation |
| --- | --- |
| ``a9_1 a9_2 a10_1 a10_2``, ``left_1 left_2 right_1 right_2`` | recordings: each counts its own frames |
| ``part1_1 part1_2 part2_3 part2_4`` | one recording: the count runs on |
| ``00m59s 01m00s``, ``echo_00-59 echo_01-00``, ``0_24 1_00`` | one recording: the names are a clock |
| ``echo_0.96s echo_1.00s``, ``echo_101559_967 echo_101600_000`` | one recording: the names end in parts of a second |
| ``img_1 img_2 flow_x_1 flow_y_1`` | one recording, with the two components of its optical flow |
| ``scan_1 scan_2 scan_flow_1 scan_flow_2`` | recordings, if the second shows colour Doppler or has another length |
| ``img_1 img_2 other_1 other_2`` | unclear. They stay together, and `check_frame_order` refuses them |

`find_recordings` makes this decision, and `drop_other_streams` removes auxiliary streams.

A folder that represents a class or a split is a *collection*, not a video. There, `group_series` makes each series a
clip.

With the setting ``split.keep_folders`` (`are_folders_kept`), a video's folder is never divided. This reproduces the
cases of runs from earlier releases.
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
from medvid_standard.datasets.frame_content import are_colour_doppler, are_grey, are_mid_grey, have_high_bit_depth
from medvid_standard.datasets.frame_order import CLOCK
from medvid_standard.datasets.name_words import Words, has_mask_word, split_words
from medvid_standard.datasets.timed_frames import POSSIBLE_CLOCK, UnclearTimesError, find_timed_videos

_NUMBER = re.compile(r"([0-9]+)")  # splits a name into *tokens*: "a9_01" → ["a", "9", "_", "01", ""]
_LAST_DIGITS = re.compile(r"[0-9]+$")  # "01" in "a9_01"
_LAST_NUMBER = re.compile(r"[-_. ]*[0-9]*$")  # "_01" in "a9_01"
_SEPARATORS = "-_. "
_FRAME_WORD = re.compile(r"(frame|frm|f|image|img|im|picture|pic|rgb|colou?r)s?")
_TIME_WORD = re.compile(r"t|time|h|m|min|s|sec|ms")
_STREAM_WORD = re.compile(r"(optical)?flow[xyuv]?|optical|[xyuv]|depth|disp(arity)?|overlay|thumb(nail)?")
_AXIS_WORD = re.compile("(.*flow)?[xyuv]")  # "x", "flowx"
_AXES = ({"x", "y"}, {"u", "v"})
_TIME_OR_DATE = re.compile(r"(?:[tTzZ]?[0-9]+(?:[-_. ]+|T|$))*")  # "12-30", "t1", "20240131T1230"
_MINUTES_AND_SECONDS = re.compile(r"[0-9]m(in)?[-_ ]?[0-5]?[0-9]s(ec)?(?![a-z])", re.IGNORECASE)  # "1m30s"
_FRACTION_WIDTHS = ({3}, {6}, {9})
"""The digits of milliseconds, microseconds and nanoseconds, which need no decimal point before them."""
_LAST_NUMBER_POSITION = -2
"""The index of the last number among the tokens of a name, which always end in a text, even an empty one."""
_LAST_SECOND = 59
_MIN_CLOCK_BASE = 10
"""A field of a clock, such as the seconds, runs through at least this many values before it carries over."""


class _Series(NamedTuple):
    """Files whose names differ only in the frame number, and these numbers."""

    name: str
    paths: list[Path]
    numbers: list[int]

    @property
    def words(self) -> Words:
        """The words and numbers of its name, except those that only mean frame."""
        return tuple(word for word in split_words(self.name) if not _FRAME_WORD.fullmatch(word))


def drop_other_streams(paths: Sequence[Path]) -> list[Path]:
    """Return the images of a folder without the optical flow or depth maps that lie beside their frames.

    A word such as ``flow`` in the name is not enough: the pixels must also rule out that the files are frames.
    """
    if are_folders_kept():
        return list(paths)
    series = []
    with suppress(UnclearTimesError):  # `find_recordings` raises it later
        series = _list_series(paths)
    series_by_words = {member.words: member for member in series}
    streams_by_video: dict[str, list[_Series]] = {}
    for stream in series:
        video = series_by_words.get(_strip_stream_words(stream.words))  # "scan" for the stream "scan_flow_x"
        if video and video.words != stream.words and _cover_same_frames(stream, video):
            streams_by_video.setdefault(video.name, []).append(stream)
    auxiliary_files: set[Path] = set()
    for streams in streams_by_video.values():
        flow_streams = _find_optical_flow(streams)
        depth_streams = [stream for stream in streams if have_high_bit_depth(stream.paths)]
        for stream in (*flow_streams, *depth_streams):
            auxiliary_files.update(stream.paths)
    return [path for path in paths if path not in auxiliary_files]


def _cover_same_frames(stream: _Series, video: _Series) -> bool:
    """Return whether a stream has the frame numbers of a video, except for one at most."""
    num_common = len({*stream.numbers} & {*video.numbers})
    return num_common >= max(2, len(stream.numbers) - 1)  # flow may count from 0


def _find_optical_flow(streams: Sequence[_Series]) -> list[_Series]:
    """Return the streams that are the horizontal and the vertical component of optical flow, if both are there."""
    by_axis: dict[str, _Series] = {}
    for stream in streams:
        axes = [word[-1] for word in stream.words if _AXIS_WORD.fullmatch(word)]
        if axes and are_grey(stream.paths) and (_is_named_flow(stream) or are_mid_grey(stream.paths)):
            by_axis[axes[-1]] = stream
    return [by_axis[axis] for pair in _AXES if pair <= by_axis.keys() for axis in pair]


def _is_named_flow(series: _Series) -> bool:
    return any("flow" in word for word in series.words)


def find_recordings(paths: Sequence[Path], is_collection: bool = False) -> dict[str, list[Path]]:
    """Return the frames of each recording by the name of its series. A single recording has the empty name.

    Args:
        paths: the images of one folder, in their order.
        is_collection: whether the folder is that of a class or a split. ``p1_1 p1_2 p2_3 p2_4`` are then two
            recordings, although the count runs on.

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
    groups = {member.name: member.paths for member in series}
    return groups if _have_several_frames(groups) and _are_recordings(series, is_collection) else {"": list(paths)}


def group_series(paths: Sequence[Path], parsed_names: Mapping[Path, str] | None = None) -> dict[str, list[Path]]:
    """Group the ordered images of a folder by their names without the last number, or without the time at their end.

    Args:
        paths: the images.
        parsed_names: the series of each, if an annotation tool has added to the names of the files.

    Raises:
        UnclearTimesError: see `find_timed_videos`.
    """
    name_by_path = {path: parsed_names[path] if parsed_names else _LAST_NUMBER.sub("", path.stem) for path in paths}
    ignores_times = parsed_names and are_folders_kept()  # earlier releases made a case of each second of an export
    timed_videos = {} if ignores_times else find_timed_videos(paths)
    name_by_path |= {path: name for name, frames in timed_videos.items() for path in frames}
    groups: dict[str, list[Path]] = {}
    for path, name in name_by_path.items():
        groups.setdefault(name, []).append(path)
    for name, frames_in_time_order in timed_videos.items():
        if len(frames_in_time_order) == len(groups[name]):
            groups[name] = frames_in_time_order
    return groups


def are_named_videos(groups: Mapping[str, Sequence[Path]]) -> bool:
    """Return whether the series of a collection have names of videos, such as ``P01``, but not ``12-30`` or ``t1``."""
    return _have_several_frames(groups) and not any(map(_TIME_OR_DATE.fullmatch, groups))


def _have_several_frames(groups: Mapping[str, Sequence[Path]]) -> bool:
    """Return whether there are several series, of two files or more on average."""
    return 1 < len(groups) <= sum(map(len, groups.values())) / 2


def _list_series(paths: Sequence[Path]) -> list[_Series]:
    """Group files by their names without the frame number. Empty if one has no number, or all are one series."""
    stems = [path.stem for path in paths]
    has_several_names = len({_LAST_DIGITS.sub("", stem) for stem in stems}) > 1
    if not has_several_names or len(set(map(os.path.dirname, paths))) > 1:
        return []
    split_names = [_NUMBER.split(stem) for stem in stems]  # "a9_01" → ["a", "9", "_", "01", ""]
    position = _find_frame_number(split_names)
    if position is None or _are_fractions_of_seconds(split_names, position):
        return []
    tokens_by_path = dict(zip(paths, split_names, strict=True))
    has_trailing_text = any(tokens[-1] for tokens in split_names)
    ends_in_frame_number = position == _LAST_NUMBER_POSITION and (not has_trailing_text or _are_all_timed(paths))
    groups = group_series(paths) if ends_in_frame_number else _group_without_number(paths, position)
    number_by_path = {path: int(tokens[position]) for path, tokens in tokens_by_path.items()}
    return [_Series(name, files, [number_by_path[path] for path in files]) for name, files in groups.items()]


def _group_without_number(paths: Sequence[Path], position: int) -> dict[str, list[Path]]:
    """Group files by their names without the number at a position: ``f7_cam2`` and ``f8_cam2`` form ``f_cam2``."""
    groups: dict[str, list[Path]] = {}
    for path in paths:
        groups.setdefault(_join_without_number(_NUMBER.split(path.stem), position), []).append(path)
    return groups


def _join_without_number(tokens: Sequence[str], position: int) -> str:
    """Return a split name without one of its numbers: ``frame_7_cam2`` without the 7 is ``frame_cam2``."""
    before = "".join(tokens[:position]).rstrip(_SEPARATORS)
    after = "".join(tokens[position + 1 :]).lstrip(_SEPARATORS)
    return "_".join(filter(None, (before, after)))


def _are_all_timed(paths: Sequence[Path]) -> bool:
    """Return whether all names end in a time, as ``echo_0.96s`` does."""
    videos = find_timed_videos(paths)
    return sum(map(len, videos.values())) == len(paths)


def _find_frame_number(split_names: Sequence[Sequence[str]]) -> int | None:
    """Return the negative index of the frame number in names that are split into text and numbers.

    It is the last number that varies, except in names like ``frame7_cam2``, where it is the one before.
    """
    positions = range(_LAST_NUMBER_POSITION, -1 - min(map(len, split_names)), -2)
    num_values = {position: len({int(tokens[position]) for tokens in split_names}) for position in positions}
    varying_positions = [position for position in positions if num_values[position] > 1]
    if len(varying_positions) < 2:
        return varying_positions[0] if varying_positions else None
    last, earlier = varying_positions[:2]
    tokens = split_names[0]
    is_last_an_identifier = _ends_in_identifier(tokens[last - 1])  # the 2 of "cam2"
    is_earlier_a_counter = not _ends_in_identifier(tokens[earlier - 1]) and num_values[earlier] > num_values[last]
    return earlier if is_last_an_identifier and is_earlier_a_counter else last


def _are_fractions_of_seconds(split_names: Sequence[Sequence[str]], position: int) -> bool:
    """Return whether the numbers at a position are decimal fractions, as in ``0.92``, ``0.96``, ``1.00``.

    They are if the step into the next second is about as large as the steps within a second.
    """
    have_same_texts = len({tuple(tokens[::2]) for tokens in split_names}) == 1
    follows_decimal_point = split_names[0][position - 1] in (".", ",")
    widths = {len(tokens[position]) for tokens in split_names}
    if not have_same_texts or not (follows_decimal_point or widths in _FRACTION_WIDTHS):
        return False
    steps_within_second = list[float]()
    steps_into_next_second = list[float]()
    for earlier, later in itertools.pairwise(split_names):
        step = float(f"0.{later[position]}") - float(f"0.{earlier[position]}")
        if earlier[:position] == later[:position]:
            steps_within_second.append(step)
        else:
            steps_into_next_second.append(1 + step)
    if not steps_within_second or not steps_into_next_second or min(steps_within_second) <= 0:
        return False
    return statistics.median(steps_into_next_second) < 1.5 * statistics.median(steps_within_second)


def _ends_in_identifier(text: str) -> bool:
    """Whether the text before a number ends in a word such as ``cam`` or ``a``, which means neither frame nor time."""
    word = (split_words(text) or ("",))[-1]
    return word.isalpha() and not (_FRAME_WORD.fullmatch(word) or _TIME_WORD.fullmatch(word))


def _are_recordings(series: Sequence[_Series], is_collection: bool) -> bool:
    """Return whether several series are separate recordings, and not the segments or streams of a single one."""
    are_numbered = all(_NUMBER.search(member.name) for member in series)
    if are_numbered and _is_clock(series, is_collection):
        return False
    is_frame_number_last = all(member.paths[0].stem.startswith(member.name) for member in series)
    if are_numbered and is_collection and is_frame_number_last:  # p1_1 p1_2 p2_3 p2_4 in the folder of a class
        return True
    if _may_hold_streams(series):  # img_1 img_2 mask_1 mask_2
        return False
    has_lone_file = min(len(member.paths) for member in series) == 1
    are_named_alike = are_numbered and len({_NUMBER.sub("#", member.name) for member in series}) == 1
    if has_lone_file and not are_named_alike:  # a_1 a_2 a_3 copy_1: that file may be no frame at all
        return False
    frame_numbers = [number for member in series for number in member.numbers]
    does_count_restart = len(set(frame_numbers)) < len(frame_numbers)  # a_1 a_2 b_1 b_2
    return does_count_restart or (are_numbered and _has_pauses(series))


def _may_hold_streams(series: Sequence[_Series]) -> bool:
    """Return whether the names suggest that two series belong to the same frames, as images and their masks do."""
    by_words = {member.words: member for member in series}
    names = [member.words for member in series if not _is_colour_flow(member, by_words)]
    are_only_some_masks = len({has_mask_word(member.name) for member in series}) > 1  # img, mask
    differ_only_in_stream_words = len(set(map(_strip_stream_words, names))) < len(names)  # scan_x, scan_y
    return are_only_some_masks or _has_extended_name(names) or differ_only_in_stream_words


def _is_colour_flow(series: _Series, by_words: Mapping[Words, _Series]) -> bool:
    """Return whether a series named like another one plus "flow" is a separate Doppler recording, not optical flow."""
    base_series = by_words.get(tuple(word for word in series.words if word != "flow"), series)
    if base_series.words == series.words:
        return False
    return abs(len(series.paths) - len(base_series.paths)) > 1 or are_colour_doppler(series.paths)


def _has_extended_name(names: Sequence[Words]) -> bool:
    """Return whether one name is another with further words, as ``scan_edges`` is ``scan`` with ``edges``."""
    all_names = set(names)
    for name in names:
        for length in range(len(name)):
            prefix = name[:length]
            suffix = name[len(name) - length :]
            if prefix in all_names or suffix in all_names:
                return True
    return False


def _strip_stream_words(name: Words) -> Words:
    """Return a name without words such as flow or depth: ``scan_flow_x`` gives ``scan``."""
    return tuple(word for word in name if not _STREAM_WORD.fullmatch(word))


def _is_clock(series: Sequence[_Series], is_collection: bool) -> bool:
    """Return whether numbered series are one recording, because their numbers are the minutes or hours of a clock.

    The text around the first number in which two series differ decides:

    | file names            | clock? | reason                                      |
    | --------------------- | ------ | ------------------------------------------- |
    | ``cam1_5 cam2_5``     | no     | the number belongs to an identifier         |
    | ``echo1m30s``         | yes    | minutes and seconds, despite the identifier |
    | ``00m59s 01m00s``     | yes    | a unit of time follows                      |
    | ``0_23 0_24 1_00``    | yes    | see `_count_like_clock`; not in collections |
    """
    first_tokens = _NUMBER.split(series[0].name)  # text, number, text, …
    second_tokens = _NUMBER.split(series[1].name)
    token_pairs = enumerate(zip(first_tokens, second_tokens, strict=False))
    position = next((index for index, (first, second) in token_pairs if first != second), 0)
    differ_in_text = position % 2 == 0
    if differ_in_text:
        return False
    text_before = first_tokens[position - 1]
    text_after = first_tokens[position + 1]
    if _ends_in_identifier(text_before):  # "cam1" is no minute, but the 1 in "echo1m30s" is
        time = _MINUTES_AND_SECONDS.search(series[0].paths[0].stem)
        number_end = len("".join(first_tokens[: position + 1]))
        return bool(time and time.start() < number_end)
    next_word = (split_words(text_after) or ("",))[0]
    has_time_unit = _TIME_WORD.fullmatch(next_word) and text_after[0].isalpha()
    if has_time_unit or all(map(_ends_in_clock, series)):
        return True
    return not is_collection and _count_like_clock(series)


def _count_like_clock(series: Sequence[_Series]) -> bool:
    """Return whether the frame numbers behave like seconds: they carry over, or the series start at different ones."""
    starts = [member.numbers[0] for member in series]
    ends = [member.numbers[-1] for member in series]
    if len(set(starts)) > 1:
        return True
    # Unlike recordings, the minutes of a clock are all complete, except the first and the last.
    are_complete = len(set(ends[:-1])) == 1 and ends[-1] <= ends[0] and set(starts[1:]) == {0}
    carries_over = are_complete and ends[0] + 1 >= _MIN_CLOCK_BASE
    # `find_timed_videos` joins names such as "00-59", "01-00". If they are still apart, it found a scene cut.
    has_known_cuts = POSSIBLE_CLOCK.fullmatch(series[0].paths[-1].stem) and ends[0] == _LAST_SECOND
    return carries_over and not has_known_cuts


def _ends_in_clock(series: _Series) -> bool:
    """Return whether the frame number of a series is the last field of a time of day."""
    clock = CLOCK.search(series.paths[0].stem)
    return clock is not None and clock.end() > len(series.name)


def _has_pauses(series: Sequence[_Series]) -> bool:
    """Return whether the series follow each other with numbers missing between them: ``a1_1 a1_2 a2_50 a2_51``."""
    step = statistics.median(
        later - earlier for member in series for earlier, later in itertools.pairwise(member.numbers)
    )
    ordered = sorted(series, key=lambda member: member.numbers[0])
    return all(later.numbers[0] - earlier.numbers[-1] > 2 * step for earlier, later in itertools.pairwise(ordered))
