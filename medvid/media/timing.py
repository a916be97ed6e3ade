"""Infer a video's frame rate from its timestamps and, if the rate is variable, the time of each frame.

A timestamp (*stamp*) counts the *ticks* of the file's clock, and an *interval* is the time from one frame to the next.
Stamps are whole numbers, so a constant rate rarely gives equal intervals. With ticks of 1 ms:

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

from medvid_core.arrays import Bools, Integers

if TYPE_CHECKING:
    from av.video.frame import VideoFrame

NO_TIMESTAMP = -(1 << 63)
"""FFmpeg's own value for a missing time stamp."""

_MAX_FPS = 50_000
"""A higher rate is taken for an error in the file. Even high-speed laryngoscopy stays below it."""

_MILLISECOND_CLOCK_FPS = 1000
"""The rate that results if the stamps 0, 1, 2, … are read as milliseconds."""

# How far frames may lie from the grid of a constant rate; see `_compute_tolerance_s`.

_FINEST_ROUNDING_S = 0.001
"""Times may have been rounded to milliseconds, even if the file now has a finer clock."""

_COARSEST_ROUNDING_S = 0.01
"""GIF counts in hundredths of a second. Times in still coarser steps are not taken to be rounded."""

_MAX_JITTER_INTERVALS = 0.05
"""The deviation that is tolerated even without rounding, in frame intervals: 2 ms at 25 fps."""

_MAX_MPEG_JITTER_INTERVALS = 2.5
"""The jitter of an MPEG program stream. It stamps its packets, and FFmpeg may give a stamp to a neighbouring frame."""

_MAX_RATE_MISMATCH = 0.002
"""The header's rate is preferred to a mean rate within this fraction of it: 30 fps to a measured 29.97, for example."""

_JUST_BELOW = 0.999
"""Tightens a limit, so that a value exactly on the limit fails, whatever its floating-point error."""

_JUST_ABOVE = 1.001
"""Widens a limit, so that a value exactly on the limit passes, whatever its floating-point error."""

# Gaps between frames.

_MIN_JUMP_S = 10.0
"""A longer gap in an MPEG stream means that its clock was restarted. This is FFmpeg's own threshold."""

_MIN_JUMP_INTERVALS = 10
"""Such a gap must also exceed this many usual intervals, so that the frames of a very slow video are no jumps."""

_REORDER_DEPTH = 4
"""Frames are stored up to this far out of order. So a video that was cut may have gaps among this many last frames."""

_MIN_REGULAR_FRACTION = 0.75
"""Gaps count as dropped frames only if at least this fraction of the intervals have the usual length."""

_MAX_MULTIPLE_ERROR = 0.1
"""An interval counts as n usual intervals if it differs from them by less than this fraction."""

# Android videos that do not play in real time.

_MIN_SLOW_MOTION_FACTOR = 1.5
"""A video is in slow motion if it was captured at least this many times as fast as it plays."""

_MIN_TIME_LAPSE_FACTOR = 3
"""A video is a time lapse if it plays at least this many times as fast as it was captured."""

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


type _Ticks = npt.NDArray[np.float64]
"""Timestamps or intervals, in ticks. Interpolated ones need not be whole numbers."""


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
    if ticks is None:  # too few stamps are usable
        header_rate = rates[0] if rates else None
        if header_rate and header_rate > _MAX_FPS:
            return FrameTiming(fps=None, notes=(_IMPOSSIBLE_RATE_NOTE,))
        return FrameTiming(header_rate)
    rate, is_constant = _choose_rate(ticks, tick_s, rates, format_name)
    if rate > _MAX_FPS:
        return FrameTiming(fps=None, notes=(_IMPOSSIBLE_RATE_NOTE,))
    if is_constant:
        if _is_rate_of_clock(rate, ticks, format_name):
            notes.append(_CLOCK_RATE_NOTE)
        return FrameTiming(rate, notes=tuple(notes))
    if _has_dropped_frames(np.diff(ticks)):
        notes.append(_DROPPED_FRAMES_NOTE)
    times_s = ticks * tick_s
    return FrameTiming(rate, tuple(times_s.tolist()), tuple(notes))


def _is_rate_of_clock(rate: float, ticks: _Ticks, format_name: str) -> bool:
    """Return whether the stamps merely count the ticks of a fast clock (0, 1, 2, …), as if the true times were lost."""
    is_one_frame_per_tick = ticks[-1] == len(ticks) - 1
    if not is_one_frame_per_tick:
        return False
    if format_name == "avi":
        return round(rate) == _MILLISECOND_CLOCK_FPS
    return rate >= _MILLISECOND_CLOCK_FPS


def _choose_rate(ticks: _Ticks, tick_s: float, header_rates: Sequence[float], format_name: str) -> tuple[float, bool]:
    """Return the frame rate for increasing timestamps from 0, and whether it is constant.

    The rate is the first of these that exists:

    1. a rate in the header that explains every timestamp;
    2. a rate in the header that is close to the mean rate;
    3. the mean rate.
    """
    times_s = ticks * tick_s
    mean_interval_s = float(times_s[-1]) / (len(times_s) - 1)
    tolerance_s = _compute_tolerance_s(np.diff(ticks), tick_s, mean_interval_s, format_name)

    # 1. Even exact stamps of the header's rate are rounded to ticks, so less than one tick (up to 1 ms) is tolerated.
    tick_rounding_s = _JUST_BELOW * min(tick_s, _FINEST_ROUNDING_S)
    for rate in header_rates:
        if _measure_deviation_s(times_s, rate) < max(tolerance_s, tick_rounding_s):
            return rate, True

    mean_rate = 1 / mean_interval_s
    is_constant = _measure_deviation_s(times_s, mean_rate) < tolerance_s
    # 2. The header only supplies the number here. Whether the rate is constant was judged by the mean rate.
    for rate in header_rates:
        ratio_to_mean_rate = rate * mean_interval_s
        if math.isclose(ratio_to_mean_rate, 1, rel_tol=_MAX_RATE_MISMATCH):
            return rate, is_constant

    # 3. Rounding to 12 digits turns 24.999999999999996 into 25.0.
    return float(f"{mean_rate:.12g}"), is_constant


def _measure_deviation_s(times_s: npt.NDArray[np.float64], rate: float) -> float:
    """Return the largest distance of a frame from where a constant rate would put it."""
    return float(np.abs(times_s - np.arange(len(times_s)) / rate).max())


def _compute_tolerance_s(intervals: _Ticks, tick_s: float, mean_interval_s: float, format_name: str) -> float:
    """Return how far a frame may lie from the grid of a constant rate: the larger of rounding and jitter.

    With ticks of 1 ms:

        intervals     rounding   jitter   tolerance
        33, 34, 33     1 ms      1.7 ms   just below 1.7 ms
        30, 40, 30    10 ms      1.7 ms   just below 10 ms: 30 fps, in hundredths of a second
        40, 80, 40    none       2.7 ms   just below 2.7 ms: 40 ms is too coarse to be rounding
    """
    rounding_s = _estimate_rounding_s(intervals, tick_s, mean_interval_s)
    jitter_intervals = _MAX_MPEG_JITTER_INTERVALS if format_name == "mpeg" else _MAX_JITTER_INTERVALS
    jitter_s = jitter_intervals * mean_interval_s
    return _JUST_BELOW * max(rounding_s, jitter_s)  # rounding never moves a time by a whole unit


def _estimate_rounding_s(intervals: _Ticks, tick_s: float, mean_interval_s: float) -> float:
    """Return the unit to which the times seem to have been rounded; 0 if rounding cannot explain that unit."""
    # The unit may be coarser than a tick, so it is measured as the greatest common divisor of the intervals.
    unit_ticks = int(np.gcd.reduce(intervals.round().astype(np.int64)))
    unit_s = max(_FINEST_ROUNDING_S, unit_ticks * tick_s)
    # A unit near the frame interval would pass off a missing frame as rounding, so half an interval is the most.
    max_unit_s = min(_JUST_ABOVE * _COARSEST_ROUNDING_S, mean_interval_s / 2)
    return unit_s if unit_s <= max_unit_s else 0.0


def _has_dropped_frames(intervals: _Ticks) -> bool:
    """Return whether the intervals between frames are those of a constant rate from which some frames are missing.

    For example, 40, 40, 80, 40 has a dropped frame, whereas 40, 55, 63, 40 is a variable rate.
    """
    multiples = intervals[:-_REORDER_DEPTH] / np.median(intervals)
    rounded = multiples.round()
    has_gaps = (rounded > 1).any()
    if not has_gaps:
        return False
    is_mostly_regular = np.mean(rounded == 1) >= _MIN_REGULAR_FRACTION
    are_whole_multiples = (abs(multiples - rounded) < _MAX_MULTIPLE_ERROR * rounded).all()
    return bool(is_mostly_regular and are_whole_multiples)


def attach_times(frames: Iterable[VideoFrame], tick_s: float, rate: float) -> Iterator[tuple[VideoFrame, float]]:
    """Yield the frames of an MPEG stream with their times in seconds since the first, without looking ahead.

    A frame whose timestamp is missing, does not increase or jumps ahead is placed one frame interval after the last.
    """
    interval_ticks = 1 / (rate * tick_s)
    elapsed_ticks = -interval_ticks  # the time of the previous frame, chosen so that the first frame is at 0
    origin = None  # the timestamp that corresponds to time 0; it is moved after every jump
    for frame in frames:
        stamped_ticks = None if frame.pts is None or origin is None else frame.pts - origin
        if stamped_ticks is not None and 0 < stamped_ticks - elapsed_ticks <= _MIN_JUMP_S / tick_s:
            elapsed_ticks = stamped_ticks
        else:
            elapsed_ticks += interval_ticks
            if frame.pts is not None:
                origin = frame.pts - elapsed_ticks
        yield frame, elapsed_ticks * tick_s


def _repair_timestamps(stamps: Sequence[int], tick_s: float, clock_may_restart: bool) -> tuple[_Ticks | None, bool]:
    """Return increasing timestamps from 0 (None if too few are usable), and whether the clock jumps.

    Missing and non-increasing timestamps are interpolated. If the ``clock_may_restart`` where files were joined,
    each jump is replaced by the median interval:

        500, 540, missing, 620        ->  0, 40, 80, 120
        500, 540, 540, 620            ->  0, 40, 80, 120
        500, 540, 580, 0, 40 (joined) ->  0, 40, 80, 120, 160
    """
    all_stamps = np.asarray(stamps, np.int64)
    stamped_frames = np.flatnonzero(all_stamps != NO_TIMESTAMP)
    known_stamps = all_stamps[stamped_frames].astype(np.float64)
    # Sorting would interleave the parts of a joined file, so stamps that may hold restarts keep their order.
    if not clock_may_restart or _is_in_decoding_order(known_stamps):
        known_stamps = np.sort(known_stamps)

    # A step leads from one known stamp to the next. It spans several frames where stamps are missing.
    step_ticks = np.diff(known_stamps)
    step_frames = np.diff(stamped_frames)
    intervals = step_ticks / step_frames
    if not tick_s or not (intervals > 0).any():
        return None, False
    median_interval = float(np.median(intervals[intervals > 0]))

    has_jumps = False
    if clock_may_restart:
        is_near_jump = _find_steps_near_jumps(intervals, median_interval, tick_s)
        step_ticks = np.where(is_near_jump, median_interval * step_frames, step_ticks)
        has_jumps = bool(is_near_jump.any())
    known_ticks = np.append(0, np.cumsum(step_ticks))
    ticks = _interpolate_ticks(stamped_frames, known_ticks, len(all_stamps), median_interval)
    return ticks - ticks[0], has_jumps


def _is_in_decoding_order(stamps: _Ticks) -> bool:
    """Return whether the stamps decrease too often for restarts of the clock to explain it.

    A restart makes one decrease per joined file. Frames in decoding order make many: 0, 120, 40, 80, 240, 160, 200.
    """
    num_decreases = (np.diff(stamps) < 0).sum()
    max_restarts = max(2, len(stamps) / 10)
    return bool(num_decreases > max_restarts)


def _find_steps_near_jumps(intervals: _Ticks, median_interval: float, tick_s: float) -> Bools:
    """Mark each jump of the clock, and the `_REORDER_DEPTH` steps on either side, whose stamps FFmpeg has guessed."""
    is_backward_jump = intervals < -_MAX_MPEG_JITTER_INTERVALS * median_interval
    is_forward_jump = intervals > max(_MIN_JUMP_S / tick_s, _MIN_JUMP_INTERVALS * median_interval)
    is_near_jump = np.zeros(len(intervals), bool)
    for jump in np.flatnonzero(is_backward_jump | is_forward_jump).tolist():
        is_near_jump[max(0, jump - _REORDER_DEPTH) : jump + _REORDER_DEPTH + 1] = True
    return is_near_jump


def _interpolate_ticks(frames: Integers, ticks: _Ticks, num_frames: int, median_interval: float) -> _Ticks:
    """Return the ticks of all frames from those of some ``frames``. A tick counts only if it exceeds all before it."""
    is_increasing = np.append(True, np.diff(np.maximum.accumulate(ticks)) > 0)
    trusted_frames = frames[is_increasing]
    all_frames = np.arange(num_frames)
    interpolated = np.interp(all_frames, trusted_frames, ticks[is_increasing])
    # Before the first and after the last trusted frame, extrapolate with the median interval.
    frames_beyond = all_frames - all_frames.clip(trusted_frames[0], trusted_frames[-1])
    extrapolated: _Ticks = interpolated + median_interval * frames_beyond
    return extrapolated


def find_slow_motion_factor(tags: Mapping[str, str], fps: float | None, times_s: Sequence[float]) -> float:
    """Return the factor by which an Android slow-motion or time-lapse video plays slower than real time; else 1.

    Ordinary videos have the capture-rate tag too, and in dim light their mean rate falls short of it. So slow motion is
    judged by the shortest intervals between frames (their first decile). ``tags`` are the file's metadata.
    """
    try:
        capture_fps = float(tags.get("com.android.capture.fps", ""))
    except ValueError:
        return 1.0
    if not fps or not 0 < capture_fps < math.inf:
        return 1.0
    shortest_interval_s = float(np.quantile(np.diff(times_s), 0.1)) if len(times_s) > 1 else 1 / fps
    is_slow_motion = capture_fps * shortest_interval_s >= _MIN_SLOW_MOTION_FACTOR
    is_time_lapse = capture_fps <= fps / _MIN_TIME_LAPSE_FACTOR
    return capture_fps / fps if is_slow_motion or is_time_lapse else 1.0
