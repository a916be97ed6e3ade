"""Change the threshold of a model that detects lesions or raises alarms. No data are needed for that.

Each public function returns the model's new metadata, and the lines that describe the change to the user.
"""

import math
from dataclasses import asdict, replace

from medvid.fitting.thresholds import AlarmCurve
from medvid_core.errors import ConfigError
from medvid_core.models.info import ModelInfo


def set_lesion_threshold(info: ModelInfo, threshold: float | None) -> tuple[ModelInfo, list[str]]:
    """Return the model's metadata with the peak probability that a lesion needs, and a line about it."""
    if threshold is None or not 0 <= threshold < 1:
        raise ConfigError("For lesions, give a --threshold from 0 to below 1. The report shows what each finds.")
    lesions = {**info.lesions, "threshold": threshold}
    return replace(info, lesions=lesions), [f"A lesion needs a peak probability of {threshold:g}."]


def adjust_alarms(info: ModelInfo, threshold: float | None, false_alarms: float | None) -> tuple[ModelInfo, list[str]]:
    """Give each alarm the ``threshold`` or, if that is None, the one that allows ``false_alarms`` per hour."""
    curves = {name: curve for name in info.alarms if (curve := AlarmCurve.find(info, name))}
    if not curves:
        raise ConfigError("This model raises no alarms. Train one on anomalies, with normal validation videos.")
    alarms = dict(info.alarms)
    lines = []
    for name, curve in curves.items():
        if threshold is None:
            max_rate = false_alarms or 0
            rule = curve.choose_by_rate(max_rate)
            is_supported = rule.false_alarms_per_hour <= max_rate and name in info.alarm_curves
            if not is_supported:
                raise ConfigError(
                    f"The normal video that was held out from training cannot support --false-alarms "
                    f"{false_alarms:g}. It supports {rule.false_alarms_per_hour:g}. Give a --threshold instead."
                )
        elif math.isfinite(threshold) and len(curves) == 1:
            rule = curve.choose_by_threshold(threshold)
        else:
            raise ConfigError("--threshold takes a finite score of a single output. Otherwise, give --false-alarms.")
        alarms[name] = {**alarms[name], **asdict(rule)}
        lines.append(f"{name}: {rule.describe()}")
    return replace(info, alarms=alarms), lines
