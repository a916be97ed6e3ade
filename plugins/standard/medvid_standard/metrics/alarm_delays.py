"""The delay from the onset of an anomaly to the first alarm, which the metric ``DetectionDelay`` averages.

The *onset* is a video's first frame that is annotated as abnormal. An *alarm* is a score above the video's threshold.
With the onset at frame 10 and alarms at frames 4 and 13, the delay is 3 frames: earlier alarms do not count.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from medvid.evaluation.gather import compute_cached, stack_case_values
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec


class Delays(NamedTuple):
    """The delays of the N videos that have an onset and a threshold.

    Attributes:
        frames: the delay in frames, [N]. That of a missed onset lasts to the end of the video.
        seconds: the same in seconds, [N]; NaN without a frame rate.
        is_missed: whether no alarm follows the onset, [N].
    """

    frames: Floats
    seconds: Floats
    is_missed: Bools


def compute_delays(cases: Sequence[ScoredCase], output: OutputSpec, thresholds: Floats) -> Delays:
    """Return the delays of the videos, given the alarm threshold of each."""
    onsets = stack_case_values(cases, ("onset", output.name), partial(_find_onset, output=output))
    is_scored = (onsets >= 0) & ~np.isnan(thresholds)
    delays = _measure_delays(cases, output, thresholds, is_scored)
    is_missed = np.isnan(delays)
    lengths = stack_case_values(cases, ("length", output.name), lambda case: len(case.predicted[output.name]))
    delays = np.where(is_missed, lengths - onsets, delays)
    delays_s = _convert_delays_to_seconds(cases, onsets, delays, is_scored)
    return Delays(frames=delays[is_scored], seconds=delays_s[is_scored], is_missed=is_missed[is_scored])


def _measure_delays(cases: Sequence[ScoredCase], output: OutputSpec, thresholds: Floats, is_scored: Bools) -> Floats:
    """Return the delay of each case in frames, [N]; NaN without an onset or an alarm."""
    are_thresholds_fixed = (stack_fixed_thresholds(cases, output, "frame") == thresholds).all()
    if are_thresholds_fixed:  # a delay is then the same in every bootstrap resample, and can be cached
        return stack_case_values(
            cases,
            ("delay", output.name),
            lambda case: _measure_delay(case, output, _get_fixed_threshold(case, output, "frame")),
        )
    delays = np.full(len(thresholds), math.nan)
    for index in np.flatnonzero(is_scored).tolist():
        delays[index] = _measure_delay(cases[index], output, thresholds[index])
    return delays


def _convert_delays_to_seconds(cases: Sequence[ScoredCase], onsets: Floats, delays: Floats, is_scored: Bools) -> Floats:
    """Convert delays [N] from frames to seconds: by a video's timestamps if it has any, else by its frame rate."""
    delays_s: Floats = delays / stack_case_values(cases, "fps", lambda case: case.fps)
    has_timestamps = stack_case_values(cases, "uneven", lambda case: case.times_s is not None) > 0
    for index in np.flatnonzero(has_timestamps & is_scored).tolist():
        times_s = np.asarray(cases[index].times_s)
        onset = int(onsets[index])
        alarm_frame = min(onset + int(delays[index]), len(times_s) - 1)
        delays_s[index] = times_s[alarm_frame] - times_s[onset]
    return delays_s


def stack_fixed_thresholds(cases: Sequence[ScoredCase], output: OutputSpec, kind: str) -> Floats:
    """Return the ``frame`` or ``video`` threshold of each case that was fixed on held-out patients, [N]; else NaN."""
    return stack_case_values(
        cases, ("alarm", kind, output.name), partial(_get_fixed_threshold, output=output, kind=kind)
    ).astype(np.float64)


def _get_fixed_threshold(case: ScoredCase, output: OutputSpec, kind: str) -> float:
    return case.alarms.get(output.name, {}).get(kind, math.nan)


def _find_onset(case: ScoredCase, output: OutputSpec) -> int:
    """Return the first abnormal frame; -1 if there is none."""
    abnormal_frames = np.flatnonzero(case.label_anomalies(output.name) > 0)
    return int(abnormal_frames[0]) if len(abnormal_frames) else -1


def _measure_delay(case: ScoredCase, output: OutputSpec, threshold: float) -> float:
    """Return the frames from the onset to the first alarm at or after it; NaN if either is missing."""
    onset = compute_cached(case, ("onset", output.name), partial(_find_onset, case, output))
    is_alarm = case.predicted[output.name][onset:] > threshold
    return float(is_alarm.argmax()) if onset >= 0 and is_alarm.any() else math.nan
