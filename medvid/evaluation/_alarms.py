"""Choose the scores above which an anomaly raises an alarm."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from medvid_core.evaluation.scoring import CaseRow
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


def need_alarms(metrics: Sequence[Metric | CaseMetric]) -> list[str]:
    """Return the names of the metrics that need alarm thresholds."""
    return [metric.name for metric in metrics if isinstance(metric, CaseMetric) and metric.of_alarms]


def alarms_of(rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> dict[str, dict[str, float]]:
    """Choose alarm thresholds on scored cases and return them by output: see `ScoredCase.alarms`."""
    cases = [row.scored for row in rows if row["scored_frames"] and row.scored]
    return {output.name: task_of(output).choose_alarms(output, cases) for output in outputs if task_of(output).alarms}


def own_alarms(
    metrics: Sequence[Metric | CaseMetric],
    outputs: Sequence[OutputSpec],
    alarms: Mapping[str, Mapping[str, float]],
    part: str,
) -> str:
    """Return a remark on alarm thresholds that metrics have to choose on the very cases they score; empty if none."""
    names = need_alarms(metrics)
    unset = [output.name for output in outputs if set(task_of(output).alarms) - set(alarms.get(output.name, {}))]
    if not names or not unset:
        return ""
    return (
        f"alarm thresholds of {', '.join(unset)} were chosen on the very cases that are scored ({part}), not "
        f"beforehand on normal validation cases: {' and '.join(names)} are somewhat optimistic"
    )
