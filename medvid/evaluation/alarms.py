"""Helpers for alarm thresholds and alarm metrics of anomaly detection, computed from scored cases."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from medvid.prediction.alarm_rule import HOLD_S
from medvid.prediction.segments import FrameClock
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase

if TYPE_CHECKING:
    from medvid_core.evaluation.scoring import CaseRow


def find_normal_time(case: ScoredCase, output: str) -> tuple[Bools, Floats]:
    """Return which frames are normal [T], and the borders of all frames in seconds [T+1].

    The second before and after an event is left out: its borders are uncertain, and scores rise and fall gradually.
    Without a frame rate, the seconds are only assumed, and must not reach any result.
    """
    labels = case.label_anomalies(output)
    borders_s = FrameClock(case, len(labels)).assumed_seconds
    times_s = borders_s[:-1]
    abnormal_s = times_s[labels > 0]
    is_near_event = abnormal_s.searchsorted(times_s - HOLD_S) < abnormal_s.searchsorted(times_s + HOLD_S)
    return (labels == 0) & ~is_near_event, borders_s


def list_alarm_metrics(metrics: Sequence[Metric | CaseMetric]) -> list[str]:
    """Return the names of the metrics that need alarm thresholds."""
    return [metric.name for metric in metrics if isinstance(metric, CaseMetric) and metric.of_alarms]


def describe_in_sample_thresholds(
    metrics: Sequence[Metric | CaseMetric],
    outputs: Sequence[OutputSpec],
    alarms: Mapping[str, Mapping[str, float]],
    split: str,
) -> str:
    """Return a warning if alarm thresholds must be chosen on the scored cases themselves; otherwise an empty string."""
    metric_names = list_alarm_metrics(metrics)
    outputs_without_thresholds = [
        output.name for output in outputs if set(task_of(output).alarms) - set(alarms.get(output.name, {}))
    ]
    if not metric_names or not outputs_without_thresholds:
        return ""
    return (
        f"The alarm thresholds of {', '.join(outputs_without_thresholds)} were chosen on the very cases that are "
        f"scored ({split}), not "
        f"beforehand on normal validation cases: {' and '.join(metric_names)} are somewhat optimistic."
    )


def set_alarm_thresholds(rows: Sequence[CaseRow], alarms: Mapping[str, Mapping[str, float]]) -> None:
    """Set, in place, the alarm thresholds that were chosen on other cases (`ScoredCase.alarms`)."""
    for row in rows:
        if row.scored is not None:
            row.scored = replace(row.scored, alarms=alarms)
