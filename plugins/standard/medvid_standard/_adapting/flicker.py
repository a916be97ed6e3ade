"""Measure how much masks flicker: how often they jump away, and come back to what they were."""

from __future__ import annotations

import math
from collections import deque

import numpy as np

from medvid_core.arrays import Array

_LONGEST_PERIOD = 128
"""So many masks are remembered, which is more than any window has."""

_JUMP = 0.2
"""Masks jump if this share of their largest area changes at once. Movements such as a heartbeat are slower."""

_SIDE = 128
"""Larger masks are remembered at about this size."""


class Flicker:
    """Counts the pixels that flicker in consecutive masks, in memory that does not grow with their number."""

    def __init__(self) -> None:
        self._next_frame, self._flickering, self._area, self._largest = 0, 0.0, 0, 0
        self._latest = deque[Array](maxlen=2)
        self._earlier = deque[Array](maxlen=_LONGEST_PERIOD)
        self._counted = deque[float](maxlen=_LONGEST_PERIOD)  # the flickering pixels of each earlier mask

    @property
    def share(self) -> float:
        """The share of the masks' pixels that flicker; NaN without three masks in a row."""
        return min(1.0, self._flickering / self._area) if self._area else math.nan

    def add(self, frame: int, mask: Array) -> None:
        """Take in the classes [H,W] of a frame."""
        if frame != self._next_frame:
            for memory in (self._latest, self._earlier, self._counted):
                memory.clear()
        step = math.ceil(max(mask.shape) / _SIDE)
        small = mask[::step, ::step].copy()
        self._largest = max(self._largest, np.count_nonzero(small))
        if len(self._latest) == 2:
            before, middle = self._latest
            self._area += np.count_nonzero(middle | mask)
            self._count(1, np.count_nonzero((before == mask) & (middle != mask)))
            frames, pixels = self._find_excursion(small)
            self._count(frames, pixels * step**2)
        self._latest.append(mask)
        self._earlier.append(small)
        self._counted.append(0.0)
        self._next_frame = frame + 1

    def _find_excursion(self, mask: Array) -> tuple[int, float]:
        """If a mask jumps back to an earlier one, return the number of masks between, and their least difference."""
        least, jump = math.inf, _JUMP * self._largest
        for between, earlier in enumerate(reversed(self._earlier)):
            difference = np.count_nonzero(earlier != mask)
            if between and least - 2 * difference > jump:
                return between, least - 2 * difference
            if (least := min(least, difference)) <= jump:
                break
        return 0, 0.0

    def _count(self, frames: int, pixels: float) -> None:
        """Count at least so many pixels in each of the latest masks."""
        for place in range(-frames, 0):
            self._flickering += max(0.0, pixels - self._counted[place])
            self._counted[place] = max(pixels, self._counted[place])
