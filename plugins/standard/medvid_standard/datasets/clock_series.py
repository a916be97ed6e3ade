"""Recognise frame names that are a clock, and so only look like several recordings.

Files whose names differ only in the frame number form a `Series`. So ``00m58s 00m59s 01m00s`` form two series, one for
each minute, although they are one recording.
"""

import re
from collections.abc import Sequence

from medvid_standard.datasets.frame_names import CLOCK
from medvid_standard.datasets.frame_series import (
    TIME_WORD,
    Series,
    SplitName,
    cut_out_number,
    ends_in_identifier,
    split_name,
)
from medvid_standard.datasets.name_words import split_words
from medvid_standard.datasets.timed_frames import POSSIBLE_CLOCK

_MINUTES_AND_SECONDS = re.compile(r"[0-9]m(in)?[-_ ]?[0-5]?[0-9]s(ec)?(?![a-z])", re.IGNORECASE)  # "1m30s"
_LAST_SECOND = 59
_MIN_CLOCK_BASE = 10
"""A field of a clock, such as the seconds, runs through at least this many values before it carries over."""


def is_clock(all_series: Sequence[Series], is_collection: bool) -> bool:
    """Return whether series with a number in their names are one recording, because that number is a minute or hour.

    The first number in which the first two series differ decides, by the first row that applies:

    | file names                  | clock? | reason                                      |
    | --------------------------- | ------ | ------------------------------------------- |
    | ``a1_5 b2_5``               | no     | the texts before the number differ too      |
    | ``echo1m30s echo2m00s``     | yes    | minutes and seconds, despite the identifier |
    | ``cam1_5 cam2_5``           | no     | the number belongs to an identifier         |
    | ``00m59s 01m00s``           | yes    | a unit of time follows                      |
    | ``12-30-59 12-31-00``       | yes    | the names are times of day                  |
    | ``0_23 0_24 1_00``          | yes    | see `_count_like_clock`; not in collections |

    Args:
        all_series: two or more, from one folder.
        is_collection: whether the folder is that of a class or a split, and not of one video.
    """
    first_series, second_series = all_series[:2]
    name = split_name(first_series.name)
    position = _find_first_differing_number(name, split_name(second_series.name))
    if position is None:
        return False

    before_number, after_number = cut_out_number(first_series.name, position)
    if ends_in_identifier(name.texts_before[position]):
        time = _MINUTES_AND_SECONDS.search(first_series.paths[0].stem)
        number_end = len(before_number) + len(name.numbers[position])
        return time is not None and time.start() < number_end
    if _begins_with_time_unit(after_number) or all(map(_ends_in_time_of_day, all_series)):
        return True
    return not is_collection and _count_like_clock(all_series)


def _find_first_differing_number(first: SplitName, second: SplitName) -> int | None:
    """Return the index of the first number in which two names differ; None if a text differs before any number does."""
    for position in range(min(len(first.numbers), len(second.numbers))):
        if first.texts_before[position] != second.texts_before[position]:
            return None
        if first.numbers[position] != second.numbers[position]:
            return position
    return None


def _begins_with_time_unit(text: str) -> bool:
    """Whether a text begins directly with a word such as ``m`` or ``min``."""
    words = split_words(text)
    return bool(words) and text[0].isalpha() and TIME_WORD.fullmatch(words[0]) is not None


def _ends_in_time_of_day(series: Series) -> bool:
    """Return whether the frame number of a series is the last field of a time of day."""
    clock = CLOCK.search(series.paths[0].stem)
    return clock is not None and clock.end() > len(series.name)


def _count_like_clock(all_series: Sequence[Series]) -> bool:
    """Return whether the frame numbers behave like seconds: the series start at different ones, or they carry over."""
    starts = {series.numbers[0] for series in all_series}
    if len(starts) > 1:
        return True

    # Unlike recordings, the minutes of a clock all run from 0 to the same number. Only the last may stop earlier.
    *earlier_ends, last_end = (series.numbers[-1] for series in all_series)
    full_end = earlier_ends[0]
    are_complete = starts == {0} and set(earlier_ends) == {full_end} and last_end <= full_end
    carries_over = are_complete and full_end + 1 >= _MIN_CLOCK_BASE

    # `find_timed_videos` joins names such as "00-59", "01-00". If they are still apart, it found a scene cut.
    last_name_of_first_series = all_series[0].paths[-1].stem
    has_scene_cut = POSSIBLE_CLOCK.fullmatch(last_name_of_first_series) and full_end == _LAST_SECOND
    return carries_over and not has_scene_cut
