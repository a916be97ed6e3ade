"""Choose the anomaly threshold for a given false alarm rate, from the normal video of held-out patients.

Every alarm in normal video is a false one. `fit_alarm_curve` estimates their rate per hour at up to 60 thresholds, and
the run takes the lowest threshold that meets ``train.false_alarms_per_hour``. The whole `AlarmCurve` is stored in the
model file, so that the command ``calibrate`` can choose another point later, without the data.

A little normal video cannot prove a low rate: even without any alarm, one hour supports only three alarms per hour. If
no threshold meets the requested rate, the rule is *disarmed*.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from scipy.ndimage import maximum_filter1d
from torch import nn

from medvid.evaluation.alarms import find_normal_time, list_alarm_metrics
from medvid.fitting.patients import HeldOutPredictions, predict_validation
from medvid.fitting.session import Session
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.segments import FrameClock
from medvid_core.arrays import Floats, Integers
from medvid_core.metrics import ScoredCase
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import task_of

_UNSEEN_ALARMS = 3
"""Added to every count of alarms. By the rule of three, observing none only rules out a mean above three."""

_PEAK_RADIUS_S = 10
"""A peak is a score with no higher score within this many seconds. A short clip has one peak."""

_MAX_OUTLIER_PEAKS = 5
_MAX_ALARMED_FRACTION = 0.2
"""Up to `_MAX_OUTLIER_PEAKS` of the highest normal peaks are ignored as outliers. Fewer, but at least one, are
ignored if more than `_MAX_ALARMED_FRACTION` of new normal peaks would otherwise raise an alarm."""

_NUM_CURVE_POINTS = 60
_MAX_RATE_PER_HOUR = 3600.0


@dataclass(frozen=True)
class AlarmCurve:
    """The false alarm rate of an anomaly score as a function of its threshold.

    Attributes:
        points: pairs of threshold and false alarms per hour, by falling threshold.
        patients: the number of held-out patients on whom the rates were estimated.
    """

    points: Sequence[tuple[float, float]]
    patients: float

    @classmethod
    def find(cls, info: ModelInfo, output: str) -> AlarmCurve | None:
        """Return the curve of a model. A model from release 0.6.0 has only a single point."""
        if (rule := AlarmRule.find(info.alarms, output)) is None:
            return None
        return cls(info.alarm_curves.get(output) or ((rule.threshold, rule.false_alarms_per_hour),), rule.patients)

    def choose_by_rate(self, wanted_per_hour: float) -> AlarmRule:
        """Return the lowest threshold that meets a false alarm rate; if none does, the highest one, disarmed."""
        supported = [(threshold, rate) for threshold, rate in self.points if rate <= wanted_per_hour]
        threshold, rate = min(supported, default=self.points[0])
        return AlarmRule(threshold, rate, self.patients, is_armed=bool(supported))

    def choose_by_threshold(self, threshold: float) -> AlarmRule:
        """Return the rule of a threshold, with the rate of the next point that is no higher."""
        rate = next((rate for lower, rate in self.points if lower <= threshold), _MAX_RATE_PER_HOUR)
        return AlarmRule(threshold, rate, self.patients)


def fit_thresholds(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Return the alarm thresholds of the session's network and their curves, and warn if there is no test split."""
    thresholds = choose_thresholds(session, session.network, held_out, "alarm thresholds")
    if thresholds["alarm_curves"] and session.reported_split != "test":
        session.note("There are no test cases, so false alarms are counted on cases that have chosen the threshold.")
    return thresholds


def choose_thresholds(session: Session, model: nn.Module, held_out: HeldOutPredictions, title: str) -> dict[str, Any]:
    """Fit thresholds on the validation cases and held-out training videos.

    Return two fields of `ModelInfo`, each by output. ``alarm_curves`` holds the points of the `AlarmCurve`. ``alarms``
    holds the `AlarmRule` that was chosen from it, and the task's own thresholds if metrics on a test split need them.
    """
    outputs = [output for output in session.scorer.non_mask_outputs if task_of(output).alarms]
    validation = predict_validation(session, model, title) if outputs else []
    alarms = {}
    curves = {}
    for output in outputs:
        name = output.name
        task = task_of(output)
        cases = [*validation, *held_out.get(name, ())]
        if cases and _scores_alarms_on_test_split(session):
            alarms[name] = task.choose_alarms(output, cases)
        raises_frame_alarms = "frame" in task.alarms
        if not raises_frame_alarms:
            continue
        curve = _find_inherited_curve(session, model, held_out, name) or fit_alarm_curve(cases, name)
        if curve is not None:
            rule = curve.choose_by_rate(session.config.train.false_alarms_per_hour)
            alarms[name] = alarms.get(name, {}) | asdict(rule)
            curves[name] = curve.points
    return {"alarms": alarms, "alarm_curves": curves}


def _scores_alarms_on_test_split(session: Session) -> bool:
    return bool(list_alarm_metrics(session.scorer.metrics)) and session.reported_split == "test"


def _find_inherited_curve(
    session: Session, model: nn.Module, held_out: HeldOutPredictions, output: str
) -> AlarmCurve | None:
    """Return an output's curve from the initial weights, if there is one and it is still valid for ``model``."""
    was_refitted = output in held_out  # only a layer that has just been fitted gives held-out predictions
    if model is not session.network or was_refitted or output not in session.info.alarm_curves:
        return None
    return AlarmCurve.find(session.info, output)


def fit_alarm_curve(cases: Sequence[ScoredCase], output: str) -> AlarmCurve | None:
    """Return the curve from just below the outlying normal peaks down to the median; None without normal video.

    - Each second with a high score counts as an alarm; otherwise one endless alarm would seem best.
    - A threshold is a quantile of the normal seconds' scores. A patient's alarms are counted at that quantile of the
      other patients' scores, which accounts for differences between patients.
    - Videos without a frame rate are used only if there are no others. Every point then gets the highest rate.
    """
    timed_cases = [case for case in cases if FrameClock(case, len(case.predicted[output])).seconds is not None]
    scores_by_patient = defaultdict[str, list[float]](list)
    peaks = list[float]()
    hours = 0.0
    for case in timed_cases or cases:
        second_scores, normal_hours = _score_normal_seconds(case, output)
        scores_by_patient[case.group_id].extend(second_scores)
        is_peak = second_scores == maximum_filter1d(second_scores, 2 * _PEAK_RADIUS_S + 1)
        peaks.extend(np.unique(second_scores[is_peak]))
        hours += normal_hours
    if not hours:
        return None

    patient_scores = [np.array(scores) for scores in scores_by_patient.values() if scores]
    descending_scores = np.sort(np.concatenate(patient_scores))[::-1]
    ranks = _choose_threshold_ranks(descending_scores, peaks)
    alarm_counts = _count_held_out_alarms(patient_scores, fractions=ranks / len(descending_scores))
    rates = (alarm_counts + _UNSEEN_ALARMS) / hours
    if not timed_cases:
        rates = np.full(len(ranks), _MAX_RATE_PER_HOUR)
    rounded_rates = [float(f"{rate:.2g}") for rate in rates.clip(max=_MAX_RATE_PER_HOUR)]
    points = tuple(zip(descending_scores[ranks].tolist(), rounded_rates, strict=True))
    return AlarmCurve(points, patients=len(patient_scores))


def _score_normal_seconds(case: ScoredCase, output: str) -> tuple[Floats, float]:
    """Return the highest score in each second of a case's normal video, and the duration of that video in hours."""
    scores = case.predicted[output]
    is_normal, frame_borders_s = find_normal_time(case, output)
    is_normal &= np.isfinite(scores)
    second_of_frame = np.floor(frame_borders_s[:-1][is_normal])
    _, first_frames = np.unique(second_of_frame, return_index=True)
    hours = float(np.diff(frame_borders_s)[is_normal].sum()) / 3600
    return np.maximum.reduceat(scores[is_normal], first_frames), hours


def _choose_threshold_ranks(descending_scores: Floats, peaks: Sequence[float]) -> Integers:
    """Return the indices of the scores that serve as thresholds: spaced geometrically, so most lie at low rates."""
    # A new peak exceeds the k-th highest of n with probability k / (n + 1). That limits how many may be skipped.
    affordable_outliers = math.floor(_MAX_ALARMED_FRACTION * (len(peaks) + 1)) - 1
    num_outliers = min(max(1, affordable_outliers), _MAX_OUTLIER_PEAKS, len(peaks) - 1)
    highest_threshold = sorted(peaks, reverse=True)[num_outliers]
    first_rank = int(np.count_nonzero(descending_scores > highest_threshold)) + 1
    last_rank = max(first_rank, len(descending_scores) // 2)
    ranks: Integers = np.unique(np.geomspace(first_rank, last_rank, _NUM_CURVE_POINTS).round().astype(int))
    return ranks - 1


def _count_held_out_alarms(patient_scores: list[Floats], fractions: Floats) -> Floats:
    """For each fraction, count the seconds that exceed the other patients' quantile ``1 - fraction``."""
    counts = np.zeros(len(fractions))
    for index, scores in enumerate(patient_scores):
        other_scores = patient_scores[:index] + patient_scores[index + 1 :]
        thresholds = np.quantile(np.concatenate(other_scores or patient_scores), 1 - fractions, method="higher")
        counts += (scores[:, None] > thresholds).sum(0)
    return counts
