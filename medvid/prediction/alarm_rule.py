"""The threshold rule that turns anomaly scores into alarms. It is causal, so it also works on a live stream."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from medvid.audience import for_commands
from medvid_core.arrays import Bools, Floats
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import task_of

HOLD_S = 0.999
"""An alarm ends a second after its last high score. This is a little less, since time stamps are rounded."""

UNSUPPORTED = "the left-out normal video cannot support the wanted rate of false alarms"

_MIN_RELIABLE_PATIENTS = 10


@dataclass(frozen=True)
class AlarmRule:
    """An alarm threshold, with the false alarm rate that was estimated for it on ``patients`` held-out patients.

    A rule is not armed if that rate is higher than the requested one. It is then still evaluated, but predictions raise
    no alarm. Model files up to release 0.8.0 do not record whether a user chose their threshold, and may be in use for
    monitoring patients, so they stay armed.
    """

    threshold: float
    false_alarms_per_hour: float
    patients: float
    is_armed: bool = True

    @classmethod
    def find(cls, alarms: Mapping[str, Mapping[str, float]], output: str) -> AlarmRule | None:
        """Return the rule of an output in `ModelInfo.alarms` or `ScoredCase.alarms`, if it has one."""
        entry = alarms.get(output, {})
        if not entry.keys() >= {"threshold", "false_alarms_per_hour", "patients"}:
            return None
        is_armed = bool(entry.get("is_armed", True))
        return cls(entry["threshold"], entry["false_alarms_per_hour"], entry["patients"], is_armed)

    def apply(self, scores: Floats, times_s: Floats, last_high_s: float = -math.inf) -> tuple[Bools, float]:
        """Return whether the alarm is on in each frame [T], and ``last_high_s`` for the frames that follow."""
        latest_s = np.maximum.accumulate(np.where(scores > self.threshold, times_s, last_high_s))
        return np.abs(times_s - latest_s) < HOLD_S, float(latest_s[-1])  # the clock of a stream may jump back

    def describe(self) -> str:
        """Describe what raises an alarm, and how many false alarms to expect."""
        rule = f"A score above {self.threshold:.4g} raises an alarm."
        if not self.is_armed:
            rule = f"No alarm is raised, because {UNSUPPORTED}. Predictions list the most unusual moments instead."
            rule += for_commands(
                f" For alarms, run medvid-run calibrate RUN --threshold SCORE. Evaluations use {self.threshold:.4g}."
            )
        if self.false_alarms_per_hour >= 3600:  # alarms cannot follow each other faster
            return f"{rule} Too little normal video of a known frame rate was held out to say how often it is false."
        rate = f"In normal video, expect false alarms at a rate of up to {self.false_alarms_per_hour:g} an hour."
        if self.patients < _MIN_RELIABLE_PATIENTS:
            rate += f" It may be far higher, since it was measured on fewer than {_MIN_RELIABLE_PATIENTS} patients."
        return f"{rule} {rate}"


def describe_alarms(info: ModelInfo) -> Iterator[str]:
    """Yield a note for each anomaly output: its alarm rule, or how to get one."""
    for output in info.outputs:
        if rule := AlarmRule.find(info.alarms, output.name):
            yield f"Output {output.name}: {rule.describe()}"
        elif "frame" in task_of(output).alarms:
            yield (
                f"The output {output.name} gets scores but no alarms, because the model has no threshold from "
                "held-out normal video. Train it with normal videos among the validation cases, "
                "for example with split.val=0.2."
            )
