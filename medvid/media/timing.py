"""Infer a video's frame rate from its timestamps and, if the rate is variable, the time of each frame.

Timestamps are whole numbers of ticks, so a constant rate rarely gives equal intervals. With ticks of 1 ms:

    timestamps            header   result
    0, 33, 67, 100, 133   30 fps   30 fps and no times: the differences are only rounding
    0, 40, 80, 120, 160   30 fps   25 fps and no times: the header is overruled
    0, 40, 80, 200, 240   25 fps   the mean rate, 16.7 fps, and the time of each frame
    all missing           30 fps   30 fps and no times

`medvid.media.video.probe` calls `infer_timing` with all timestamps of a file. `attach_times` is for a stream that is
read frame by frame, whose later timestamps are not known yet.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import numpy.typing as npt

if TYPE_CHECKING:
    from av.video.frame import VideoFrame

NO_TIMESTAMP = -(1 << 63)
"""FFmpeg's own value for a missing time stamp."""

_COARSEST_TICK_S = 0.01  # GIF counts in hundredths of a second
_MAX_JITTER = 0.05  # as a fraction of the frame interval
# In frame intervals. An MPEG program stream stamps its packets, and FFmpeg may give a stamp to a neighbouring frame.
_MAX_MISPLACEMENT = 2.5
_MIN_JUMP_S = 10.0  # FFmpeg's threshold for a new start of the clock in MPEG streams
_MAX_FPS = 50_000  # frames per second, above those of high-speed laryngoscopy
_REORDER_DEPTH = 4  # a cut leaves gaps among this many last frames, which are stored in another order

_DROPPED_FRAMES_NOTE = (
    "Frames are missing from an otherwise constant frame rate, though the file shows no damage: they were dropped "
    "in recording, or lost before it was copied. The others keep their times; frame numbers count only those present."
)
_CLOCK_JUMPS_NOTE = (
    "The clock of the video jumps, as in joined files: its parts are taken to follow each other without a pause."
)
_IMPOSSIBLE_RATE_NOTE = (
    "The video states an impossible frame rate, so its times are unknown. Give the rate in a table's column fps."
)
_CLOCK_RATE_NOTE = (
    "The video states 1000 frames a second or more, one for each tick of its clock, as files without true times do. "
    "Unless it is from a high-speed camera, give the rate in a table's column fps."
)


class FrameTiming(NamedTuple):
    """Mean frames per second, None if unknown; the time of each frame, if they are uneven; and notes for the user."""

    fps: float | None
    times_s: tuple[float, ...] = ()
    notes: tuple[str, ...] = ()


def infer_timing(stamps: Sequence[int], tick_s: float, rates: Sequence[float], format_name: str) -> FrameTiming:
    """Return the frame rate, and the frame times if it is variable. Rounded timestamps do not make a rate variable.

    Args:
        stamps: the timestamps in presentation order; some or all may be `NO_TIMESTAMP`.
        tick_s: their unit, in seconds.
        rates: the frame rates in the header, the most trusted first. A rate is used only if the stamps agree with it.
        format_name: FFmpeg's name of the container format.
    """
    ticks, has_jumps = _repair_timestamps(stamps, tick_s, clock_may_restart=format_name in ("mpeg", "mpegts"))
    notes = [_CLOCK_JUMPS_NOTE] if has_jumps else []
    if ticks is None:
        header_rate = rates[0] if rates else None
        if header_rate and header_rate > _MAX_FPS:
            return FrameTiming(fps=None, notes=(_IMPOSSIBLE_RATE_NOTE,))
        return FrameTiming(header_rate)
    rate, is_constant = _choose_rate(ticks, tick_s, rates, format_name)
    if rate > _MAX_FPS:
        return FrameTiming(fps=None, notes=(_IMPOSSIBLE_RATE_NOTE,))
    if is_constant:
        is_one_frame_per_tick = ticks[-1] == len(ticks) - 1
        is_clock_rate = round(rate) == 1000 if format_name == "avi" else rate >= 1000
        if is_one_frame_per_tick and is_clock_rate:
            notes.append(_CLOCK_RATE_NOTE)
        return FrameTiming(rate, notes=tuple(notes))
    if _has_dropped_frames(np.diff(ticks)):
        notes.append(_DROPPED_FRAMES_NOTE)
    times_s = ticks * tick_s
    return FrameTiming(rate, tuple(times_s.tolist()), tuple(notes))


def _choose_rate(
    ticks: npt.NDArray[np.float64], tick_s: float, header_rates: Sequence[float], format_name: str
) -> tuple[float, bool]:
    """Return the frame rate for increasing timestamps from 0, and whether it is constant."""
    times_s = ticks * tick_s
    indices = np.arange(len(times_s))
    mean_interval_s = float(times_s[-1]) / (len(times_s) - 1)
    tolerance_s = _compute_tolerance_s(np.diff(ticks), tick_s, mean_interval_s, format_name)

    def fits(rate: float, max_error_s: float) -> bool:
        """Whether every frame lies within this error of where a constant rate would put it."""
        return bool(np.abs(times_s - indices / rate).max() < max_error_s)

    # Prefer a header's rate that explains every timestamp, then one within 0.2 % of the mean, then the mean itself.
    header_tolerance_s = max(tolerance_s, 0.999 * min(tick_s, 0.001))
    for rate in header_rates:
        if fits(rate, header_tolerance_s):
            return rate, True
    close_rates = [rate for rate in header_rates if math.isclose(rate * mean_interval_s, 1, rel_tol=2e-3)]
    mean_rate = float(f"{1 / mean_interval_s:.12g}")
    is_constant = fits(1 / mean_interval_s, tolerance_s)
    return close_rates[0] if close_rates else mean_rate, is_constant


def _compute_tolerance_s(
    intervals: npt.NDArray[np.float64], tick_s: float, mean_interval_s: float, format_name: str
) -> float:
    """Return how far a frame may deviate from a constant rate, by the rounding of timestamps or their usual jitter."""
    # The true resolution may be coarser than a tick, so it is measured as the greatest common divisor of the intervals.
    resolution_ticks = int(np.gcd.reduce(intervals.round().astype(np.int64)))
    resolution_s = max(0.001, resolution_ticks * tick_s)
    may_be_rounding = resolution_s <= min(1.001 * _COARSEST_TICK_S, mean_interval_s / 2)
    rounding_s = resolution_s if may_be_rounding else 0.0
    jitter_s = (_MAX_MISPLACEMENT if format_name == "mpeg" else _MAX_JITTER) * mean_interval_s
    return 0.999 * max(rounding_s, jitter_s)  # a deviation of a whole step of the resolution is not rounding


def _has_dropped_frames(intervals: npt.NDArray[np.float64]) -> bool:
    """Return whether the intervals between frames are those of a constant rate from which some frames are missing."""
    multiples = intervals[:-_REORDER_DEPTH] / np.median(intervals)
    rounded = multiples.round()
    has_gaps = (rounded > 1).any()
    if not has_gaps:
        return False
    is_mostly_regular = np.mean(rounded == 1) >= 0.75
    are_whole_multiples = (abs(multiples - rounded) < 0.1 * rounded).all()
    return bool(is_mostly_regular and are_whole_multiples)


def attach_times(frames: Iterable[VideoFrame], tick_s: float, rate: float) -> Iterator[tuple[VideoFrame, float]]:
    """Yield the frames of an MPEG stream with their times in seconds since the first, without looking ahead.

    A frame whose timestamp is missing, does not increase or jumps ahead is placed one frame interval after the last.
    """
    interval_ticks = 1 / (rate * tick_s)
    ticks = -interval_ticks  # the time of the previous frame, chosen so that the first frame is at 0
    start = None  # the timestamp that corresponds to time 0; it is moved after every jump
    for frame in frames:
        if frame.pts is not None and start is not None and 0 < frame.pts - start - ticks <= _MIN_JUMP_S / tick_s:
            ticks = frame.pts - start
        else:
            ticks += interval_ticks
            start = start if frame.pts is None else frame.pts - ticks
        yield frame, ticks * tick_s


def _repair_timestamps(
    stamps: Sequence[int], tick_s: float, clock_may_restart: bool
) -> tuple[npt.NDArray[np.float64] | None, bool]:
    """Return increasing timestamps from 0 (None if too few are usable), and whether the clock jumps.

    Missing and non-increasing timestamps are interpolated. If the ``clock_may_restart`` where files were joined,
    each jump is replaced by the median interval.
    """
    all_stamps = np.asarray(stamps, np.int64)
    indices = np.flatnonzero(all_stamps != NO_TIMESTAMP)
    valid_stamps = all_stamps[indices].astype(np.float64)
    # Many decreasing steps mean that the stamps are in decoding order.
    if not clock_may_restart or (np.diff(valid_stamps) < 0).sum() > max(2, len(valid_stamps) / 10):
        valid_stamps = np.sort(valid_stamps)
    index_gaps = np.diff(indices)
    intervals = np.diff(valid_stamps) / index_gaps
    if not tick_s or not (intervals > 0).any():
        return None, False
    median_interval = float(np.median(intervals[intervals > 0]))
    is_backward_jump = intervals < -_MAX_MISPLACEMENT * median_interval
    is_forward_jump = intervals > max(_MIN_JUMP_S / tick_s, 10 * median_interval)
    is_jump = clock_may_restart & (is_backward_jump | is_forward_jump)
    # The stamps near a jump are FFmpeg's guesses, so they are replaced too.
    is_near_jump = np.convolve(is_jump, np.ones(2 * _REORDER_DEPTH + 1))[_REORDER_DEPTH:-_REORDER_DEPTH] > 0
    steps = np.where(is_near_jump, median_interval * index_gaps, np.diff(valid_stamps))
    valid_stamps = np.append(0, np.cumsum(steps))
    is_increasing = np.append(True, np.diff(np.maximum.accumulate(valid_stamps)) > 0)
    indices = indices[is_increasing]
    valid_stamps = valid_stamps[is_increasing]
    all_indices = np.arange(len(all_stamps))
    frames_outside = all_indices - all_indices.clip(indices[0], indices[-1])  # before the first or after the last stamp
    ticks = np.interp(all_indices, indices, valid_stamps) + median_interval * frames_outside
    return ticks - ticks[0], bool(is_near_jump.any())


def find_slow_motion_factor(tags: Mapping[str, str], fps: float | None, times_s: Sequence[float]) -> float:
    """Return the factor by which an Android slow-motion or time-lapse video plays slower than real time; else 1.

    Ordinary videos have the capture-rate tag too. In dim light they fall short of it, so the shortest intervals count.
    """
    try:
        capture_fps = float(tags.get("com.android.capture.fps", ""))
    except ValueError:
        return 1.0
    if not fps or not 0 < capture_fps < math.inf:
        return 1.0
    shortest_interval_s = float(np.quantile(np.diff(times_s), 0.1)) if len(times_s) > 1 else 1 / fps
    is_slow_motion = capture_fps * shortest_interval_s >= 1.5
    is_time_lapse = capture_fps <= fps / 3
    return capture_fps / fps if is_slow_motion or is_time_lapse else 1.0
