"""The scores above which an anomaly raises an alarm."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from medvid_core.evaluation.scoring import CaseRow


def set_alarms(rows: Sequence[CaseRow], alarms: Mapping[str, Mapping[str, float]]) -> None:
    """Set, in place, the alarm thresholds that were chosen on other cases (`ScoredCase.alarms`)."""
    for row in rows:
        if row.scored is not None:
            row.scored = replace(row.scored, alarms=alarms)
