"""Measure temporal flicker in masks: how often they jump to another shape and then jump back.

A pixel that changes its class for a single frame always counts. A longer *excursion* of the whole mask counts only if
one of the same length recurs, as it does when the prediction depends on a frame's position in its window.

With one letter for the shape of each frame's mask:

    A A B A A                a flip of one frame: it counts
    A A B B A A A A          one excursion: it does not count, since it may be a real change
    A B B A A B B A          two excursions of the same length: both count

Excursions are found in small, blurred copies of the masks. A pixel count is added only once for each frame.
"""

import math
from collections import deque

import numpy as np

from medvid_core.arrays import Array

_HISTORY_LENGTH = 128
"""The number of earlier masks that are kept: twice the length of a long window."""

_JUMP_FRACTION = 0.2
"""Masks jump if this fraction of their largest area changes at once."""

_MAX_PLATEAU_RATIO = 1.5
"""If the difference grows to this many times the jump, the masks are really moving, as in a fast heartbeat."""


class FlickerMeter:
    """Counts the pixels that flicker in consecutive masks, in memory that does not grow with their number."""

    def __init__(self) -> None:
        self._next_frame = 0
        self._flickering_pixels = 0.0
        self._area = 0
        self._largest_area = 0.0
        self._last_two_masks = deque[Array](maxlen=2)
        self._history = deque[Array](maxlen=_HISTORY_LENGTH)
        self._counted_pixels = deque[float](maxlen=_HISTORY_LENGTH)  # the flickering pixels of each earlier mask
        self._latest_excursions: dict[int, tuple[int, float]] = {}  # by their length: the next frame, and the pixels

    @property
    def fraction(self) -> float:
        """The fraction of the masks' pixels that flicker; NaN without three consecutive masks."""
        return min(1.0, self._flickering_pixels / self._area) if self._area else math.nan

    def add(self, frame: int, mask: Array, shrunk_mask: Array) -> None:
        """Add the mask [H,W] of a frame, and its small version from `shrink_classes`."""
        # After a gap in the frames or a change of size, earlier masks cannot be compared with this one.
        if frame != self._next_frame or any(earlier.shape != mask.shape for earlier in self._last_two_masks):
            for memory in (self._last_two_masks, self._history, self._counted_pixels, self._latest_excursions):
                memory.clear()
        self._largest_area = max(self._largest_area, float(shrunk_mask.sum()))
        if len(self._last_two_masks) == 2:
            before, middle = self._last_two_masks
            self._area += int(np.count_nonzero(middle | mask))
            # The pixels of the previous frame that differ from both its neighbours, while these agree.
            self._add_flicker(range(-1, 0), int(np.count_nonzero((before == mask) & (middle != mask))))
            self._count_if_repeated(frame, *self._find_excursion(shrunk_mask))
        self._last_two_masks.append(mask)
        self._history.append(shrunk_mask)
        self._counted_pixels.append(0.0)
        self._next_frame = frame + 1

    def _find_excursion(self, mask: Array) -> tuple[int, float]:
        """If a mask jumps back to an earlier one, return the number of masks between, and the pixels that flickered."""
        # Go back through the earlier masks. Those of an excursion all differ from this one by about the same large
        # amount, and the mask before it differs far less. Stop once the masks so far cannot be an excursion.
        min_difference = math.inf
        max_difference = 0.0
        jump = _JUMP_FRACTION * self._largest_area
        for num_between, earlier in enumerate(reversed(self._history)):
            difference = float(np.abs(earlier - mask).sum())
            if num_between and min_difference - 2 * difference > jump:
                return num_between, min_difference - 2 * difference
            min_difference = min(min_difference, difference)
            max_difference = max(max_difference, difference)
            if min_difference <= jump or max_difference > _MAX_PLATEAU_RATIO * min_difference:
                break
        return 0, 0.0

    def _count_if_repeated(self, frame: int, length: int, pixels: float) -> None:
        """Count an excursion together with the previous one of its length. A single one may be a real change."""
        previous, previous_pixels = self._latest_excursions.get(length, (-_HISTORY_LENGTH, 0.0))
        self._latest_excursions[length] = frame, pixels
        gap = frame - previous
        # The previous excursion must still lie within the history. If there was none, the default above ensures not.
        if gap + length <= len(self._counted_pixels):
            self._add_flicker(range(-length, 0), pixels)
            self._add_flicker(range(-gap - length, -gap), previous_pixels)

    def _add_flicker(self, indices: range, pixels: float) -> None:
        """Raise the count of flickering pixels to at least ``pixels`` for the earlier masks at these indices."""
        for index in indices:
            self._flickering_pixels += max(0.0, pixels - self._counted_pixels[index])
            self._counted_pixels[index] = max(pixels, self._counted_pixels[index])
