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
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from medvid.evaluation.analysis.validation_fit import find_validation_fit
from medvid.evaluation.findings import Finding, has_findings, list_findings
from medvid.evaluation.gather import stack_predictions
from medvid.evaluation.scored import Scored
from medvid.prediction.pooling.bags import is_distribution
from medvid.statistics import decisions
from medvid.statistics.bootstrap import bootstrap_indices
from medvid.statistics.calibration import adaptive_ece, assign_bins, brier, ece, ece_by_chance, intercept, slope
from medvid.statistics.curves import auroc
from medvid.statistics.intervals import compute_wilson_interval, fall_back_to_wilson
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec

JsonDict = dict[str, Any]

RESAMPLES = 1000
MEASURES = (ece, adaptive_ece, brier, intercept, slope, auroc)
RISK_THRESHOLDS = np.arange(1, 100) / 100
"""The thresholds of a decision curve."""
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
    validation_fit = find_validation_fit(scored, output, finding.column)
    entry["method"] = validation_fit.method
    entry["operating_points"] = compute_operating_points(finding, validation_fit.thresholds, settings.prevalence)
    if validation_fit.prior is None:  # the probability is not calibrated
        return entry | {"uncalibrated": compute_reliability(finding)}
    uncalibrated_cases = [replace(case, predicted=case.uncalibrated) for case in cases]
    uncalibrated_finding = list_findings(output, uncalibrated_cases, keep_normal_class=True)[finding.column]
    entry["uncalibrated"] = compute_reliability(uncalibrated_finding)
    entry["calibrated"] = compute_reliability(finding)
    class_probabilities = stack_predictions(cases, output)[0] if is_distribution(output) else None
    entry["prevalence"] = _estimate_prevalence(finding, validation_fit.prior, class_probabilities)
    if settings.consecutive:
        entry["decision_curve"] = _compute_decision_curve(finding)
    return entry


def _compute_decision_curve(finding: Finding) -> JsonDict:
    """Return the net benefit, at each risk threshold, of acting on the model and of treating everyone."""
    return {
        "threshold": RISK_THRESHOLDS.tolist(),
        "model": decisions.net_benefit(finding.p, finding.y, RISK_THRESHOLDS).tolist(),
        "treat_all": decisions.net_benefit(np.ones_like(finding.p), finding.y, RISK_THRESHOLDS).tolist(),
    }


def _bootstrap_measures(
    finding: Finding, measure: Callable[[Floats, Bools], Mapping[str, float]], denominators: Mapping[str, Bools]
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
    measures = _bootstrap_measures(finding, _compute_calibration_measures, denominators={})
    return measures | {
        "ece_by_chance": ece_by_chance(finding.p, _find_patient_clusters(finding)),
        "bins": occupied_bins,
    }


def _compute_calibration_measures(p: Floats, y: Bools) -> dict[str, float]:
    return {measure.__name__: measure(p, y) for measure in MEASURES}


def _find_patient_clusters(finding: Finding) -> Integers | None:
    """Return each case's patient index [N] if the finding is a property of patients; None if it varies within them.

    A patient is "mixed" if they have both positive and negative cases. The finding counts as a property of patients if
    the mixed patients are fewer than half of those expected if all cases were independent.
    """
    _, patients = np.unique(finding.patients, return_inverse=True)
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

    Args:
        finding: the probabilities and the ground truth.
        thresholds: the rule that chose a threshold → that threshold.
        prevalence: if given, such as 0.05, each entry also has ``ppv@0.05`` and ``npv@0.05`` for this prevalence.
    """
    best_threshold = decisions.find_youden_threshold(finding.p, finding.y)
    best_rates = _compute_rates(finding.p, finding.y, best_threshold, prevalence)
    best_values = {name: [value, math.nan, math.nan] for name, value in best_rates.items()}

    points: list[JsonDict] = []
    for rule, threshold in thresholds.items():
        is_positive = finding.p >= threshold
        denominators = {"sensitivity": finding.y, "specificity": ~finding.y, "ppv": is_positive, "npv": ~is_positive}
        compute_rates = partial(_compute_rates, threshold=threshold, prevalence=prevalence)
        values = _bootstrap_measures(finding, compute_rates, denominators)
        points.append({"rule": rule, "chosen_on": "validation", "threshold": threshold, "values": values})
    points.append(
        {"rule": "best possible", "chosen_on": "these cases", "threshold": best_threshold, "values": best_values}
    )
    return points


def _compute_rates(p: Floats, y: Bools, threshold: float, prevalence: float | None) -> dict[str, float]:
    """Return sensitivity, specificity, PPV and NPV, and the last two also for an assumed ``prevalence``."""
    sensitivity, specificity = decisions.compute_sensitivity_specificity(p, y, threshold)
    ppv, npv = decisions.predictive_values(sensitivity, specificity, float(y.mean()))
    rates = {"sensitivity": sensitivity, "specificity": specificity, "ppv": ppv, "npv": npv}
    if prevalence:
        assumed_ppv, assumed_npv = decisions.predictive_values(sensitivity, specificity, prevalence)
        rates |= {f"ppv@{prevalence:g}": assumed_ppv, f"npv@{prevalence:g}": assumed_npv}
    return rates


def _estimate_prevalence(finding: Finding, prior: Floats, probabilities: Floats | None) -> JsonDict:
    """Estimate the prevalence without the ground truth, and the Brier score after a correction for that prevalence.

    ``prior`` [K] holds the prevalences that the calibration assumes. ``probabilities`` [N,K] are those of all classes
    if the classes exclude each other, and otherwise None.
    """
    column = finding.column
    if probabilities is None:  # treat the finding as two classes: absent and present
        probabilities = np.stack([1 - finding.p, finding.p], 1)
        prior = np.array([1 - prior[column], prior[column]])
        column = 1
    estimate = decisions.estimate_prevalence(probabilities, prior)
    shifted_brier = brier(decisions.shift_prior(probabilities, prior, estimate)[:, column], finding.y)
    return {"assumed": float(prior[column]), "estimated": float(estimate[column]), "brier_if_shifted": shifted_brier}
