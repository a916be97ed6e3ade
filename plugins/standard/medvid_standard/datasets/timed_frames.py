"""Recognise frame files that are named by timestamps, such as ``echo_1.04s`` or ``echo_01m59s``.

Without this, each second or minute of one video would be taken for a separate recording.
"""

import itertools
import re
import statistics
import string
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.media.whole_folders import are_folders_kept
from medvid_core.errors import DataError
from medvid_standard.datasets.frame_content import find_cuts
from medvid_standard.datasets.frame_order import sort_frame_paths

_SECONDS = re.compile(r"(.*?)[-_ ]*([0-9]+)[.,]([0-9]+)s?")
_TIME_ENDING = re.compile(r"([.,][0-9]+|(?<![0-9])[0-5][0-9])(s|sec)?$", re.IGNORECASE)
_SECONDS_FIELD = r"(?P<seconds>[0-5][0-9])"
_NAME = r"(?P<name>.*?)[-_. ]*"
_CERTAIN_CLOCKS = (
    re.compile(rf"{_NAME}(?P<minutes>[0-9]+)m(in)?[-_ ]?{_SECONDS_FIELD}(s|sec)", re.IGNORECASE),
    re.compile(rf"{_NAME}(?<![^\W_])(?P<hours>[012]?[0-9])([-_.:])(?P<minutes>[0-5][0-9])\3{_SECONDS_FIELD}"),
)
POSSIBLE_CLOCK = re.compile(rf"{_NAME}(?<![^\W_])(?P<minutes>[0-9]{{1,3}})[-_.: ]{_SECONDS_FIELD}")
"""Also fits ``case_01_59``, frame 59 of a recording. In ``case01_59``, the number belongs to the word."""
_MINUTE_S = 60

_Matches = dict[Path, re.Match[str]]


class UnclearTimesError(DataError):
    """File names may be either the timestamps of one video or the frame numbers of several."""


def find_timed_videos(paths: Sequence[Path]) -> dict[str, list[Path]]:
    """Return the sorted frames whose names end in a timestamp, grouped by the text before it.

    Args:
        paths: the images of one folder, in their order.

    Raises:
        UnclearTimesError: neither names nor images show whether they are minutes and seconds.
    """
    stems = {path: path.stem for path in paths}
    if not any(map(_TIME_ENDING.search, stems.values())):
        return {}
    videos = {}
    for name, matches in _group_matches(_SECONDS, stems).items():
        if _are_seconds(matches):
            videos[name] = sort_frame_paths(list(matches))
    if are_folders_kept():  # in stored runs, each minute is a case
        return videos
    for clock in (*_CERTAIN_CLOCKS, POSSIBLE_CLOCK):
        timed = set(itertools.chain.from_iterable(videos.values()))
        remaining = {path: stem for path, stem in stems.items() if path not in timed}
        counter_prefixes = {stem.rstrip(string.digits) for stem in remaining.values() if not clock.fullmatch(stem)}
        for name, matches in _group_matches(clock, remaining).items():
            if any(
                stems[path].rstrip(string.digits) in counter_prefixes for path in matches
            ):  # the count goes on past 59
                continue
            if _are_minutes_and_seconds(matches, is_certain=clock is not POSSIBLE_CLOCK):
                videos[name] = list(matches)
    return videos


def _group_matches(pattern: re.Pattern[str], stems: Mapping[Path, str]) -> dict[str, _Matches]:
    """Return the names that fit a pattern, by its first group."""
    groups: dict[str, _Matches] = {}
    for path, stem in stems.items():
        if match := pattern.fullmatch(stem):
            groups.setdefault(match[1], {})[path] = match
    return groups


def _are_seconds(matches: _Matches) -> bool:
    """Return whether names such as ``3.8`` are evenly spaced seconds, rather than clip 3, frame 8."""
    if len({match[0] if match[0].endswith("s") else match[2] for match in matches.values()}) < 2:
        return False
    counts = {int(match[3]) for match in matches.values()}
    times = sorted(float(f"{match[2]}.{match[3]}") for match in matches.values())
    steps = [later - earlier for earlier, later in itertools.pairwise(times)]
    return max(counts) > len(counts) and max(steps) < 2.5 * min(steps)


def _are_minutes_and_seconds(matches: _Matches, is_certain: bool) -> bool:
    """Return whether the last number runs up to 60 at an even pace, and then carries into the one before it.

    Raises:
        UnclearTimesError: recordings of equal length would be named the same, and the images do not decide.
    """
    times = {path: _count_seconds(match) for path, match in matches.items()}
    by_minute = [list(paths) for _, paths in itertools.groupby(times, key=lambda path: times[path] // _MINUTE_S)]
    steps = [times[later] - times[earlier] for paths in by_minute for earlier, later in itertools.pairwise(paths)]
    carries = [times[later[0]] - times[earlier[-1]] for earlier, later in itertools.pairwise(by_minute)]
    if not steps or min([*steps, *carries]) <= 0:
        return False
    step = statistics.median_low(steps)
    if not carries:  # only names with units, which end in no number, need to be joined within a minute
        return is_certain and not next(iter(matches.values()))[0][-1].isdigit()
    starts = [times[paths[0]] % _MINUTE_S for paths in by_minute]
    starts_late = starts[0] >= max(starts[1:]) + step  # recordings all count from the same number
    allows_dropped_frames = starts_late and step == 1
    if steps.count(step) < 0.7 * len(steps) or max(carries) > (3 if allows_dropped_frames else step):
        return False
    if is_certain or starts_late:
        return True
    cuts = find_cuts(by_minute)
    if all(cuts):
        return False
    ends_early = len(by_minute[-1]) < len(by_minute[0])
    if not any(cuts) and (ends_early or None not in cuts):
        return True
    raise UnclearTimesError(_explain_ambiguity(by_minute))


def _count_seconds(match: re.Match[str]) -> int:
    minutes = 60 * int(match.groupdict().get("hours", 0)) + int(match["minutes"])
    return _MINUTE_S * minutes + int(match["seconds"])


def _explain_ambiguity(by_minute: Sequence[Sequence[Path]]) -> str:
    last = by_minute[0][-1]
    first = by_minute[1][0]
    return (
        f"{last.parent}: {last.name} and {first.name} may be minutes and seconds of one video, or frames of two "
        "recordings, and the images do not show which. Give each recording a folder of its own, or name times like "
        "00m59s."
    )
