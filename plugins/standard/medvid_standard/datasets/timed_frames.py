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

_NAME = r"(?P<name>.*?)[-_. ]*"
_WORD_START = r"(?<![^\W_])"  # not after a letter or digit
_SECONDS_FIELD = r"(?P<seconds>[0-5][0-9])"

_TIME_ENDING = re.compile(r"([.,][0-9]+|(?<![0-9])[0-5][0-9])(s|sec)?$", re.IGNORECASE)
"""A quick test for the end of any format below: ``.04``, ``59`` or ``59s``."""
_DECIMAL_SECONDS = re.compile(r"(?P<name>.*?)[-_ ]*(?P<whole>[0-9]+)[.,](?P<fraction>[0-9]+)s?")
"""Fits ``echo_1.04s`` and ``echo_1,04``."""
_CLOCK_WITH_UNITS = re.compile(rf"{_NAME}(?P<minutes>[0-9]+)m(in)?[-_ ]?{_SECONDS_FIELD}(s|sec)", re.IGNORECASE)
"""Fits ``echo_01m59s`` and ``echo_1min_59sec``."""
_CLOCK_WITH_HOURS = re.compile(
    rf"{_NAME}{_WORD_START}(?P<hours>[012]?[0-9])(?P<mark>[-_.:])(?P<minutes>[0-5][0-9])(?P=mark){_SECONDS_FIELD}"
)
"""Fits ``echo_14-01-59``."""
POSSIBLE_CLOCK = re.compile(rf"{_NAME}{_WORD_START}(?P<minutes>[0-9]{{1,3}})[-_.: ]{_SECONDS_FIELD}")
"""Fits ``echo_01_59``, which may also be frame 59 of recording 1. Does not fit ``echo01_59``."""

_MAX_STEP_RATIO = 2.5
"""Decimal seconds are evenly spaced if their longest step is less than this many times their shortest."""
_MINUTE_S = 60
_MIN_REGULAR_FRACTION = 0.7
"""At least this fraction of the steps between timestamps must be equal to the median step."""
_MAX_DROPOUT_S = 3
"""The longest step into the next minute, if frames may have been dropped there."""

_Matches = dict[Path, re.Match[str]]
"""Each frame file, in order, with the parsed fields of its name."""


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
    for name, matches in _group_matches(_DECIMAL_SECONDS, stems).items():
        if _are_seconds(matches):
            videos[name] = sort_frame_paths(list(matches))
    if are_folders_kept():  # the setting split.keep_folders: as in earlier releases, each minute is a case
        return videos
    for clock in (_CLOCK_WITH_UNITS, _CLOCK_WITH_HOURS, POSSIBLE_CLOCK):
        assigned_paths = set(itertools.chain.from_iterable(videos.values()))
        remaining_stems = {path: stem for path, stem in stems.items() if path not in assigned_paths}
        videos |= _find_clock_videos(clock, remaining_stems)
    return videos


def _find_clock_videos(clock: re.Pattern[str], stems: Mapping[Path, str]) -> dict[str, list[Path]]:
    """Return the videos whose frames are named by minutes and seconds in one format."""
    # If echo_01_60 exists, which is no time, then everything that starts with "echo_01_" is a frame counter.
    counter_prefixes = {stem.rstrip(string.digits) for stem in stems.values() if not clock.fullmatch(stem)}
    videos = {}
    for name, matches in _group_matches(clock, stems).items():
        is_frame_counter = any(stems[path].rstrip(string.digits) in counter_prefixes for path in matches)
        if not is_frame_counter and _are_minutes_and_seconds(matches, is_certain=clock is not POSSIBLE_CLOCK):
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
    return not are_frame_counts and max(steps) < _MAX_STEP_RATIO * min(steps)


def _are_minutes_and_seconds(matches: _Matches, is_certain: bool) -> bool:
    """Return whether the last number runs up to 60 at an even pace, and then carries into the one before it.

    ``is_certain`` means that the format of the names, such as ``01m59s``, can only be a time.

    Raises:
        UnclearTimesError: recordings of equal length would be named the same, and the images do not decide.
    """
    times = {path: _count_seconds(match) for path, match in matches.items()}
    by_minute = [list(paths) for _, paths in itertools.groupby(times, key=lambda path: times[path] // _MINUTE_S)]
    timeline = _Timeline([[times[path] for path in paths] for paths in by_minute])
    if not timeline.is_rising():
        return False
    if len(by_minute) == 1:  # within one minute, names that end in a number are one series anyway
        first_name = next(iter(matches.values())).string
        return is_certain and not first_name[-1].isdigit()
    if not timeline.is_evenly_spaced() or timeline.has_gap_between_minutes():
        return False
    if is_certain or timeline.starts_mid_minute():
        return True
    return _look_continuous(by_minute)


class _Timeline:
    """The timestamps of frames in seconds, grouped by minute, such as ``[[58, 59], [60, 61, 62]]``."""

    def __init__(self, minutes: Sequence[Sequence[int]]) -> None:
        self._start_seconds = [times[0] % _MINUTE_S for times in minutes]
        self._steps_within = [later - earlier for times in minutes for earlier, later in itertools.pairwise(times)]
        self._steps_between = [later[0] - earlier[-1] for earlier, later in itertools.pairwise(minutes)]

    @property
    def _median_step(self) -> int:
        return statistics.median_low(self._steps_within)

    def is_rising(self) -> bool:
        """Return whether some minute has several frames, and each frame is later than the one before."""
        return bool(self._steps_within) and min(self._steps_within + self._steps_between) > 0

    def is_evenly_spaced(self) -> bool:
        return self._steps_within.count(self._median_step) >= _MIN_REGULAR_FRACTION * len(self._steps_within)

    def starts_mid_minute(self) -> bool:
        """Return whether the first minute starts later than all others. Recordings would all count from one number."""
        first_start, *other_starts = self._start_seconds
        return first_start >= max(other_starts) + self._median_step

    def has_gap_between_minutes(self) -> bool:
        """Return whether some step into the next minute is too long for one video."""
        may_have_dropped_frames = self.starts_mid_minute() and self._median_step == 1
        max_step = _MAX_DROPOUT_S if may_have_dropped_frames else self._median_step
        return max(self._steps_between) > max_step


def _look_continuous(by_minute: Sequence[Sequence[Path]]) -> bool:
    """Return whether the images of consecutive minutes are one video. Raises `UnclearTimesError` if undecidable."""
    cuts = find_cuts(by_minute)  # True, False or None (unknown) for each boundary
    if all(cuts):
        return False
    has_cut = any(cuts)
    if not has_cut and None not in cuts:
        return True
    is_last_minute_shorter = len(by_minute[-1]) < len(by_minute[0])  # so these are no recordings of equal length
    if not has_cut and is_last_minute_shorter:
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
