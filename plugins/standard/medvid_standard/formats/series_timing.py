"""The frame rate and frame times of a DICOM cine, from the times that its frames record.

The first row that applies decides. A kind of time is *usable* if every frame has one, and they rise strictly.

| the cine | its timing comes from |
| --- | --- |
| is in one file, with a frame rate that its trigger times do not contradict | the header |
| has usable trigger times | the trigger times |
| has a frame rate in its header | the header |
| has usable acquisition times | the acquisition times |
| has none of these | the header |
"""

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import replace

from medvid_core.data.cases import TimeStamps
from medvid_core.data.readers.info import CineInfo
from medvid_standard.formats import cines
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.dicom_header import timing_from_intervals

type _Timing = tuple[float, tuple[float, ...]]
"""The frame rate, and the time of each frame in seconds; there are no times if the rate is constant."""

_ROUNDING_MS = 2.5  # scanners round trigger times to this
_RATES_DISAGREE_NOTE = "The trigger times and the header's frame rate disagree: the trigger times are used."


def add_frame_timing(info: CineInfo, frames: Sequence[Frame]) -> CineInfo:
    """Replace the header's timing by that of two or more frames, if they have one."""
    timing = _find_timing(frames, info.fps)
    fps, times_s = timing or (info.fps, info.times_s)
    contradicts_header = fps and info.fps and not _rates_agree(fps, info.fps)
    notes = (*info.notes, _RATES_DISAGREE_NOTE) if contradicts_header else tuple(info.notes)
    has_playback_rate = info.has_playback_rate and not timing
    return replace(info, fps=fps, times_s=times_s, has_playback_rate=has_playback_rate, notes=notes)


def _find_timing(frames: Sequence[Frame], header_fps: float | None) -> _Timing | None:
    """Return the timing from trigger times or acquisition times; None if that of the header stays."""
    trigger_intervals_ms = _positive_intervals([frame.trigger_ms for frame in frames])
    if trigger_intervals_ms:
        return _find_trigger_timing(frames, trigger_intervals_ms, header_fps)
    if header_fps:
        return None
    acquisition_intervals_ms = [1000 * step_s for step_s in _positive_intervals(cines.acquisition_times(frames))]
    return _make_timing(acquisition_intervals_ms, header_fps) if acquisition_intervals_ms else None


def _find_trigger_timing(
    frames: Sequence[Frame], intervals_ms: list[float], header_fps: float | None
) -> _Timing | None:
    """Return the timing from the intervals between trigger times; None if they confirm the rate of a single file."""
    is_one_file = frames[0].path == frames[1].path
    if is_one_file and header_fps and _rates_agree(1000 / statistics.mean(intervals_ms), header_fps):
        return None
    has_file_per_frame = not is_one_file and frames[0].stored == 0
    if has_file_per_frame:
        # These times must stay a plain tuple. The data fingerprints of stored runs include a plain tuple, but omit
        # `TimeStamps`.
        return timing_from_intervals(intervals_ms)
    return _make_timing(intervals_ms, header_fps)


def _make_timing(intervals_ms: list[float], header_fps: float | None) -> _Timing:
    """Return the timing of frames at these intervals. If they differ only by rounding, the rate is constant."""
    mean_interval_ms = statistics.mean(intervals_ms)
    rounding_tolerance_ms = min(_ROUNDING_MS + 1e-6, 0.15 * mean_interval_ms)
    if max(intervals_ms) - min(intervals_ms) <= rounding_tolerance_ms:
        return 1000 / mean_interval_ms, TimeStamps((), header_fps)
    fps, times_s = timing_from_intervals(intervals_ms)
    return fps, TimeStamps(times_s, header_fps)


def _rates_agree(fps: float, other_fps: float) -> bool:
    return math.isclose(fps, other_fps, rel_tol=0.1)


def _positive_intervals(times: Sequence[float | None]) -> list[float]:
    """Return the intervals between consecutive times; empty if a time is unknown or an interval is not positive."""
    known_times = [time for time in times if time is not None]
    steps = [later - earlier for earlier, later in itertools.pairwise(known_times)]
    return steps if len(known_times) == len(times) and min(steps, default=0) > 0 else []
