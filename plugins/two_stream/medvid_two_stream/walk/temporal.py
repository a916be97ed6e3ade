"""The temporal gait parameters: the cadence, and the mean, asymmetry and variation of the step times.

A bout is an uninterrupted run of steps. A step belongs to the side of the heel strike that ends it.
"""

from collections.abc import Iterator, Sequence

import numpy as np

from medvid_core import Value
from medvid_two_stream.walk.body import SIDES
from medvid_two_stream.walk.bouts import Bout
from medvid_two_stream.walk.parameters import (
    MIN_WALK_STEPS,
    NO_SIDES_REASON,
    TEMPORAL_PARAMETERS,
    add_spread,
    make_value,
    withhold,
)
from medvid_two_stream.walk.steps import GaitAnalysis

_MIN_STEPS_FOR_VARIATION = 4  # steps of a side
_MISSING_SIDE_REASON = "not both sides show a whole step"


def measure_times(walk: GaitAnalysis) -> Iterator[Value]:
    """Yield the cadence, and the mean, asymmetry and coefficient of variation of the step times."""
    yield from _measure_cadence(walk)
    bouts = [bout for bout in walk.bouts if bout.has_known_sides]
    if not bouts:
        yield from (withhold(name, NO_SIDES_REASON) for name in TEMPORAL_PARAMETERS if name != "cadence")
        return
    times_s = {side: _list_step_times(bouts, side_index) for side_index, side in enumerate(SIDES)}
    for side in SIDES:
        yield from _measure_step_time(side, times_s[side])
    yield _measure_asymmetry(times_s["left"], times_s["right"])
    for side in SIDES:
        yield _measure_variation(side, times_s[side])


def _measure_cadence(walk: GaitAnalysis) -> list[Value]:
    """Return the cadence in steps per minute, with its spread over the strides. A stride is two steps."""
    if walk.num_steps < MIN_WALK_STEPS:
        return [withhold("cadence", f"it needs {MIN_WALK_STEPS} steps")]
    minutes = sum((len(bout.strikes_s) - 1) / bout.cadence for bout in walk.bouts)
    strides_s = np.concatenate([bout.strikes_s[2:] - bout.strikes_s[:-2] for bout in walk.bouts])
    cadence = make_value("cadence", walk.num_steps / minutes)
    if not len(strides_s):
        return [cadence]
    stride_cadences = 120 / strides_s  # 2 steps per stride, times 60 seconds per minute
    return add_spread(cadence, stride_cadences.tolist(), noun="stride")


def _list_step_times(bouts: Sequence[Bout], side_index: int) -> list[float]:
    """Return the duration in seconds of each step that ends with a heel strike of one side."""
    durations_s: list[float] = []
    for bout in bouts:
        ends_on_side = bout.sides[1:] == side_index
        durations_s.extend(np.diff(bout.strikes_s)[ends_on_side])
    return durations_s


def _measure_step_time(side: str, times_s: list[float]) -> list[Value]:
    """Return the mean step time of one side, with its spread."""
    name = f"step_time_{side}"
    if not times_s:
        return [withhold(name, _MISSING_SIDE_REASON)]
    return add_spread(make_value(name, np.mean(times_s)), times_s, noun="step")


def _measure_asymmetry(left_times_s: list[float], right_times_s: list[float]) -> Value:
    """Return the difference between the two sides' mean step times, in percent of their mean."""
    if not left_times_s or not right_times_s:
        return withhold("step_time_asymmetry", _MISSING_SIDE_REASON)
    means_s = [np.mean(left_times_s), np.mean(right_times_s)]
    return make_value("step_time_asymmetry", 100 * np.ptp(means_s) / np.mean(means_s))


def _measure_variation(side: str, times_s: list[float]) -> Value:
    """Return the coefficient of variation of one side's step times, in percent."""
    name = f"step_time_variation_{side}"
    if len(times_s) < _MIN_STEPS_FOR_VARIATION:
        return withhold(name, f"it needs {_MIN_STEPS_FOR_VARIATION} steps of a side")
    return make_value(name, 100 * np.std(times_s, ddof=1) / np.mean(times_s))
