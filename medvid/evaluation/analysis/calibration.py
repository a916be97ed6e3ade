"""Calibration, operating points and decision curves of an evaluation: the entry ``probabilities`` of ``summary.json``.

Each "finding" (a class, label or grade seen as a yes/no question) gets one entry, which answers these questions:

- ``uncalibrated``, ``calibrated``: do the probabilities match the observed frequencies?
- ``operating_points``: what are the sensitivity and specificity at the thresholds chosen on the validation cases?
- ``prevalence``: is the finding as common here as the calibration assumes?
- ``decision_curve``: what is the net benefit of acting on the model? Only for consecutive patients.

In the code, ``p`` is the predicted probability and ``y`` the ground truth. A measured value is
``[value, low, high]``, with its 95 % interval over patients; NaN where undefined.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch

from medvid.evaluation.findings import Finding, has_findings, list_findings
from medvid.evaluation.gather import stack_predictions
from medvid.evaluation.scored import Scored
from medvid.prediction.pooling.bags import is_distribution
from medvid.statistics import decisions
from medvid.statistics.calibration import adaptive_ece, assign_bins, brier, ece, ece_by_chance, intercept, slope
from medvid.statistics.curves import auroc
from medvid.statistics.intervals import bootstrap_indices, compute_wilson_interval, fall_back_to_wilson
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import get_model_info
from medvid_core.models.calibration import Calibration
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

JsonDict = dict[str, Any]

RESAMPLES = 1000
MEASURES = (ece, adaptive_ece, brier, intercept, slope, auroc)
RISK_THRESHOLDS = np.arange(1, 100) / 100
"""The thresholds of a decision curve."""
NOT_CALIBRATED = "not calibrated"
"""The ``method`` of an output for which the model holds no calibration."""
_MAX_UNDEFINED_FRACTION = 0.05
"""A value gets no interval if it is undefined in more than this fraction of the bootstrap resamples."""


def assess_probabilities(scored: Scored) -> list[JsonDict]:
    """Return an entry for every finding of every output that has probabilities for whole cases."""
    cases = [row.scored for row in scored.rows if row["scored_frames"] and row.scored]
    outputs = filter(has_findings, scored.scorer.outputs)
    output_findings = [(output, finding) for output in outputs for finding in list_findings(output, cases)]
    if not output_findings:
        return []
    with scored.progress:
        return [
            _assess_finding(scored, output, finding, cases)
            for output, finding in scored.progress.track(output_findings, "probabilities")
        ]


@dataclass(frozen=True)
class _ValidationFit:
    """What was fitted for a finding on the validation cases.

    Attributes:
        method: a description of the calibration.
        prior: the class prevalences [K] that the calibration assumes; None if the probability is not calibrated.
        thresholds: the decision thresholds, by the rule that chose them.
    """

    method: str
    prior: Floats | None = None
    thresholds: Mapping[str, float] = field(default_factory=dict)


def _find_validation_fit(scored: Scored, output: OutputSpec, column: int) -> _ValidationFit:
    """Return the fit of a scored probability. A class mapping may have renamed, reordered or merged the model's."""
    info = get_model_info(scored.model)
    class_mapping = scored.scorer.class_mapping
    fit = next((fit for fit in info.calibration if fit.output == output.name), None)
    if fit is None:
        return _ValidationFit(NOT_CALIBRATED)

    def map_classes(values: Floats) -> Floats:
        if class_mapping is None:
            return values
        return class_mapping.convert({output.name: torch.tensor(values)})[output.name].numpy()

    model_output = next(candidate for candidate in info.outputs if candidate.name == output.name)
    # Mapping the identity matrix shows which of the model's probabilities make up the scored one.
    model_columns = np.flatnonzero(map_classes(np.eye(len(fit.prior)))[:, column]).tolist()
    is_merged = len(model_columns) > 1
    if is_merged and not is_distribution(model_output):
        return _ValidationFit("not calibrated: it is the largest probability of several merged labels")
    label = task_of(model_output).labels(model_output)[model_columns[0]]
    prior = None if label in fit.unfitted else map_classes(np.array(fit.prior))
    method = describe_calibration(fit, model_output, model_columns[0])
    if is_merged:
        return _ValidationFit(f"{method}; merged classes have no threshold from validation", prior)
    return _ValidationFit(method, prior, fit.thresholds.get(label, {}))


def _assess_finding(scored: Scored, output: OutputSpec, finding: Finding, cases: Sequence[ScoredCase]) -> JsonDict:
    """Return the entry of one finding; with too few patients, it holds only the counts."""
    counts = {"cases": len(finding.y), "patients": len(set(finding.patients)), "positive": int(finding.y.sum())}
    entry: JsonDict = {
        "output": output.name,
        "finding": finding.name,
        **counts,
        "too_few": not finding.has_enough_patients,
    }
    if not finding.has_enough_patients:
        return entry
    settings = scored.scorer.settings
    validation_fit = _find_validation_fit(scored, output, finding.column)
    entry["method"] = validation_fit.method
    entry["operating_points"] = compute_operating_points(finding, validation_fit.thresholds, settings.prevalence)
    if validation_fit.prior is None:
        return entry | {"uncalibrated": compute_reliability(finding)}
    uncalibrated_cases = [replace(case, predicted=case.uncalibrated) for case in cases]
    uncalibrated_finding = list_findings(output, uncalibrated_cases, keep_normal_class=True)[finding.column]
    entry["uncalibrated"] = compute_reliability(uncalibrated_finding)
    entry["calibrated"] = compute_reliability(finding)
    class_probabilities = stack_predictions(cases, output)[0] if is_distribution(output) else None
    entry["prevalence"] = _estimate_prevalence(finding, validation_fit.prior, class_probabilities)
    if settings.consecutive:
        entry["decision_curve"] = {
            "threshold": RISK_THRESHOLDS.tolist(),
            "model": decisions.net_benefit(finding.p, finding.y, RISK_THRESHOLDS).tolist(),
            "treat_all": decisions.net_benefit(np.ones_like(finding.p), finding.y, RISK_THRESHOLDS).tolist(),
        }
    return entry


def _bootstrap_measures(
    finding: Finding, measure: Callable[[Floats, Bools], Mapping[str, float]], **denominators: Bools
) -> JsonDict:
    """Return ``[value, low, high]`` of each measure, bootstrapped over patients.

    ``denominators`` gives, for each measure that is a proportion, a mask [N] of the cases that it is computed from.
    """
    intervals = bootstrap_indices(
        finding.patients, lambda indices: measure(finding.p[indices], finding.y[indices]), RESAMPLES
    )
    for name, is_counted in denominators.items():
        intervals[name] = fall_back_to_wilson(intervals[name], len(set(finding.patients[is_counted])))
    estimates = {}
    for name, interval in intervals.items():
        if interval.undefined <= _MAX_UNDEFINED_FRACTION:
            estimates[name] = [interval.value, interval.low, interval.high]
        else:
            estimates[name] = [interval.value, math.nan, math.nan]
    return estimates


def compute_reliability(finding: Finding) -> JsonDict:
    """Return the `MEASURES`, and the occupied ``bins`` of a reliability diagram, with Wilson's intervals over cases."""
    bins = assign_bins(finding.p)
    occupied_bins = []
    for bin_index in np.unique(bins).tolist():
        p = finding.p[bins == bin_index]
        y = finding.y[bins == bin_index]
        observed = [float(y.mean()), *compute_wilson_interval(float(y.mean()), len(y))]
        occupied_bins.append({"bin": bin_index, "cases": len(p), "predicted": float(p.mean()), "observed": observed})
    measures = _bootstrap_measures(finding, lambda p, y: {measure.__name__: measure(p, y) for measure in MEASURES})
    return measures | {
        "ece_by_chance": ece_by_chance(finding.p, _find_patient_clusters(finding)),
        "bins": occupied_bins,
    }


def _find_patient_clusters(finding: Finding) -> Integers | None:
    """Return each case's patient index [N] if the finding is a property of patients; None if it varies within them.

    It counts as such if fewer than half as many patients have mixed labels as independent labels would give.
    """
    patients = np.unique(finding.patients, return_inverse=True)[1]
    mixed_count = len(np.intersect1d(patients[finding.y], patients[~finding.y]))
    prevalence = finding.y.mean()
    cases_per_patient = np.bincount(patients)
    # The expected number of patients with both labels: each has them unless all cases are positive, or all negative.
    mixed_probabilities = 1 - prevalence**cases_per_patient - (1 - prevalence) ** cases_per_patient
    mixed_if_independent = mixed_probabilities[cases_per_patient > 1].sum()
    return patients if mixed_count < mixed_if_independent / 2 else None


def compute_operating_points(
    finding: Finding, thresholds: Mapping[str, float], prevalence: float | None
) -> list[JsonDict]:
    """Return sensitivity, specificity, PPV and NPV at each threshold chosen on the validation cases.

    The last entry, without intervals, uses the best threshold for the scored cases themselves (Youden's index).
    """
    assumed_prevalences = {f"@{prevalence:g}": prevalence} if prevalence else {}

    def compute_rates(p: Floats, y: Bools, threshold: float) -> dict[str, float]:
        rates = decisions.compute_sensitivity_specificity(p, y, threshold)
        metrics = dict(zip(("sensitivity", "specificity"), rates, strict=True))
        for suffix, positive_fraction in {"": float(y.mean()), **assumed_prevalences}.items():
            metrics[f"ppv{suffix}"], metrics[f"npv{suffix}"] = decisions.predictive_values(*rates, positive_fraction)
        return metrics

    def evaluate_rule(rule: str, threshold: float) -> JsonDict:
        is_positive = finding.p >= threshold
        denominators = {"sensitivity": finding.y, "specificity": ~finding.y, "ppv": is_positive, "npv": ~is_positive}
        values = _bootstrap_measures(finding, lambda p, y: compute_rates(p, y, threshold), **denominators)
        return {"rule": rule, "chosen_on": "validation", "threshold": threshold, "values": values}

    best_threshold = decisions.find_youden_threshold(finding.p, finding.y)
    values = {
        name: [value, math.nan, math.nan] for name, value in compute_rates(finding.p, finding.y, best_threshold).items()
    }
    best_point = {"rule": "best possible", "chosen_on": "these cases", "threshold": best_threshold, "values": values}
    return [*(evaluate_rule(rule, threshold) for rule, threshold in thresholds.items()), best_point]


def _estimate_prevalence(finding: Finding, prior: Floats, probabilities: Floats | None) -> JsonDict:
    """Estimate the prevalence without the ground truth. ``probabilities`` [N,K] is None for independent labels."""
    column = finding.column
    if probabilities is None:
        probabilities = np.stack([1 - finding.p, finding.p], 1)
        prior = np.array([1 - prior[column], prior[column]])
        column = 1
    estimate = decisions.estimate_prevalence(probabilities, prior)
    shifted_brier = brier(decisions.shift_prior(probabilities, prior, estimate)[:, column], finding.y)
    return {"assumed": float(prior[column]), "estimated": float(estimate[column]), "brier_if_shifted": shifted_brier}


def describe_calibration(fit: Calibration, output: OutputSpec, column: int) -> str:
    """Return a description of how one of an output's probabilities is calibrated."""
    label = task_of(output).labels(output)[column]
    if label in fit.unfitted:
        reason = "the model is flawless on the validation cases, or no better than chance"
        return f"not calibrated: {reason if label in fit.thresholds else 'too few validation cases'}"
    if task_of(output).several:
        return f"Platt scaling, a = {fit.intercept[column]:.3f}, b = {fit.slope[column]:.3f}"
    return f"temperature {1 / fit.slope[column]:.3f}"
