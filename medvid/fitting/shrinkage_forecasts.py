"""Choose a `Forecaster` and its prediction interval by cross-validation over patients.

A forecaster predicts a patient's next value from the earlier values alone, without any video. It is the baseline
towards which `medvid.fitting.shrinkage` shrinks the network. It carries the last value forward, follows the patient's
trend, or uses a mixed model of all patients. A "course" is a patient's series of earlier values, as pairs of time and
value.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from medvid.fitting.patients import split_patients_into_folds
from medvid.statistics.forecasting import COVERAGE, DAY_S, Forecaster, fit_mixed_parameters, list_courses, unpack_course
from medvid.statistics.mixed_model import Course
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.data.sample_entries import pack_history

_NUM_FOLDS = 5

_TIE_FACTOR = 1.1
"""Methods whose error is within this factor of the best are averaged: other patients may well reverse their order."""


def choose_forecaster(training: Sequence[Case], validation: Sequence[Case], name: str) -> tuple[Forecaster, Floats]:
    """Return the best model of the earlier values, and its held-out forecasts [N,1] for both lists of cases."""
    cases = [*training, *validation]
    folds = split_patients_into_folds((case.group_id for case in training), _NUM_FOLDS)
    fold_models = [_fit_mixed_model([case for case in training if case.group_id not in fold], name) for fold in folds]
    full_model = _fit_mixed_model(training, name)  # it forecasts the validation patients, and is returned
    model_by_patient = {patient: model for fold, model in zip(folds, fold_models, strict=True) for patient in fold}
    inputs = [(model_by_patient.get(case.group_id, full_model), _read_course(case, name)) for case in cases]

    methods = ["carry-forward"]
    if full_model and all(fold_models):  # the mixed model includes each patient's trend, as far as the data support one
        methods.append("mixed-model")
    elif any(len(course) > 1 for _, course in inputs):
        methods.append("trend")
    forecasts = {
        method: np.array([Forecaster((method,), model).forecast(course) for model, course in inputs])
        for method in methods
    }
    true = np.array([case.targets[name] for case in cases], np.float64).ravel()
    errors = {method: np.abs(values - true).mean() for method, values in forecasts.items()}
    best_methods = tuple(method for method, error in errors.items() if error <= _TIE_FACTOR * min(errors.values()))
    # The days from each last visit to the forecast, from which the times of a course are counted.
    horizons = [-course[-1][0] for _, course in inputs]
    # Exact horizons could identify a patient, so they are rounded.
    median_days, max_days = (float(f"{days:.2g}") for days in (np.median(horizons), max(horizons)))
    held_out_forecasts = np.mean([forecasts[method] for method in best_methods], 0)[:, None]
    return Forecaster(best_methods, full_model, median_days, max_days), held_out_forecasts


def _fit_mixed_model(cases: Sequence[Case], name: str) -> tuple[float, ...]:
    """Return the parameters of a mixed model with times in days; empty if it cannot be fitted."""
    courses = list_courses(cases, name)
    return fit_mixed_parameters([[(time_s / DAY_S, value) for time_s, value in course] for course in courses])


def add_interval(
    forecaster: Forecaster, cases: Sequence[Case], name: str, errors: Floats, final_errors: Floats
) -> Forecaster:
    """Add the conformal interval of the forecaster's own ``errors`` [N], if there are enough.

    The ``final_errors``, which include the network, are NaN for most cases. They only rescale the interval's width.
    """
    rank = math.ceil(COVERAGE * (len(cases) + 1))
    if rank > len(cases):
        return forecaster
    widening = [forecaster.estimate_widening(_read_course(case, name)) for case in cases]
    half_width = np.sort(np.abs(errors) / widening)[rank - 1]
    is_known = np.isfinite(final_errors)
    if errors[is_known].any():
        half_width *= np.abs(final_errors[is_known]).sum() / np.abs(errors[is_known]).sum()
    return replace(forecaster, half_width=float(half_width))


def _read_course(case: Case, name: str) -> Course:
    """Return the earlier values as the model will get them."""
    return unpack_course(pack_history(case.history[name], float(case.visit_time)))
