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

from medvid_core.arrays import Bools, Integers

if TYPE_CHECKING:
    from av.video.frame import VideoFrame

NO_TIMESTAMP = -(1 << 63)
"""FFmpeg's own value for a missing time stamp."""

_MILLISECOND_S = 0.001
_COARSEST_TICK_S = 0.01  # GIF counts in hundredths of a second
# Factors that move a limit off a round number, at which rounding errors would decide a comparison.
_JUST_BELOW = 0.999
_JUST_ABOVE = 1.001

_MAX_JITTER_INTERVALS = 0.05
"""How far a frame may lie from where a constant rate would put it, in frame intervals."""

_MAX_MPEG_JITTER_INTERVALS = 2.5
"""The same in an MPEG program stream. It stamps its packets, and FFmpeg may give a stamp to a neighbouring frame."""

_MIN_JUMP_S = 10.0  # FFmpeg's threshold for a new start of the clock in MPEG streams
_MIN_JUMP_INTERVALS = 10
_MAX_FPS = 50_000  # frames per second, above those of high-speed laryngoscopy

_REORDER_DEPTH = 4
"""Frames are stored up to this far out of order. So a video that was cut may have gaps among this many last frames."""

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
        return round(rate) == 1000
    return rate >= 1000


def _choose_rate(ticks: _Ticks, tick_s: float, header_rates: Sequence[float], format_name: str) -> tuple[float, bool]:
    """Return the frame rate for increasing timestamps from 0, and whether it is constant.

    The rate is the first of these that exists:

    1. a rate in the header that explains every timestamp;
    2. a rate in the header within 0.2 % of the mean rate;
    3. the mean rate.
    """
    times_s = ticks * tick_s
    mean_interval_s = float(times_s[-1]) / (len(times_s) - 1)
    tolerance_s = _compute_tolerance_s(np.diff(ticks), tick_s, mean_interval_s, format_name)

    header_tolerance_s = max(tolerance_s, _JUST_BELOW * min(tick_s, _MILLISECOND_S))
    for rate in header_rates:
        if _measure_deviation_s(times_s, rate) < header_tolerance_s:
            return rate, True

    mean_rate = 1 / mean_interval_s
    is_constant = _measure_deviation_s(times_s, mean_rate) < tolerance_s
    for rate in header_rates:
        if math.isclose(rate * mean_interval_s, 1, rel_tol=0.002):
            return rate, is_constant
    return float(f"{mean_rate:.12g}"), is_constant  # 24.999999999999996 becomes 25.0


def _measure_deviation_s(times_s: npt.NDArray[np.float64], rate: float) -> float:
    """Return the largest distance of a frame from where a constant rate would put it."""
    return float(np.abs(times_s - np.arange(len(times_s)) / rate).max())


def _compute_tolerance_s(intervals: _Ticks, tick_s: float, mean_interval_s: float, format_name: str) -> float:
    """Return how far a frame may deviate from a constant rate, by the rounding of timestamps or their usual jitter."""
    # The true resolution may be coarser than a tick, so it is measured as the greatest common divisor of the intervals.
    resolution_ticks = int(np.gcd.reduce(intervals.round().astype(np.int64)))
    resolution_s = max(_MILLISECOND_S, resolution_ticks * tick_s)
    may_be_rounding = resolution_s <= min(_JUST_ABOVE * _COARSEST_TICK_S, mean_interval_s / 2)
    rounding_s = resolution_s if may_be_rounding else 0.0
    jitter_s = (_MAX_MPEG_JITTER_INTERVALS if format_name == "mpeg" else _MAX_JITTER_INTERVALS) * mean_interval_s
    return _JUST_BELOW * max(rounding_s, jitter_s)  # a deviation of a whole step of the resolution is not rounding


def _has_dropped_frames(intervals: _Ticks) -> bool:
    """Return whether the intervals between frames are those of a constant rate from which some frames are missing.

    For example, 40, 40, 80, 40 has a dropped frame, whereas 40, 55, 63, 40 is a variable rate.
    """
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
    """Return whether the stamps decrease too often for restarts of the clock to explain it."""
    num_decreases = (np.diff(stamps) < 0).sum()
    return bool(num_decreases > max(2, len(stamps) / 10))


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
    judged by the shortest intervals between frames.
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
