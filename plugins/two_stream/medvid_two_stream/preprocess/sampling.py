"""Selects evenly spaced frames from a video, even if its frame rate varies or its recording has pauses."""

from collections.abc import Sequence

import numpy as np

from medvid_core.arrays import Array
from medvid_two_stream.preprocess.timing import DEFAULT_FPS
from medvid_two_stream.preprocess.tracks import (
    MAX_GAP_S,
)

# As a fraction of the median time between frames. A larger deviation means that the frame rate varies.
_MAX_INTERVAL_DEVIATION = 0.3


def sample_even_frames(times_s: Sequence[float], stride: int, rate: float = 0.0) -> tuple[list[int], float, list[str]]:
    """Return evenly spaced frame indices, the time between them in seconds, and notes if the frame rate is uneven.

    If the rate varies, the frames nearest to an even grid of the median interval are chosen, so that flow is
    proportional to speed; if a frame is missing, its neighbour may be chosen twice. Pauses longer than `MAX_GAP_S`
    divide the video, and the longest segment between them is used.

    Args:
        times_s: time of each frame, rising; if time stamps do not rise, the usual rate is assumed.
        stride: every n-th frame is taken.
        rate: unless it is 0, the frames nearest to a grid of this many per second are taken instead.
    """
    intervals_s = np.diff(times_s)
    median_interval_s = float(np.median(intervals_s)) if len(intervals_s) else 0.0
    if median_interval_s <= 0:
        return list(range(0, len(times_s), stride)), stride / DEFAULT_FPS, []
    segment, has_pauses = _find_longest_segment(intervals_s, median_interval_s)
    first = int(segment[0])
    last = int(segment[-1])
    notes = []
    if has_pauses:
        notes.append(
            f"the recording has pauses: only frames {first} to {last}, the longest stretch without one, are used"
        )
    step_s = 1 / rate if rate else median_interval_s * stride
    if first == last:
        return [first], step_s, notes
    max_deviation_s = np.abs(intervals_s[first:last] - median_interval_s).max()
    has_constant_rate = max_deviation_s <= _MAX_INTERVAL_DEVIATION * median_interval_s
    if has_constant_rate and not rate:
        return list(range(first, last + 1, stride)), step_s, notes
    if not has_constant_rate:
        notes.append(f"the frame rate varies: the frames nearest to every {1000 * step_s:.1f} ms are used")
    segment_times_s = np.asarray(times_s)[segment]
    grid_s = np.arange(segment_times_s[0], segment_times_s[-1] + 0.5 * median_interval_s, step_s)
    frames = first + _find_nearest(segment_times_s, grid_s)
    return frames.tolist(), step_s, notes


def _find_longest_segment(intervals_s: Array, median_interval_s: float) -> tuple[Array, bool]:
    """Return the frame indices of the longest segment without a pause, and whether the recording has any pause."""
    min_pause_s = max(MAX_GAP_S, (1 + _MAX_INTERVAL_DEVIATION) * median_interval_s)
    segment_starts = np.flatnonzero(intervals_s > min_pause_s) + 1
    segments = np.split(np.arange(len(intervals_s) + 1), segment_starts)
    return max(segments, key=len), len(segments) > 1


def _find_nearest(times_s: Array, grid_s: Array) -> Array:
    """Return the index of the nearest time for each point of a grid."""
    later = np.clip(np.searchsorted(times_s, grid_s), 1, len(times_s) - 1)
    is_earlier_nearer = grid_s - times_s[later - 1] < times_s[later] - grid_s
    return np.where(is_earlier_nearer, later - 1, later)
