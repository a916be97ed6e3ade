"""Shrink a regression towards its baseline, by a weight that is estimated on held-out patients.

The final prediction is ``baseline + weight * (network - baseline)``. The baseline is the mean of the training cases or,
for a forecast, the best model of the patient's earlier values. Settings and records call the weight a "share".

With few patients, a network's numbers may be worse than the baseline's. The weight is 1 if the network's deviations
from the baseline (its *corrections*) fully predict the baseline's errors (the *residuals*), and 0 if they cannot be
shown to help. Values in between come from the regression of residuals on corrections; see `estimate_network_weight`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

import numpy as np
from scipy import special

from medvid.fitting.patients import HeldOutGain, HeldOutPredictions, collect_from_cases
from medvid.fitting.session import Session
from medvid.fitting.shrinkage_forecasts import add_interval, choose_forecaster
from medvid.formatting import joined
from medvid.prediction.pipeline import predict_case
from medvid.statistics.forecasting import METHODS, Forecaster
from medvid_core.arrays import Array, Floats
from medvid_core.specs import OutputSpec

_CONFIDENCE = 0.9
"""A network gets weight 0 unless it helps with this one-sided confidence."""


def fit_shrinkage(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Fit `ModelInfo.shrinkage` if ``train.shrink`` is set, and record the evidence for the report."""
    if not session.config.train.shrink:
        return {}
    outputs = [output for output in session.info.outputs if output.task == "regression"]
    user_weights = session.config.train.video_shares  # one for each number of all outputs in turn, or empty
    predictions = _collect_predictions(session, outputs, held_out)
    fits = {}
    sentences = []
    first_target = 0
    for output in outputs:
        num_targets = len(output.classes)
        fixed_weights = user_weights[first_target : first_target + num_targets]
        first_target += num_targets
        fits[output.name], evidence = _fit_output(session, output, predictions.get(output.name, {}), fixed_weights)
        sentences += evidence
    weights = [weight for fit in fits.values() for weight in fit["shares"]]
    session.run.update(video_shares=weights, shrinkage=sentences)
    return {"shrinkage": fits}


def estimate_network_weight(corrections: Floats, residuals: Floats, patients: Array) -> float:
    """Return the weight, from 0 to 1, of a network's corrections [N], given the residuals [N] of the baseline.

    It is their least-squares slope, reduced by its uncertainty (the non-negative garrote). The standard error comes
    from the jackknife over at least two patients.
    """
    _, patient_indices = np.unique(patients, return_inverse=True)
    # The terms of the least-squares slope, summed for each patient.
    products = np.bincount(patient_indices, corrections * residuals)
    squares = np.bincount(patient_indices, corrections**2)
    # There is no positive slope, or it rests on one patient, without whom the jackknife would divide by zero.
    if products.sum() <= 0 or squares.sum() <= squares.max():
        return 0.0
    slope = products.sum() / squares.sum()
    degrees_of_freedom = len(squares) - 1
    jackknife_slopes = (products.sum() - products) / (squares.sum() - squares)
    gain = HeldOutGain(slope, math.sqrt(degrees_of_freedom * jackknife_slopes.var()))
    critical_t = special.stdtrit(degrees_of_freedom, _CONFIDENCE)
    if not gain.is_sufficient(critical_t):
        return 0.0
    return round(min(1.0, float(slope - (critical_t * gain.standard_error) ** 2 / slope)), 2)


def _collect_predictions(
    session: Session, outputs: Sequence[OutputSpec], held_out: HeldOutPredictions
) -> dict[str, dict[str, Floats]]:
    """Return, by output and case id, the predictions [K] that the model made with that patient held out."""
    predictions = {name: {case.case_id: case.predicted[name] for case in cases} for name, cases in held_out.items()}
    if missing_outputs := [output for output in outputs if output.name not in predictions]:
        read = partial(predict_case, session.abilities, missing_outputs, windows=session.scorer.windows)
        results = list(collect_from_cases(session, session.data.splits["val"], missing_outputs, read, "shrinkage"))
        for output in missing_outputs:
            predictions[output.name] = {case.case_id: values[output.name].double().numpy() for case, values in results}
    return predictions


def _fit_output(
    session: Session, output: OutputSpec, predictions: Mapping[str, Floats], fixed_weights: Sequence[float]
) -> tuple[dict[str, Any], list[str]]:
    """Return the fit of one output, such as ``{"shares": [0.8]}``, and a sentence on each of its K numbers."""
    training = [case for case in session.data.splits["train"] if output.name in case.targets]
    validation = [case for case in session.data.splits["val"] if output.name in case.targets]
    cases = [*training, *validation]
    patients = np.array([case.group_id for case in cases])
    true = np.array([case.targets[output.name] for case in cases], np.float64).reshape(len(cases), -1)  # [N,K]
    no_prediction = np.full(true.shape[1], math.nan)
    network_predictions = np.array([predictions.get(case.case_id, no_prediction) for case in cases])

    is_forecast = true.shape[1] == 1 and all(case.history.get(output.name) for case in cases)
    if is_forecast:  # a single number, with earlier values in every case
        forecaster, baseline = choose_forecaster(training, validation, output.name)
    else:
        forecaster = None
        baseline = _average_other_patients(true, patients, len(training))
    corrections = network_predictions - baseline
    residuals = true - baseline

    # Without enough patients to judge the network, a forecast keeps its baseline, and any other output the network.
    default_weight = 0.0 if is_forecast else 1.0
    weights = []
    sentences = []
    for column, label in enumerate(output.classes):
        weight, evidence = _choose_weight(corrections[:, column], residuals[:, column], patients, default_weight)
        if fixed_weights:
            weight = fixed_weights[column]
            evidence = "train.video_shares has set this."
        weights.append(weight)
        verdict = _describe_weight(session, weight)
        sentences.append(f"{label} starts from {_describe_baseline(forecaster)}, and {verdict}. {evidence}")
    if forecaster is None:
        return {"shares": weights}, sentences

    final_errors = residuals - weights[0] * corrections
    forecaster = add_interval(forecaster, cases, output.name, residuals[:, 0], final_errors[:, 0])
    if forecaster.half_width is None:
        sentences.append("Forecasts have no interval: that needs nine training or validation cases.")
    return {"shares": weights, "forecast": asdict(forecaster)}, sentences


def _describe_baseline(forecaster: Forecaster | None) -> str:
    if forecaster is None:
        return "the mean of the training cases"
    methods = joined([METHODS[method] for method in forecaster.methods])
    return f"the mean of {methods}" if len(forecaster.methods) > 1 else methods


def _describe_weight(session: Session, weight: float) -> str:
    if not weight:
        return "the videos add nothing"
    inputs = "the videos and the earlier values" if session.info.config.get("history") else "the videos"
    return f"the network that sees {inputs} counts {100 * weight:.0f} %"


def _average_other_patients(true: Floats, patients: Array, num_training: int) -> Floats:
    """Return for each case [N,K] the mean of the first ``num_training`` cases, excluding those of its patient."""
    _, patient_indices = np.unique(patients, return_inverse=True)
    sums = np.zeros_like(true)
    counts = np.zeros_like(true)
    np.add.at(sums, patient_indices[:num_training], np.nan_to_num(true[:num_training]))
    np.add.at(counts, patient_indices[:num_training], np.isfinite(true[:num_training]))
    other_counts = counts.sum(0) - counts[patient_indices]
    means: Floats = (sums.sum(0) - sums[patient_indices]) / np.where(other_counts > 0, other_counts, math.nan)
    return means


def _choose_weight(corrections: Floats, residuals: Floats, patients: Array, default_weight: float) -> tuple[float, str]:
    """Return the weight for one target, or ``default_weight`` with too few patients, and the evidence as text."""
    is_known = np.isfinite(corrections + residuals)
    corrections = corrections[is_known]
    residuals = residuals[is_known]
    patients = patients[is_known]
    num_patients = len(set(patients))
    if num_patients < 2:
        evidence = "The network is unproven: judging it takes at least two validation patients (split.val)."
        return default_weight, evidence
    weight = estimate_network_weight(corrections, residuals, patients)
    baseline_mae, network_mae, blend_mae = (
        np.abs(residuals - factor * corrections).mean() for factor in (0, 1, weight)
    )
    errors = (
        f"{baseline_mae:.3g} without the network, {network_mae:.3g} with it alone, and {blend_mae:.3g} with this weight"
    )
    hint = " More patients (split.val) might prove its gain." if not weight and network_mae < baseline_mae else ""
    return weight, f"On the {num_patients} held-out patients who decided this, the mean error was {errors}.{hint}"
