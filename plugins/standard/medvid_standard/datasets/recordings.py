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

`find_recordings` makes this decision. A folder that represents a class or a split, and not a video, is a *collection*.

With the setting ``split.keep_folders`` (`are_folders_kept`), a video's folder is never divided. This reproduces the
cases of runs from earlier releases.
"""

import itertools
import re
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.audience import for_commands
from medvid.media.whole_folders import are_folders_kept
from medvid_standard.datasets.auxiliary_streams import may_hold_streams
from medvid_standard.datasets.clock_series import is_clock
from medvid_standard.datasets.frame_series import (
    Series,
    group_series,
    list_series,
)
from medvid_standard.datasets.timed_frames import UnclearTimesError

_NUMBER = re.compile(r"[0-9]+")
_TIME_OR_DATE = re.compile(r"(?:[tTzZ]?[0-9]+(?:[-_. ]+|T|$))*")  # "12-30", "t1", "20240131T1230"


def find_recordings(paths: Sequence[Path], is_collection: bool = False) -> dict[str, list[Path]]:
    """Return the frames of each recording by the name of its series. A single recording has the empty name.

    Args:
        paths: the images of one folder, in their order.
        is_collection: whether the folder is that of a class or a split. ``p1_1 p1_2 p2_3 p2_4`` are then two
            recordings, although the count runs on.

    Raises:
        UnclearTimesError: see `find_timed_videos`.
    """
    single_recording = {"": list(paths)}
    if are_folders_kept():
        if not is_collection:
            return single_recording
        groups = group_series(paths)
        return groups if _have_several_frames(groups) else single_recording

    try:
        all_series = list_series(paths)
    except UnclearTimesError as error:
        if is_collection:
            raise
        advice = for_commands(" To train on each folder as one video, set split.keep_folders=true.")
        raise UnclearTimesError(f"{error}{advice}") from None
    groups = {series.name: series.paths for series in all_series}
    if _have_several_frames(groups) and _are_recordings(all_series, is_collection):
        return groups
    return single_recording


def are_named_videos(groups: Mapping[str, Sequence[Path]]) -> bool:
    """Return whether the series of a collection have names of videos, such as ``P01``, but not ``12-30`` or ``t1``."""
    return _have_several_frames(groups) and not any(map(_TIME_OR_DATE.fullmatch, groups))


def _have_several_frames(groups: Mapping[str, Sequence[Path]]) -> bool:
    """Return whether there are several series, of two files or more on average."""
    num_files = sum(map(len, groups.values()))
    return len(groups) > 1 and num_files >= 2 * len(groups)


def _are_recordings(all_series: Sequence[Series], is_collection: bool) -> bool:
    """Return whether several series are separate recordings, and not the segments or streams of a single one."""
    have_numbered_names = all(_NUMBER.search(series.name) for series in all_series)  # a9 and a10, not left and right
    if have_numbered_names and is_clock(all_series, is_collection):  # 00m59s 01m00s
        return False

    is_frame_number_last = all(series.paths[0].stem.startswith(series.name) for series in all_series)
    if have_numbered_names and is_collection and is_frame_number_last:  # p1_1 p1_2 p2_3 p2_4 in the folder of a class
        return True

    if may_hold_streams(all_series):  # img_1 img_2 mask_1 mask_2
        return False

    has_lone_file = any(len(series.paths) == 1 for series in all_series)
    are_named_alike = have_numbered_names and len({_NUMBER.sub("#", series.name) for series in all_series}) == 1
    if has_lone_file and not are_named_alike:  # a_1 a_2 a_3 copy_1: that file may be no frame at all
        return False

    frame_numbers = [number for series in all_series for number in series.numbers]
    does_count_restart = len(set(frame_numbers)) < len(frame_numbers)
    if does_count_restart:  # a_1 a_2 b_1 b_2
        return True
    return have_numbered_names and _has_pauses(all_series)


def _has_pauses(all_series: Sequence[Series]) -> bool:
    """Return whether the series follow each other with numbers missing between them: ``a1_1 a1_2 a2_50 a2_51``."""
    steps = [later - earlier for series in all_series for earlier, later in itertools.pairwise(series.numbers)]
    typical_step = statistics.median(steps)
    ordered = sorted(all_series, key=lambda series: series.numbers[0])
    gaps = (later.numbers[0] - earlier.numbers[-1] for earlier, later in itertools.pairwise(ordered))
    return all(gap > 2 * typical_step for gap in gaps)
