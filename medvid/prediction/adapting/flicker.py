"""Measure how much masks flicker: how often they jump away, and come back to what they were."""

import math
from collections import deque

import numpy as np

from medvid_core.arrays import Array

_REMEMBERED = 128
"""So many masks are remembered, which is twice as many as a long window has."""

_JUMP = 0.2
"""Masks jump if this share of their largest area changes at once."""

_PLATEAU = 1.5
"""Masks that go on to differ by this many times their jump are moving, as in a fast heartbeat."""


class Flicker:
    """Counts the pixels that flicker in consecutive masks, in memory that does not grow with their number."""

    def __init__(self) -> None:
        self._next_frame, self._flickering, self._area, self._largest = 0, 0.0, 0, 0.0
        self._latest = deque[Array](maxlen=2)
        self._earlier = deque[Array](maxlen=_REMEMBERED)
        self._counted = deque[float](maxlen=_REMEMBERED)  # the flickering pixels of each earlier mask
        self._latest_excursions: dict[int, tuple[int, float]] = {}  # by their length: the next frame, and the pixels

    @property
    def share(self) -> float:
        """The share of the masks' pixels that flicker; NaN without three masks in a row."""
        return min(1.0, self._flickering / self._area) if self._area else math.nan

    def add(self, frame: int, mask: Array, small: Array) -> None:
        """Take in the mask [H,W] of a frame, and what `shrink_classes` makes of it."""
        if frame != self._next_frame or any(earlier.shape != mask.shape for earlier in self._latest):
            for memory in (self._latest, self._earlier, self._counted, self._latest_excursions):
                memory.clear()
        self._largest = max(self._largest, float(small.sum()))
        if len(self._latest) == 2:
            before, middle = self._latest
            self._area += int(np.count_nonzero(middle | mask))
            self._count(range(-1, 0), int(np.count_nonzero((before == mask) & (middle != mask))))
            self._count_if_repeated(frame, *self._find_excursion(small))
        self._latest.append(mask)
        self._earlier.append(small)
        self._counted.append(0.0)
        self._next_frame = frame + 1

    def _find_excursion(self, mask: Array) -> tuple[int, float]:
        """If a mask jumps back to an earlier one, return the number of masks between, and their least difference."""
        least, most, jump = math.inf, 0.0, _JUMP * self._largest
        for between, earlier in enumerate(reversed(self._earlier)):
            difference = float(np.abs(earlier - mask).sum())
            if between and least - 2 * difference > jump:
                return between, least - 2 * difference
            least, most = min(least, difference), max(most, difference)
            if least <= jump or most > _PLATEAU * least:
                break
        return 0, 0.0

    def _count_if_repeated(self, frame: int, length: int, pixels: float) -> None:
        """Count an excursion together with the previous one of its length. A single one may be a real visit."""
        previous, previous_pixels = self._latest_excursions.get(length, (-_REMEMBERED, 0.0))
        self._latest_excursions[length] = frame, pixels
        if (gap := frame - previous) + length <= len(self._counted):
            self._count(range(-length, 0), pixels)
            self._count(range(-gap - length, -gap), previous_pixels)

    def _count(self, places: range, pixels: float) -> None:
        """Count at least so many pixels in some of the earlier masks."""
        for place in places:
            self._flickering += max(0.0, pixels - self._counted[place])
            self._counted[place] = max(pixels, self._counted[place])
