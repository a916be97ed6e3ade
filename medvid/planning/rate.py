"""Choose the analysis frame rate, ``clip.rate``: how many frames per second of a video the network sees.

The rate follows from the labels and the length of the videos, and never from the time budget. A *segment* is a run of
consecutive frames of one class, such as a surgical phase. The first row that applies decides:

    the data                                 the gap between analysed frames
    ``clip.rate`` is set                     as it is set
    events of a single frame                 every frame
    long segments                            1/16 of a brief segment or 1/64 of a median one, whichever is shorter
    the network asks for a constant rate     about 1/15 s, or less for short segments (see `Schedule.is_paced`)
    a long recording with one label          such that it has about 256 frames
    anything else                            every frame

`choose_rate` returns the data set statistics as they are after subsampling, so that the rest of the planner counts only
analysed frames.
"""

import math
from dataclasses import replace

from medvid.planning.clip_shapes import FRAMES_PER_S, MAX_FRAME_GAP_S, WHOLE_VIDEO_FRAMES
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.plan import Choice
from medvid_core.specs import Settings
from medvid_core.tasks import task_of

_FRAMES_PER_BRIEF_SEGMENT = 16
_FRAMES_PER_MEDIAN_SEGMENT = 64
"""The target numbers of frames in a brief segment (the first decile of durations), and in a median one."""

MAX_MOTION_GAP_S = 0.5
"""Frames that lie further apart show no motion."""


def classify_segments(data: DatasetStatistics, fixed: Settings) -> str:
    """Return the kind of segments that the data have under these settings.

    It is ``instants`` for events of a single frame, ``long`` if the analysed frames lie too far apart to show motion,
    and else ``short``. It is empty if there are no segments, or if the videos must not be subsampled.
    """
    if any(task_of(output).is_instant for output in data.outputs):
        return "instants"
    averages_windows = fixed.get("clip.blend", "mean") == "mean"
    may_subsample = _can_skip_frames(data, fixed) and averages_windows and fixed.get("clip.rate") != 0
    if not data.segments_s or not may_subsample:
        return ""
    fps = data.fps or DEFAULT_FPS
    fixed_interval = _get_fixed_interval(data, fixed)
    gap_s = fixed_interval / fps if fixed_interval else _compute_target_gap_s(data)
    return "long" if max(gap_s, 1 / fps) > MAX_MOTION_GAP_S else "short"


def choose_rate(data: DatasetStatistics, fixed: Settings, is_paced: bool) -> DatasetStatistics:
    """Return the statistics of the data after subsampling to the analysis rate.

    ``fixed`` holds the settings that the plan must not change. ``is_paced`` says that the network asks for a constant
    rate, however short the videos are.
    """
    if fixed_interval := _get_fixed_interval(data, fixed):
        return _subsample_statistics(data, fixed_interval)
    interval = _choose_interval(data, fixed, is_paced)
    return data if interval is None else _subsample_statistics(data, max(1, int(interval)))


def _choose_interval(data: DatasetStatistics, fixed: Settings, is_paced: bool) -> float | None:
    """Return n to analyse about every n-th frame; None if the plan sets no rate."""
    fps = data.fps or DEFAULT_FPS
    segment_kind = classify_segments(data, fixed)
    if segment_kind == "instants":
        return None
    if segment_kind == "long":
        return fps * _compute_target_gap_s(data)
    if is_paced and data.segments_s:
        return fps * min(_compute_target_gap_s(data), 1 / FRAMES_PER_S)
    if not _can_skip_frames(data, fixed):
        return None
    if is_paced:
        return round(fps / FRAMES_PER_S)
    long_length = max(data.length, data.length_p90)
    is_long = long_length > WHOLE_VIDEO_FRAMES * MAX_FRAME_GAP_S * fps
    has_one_label = data.level == "clip" or data.anomaly_labels == "videos"
    if is_long and has_one_label:
        return math.ceil(long_length / WHOLE_VIDEO_FRAMES)
    return None


def _can_skip_frames(data: DatasetStatistics, fixed: Settings) -> bool:
    """Whether the frames are evenly spaced, and neither a preprocessor nor a fixed stride already selects them."""
    return data.is_evenly_spaced and not data.is_preprocessed and fixed.get("clip.stride", 1) == 1


def describe_rate(data: DatasetStatistics) -> Choice:
    """Return the `Choice` of the frame rate, given the result of `choose_rate`."""
    rate = data.rate
    rate_phrase = f"{rate:.3g} frames a second" if rate > 1 else f"one frame in {1 / rate:.3g} s"
    hides_motion = 1 / rate > MAX_MOTION_GAP_S
    if data.segments_s:
        brief_s, median_s = data.segments_s
        reason = f"segments usually last {median_s:.3g} s, and nine in ten at least {brief_s:.3g} s"
    elif data.level == "clip" or hides_motion:
        reason = "this lets the prediction use the whole recording"
    else:
        reason = "this is enough to show motion"
    if hides_motion and data.interval > 1:
        reason += ". If the labels can only be told from motion, set clip.rate=10"
    return Choice("rate", f"{rate_phrase}: {reason}", {"clip.rate": rate})


def _compute_target_gap_s(data: DatasetStatistics) -> float:
    """Return the seconds between analysed frames at which both brief and median segments get enough frames."""
    brief_s, median_s = data.segments_s
    max_gap_s = 1 / FRAMES_PER_S if data.has_bouts else math.inf  # a tremor shows only in motion, however long it lasts
    return min(max_gap_s, brief_s / _FRAMES_PER_BRIEF_SEGMENT, median_s / _FRAMES_PER_MEDIAN_SEGMENT)


def _get_fixed_interval(data: DatasetStatistics, fixed: Settings) -> float | None:
    """Return n if every n-th frame is analysed at a fixed ``clip.rate``; None if the plan may choose the rate."""
    rate = fixed.get("clip.rate")
    if not isinstance(rate, int | float):
        return None
    return max(1.0, (data.fps or DEFAULT_FPS) / rate) if rate > 0 else 1.0


def _subsample_statistics(data: DatasetStatistics, interval: float) -> DatasetStatistics:
    rate = (data.fps or DEFAULT_FPS) / interval
    return replace(
        data,
        interval=interval,
        rate=rate,
        fps=rate if interval > 1 else data.fps,
        length=math.ceil(data.length / interval),
        mean_length=data.mean_length / interval,
        labelled_frames=data.labelled_frames / interval,
        longest=math.ceil(data.longest / interval),
        length_p90=math.ceil(data.length_p90 / interval),
        lengths=tuple(math.ceil(length / interval) for length in data.lengths),
    )
