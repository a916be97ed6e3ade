"""When and where a frame is searched for new people.

Square windows of up to three sizes cover the frame, so that distant people are found too. Each window is searched once
per period, and windows of one size take turns. While nobody is tracked, all searches are more frequent.
"""

import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from medvid_two_stream.preprocess.boxes import Boxes

_NUM_WINDOW_SIZES = 3  # the frame's longer side, a half and a quarter of it
_SEARCH_PERIOD_S = 1.0  # between two searches of the whole frame; it doubles for each smaller size of window
_IDLE_SEARCH_SPEEDUP = 4  # while nobody is tracked, searches are this many times as frequent
_MIN_WINDOW_SIDE = 80  # pixels of the recording


class _SearchWindow(NamedTuple):
    """A square that is searched once per period. Its phase, 0 to 1, staggers the searches."""

    box: Boxes
    period_s: float
    phase: float

    def count_periods(self, clock_s: float) -> float:
        """Return the number of periods that are complete at a reading of the schedule's clock."""
        return (clock_s / self.period_s + self.phase) // 1


class SearchSchedule:
    """The search windows of frames of one size, and a clock that runs faster than the video while nobody is tracked."""

    def __init__(self, height: int, width: int) -> None:
        self._windows = list(_list_windows(height, width))
        self._clock_s = 0.0

    @property
    def all_windows(self) -> list[Boxes]:
        """The box of every window."""
        return [window.box for window in self._windows]

    def advance(self, elapsed_s: float, *, is_anybody_tracked: bool) -> list[Boxes]:
        """Advance the clock by some seconds of video, and return the windows for which a new period has begun."""
        previous_s = self._clock_s
        speedup = 1 if is_anybody_tracked else _IDLE_SEARCH_SPEEDUP
        self._clock_s += elapsed_s * speedup
        return [
            window.box
            for window in self._windows
            if window.count_periods(self._clock_s) > window.count_periods(previous_s)
        ]


def _list_windows(height: int, width: int) -> Iterator[_SearchWindow]:
    """Yield overlapping search windows, the largest first."""
    for level in range(_NUM_WINDOW_SIZES):
        side = max(height, width) / 2**level
        if level > 0 and side < _MIN_WINDOW_SIDE:
            return
        corners = list(itertools.product(_list_window_starts(width, side), _list_window_starts(height, side)))
        for index, (left, top) in enumerate(corners):
            box = np.array([left, top, left + side, top + side])
            yield _SearchWindow(box, period_s=_SEARCH_PERIOD_S * 2**level, phase=index / len(corners))


def _list_window_starts(length: int, side: float) -> list[float]:
    """Return the starts of windows that cover an axis and overlap by at least a third; a single window is centred."""
    if length <= side:
        return [(length - side) / 2]
    num_windows = math.ceil(1.5 * (length / side - 1)) + 1
    return list(np.linspace(0, length - side, num_windows))
