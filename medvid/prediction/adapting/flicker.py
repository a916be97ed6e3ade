"""Measure temporal flicker in masks: how often they jump to another shape and then jump back.

A pixel that changes its class for a single frame always counts. A longer *excursion* of the whole mask counts only if
one of the same length recurs, as it does when the prediction depends on a frame's position in its window.

With one letter for the shape of each frame's mask:

    A A B A A                a flip of one frame: it counts
    A A B B A A A A          one excursion: it does not count, since it may be a real change
    A B B A A B B A          two excursions of the same length: both count

Excursions are found in small, blurred copies of the masks. If a frame is found to flicker several times, only
the largest of its pixel counts is used.
"""

import math
from collections import deque
from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array

_HISTORY_LENGTH = 128
"""The number of earlier masks that are kept: twice the length of a long window."""

_JUMP_FRACTION = 0.2
"""Masks jump if this fraction of their largest area changes at once."""

_MAX_PLATEAU_RATIO = 1.5
"""If the difference grows to this many times the jump, the masks are really moving, as in a fast heartbeat."""


class _Excursion(NamedTuple):
    """A run of masks that differ from the similar masks before and after it.

    Attributes:
        end_frame: the first frame after it, whose mask has jumped back.
        length: its number of frames.
        pixels: how many pixels flicker in each of them.
    """

    end_frame: int
    length: int
    pixels: float


class FlickerMeter:
    """Counts the pixels that flicker in consecutive masks, in memory that does not grow with their number."""

    def __init__(self) -> None:
        self._next_frame = 0
        self._largest_area = 0.0  # of any single mask
        # Totals over all frames. Their ratio is the result.
        self._flickering_pixels = 0.0
        self._area = 0
        # What is remembered of the current run of consecutive frames. The newest entry of each deque is the last.
        self._last_two_masks = deque[Array](maxlen=2)
        self._shrunk_masks = deque[Array](maxlen=_HISTORY_LENGTH)
        self._counted_pixels = deque[float](maxlen=_HISTORY_LENGTH)  # the flickering pixels of each of these masks
        self._latest_excursions: dict[int, _Excursion] = {}  # by their length

    @property
    def fraction(self) -> float:
        """The fraction of the masks' pixels that flicker; NaN without three consecutive masks."""
        return min(1.0, self._flickering_pixels / self._area) if self._area else math.nan

    def add(self, frame: int, mask: Array, shrunk_mask: Array) -> None:
        """Add the mask [H,W] of a frame, and its small version from `shrink_classes`."""
        # After a gap in the frames or a change of size, earlier masks cannot be compared with this one.
        if frame != self._next_frame or any(earlier.shape != mask.shape for earlier in self._last_two_masks):
            for memory in (self._last_two_masks, self._shrunk_masks, self._counted_pixels, self._latest_excursions):
                memory.clear()
        self._largest_area = max(self._largest_area, float(shrunk_mask.sum()))
        if len(self._last_two_masks) == 2:
            before, middle = self._last_two_masks
            self._area += int(np.count_nonzero(middle | mask))
            # The pixels of the previous frame that differ from both its neighbours, while these agree.
            flipped_pixels = int(np.count_nonzero((before == mask) & (middle != mask)))
            self._add_flicker(range(-1, 0), flipped_pixels)
            if excursion := self._find_excursion(frame, shrunk_mask):
                self._count_if_repeated(excursion)
        self._last_two_masks.append(mask)
        self._shrunk_masks.append(shrunk_mask)
        self._counted_pixels.append(0.0)
        self._next_frame = frame + 1

    def _find_excursion(self, frame: int, shrunk_mask: Array) -> _Excursion | None:
        """Return the excursion that ends with this frame, if its mask jumps back to an earlier one.

        Going back in time, the differences from this mask form a high plateau during an excursion, and then drop at
        the mask before it. So the differences 100, 110 and 5 mean a length of 2, and 100 - 2 * 5 flickering pixels.
        """
        min_jump = _JUMP_FRACTION * self._largest_area
        plateau_min = math.inf
        plateau_max = 0.0
        for num_between, earlier in enumerate(reversed(self._shrunk_masks)):
            difference = float(np.abs(earlier - shrunk_mask).sum())
            drop = plateau_min - 2 * difference
            if num_between > 0 and drop > min_jump:
                return _Excursion(end_frame=frame, length=num_between, pixels=drop)
            plateau_min = min(plateau_min, difference)
            plateau_max = max(plateau_max, difference)
            is_too_low = plateau_min <= min_jump
            is_uneven = plateau_max > _MAX_PLATEAU_RATIO * plateau_min
            if is_too_low or is_uneven:
                return None
        return None

    def _count_if_repeated(self, excursion: _Excursion) -> None:
        """Count an excursion together with the previous one of its length. A single one may be a real change."""
        length = excursion.length
        previous = self._latest_excursions.get(length)
        self._latest_excursions[length] = excursion
        if previous is None:
            return
        frames_since = excursion.end_frame - previous.end_frame
        is_still_remembered = frames_since + length <= len(self._counted_pixels)
        if is_still_remembered:
            self._add_flicker(range(-length, 0), excursion.pixels)
            self._add_flicker(range(-frames_since - length, -frames_since), previous.pixels)

    def _add_flicker(self, indices: range, pixels: float) -> None:
        """Raise the count of flickering pixels to at least ``pixels`` for some earlier masks; -1 is the last one."""
        for index in indices:
            self._flickering_pixels += max(0.0, pixels - self._counted_pixels[index])
            self._counted_pixels[index] = max(pixels, self._counted_pixels[index])
