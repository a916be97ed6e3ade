"""Relate the times in annotations to the frames of a clip.

Times are seconds since the clip's first frame. A clip has either a constant frame rate (``clip.fps``), a time for each
frame (``clip.times_s``), or no timing at all.
"""

from collections.abc import Sequence
from typing import NamedTuple

from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.events.spans import Span, Timecode

MAX_OVERRUN_S = 1.0  # the end of a video is often rounded up to a whole second
ROUNDING_S = 0.0006  # times are written to the millisecond
_MAX_DRIFT = 0.02  # of the times in a table against the frames, as a fraction of the elapsed time
_MAX_OFFSET_FRAMES = 1.5
_TIME_UNITS_S = (1, 1e-3, 1e-6, 1e-9)  # a table's times may be in seconds, milli-, micro- or nanoseconds
_FRAME_RATE_WARNING = Remark(
    "guess",
    "The times in the table of frame labels disagree with its frame numbers, which are used: were the labels made at "
    "another frame rate? To use the times, remove the frame numbers.",
)


class ClipTimes(NamedTuple):
    """When each frame of a clip begins, and when the last frame ends."""

    frame_starts_s: list[float]
    duration_s: float


def list_times(clip: CineInfo, subject: str) -> ClipTimes:
    """Return the times of a clip. If it has no timing, raise a `DataError` that says "<subject> is a time, but …"."""
    if len(clip.times_s) > 1:
        starts_s = [time - clip.times_s[0] for time in clip.times_s]
        last_interval_s = starts_s[-1] - starts_s[-2]
        mean_interval_s = starts_s[-1] / (len(starts_s) - 1)
        return ClipTimes(starts_s, duration_s=starts_s[-1] + max(last_interval_s, mean_interval_s))
    if not clip.fps:
        raise DataError(
            f"{subject} is a time, but the clip states no frame rate. Give frames, or the rate in the column fps."
        )
    starts_s = [frame / clip.fps for frame in range(clip.frames)]
    return ClipTimes(starts_s, duration_s=clip.frames / clip.fps)


def find_frame(time_point: float | Timecode, span: Span, clip: CineInfo, location: str) -> int:
    """Return the frame index of the start or the end of a span, given as a frame number or as a timecode.

    A timecode counts frames at the nominal rate, which is 30 for 29.97 fps: ``00:00:02:05`` is then frame 65.
    """
    if not isinstance(time_point, Timecode):
        return int(time_point)
    if not clip.fps or clip.times_s:
        raise DataError(
            f"{location}: {span.description} is a timecode, but the clip has no constant frame rate. Give frames or "
            "seconds, or the rate in the column fps."
        )
    rate = round(clip.fps)
    minutes = time_point.seconds // 60
    if time_point.frame >= rate or (time_point.is_drop_frame and rate % 30):
        raise DataError(f"{location}: the timecode of {span.description} does not fit {clip.fps:g} frames a second.")
    # Drop-frame timecodes (SMPTE ST 12-1) skip 2 frame numbers at 30 fps, or 4 at 60, in all but every tenth minute.
    dropped = rate // 15 * (minutes - minutes // 10) if time_point.is_drop_frame else 0
    return time_point.seconds * rate + time_point.frame - dropped


def check_times(start_s: float, end_s: float, duration_s: float, subject: str) -> None:
    """Raise `DataError` if a range of times is reversed, or lies outside a clip of this duration."""
    if end_s < start_s:
        raise DataError(f"{subject} ends before it starts. Write the earlier time first.")
    if not 0 <= start_s <= duration_s + ROUNDING_S or end_s > duration_s + MAX_OVERRUN_S:
        fits_as_minutes = end_s % 60 == 0 and 0 < end_s / 60 <= duration_s + MAX_OVERRUN_S
        advice = " A spreadsheet takes 1:30 for hours and minutes: enter 0:01:30." if fits_as_minutes else ""
        raise DataError(
            f"{subject} runs from {start_s:g} to {end_s:g} s, but the clip lasts {duration_s:.6g} s. Times count from "
            f"its first frame.{advice}"
        )


def compare_rates(spans: Sequence[Span], clip: CineInfo) -> list[Note]:
    """Return a warning if a table with both frames and times was made at another frame rate than the clip has.

    If the table says that frames 0 and 50 are 2 s apart, the clip should have 25 fps. Only the difference between the
    first and the last time is compared, so the table's clock may start anywhere.
    """
    frames_and_times = [
        (span.start, span.stated_time)
        for span in spans
        if isinstance(span.start, int) and span.stated_time is not None and span.start < clip.frames
    ]
    has_timing = clip.fps or len(clip.times_s) > 1
    if not frames_and_times or not has_timing:
        return []
    first_frame, first_time = min(frames_and_times)
    last_frame, last_time = max(frames_and_times)
    times, duration = list_times(clip, subject="")
    elapsed_s = times[last_frame] - times[first_frame]
    stated_elapsed = last_time - first_time  # in an unknown unit
    precision = _infer_precision([time for _, time in frames_and_times])
    tolerance_s = _MAX_DRIFT * elapsed_s + _MAX_OFFSET_FRAMES * duration / clip.frames
    for unit_s in _TIME_UNITS_S:
        if abs(stated_elapsed * unit_s - elapsed_s) <= tolerance_s + precision * unit_s:
            return []
    return [_FRAME_RATE_WARNING]


def _infer_precision(times: Sequence[float]) -> float:
    """Return the step to which times were rounded: 3, 7 → 1; 3.5, 7 → 0.1; any finer → 0.01."""
    for step in (1, 0.1):
        if all(round(time / step, 6).is_integer() for time in times):
            return step
    return 0.01
