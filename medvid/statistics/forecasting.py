"""Forecast a number from its earlier values alone. Times are in days."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from medvid.statistics.mixed_model import Course, MixedModel, fit
from medvid_core.data.cases import Case

if TYPE_CHECKING:
    from torch import Tensor

COVERAGE = 0.9
"""The share of later measurements that the interval of a forecast is meant to hold."""

METHODS = {"carry-forward": "the last value", "trend": "a straight line", "mixed-model": "a linear mixed model"}

SERIES = "series_of_visits"
"""The key of the metadata that tells a patient's separate series apart, such as two eyes."""

DAY_S = 86_400.0


@dataclass(frozen=True)
class Forecaster:
    """The mean of some `METHODS`, as plain data for a model file.

    Attributes:
        methods: those that are averaged.
        mixed: the mean line (2 numbers), the spread (4) and the noise (1) of a `MixedModel`; empty if there is none.
        usual_days: how far ahead the median forecast of the training patients lay.
        longest_days: how far ahead the furthest one lay.
        half_width: of the interval, ``usual_days`` ahead; None if there were too few errors to tell.
    """

    methods: tuple[str, ...]
    mixed: tuple[float, ...] = ()
    usual_days: float = 1.0
    longest_days: float = 1.0
    half_width: float | None = None

    def forecast(self, course: Course) -> float:
        """Return the value at time 0, given measurements at negative times, the oldest first."""
        furthest = 2 * course[-1][0] - course[0][0]  # a week's change says little about a year
        values = {"carry-forward": course[-1][1], "trend": extend_line(course, min(0.0, furthest))}
        if self.mixed:
            model = MixedModel(np.array(self.mixed[:2]), np.reshape(self.mixed[2:6], (2, 2)), self.mixed[6])
            values["mixed-model"] = model.forecast(_count_from_first(course), -course[0][0])
        return float(np.mean([values[method] for method in self.methods]))

    def estimate_widening(self, course: Course) -> float:
        """Return the factor of ``half_width``. Half of the usual variance is taken for noise, and half for drift."""
        return math.sqrt((1 + abs(course[-1][0]) / self.usual_days) / 2)


def fit_mixed(courses: Sequence[Course]) -> tuple[float, ...]:
    """Return `Forecaster.mixed` for whole series of measurements."""
    model = fit([_count_from_first(course) for course in courses])
    return (*model.mean.tolist(), *model.spread.ravel().tolist(), model.noise) if model else ()


def extend_line(course: Course, time: float) -> float:
    """Return the value at a time on the straight line through all measurements."""
    times, values = np.array(course).T
    if np.ptp(times) == 0:
        return float(values.mean())
    slope, level = np.polyfit(times - times[-1], values, 1)
    return float(level + slope * (time - times[-1]))


def _count_from_first(course: Course) -> Course:
    return [(time - course[0][0], value) for time, value in course]


def list_courses(cases: Sequence[Case], name: str) -> list[Course]:
    """Return the measurements of every series, from the case that knows most of them; its target is the last."""
    found: dict[tuple[str, str], Course] = {}
    for case in cases:
        target = case.targets.get(name)
        past = case.history.get(name)
        series = case.group_id, case.metadata.get(SERIES, "")
        if past and isinstance(target, float) and len(past) >= len(found.get(series, ())):
            found[series] = (*past, (float(case.visit_time), target))
    return list(found.values())


def unpack_course(history: Tensor) -> Course:
    """Turn the ``history`` [8,2] of a clip into what a `Forecaster` takes."""
    return [(-days, value) for value, days in reversed(history.tolist()) if math.isfinite(value)]
