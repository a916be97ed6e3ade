"""Recognise frame files that are named by timestamps, such as ``echo_1.04s`` or ``echo_01m59s``.

Without this, each second or minute of one video would be taken for a separate recording. For example,
`find_timed_videos` joins ``echo_00m58s``, ``echo_00m59s`` and ``echo_01m00s`` into the one video ``echo``.

Names without units, such as ``echo_00_59`` and ``echo_01_00``, may also be the frames of two recordings. Then the
numbering decides, or else whether the images show a scene cut there.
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

_SECONDS = re.compile(r"(?P<name>.*?)[-_ ]*(?P<whole>[0-9]+)[.,](?P<fraction>[0-9]+)s?")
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
_MIN_REGULAR_FRACTION = 0.7
"""At least this fraction of the steps between timestamps must be equal to the median step."""
_MAX_DROPOUT_S = 3
"""The longest step into the next minute, if frames may have been dropped there."""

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
    if are_folders_kept():  # the setting split.keep_folders: as in earlier releases, each minute is a case
        return videos
    for clock in (*_CERTAIN_CLOCKS, POSSIBLE_CLOCK):
        timed = set(itertools.chain.from_iterable(videos.values()))
        remaining = {path: stem for path, stem in stems.items() if path not in timed}
        counter_prefixes = {stem.rstrip(string.digits) for stem in remaining.values() if not clock.fullmatch(stem)}
        for name, matches in _group_matches(clock, remaining).items():
            counts_past_59 = any(stems[path].rstrip(string.digits) in counter_prefixes for path in matches)
            if counts_past_59:
                continue
            if _are_minutes_and_seconds(matches, is_certain=clock is not POSSIBLE_CLOCK):
                videos[name] = list(matches)
    return videos


def _group_matches(pattern: re.Pattern[str], stems: Mapping[Path, str]) -> dict[str, _Matches]:
    """Return the names that fit a pattern, grouped by the text before the time."""
    groups: dict[str, _Matches] = {}
    for path, stem in stems.items():
        if match := pattern.fullmatch(stem):
            groups.setdefault(match["name"], {})[path] = match
    return groups


def _are_seconds(matches: _Matches) -> bool:
    """Return whether names such as ``3.8`` are evenly spaced seconds, rather than clip 3, frame 8."""
    names_with_unit = {match.string for match in matches.values() if match.string.endswith("s")}
    whole_seconds = {match["whole"] for match in matches.values() if not match.string.endswith("s")}
    if len(names_with_unit) + len(whole_seconds) < 2:  # without a unit, only a change of the whole second is evidence
        return False
    fractions = {int(match["fraction"]) for match in matches.values()}
    are_frame_counts = max(fractions) <= len(fractions)  # 1, 2, 3, … rather than 04, 08, 12, …
    times = sorted(float(f"{match['whole']}.{match['fraction']}") for match in matches.values())
    steps = [later - earlier for earlier, later in itertools.pairwise(times)]
    return not are_frame_counts and max(steps) < 2.5 * min(steps)


def _are_minutes_and_seconds(matches: _Matches, is_certain: bool) -> bool:
    """Return whether the last number runs up to 60 at an even pace, and then carries into the one before it.

    ``is_certain`` means that the format of the names, such as ``01m59s``, can only be a time.

    Raises:
        UnclearTimesError: recordings of equal length would be named the same, and the images do not decide.
    """
    times = {path: _count_seconds(match) for path, match in matches.items()}
    by_minute = [list(paths) for _, paths in itertools.groupby(times, key=lambda path: times[path] // _MINUTE_S)]
    steps = [times[later] - times[earlier] for paths in by_minute for earlier, later in itertools.pairwise(paths)]
    steps_between_minutes = [times[later[0]] - times[earlier[-1]] for earlier, later in itertools.pairwise(by_minute)]
    if not steps or min([*steps, *steps_between_minutes]) <= 0:
        return False
    median_step = statistics.median_low(steps)
    if not steps_between_minutes:  # within one minute, names that end in a number are one series anyway
        first_name = next(iter(matches.values())).string
        return is_certain and not first_name[-1].isdigit()
    start_seconds = [times[paths[0]] % _MINUTE_S for paths in by_minute]
    # Recordings all count from the same number, whereas a clock may start in the middle of a minute.
    starts_late = start_seconds[0] >= max(start_seconds[1:]) + median_step
    max_step_between_minutes = _MAX_DROPOUT_S if starts_late and median_step == 1 else median_step
    is_evenly_spaced = steps.count(median_step) >= _MIN_REGULAR_FRACTION * len(steps)
    if not is_evenly_spaced or max(steps_between_minutes) > max_step_between_minutes:
        return False
    return is_certain or starts_late or _look_continuous(by_minute)


def _look_continuous(by_minute: Sequence[Sequence[Path]]) -> bool:
    """Return whether the images of consecutive minutes are one video. Raises `UnclearTimesError` if undecidable."""
    cuts = find_cuts(by_minute)  # True, False or None (unknown) for each boundary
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
