"""Calibrate a model's probabilities, and choose its decision thresholds, on the validation cases of its run.

A calibrated model replaces each of an output's K logits by::

    slope * logit + intercept + offset

- Exclusive classes and grades share one slope, the inverse temperature, and no intercept is fitted.
- The labels of a multi-label output each get a slope and an intercept (Platt scaling).
- The *offset* undoes the class weights of training (`medvid.fitting.class_weights`). It is given, and not fitted.

There are two entry points. `fit_calibration` runs at the end of training, and smooths the labels, so that it works with
very few patients. `add_calibration` serves the command ``calibrate``: it fits by maximum likelihood, and can shift the
result to other prevalences.

A *finding* is one class, grade or label, seen as a yes-or-no question: ``p`` holds the predicted probability of each
case, and ``y`` the true answer.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
import torch
from scipy import optimize, special

from medvid.evaluation.analysis.validation_fit import describe_calibration
from medvid.evaluation.findings import TOO_FEW, encode_binary_targets, has_findings, list_findings
from medvid.evaluation.gather import stack_predictions
from medvid.fitting.patients import HeldOutPredictions, predict_validation
from medvid.fitting.scales import FitTargets, fit_scales
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.prediction.calibration import without_calibration
from medvid.prediction.pooling.bags import is_distribution
from medvid.runs.model_warnings import describe_prediction_unit
from medvid.statistics.calibration import fit_logistic_regression
from medvid.statistics.decisions import SENSITIVITY, choose_thresholds
from medvid_core.arrays import Floats
from medvid_core.errors import ConfigError, DataError, did_you_mean
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import get_model_info
from medvid_core.models.calibration import Calibration
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

MIN_TEMPERATURE = 0.01
MAX_TEMPERATURE = 1000.0


class _Coefficients(NamedTuple):
    """The calibration of one logit. The slope is NaN where no fit is possible."""

    intercept: float
    slope: float

    @property
    def is_usable(self) -> bool:
        """Whether there is a fit that keeps the ranking of the cases, which a negative slope would reverse."""
        return self.slope > 0


_UNFITTED = _Coefficients(intercept=0, slope=math.nan)


@dataclass(frozen=True)
class CalibrationGoals:
    """The conditions under which a calibrated model will be used.

    Attributes:
        sensitivity: what one of the thresholds must reach on the validation cases, above 0 and at most 1.
        prevalence: by class or label (or ``output/class``), its prevalence where the model will be used.
        threshold: the anomaly score above which it raises alarms, or the peak probability that a lesion needs.
        false_alarms: the allowed false alarms per hour of normal video, if no threshold is given.
    """

    sensitivity: float = SENSITIVITY
    prevalence: Mapping[str, float] = field(default_factory=dict)
    threshold: float | None = None
    false_alarms: float | None = None

    def get_prevalences(self, output: OutputSpec) -> Floats:
        """Return the prevalence of each of an output's probabilities, [K]; NaN where none is named."""
        labels = task_of(output).labels(output)
        return np.array(
            [self.prevalence.get(f"{output.name}/{label}", self.prevalence.get(label, math.nan)) for label in labels]
        )

    def check(self, outputs: Sequence[OutputSpec]) -> None:
        """Raise a ConfigError if the sensitivity or the prevalences are impossible for these outputs."""
        if not 0 < self.sensitivity <= 1:
            raise ConfigError(f"--sensitivity {self.sensitivity:g} must be above 0 and at most 1, such as 0.9.")
        self._check_each_prevalence(outputs)
        self._check_prevalence_sums(outputs)

    def _check_each_prevalence(self, outputs: Sequence[OutputSpec]) -> None:
        """Each prevalence must name a class or label, not a grade, and lie between 0 and 1."""
        output_labels = [
            (output.name, label)
            for output in outputs
            if task_of(output).labels(output) == output.classes  # false for grades, which predict "above grade k"
            for label in output.classes
        ]
        known_names = [label if len(outputs) == 1 else f"{name}/{label}" for name, label in output_labels]
        for name, prevalence in self.prevalence.items():
            if name not in known_names:
                choice = ", ".join(known_names) or "none, as grades cannot be shifted"
                raise ConfigError(
                    f"--prevalence: there is no {name!r}.{did_you_mean(name, known_names)} Known: {choice}."
                )
            if not 0 < prevalence < 1:
                raise ConfigError(f"--prevalence {name}={prevalence:g} must lie between 0 and 1: 0.05 for 5 %.")

    def _check_prevalence_sums(self, outputs: Sequence[OutputSpec]) -> None:
        """The prevalences of exclusive classes must add up to 1, or leave a remainder for the unnamed classes."""
        for output in filter(is_distribution, outputs):
            prevalences = self.get_prevalences(output)
            has_unnamed_classes = np.isnan(prevalences).any()
            total = np.nansum(prevalences)
            is_possible = total < 1 if has_unnamed_classes else math.isclose(total, 1)
            if not is_possible:
                raise ConfigError("--prevalence: all classes must add up to 1. Those you leave out share the rest.")


def add_calibration(info: ModelInfo, cases: Sequence[ScoredCase], source: str, goals: CalibrationGoals) -> ModelInfo:
    """Return a model's metadata with a calibration fitted to its validation cases. ``source`` names their data set.

    Raises:
        DataError: there are too few patients for every output.
    """
    fits = []
    for output in filter(has_findings, info.outputs):
        labelled_cases = [case for case in cases if output.name in case.true]
        if any(finding.has_enough_patients for finding in list_findings(output, labelled_cases)):
            coefficients = _fit_maximum_likelihood(output, labelled_cases, _find_offset(info, output))
            fits.append(_build_calibration(info, output, labelled_cases, source, goals, coefficients))
    if not fits:
        raise DataError(
            f"Too few validation cases to calibrate ({len(cases)}): {TOO_FEW}. Train again with a larger split.val."
        )
    return replace(info, calibration=tuple(fits))


def fit_calibration(session: Session, held_out: HeldOutPredictions) -> dict[str, Any]:
    """Fit `ModelInfo.calibration` if ``train.calibrate`` is set. This works with any number of validation patients."""
    if not session.config.train.calibrate:
        return {}
    cases = predict_validation(session, without_calibration(session.network), "calibration")
    info = get_model_info(session.network)
    fits = []
    for output in filter(has_findings, info.outputs):
        labelled_cases = [case for case in cases if output.name in case.true]
        if not labelled_cases:
            session.note(
                f"The output {output.name} is not calibrated, and may be overconfident: "
                "that takes validation cases (split.val)."
            )
            continue
        coefficients = _fit_with_label_smoothing(output, labelled_cases, _find_offset(info, output))
        source = session.config.dataset.name
        fit = _build_calibration(info, output, labelled_cases, source, CalibrationGoals(), coefficients)
        is_multilabel = task_of(output).several
        first_column = 0  # stands for all, as they share the temperature
        method_name = "Platt scaling" if is_multilabel else describe_calibration(fit, output, first_column)
        session.note(f"The output {output.name} is calibrated on {fit.cases}: {method_name}.", "detail")
        fits.append(fit)
    return {"calibration": tuple(fits)} if fits else {}


def _find_offset(info: ModelInfo, output: OutputSpec) -> Floats:
    """Return what the correction for class weights adds to the logits [K], after any calibration."""
    return -np.log(info.class_weights.get(output.name, np.ones(len(task_of(output).labels(output)))))


def _fit_maximum_likelihood(output: OutputSpec, cases: Sequence[ScoredCase], offset: Floats) -> list[_Coefficients]:
    """Return the coefficients that minimise the log loss."""
    predicted, true = stack_predictions(cases, output)
    is_multilabel = task_of(output).several
    if not is_multilabel:  # one temperature for all classes, and no intercept
        temperature = fit_temperature(output, predicted, true, offset)
        return [_Coefficients(intercept=0, slope=1 / temperature)] * predicted.shape[1]
    coefficients: list[_Coefficients] = []
    for finding, label_offset in zip(list_findings(output, cases), offset.tolist(), strict=True):
        if finding.has_enough_patients:
            intercept, slope = fit_logistic_regression(_compute_logits(output, finding.p), finding.y)
        else:
            intercept, slope = _UNFITTED
        # The regression has fitted the whole intercept. The offset will be added later, so it is subtracted here.
        coefficients.append(_Coefficients(intercept - label_offset, slope))
    return coefficients


def fit_temperature(output: OutputSpec, predicted: Floats, true: Floats, offset: Floats | float = 0.0) -> float:
    """Return the T that minimises the log loss of logits / T + offset, for probabilities [N,K] and the truth [N].

    NaN if there is no such T: every case is right (T → 0), or the model is no better than chance (T → ∞).
    """
    logits = _compute_logits(output, predicted)
    y = encode_binary_targets(output, true)

    def gradient(inverse_temperature: float) -> float:
        """Return the loss's derivative by 1 / T, up to a factor. The loss is convex, so its root is the minimum."""
        scaled = inverse_temperature * logits + offset
        p = special.softmax(scaled, 1) if is_distribution(output) else special.expit(scaled)
        return float(((p - y) * logits).mean())

    has_minimum_in_range = gradient(1 / MAX_TEMPERATURE) < 0 and gradient(1 / MIN_TEMPERATURE) > 1e-12
    if not has_minimum_in_range:
        return math.nan
    return 1 / float(optimize.brentq(gradient, 1 / MAX_TEMPERATURE, 1 / MIN_TEMPERATURE))


def _fit_with_label_smoothing(output: OutputSpec, cases: Sequence[ScoredCase], offset: Floats) -> list[_Coefficients]:
    """Return the coefficients that minimise the log loss with label smoothing, which is stronger for few patients."""
    predicted, true = stack_predictions(cases, output)
    logits = _compute_logits(output, predicted)[..., None]  # [N,K,1]: the scores of a single model
    patients = np.array([case.group_id for case in cases])
    truth = FitTargets.from_output(output, true, patients)
    is_multilabel = task_of(output).several
    if not is_multilabel:  # one slope for all classes, and no intercept
        slope = float(fit_scales(logits, truth, offset=offset).factors[0])
        return [_Coefficients(intercept=0, slope=slope)] * logits.shape[1]
    coefficients: list[_Coefficients] = []
    for column, finding in zip(range(len(offset)), list_findings(output, cases), strict=True):
        scales = fit_scales(logits[:, [column]], truth.column(column), intercept=True, offset=offset[column])
        has_both_outcomes = finding.y.any() and not finding.y.all()
        if has_both_outcomes:
            coefficients.append(_Coefficients(intercept=float(scales.intercept[0]), slope=float(scales.factors[0])))
        else:
            coefficients.append(_UNFITTED)
    return coefficients


def _build_calibration(
    info: ModelInfo,
    output: OutputSpec,
    cases: Sequence[ScoredCase],
    source: str,
    goals: CalibrationGoals,
    coefficients: Sequence[_Coefficients],
) -> Calibration:
    """Return the calibration with these coefficients, shifted to the prevalences in ``goals``, and its thresholds."""
    uncalibrated, _ = stack_predictions(cases, output)
    offset = _find_offset(info, output)
    labels = task_of(output).labels(output)
    fit = Calibration(
        output=output.name,
        slope=tuple(pair.slope if pair.is_usable else 1.0 for pair in coefficients),
        intercept=tuple(pair.intercept if pair.is_usable else 0.0 for pair in coefficients),
        unfitted=tuple(label for label, pair in zip(labels, coefficients, strict=True) if not pair.is_usable),
        prior=(),
        cases=_describe_cases(info, cases, source),
        answers=describe_prediction_unit(info.pooling),
    )

    # The prior is the mean calibrated probability of each class: the prevalence from which any shift starts.
    prior = _apply_calibration(fit, output, uncalibrated, offset).mean(0)
    fit = replace(fit, prior=tuple(prior.tolist()))
    fit = _shift_prevalence(fit, output, goals.get_prevalences(output))

    calibrated = _apply_calibration(fit, output, uncalibrated, offset)
    calibrated_cases = [replace(case, predicted={output.name: p}) for case, p in zip(cases, calibrated, strict=True)]
    thresholds = {
        finding.name: choose_thresholds(finding.p, finding.y, goals.sensitivity)
        for finding in list_findings(output, calibrated_cases, keep_normal_class=True)
        if finding.has_enough_patients
    }
    return replace(fit, thresholds=thresholds)


def _describe_cases(info: ModelInfo, cases: Sequence[ScoredCase], source: str) -> str:
    """Return a text such as "40 validation cases (31 patients) of echonet"."""
    patients = counted(len({case.group_id for case in cases}), "patient")
    reuse_warning = ", which also fitted the pooling: it may remain too sure" if "fitted" in info.pooling else ""
    return f"{len(cases)} validation cases ({patients}) of {source}{reuse_warning}"


def _apply_calibration(fit: Calibration, output: OutputSpec, uncalibrated: Floats, offset: Floats) -> Floats:
    """Return the probabilities [N,K] that the model will give with a calibration and the offset [K]."""
    fit_with_offset = replace(fit, intercept=tuple(np.add(fit.intercept, offset)))
    return fit_with_offset.apply(output, torch.tensor(uncalibrated)).numpy()


def _shift_prevalence(fit: Calibration, output: OutputSpec, prevalences: Floats) -> Calibration:
    """Shift a calibration's intercepts to other prevalences [K] (prior correction).

    Exclusive classes whose prevalence is NaN share the remainder. Independent labels with NaN stay as they are.
    """
    prior = np.array(fit.prior)
    is_unspecified = np.isnan(prevalences)
    if is_unspecified.all():
        return fit
    new_prior = np.where(is_unspecified, prior, prevalences)
    if is_distribution(output) and is_unspecified.any():
        new_prior[is_unspecified] *= (1 - np.nansum(prevalences)) / prior[is_unspecified].sum()
    intercept = np.array(fit.intercept) + _compute_logits(output, new_prior) - _compute_logits(output, prior)
    description = ", ".join(
        f"{value:g} for {name}" for name, value in zip(output.classes, prevalences, strict=True) if value > 0
    )
    cases = f"{fit.cases}; shifted to a prevalence of {description}"
    return replace(fit, intercept=tuple(intercept.tolist()), prior=tuple(new_prior.tolist()), cases=cases)


def _compute_logits(output: OutputSpec, p: Floats) -> Floats:
    return task_of(output).logits(torch.tensor(p)).numpy()
