"""Baseline forecasts of a measurement from its earlier values alone.

A *course* is one patient's time series of (time, value) pairs, the oldest first. A `Forecaster` takes times in days,
counted from the visit to be forecast: ``[(-372, 55), (-365, 52)]`` are two visits a week apart, a year before it.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from medvid.statistics.mixed_model import Course, MixedModel, fit_mixed_model
from medvid_core.data.cases import Case

if TYPE_CHECKING:
    from torch import Tensor

COVERAGE = 0.9
"""The fraction of later measurements that a forecast's prediction interval is meant to contain."""

METHODS = {"carry-forward": "the last value", "trend": "a straight line", "mixed-model": "a linear mixed model"}
"""The name of each forecasting method → its description for the user."""

SERIES = "series_of_visits"
"""The metadata key that distinguishes a patient's separate series, such as two eyes."""

DAY_S = 86_400.0


@dataclass(frozen=True)
class Forecaster:
    """An average of several forecasting `METHODS`, as plain data for a model file.

    Attributes:
        methods: the names of the methods that are averaged.
        mixed: a `MixedModel`'s fixed effects (2 numbers), covariance (4) and noise (1); empty if there is none.
        usual_days: the median forecast horizon among the training patients.
        longest_days: the longest such horizon.
        half_width: the half-width of the prediction interval at ``usual_days``; None if too few errors were known.
    """

    methods: tuple[str, ...]
    mixed: tuple[float, ...] = ()
    usual_days: float = 1.0
    longest_days: float = 1.0
    half_width: float | None = None

    def forecast(self, course: Course) -> float:
        """Return the value at time 0, given measurements at negative times, the oldest first."""
        first_time, _ = course[0]
        last_time, last_value = course[-1]
        # The trend is extrapolated no further than the span of the course: a week's change says little about a year.
        max_extrapolation_time = 2 * last_time - first_time
        values = {"carry-forward": last_value, "trend": extrapolate_linearly(course, min(0.0, max_extrapolation_time))}
        if self.mixed:
            model = _unpack_mixed_model(self.mixed)
            values["mixed-model"] = model.forecast(_start_at_time_zero(course), -first_time)
        return float(np.mean([values[method] for method in self.methods]))

    def estimate_widening(self, course: Course) -> float:
        """Return the factor by which ``half_width`` is multiplied for this course; 1 at a horizon of ``usual_days``.

        Half of the variance at that horizon counts as constant noise, and half as drift that grows with the horizon.
        """
        last_time, _ = course[-1]
        relative_horizon = abs(last_time) / self.usual_days
        return math.sqrt((1 + relative_horizon) / 2)


def fit_mixed_parameters(courses: Sequence[Course]) -> tuple[float, ...]:
    """Return `Forecaster.mixed` for whole series of measurements."""
    model = fit_mixed_model([_start_at_time_zero(course) for course in courses])
    if model is None:
        return ()
    return (*model.mean.tolist(), *model.effects_covariance.ravel().tolist(), model.noise_variance)


def _unpack_mixed_model(parameters: Sequence[float]) -> MixedModel:
    """Rebuild the model from the result of `fit_mixed_parameters`."""
    return MixedModel(
        mean=np.array(parameters[:2]),
        effects_covariance=np.reshape(parameters[2:6], (2, 2)),
        noise_variance=parameters[6],
    )


def extrapolate_linearly(course: Course, time: float) -> float:
    """Return the value at a time on the least-squares line through all measurements."""
    times, values = np.array(course).T
    if np.ptp(times) == 0:
        return float(values.mean())
    slope, level = np.polyfit(times - times[-1], values, 1)
    return float(level + slope * (time - times[-1]))


def _start_at_time_zero(course: Course) -> Course:
    return [(time - course[0][0], value) for time, value in course]


def list_courses(cases: Sequence[Case], name: str) -> list[Course]:
    """Return one course of the target ``name`` for each series of visits, with times in seconds, as cases hold them.

    A case's course is its history followed by its own target. Of the cases of a series, the longest course is kept.
    """
    courses: dict[tuple[str, str], Course] = {}
    for case in cases:
        target = case.targets.get(name)
        history = case.history.get(name)
        if not history or not isinstance(target, float):
            continue
        series = case.group_id, case.metadata.get(SERIES, "")
        course_length = len(history) + 1
        if course_length > len(courses.get(series, ())):
            courses[series] = (*history, (float(case.visit_time), target))
    return list(courses.values())


def unpack_course(history: Tensor) -> Course:
    """Turn the ``history`` [8,2] of a clip into the course that a `Forecaster` takes.

    Its rows are (value, days earlier), the newest first, and padded with NaN.
    """
    return [(-days, value) for value, days in reversed(history.tolist()) if math.isfinite(value)]
