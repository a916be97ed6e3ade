"""Event-level metrics of the alarms that anomaly scores raise. They are undefined for a model without a threshold.

A video without a frame rate adds nothing to the metrics in hours or seconds.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np

from medvid.evaluation.alarms import find_normal_time
from medvid.evaluation.gather import stack_case_values
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.segments import FrameClock
from medvid.statistics.segments import find_segments
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.anomaly import find_video_label
from medvid_standard.metrics.base import MetricValues, OutputMetric

_RATIOS = ("events-found", "false-alarms", "false-alarm-time", "alarm-delay")


def _count_ratio_terms(case: ScoredCase, output: OutputSpec, rule: AlarmRule | None = None) -> Floats:
    """Return a case's numerator and denominator of each ratio in `_RATIOS`, [4,2].

    Without ``rule``, the alarm rule that is stored with the case is used.
    """
    rule = rule or AlarmRule.find(case.alarms, output.name)
    if rule is None:
        return np.zeros((4, 2))
    if np.isnan(case.predicted[output.name]).any():
        return np.full((4, 2), np.nan)
    is_normal, frame_edges_s = find_normal_time(case, output.name)
    is_alarm_on, _ = rule.apply(case.predicted[output.name], frame_edges_s[:-1])
    _, alarm_onsets, _ = find_segments(is_alarm_on.astype(np.int64), excluded_class=0)
    is_abnormal = case.label_anomalies(output.name) > 0
    _, event_starts, event_ends = find_segments(is_abnormal.astype(np.int64), excluded_class=0)
    is_detected = [is_alarm_on[start:end].any() for start, end in zip(event_starts, event_ends, strict=True)]
    delays_s = [
        frame_edges_s[start + is_alarm_on[start:end].argmax() if was_detected else end] - frame_edges_s[start]
        for start, end, was_detected in zip(event_starts, event_ends, is_detected, strict=True)
    ]
    # An abnormal video without frame labels counts as a single event.
    is_one_event = not len(event_starts) and find_video_label(case, output) > 0
    num_events = 1 if is_one_event else len(event_starts)
    num_detected = float(is_alarm_on.any()) if is_one_event else int(np.sum(is_detected))
    normal_durations_s = np.diff(frame_edges_s) * is_normal
    ratio_terms: dict[str, tuple[float, float]] = {
        "events-found": (num_detected, num_events),
        "false-alarms": (int(is_normal[alarm_onsets].sum()), normal_durations_s.sum() / 3600),
        "false-alarm-time": (normal_durations_s[is_alarm_on].sum(), normal_durations_s.sum()),
        "alarm-delay": (sum(delays_s), len(delays_s)),
    }
    if FrameClock(case, len(is_alarm_on)).seconds is None:
        ratio_terms |= {"false-alarms": (0, 0), "alarm-delay": (0, 0)}
    return np.array([ratio_terms[ratio] for ratio in _RATIOS])


def compute_alarm_curve(cases: Sequence[ScoredCase], output: OutputSpec) -> Floats:
    """Return the operating points [N,4] at which a falling threshold detects more events; none without normal time.

    Each has the threshold, the fraction of events detected, the false alarms per hour, and the fraction of normal time
    with an alarm.
    """
    scores = np.concatenate([case.predicted[output.name] for case in cases])
    fractions_above = np.geomspace(1 / len(scores), 0.9, 60)  # of the frames, for each threshold that is tried
    operating_points = []
    best_sensitivity = 0.0
    for threshold in np.quantile(scores, 1 - fractions_above):
        rule = AlarmRule(float(f"{threshold:.4g}"), np.nan, np.nan)  # rounded as a user would type it
        numerators, denominators = np.sum([_count_ratio_terms(case, output, rule) for case in cases], axis=0).T
        sensitivity, false_alarm_rate, false_alarm_time, _ = numerators / np.where(denominators, denominators, np.nan)
        has_normal_time = denominators[_RATIOS.index("false-alarm-time")] != 0
        if has_normal_time and sensitivity > best_sensitivity:
            operating_points.append([rule.threshold, sensitivity, false_alarm_rate, false_alarm_time])
            best_sensitivity = sensitivity
    return np.reshape(operating_points, (-1, 4))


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
    counts = stack_case_values(cases, ("alarms", output.name), partial(_count_ratio_terms, output=output))
    sums = zip(_RATIOS, counts.reshape(-1, 4, 2).sum(0).tolist(), strict=True)
    return {name: numerator / denominator if denominator else np.nan for name, (numerator, denominator) in sums}
