"""Choose the threshold for a rate of false alarms, from the normal time of patients who were left out."""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from scipy.ndimage import maximum_filter1d
from torch import nn

from medvid.evaluation.alarms import find_normal_time, need_alarms
from medvid.fitting.patients import LeftOut, predict_validation
from medvid.fitting.session import Session
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.segments import FrameClock
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import task_of

_UNSEEN_ALARMS = 3
"""Added to every count. By the rule of three, a time without any alarm rules out only more than three."""

_MOMENT_S = 10
"""A moment is a peak that has no higher score within so many seconds. A short clip has one."""

_MOST_ODD, _MOST_ALARMED = 5, 0.2
"""So many of the highest normal moments do not count for the threshold. They are fewer, but at least one, if more than
this share of new normal moments would then raise an alarm."""

_POINTS, _HIGHEST_RATE = 60, 3600.0


@dataclass(frozen=True)
class AlarmCurve:
    """Falling thresholds, each with the false alarms an hour that so many left-out patients support."""

    points: Sequence[tuple[float, float]]
    patients: float

    @classmethod
    def find(cls, info: ModelInfo, output: str) -> AlarmCurve | None:
        """Return the curve of a model. One of release 0.6.0 knows a single point."""
        if (rule := AlarmRule.find(info.alarms, output)) is None:
            return None
        return cls(info.alarm_curves.get(output) or ((rule.threshold, rule.false_alarms_per_hour),), rule.patients)

    def choose_by_rate(self, wanted_per_hour: float) -> AlarmRule:
        """Return the lowest threshold that supports a rate, or else the highest one, which is not armed."""
        supported = [point for point in self.points if point[1] <= wanted_per_hour]
        return AlarmRule(*min(supported, default=self.points[0]), self.patients, is_armed=bool(supported))

    def choose_by_threshold(self, threshold: float) -> AlarmRule:
        """Return the rule of a threshold, with the rate of the next point that is no higher."""
        rate = next((rate for lower, rate in self.points if lower <= threshold), _HIGHEST_RATE)
        return AlarmRule(threshold, rate, self.patients)


def fit_thresholds(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Return the thresholds of the session's network and their curves, and say what these cannot promise."""
    found = choose_thresholds(session, session.network, left_out, "alarm thresholds")
    if found["alarm_curves"] and session.reported_split != "test":
        session.note("there are no test cases, so false alarms are counted on cases that have chosen the threshold")
    return found


def choose_thresholds(session: Session, model: nn.Module, left_out: LeftOut, title: str) -> dict[str, Any]:
    """Use the validation cases and any left-out training videos. An inherited curve stays if it still fits."""
    outputs = [output for output in session.scorer.others if task_of(output).alarms]
    validation = predict_validation(session, model, title) if outputs else []
    alarms, curves = {}, {}
    for output in outputs:
        name, task = output.name, task_of(output)
        cases = [*validation, *left_out.get(name, ())]
        if cases and need_alarms(session.scorer.metrics) and session.reported_split == "test":
            alarms[name] = task.choose_alarms(output, cases)
        has_curve = model is session.network and name in session.info.alarm_curves and name not in left_out
        curve = AlarmCurve.find(session.info, name) if has_curve else None
        if "frame" in task.alarms and (curve := curve or fit_alarm_curve(cases, name)):
            rule = curve.choose_by_rate(session.config.train.false_alarms_per_hour)
            alarms[name] = alarms.get(name, {}) | asdict(rule)
            curves[name] = curve.points
    return {"alarms": alarms, "alarm_curves": curves}


def fit_alarm_curve(cases: Sequence[ScoredCase], output: str) -> AlarmCurve | None:
    """Return the curve from just below the oddest normal moments down to the median; None without normal time.

    Each second with a high score counts as an alarm, or else one endless alarm would seem best. Each patient is judged
    by the threshold of the others, which shows how much patients differ. Videos without a frame rate count only
    if there are no others, and then support no rate.
    """
    timed = [case for case in cases if FrameClock(case, len(case.predicted[output])).seconds is not None]
    by_patient, moments, hours = defaultdict[str, list[float]](list), list[float](), 0.0
    for case in timed or cases:
        is_normal, borders_s = find_normal_time(case, output)
        is_normal &= np.isfinite(case.predicted[output])
        _, starts = np.unique(np.floor(borders_s[:-1][is_normal]), return_index=True)
        of_seconds = np.maximum.reduceat(case.predicted[output][is_normal], starts)
        by_patient[case.group_id].extend(of_seconds)
        moments.extend(np.unique(of_seconds[of_seconds == maximum_filter1d(of_seconds, 2 * _MOMENT_S + 1)]))
        hours += float(np.diff(borders_s)[is_normal].sum()) / 3600
    if not hours:
        return None
    peaks = [np.array(own) for own in by_patient.values() if own]
    falling = np.sort(np.concatenate(peaks))[::-1]
    affordable = math.floor(_MOST_ALARMED * (len(moments) + 1)) - 1
    odd = min(max(1, affordable), _MOST_ODD, len(moments) - 1)
    first = int(np.count_nonzero(falling > sorted(moments, reverse=True)[odd])) + 1
    ranks = np.unique(np.geomspace(first, max(first, len(falling) // 2), _POINTS).round().astype(int)) - 1
    rates = (_count_left_out_alarms(peaks, ranks / len(falling)) + _UNSEEN_ALARMS) / hours
    rates = rates if timed else np.full(len(ranks), _HIGHEST_RATE)
    rounded = [float(f"{rate:.2g}") for rate in rates.clip(max=_HIGHEST_RATE)]
    return AlarmCurve(tuple(zip(falling[ranks].tolist(), rounded, strict=True)), len(peaks))


def _count_left_out_alarms(peaks: list[Floats], shares: Floats) -> Floats:
    """Count the seconds that are higher than all but each of these shares of the other patients' seconds."""
    counts = np.zeros(len(shares))
    for number, own in enumerate(peaks):
        others = peaks[:number] + peaks[number + 1 :]
        counts += (own[:, None] > np.quantile(np.concatenate(others or peaks), 1 - shares, method="higher")).sum(0)
    return counts
