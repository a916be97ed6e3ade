"""Choose the threshold for a rate of false alarms, from the normal time of patients who were left out."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import numpy as np
from torch import nn

from medvid.evaluation import find_normal_time
from medvid.prediction import AlarmRule
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase
from medvid_core.tasks import task_of
from medvid_core.training import Session
from medvid_standard._fitting.patients import LeftOut, predict_validation

_UNSEEN_ALARMS = 3
"""Added to every count. By the rule of three, a time without any alarm rules out only more than three."""


def fit_thresholds(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Return the thresholds of the session's network."""
    return {"alarms": choose_thresholds(session, session.network, left_out, "alarm thresholds")}


def choose_thresholds(session: Session, model: nn.Module, left_out: LeftOut, title: str) -> dict[str, dict[str, float]]:
    """Choose thresholds on the validation cases, and on any left-out scores of the training videos."""
    outputs = [output for output in session.scorer.others if task_of(output).alarms]
    validation = predict_validation(session, model, title) if outputs else []
    alarms = {}
    for output in outputs:
        if validation and session.reported_split == "test":
            alarms[output.name] = task_of(output).choose_alarms(output, validation)
        cases = [*validation, *left_out.get(output.name, ())]
        if rule := fit_alarm_rule(cases, output.name, session.config.train.false_alarms_per_hour):
            alarms[output.name] = alarms.get(output.name, {}) | asdict(rule)
    return alarms


def fit_alarm_rule(cases: Sequence[ScoredCase], output: str, wanted_per_hour: float) -> AlarmRule | None:
    """Return the lowest threshold that supports a rate, or else the highest normal score with the rate it supports.

    Each second with a high score counts as an alarm, or else one endless alarm would seem best. Without normal time,
    there is no rule.
    """
    by_patient, hours = defaultdict[str, list[float]](list), 0.0
    for case in cases:
        is_normal, borders_s = find_normal_time(case, output)
        is_normal &= np.isfinite(case.predicted[output])
        _, starts = np.unique(np.floor(borders_s[:-1][is_normal]), return_index=True)
        by_patient[case.group_id].extend(np.maximum.reduceat(case.predicted[output][is_normal], starts))
        hours += float(np.diff(borders_s)[is_normal].sum()) / 3600
    if not hours:
        return None
    peaks = [np.array(own) for own in by_patient.values() if own]

    def estimate_rate(share: float) -> float:
        return (_count_left_out_alarms(peaks, share) + _UNSEEN_ALARMS) / hours

    shares = np.arange(0, 0.5, 1 / sum(map(len, peaks))).tolist()
    share = shares[max(0, bisect_right(shares, wanted_per_hour, key=estimate_rate) - 1)]
    supported = float(f"{min(estimate_rate(share), 3600):.2g}")
    return AlarmRule(_choose_threshold(peaks, share), max(wanted_per_hour, supported), len(peaks))


def _choose_threshold(peaks: list[Floats], share: float) -> float:
    """Return the score that at most this share of the seconds exceeds, given each patient's peak in each second."""
    return float(np.quantile(np.concatenate(peaks), 1 - share, method="higher"))


def _count_left_out_alarms(peaks: list[Floats], share: float) -> int:
    """Count each patient's alarms at the threshold of the others, which shows how much patients differ."""
    count = 0
    for number, own in enumerate(peaks):
        others = peaks[:number] + peaks[number + 1 :]
        count += int((own > _choose_threshold(others or peaks, share)).sum())
    return count
