"""The time stamps of a video's frames, and subsampling to a lower frame rate."""

from collections.abc import Sequence

import numpy as np

from medvid_standard.prepare import Work

DEFAULT_FPS = 30.0
"""The frame rate that is assumed if it is unknown."""


def read_times(work: Work) -> list[float]:
    """Return each frame's time in seconds since the first frame. Unknown times are computed from `DEFAULT_FPS`."""
    times_s = np.array(work.times_s())
    if not work.case.is_timed or not np.ptp(times_s):
        times_s = np.arange(work.case.frames) / DEFAULT_FPS
    return [float(time_s - times_s[0]) for time_s in times_s]


def subsample_frames(times_s: Sequence[float], rate: float) -> list[int]:
    """Return the indices of every n-th frame, for about ``rate`` frames per second. Skip repeated time stamps."""
    distinct_frames = np.flatnonzero(np.diff(np.maximum.accumulate(times_s), prepend=-np.inf) > 0)
    median_interval_s = np.median(np.diff(np.take(times_s, distinct_frames))) if len(distinct_frames) > 1 else 1
    stride = max(1, round(1 / median_interval_s / rate))
    return [int(frame) for frame in distinct_frames[::stride]]
