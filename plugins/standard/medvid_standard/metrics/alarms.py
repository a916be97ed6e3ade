"""Event-level metrics of the alarms that anomaly scores raise. They are undefined for a model without a threshold.

An *event* is a run of frames that are annotated as abnormal. *Normal time* consists of the normal frames that are not
within a second of an event. A video without a frame rate adds nothing to the metrics in hours or seconds.
"""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from medvid.evaluation.alarms import find_normal_time
from medvid.evaluation.gather import stack_case_values
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.segments import FrameClock
from medvid.statistics.segments import find_segments
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.anomaly_scores import find_video_label
from medvid_standard.metrics.base import MetricValues, OutputMetric

_RATIOS = ("events-found", "false-alarms", "false-alarm-time", "alarm-delay")
_RATIO_TERMS_SHAPE = (len(_RATIOS), 2)  # a numerator and a denominator for each ratio
_SECONDS_PER_HOUR = 3600
_NUM_CURVE_THRESHOLDS = 60


class _EventDetections(NamedTuple):
    """The events of one video: how many were detected, how many there are, and the delay of each annotated one."""

    num_detected: int
    num_events: int
    delays_s: list[float]


class AlarmRatio(OutputMetric):
    """One of four alarm metrics. Each is a ratio, whose numerator and denominator are summed over all cases.

    - ``events-found``: fraction of abnormal events during which an alarm is on.
    - ``false-alarms``: alarms that begin per hour of normal video.
    - ``false-alarm-time``: fraction of normal time in which an alarm is on.
    - ``alarm-delay``: seconds from the start of an event to its alarm. A missed event counts with its whole length.
    """

    def __init__(self, ratio: str, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.ratio = ratio

    def score(self, cases: Sequence[ScoredCase], output: OutputSpec) -> MetricValues:
        """Return the value of all cases together."""
        return {"": compute_alarm_ratios(cases, output)[self.ratio]}


build_events_found = partial(AlarmRatio, "events-found")
build_false_alarms = partial(AlarmRatio, "false-alarms")
build_false_alarm_time = partial(AlarmRatio, "false-alarm-time")
build_alarm_delay = partial(AlarmRatio, "alarm-delay")


def compute_alarm_ratios(cases: Sequence[ScoredCase], output: OutputSpec) -> dict[str, float]:
    """Return each `AlarmRatio` of some cases, by its name."""
    terms_by_case = stack_case_values(cases, ("alarms", output.name), partial(_count_ratio_terms, output=output))
    summed_terms = terms_by_case.reshape(-1, *_RATIO_TERMS_SHAPE).sum(0)
    return _divide_ratio_terms(summed_terms)


def compute_alarm_curve(cases: Sequence[ScoredCase], output: OutputSpec) -> Floats:
    """Return the operating points [N,4] at which a falling threshold detects more events; none without normal time.

    Each has the threshold, the fraction of events detected, the false alarms per hour, and the fraction of normal time
    with an alarm.
    """
    scores = np.concatenate([case.predicted[output.name] for case in cases])
    frame_fractions_above_threshold = np.geomspace(1 / len(scores), 0.9, _NUM_CURVE_THRESHOLDS)
    operating_points = []
    best_sensitivity = 0.0
    for quantile in np.quantile(scores, 1 - frame_fractions_above_threshold):
        threshold = float(f"{quantile:.4g}")  # rounded as a user would type it
        rule = AlarmRule(threshold, false_alarms_per_hour=np.nan, patients=np.nan)
        summed_terms = np.sum([_count_ratio_terms(case, output, rule) for case in cases], axis=0)
        ratios = _divide_ratio_terms(summed_terms)
        sensitivity = ratios["events-found"]
        _, normal_time_s = summed_terms[_RATIOS.index("false-alarm-time")]
        if normal_time_s != 0 and sensitivity > best_sensitivity:
            operating_points.append([threshold, sensitivity, ratios["false-alarms"], ratios["false-alarm-time"]])
            best_sensitivity = sensitivity
    return np.reshape(operating_points, (-1, 4))


def _divide_ratio_terms(terms: Floats) -> dict[str, float]:
    """Return each ratio by its name, given the numerators and denominators [4,2]; NaN where a denominator is 0."""
    return {
        name: numerator / denominator if denominator else np.nan
        for name, (numerator, denominator) in zip(_RATIOS, terms.tolist(), strict=True)
    }


def _count_ratio_terms(case: ScoredCase, output: OutputSpec, rule: AlarmRule | None = None) -> Floats:
    """Return a case's numerator and denominator of each ratio in `_RATIOS`, [4,2].

    Without ``rule``, the alarm rule that is stored with the case is used.
    """
    rule = rule or AlarmRule.find(case.alarms, output.name)
    if rule is None:
        return np.zeros(_RATIO_TERMS_SHAPE)
    scores = case.predicted[output.name]
    if np.isnan(scores).any():
        return np.full(_RATIO_TERMS_SHAPE, np.nan)

    is_normal, frame_edges_s = find_normal_time(case, output.name)  # [T] and [T+1]
    is_alarm_on, _ = rule.apply(scores, times_s=frame_edges_s[:-1])
    events = _detect_events(case, output, is_alarm_on, frame_edges_s)

    _, alarm_onsets, _ = find_segments(is_alarm_on.astype(np.int64), excluded_class=0)
    num_false_alarms = int(is_normal[alarm_onsets].sum())
    normal_durations_s = np.diff(frame_edges_s) * is_normal
    normal_time_s = normal_durations_s.sum()

    has_frame_rate = FrameClock(case, len(is_alarm_on)).seconds is not None
    terms: dict[str, tuple[float, float]] = {
        "events-found": (events.num_detected, events.num_events),
        "false-alarms": (num_false_alarms, normal_time_s / _SECONDS_PER_HOUR) if has_frame_rate else (0, 0),
        "false-alarm-time": (normal_durations_s[is_alarm_on].sum(), normal_time_s),
        "alarm-delay": (sum(events.delays_s), len(events.delays_s)) if has_frame_rate else (0, 0),
    }
    return np.array([terms[ratio] for ratio in _RATIOS])


def _detect_events(case: ScoredCase, output: OutputSpec, is_alarm_on: Bools, frame_edges_s: Floats) -> _EventDetections:
    """Compare the events of a video with its alarms [T]. An abnormal video without abnormal frames is one event."""
    is_abnormal = case.label_anomalies(output.name) > 0
    if not is_abnormal.any() and find_video_label(case, output) > 0:
        return _EventDetections(num_detected=int(is_alarm_on.any()), num_events=1, delays_s=[])

    _, event_starts, event_ends = find_segments(is_abnormal.astype(np.int64), excluded_class=0)
    num_detected = 0
    delays_s = []
    for start, end in zip(event_starts.tolist(), event_ends.tolist(), strict=True):
        alarms_in_event = is_alarm_on[start:end]
        if alarms_in_event.any():
            num_detected += 1
            delay_end = start + int(alarms_in_event.argmax())
        else:
            delay_end = end
        delays_s.append(frame_edges_s[delay_end] - frame_edges_s[start])
    return _EventDetections(num_detected, num_events=len(event_starts), delays_s=delays_s)
