"""Calibrate a model's probabilities, and choose its decision thresholds, on the validation cases of its run.

A calibration replaces each logit by ``slope * logit + intercept``. Exclusive classes and grades share one slope, the
inverse temperature. Independent labels (a task with ``several``) each get a slope and an intercept: Platt scaling.
There are two entry points:

- `fit_calibration` runs at the end of training. It smooths the labels, so that it works with very few patients.
- `calibrate` is the command. It fits by maximum likelihood, can shift the result to another prevalence, and writes a
  new model file. For models of lesions or anomalies, it changes the threshold instead.

A *finding* is one class, grade or label, seen as a yes-or-no question. The *offset* is the correction for class weights
in training, which is added to the logits after the calibration, and so must be taken into account when fitting it.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy import optimize, special

from medvid.evaluation.analysis.validation_fit import describe_calibration
from medvid.evaluation.evaluator import score_validation
from medvid.evaluation.findings import TOO_FEW, encode_binary_targets, has_findings, list_findings
from medvid.evaluation.gather import stack_predictions
from medvid.fitting.operating_points import adjust_alarms, set_lesion_threshold
from medvid.fitting.patients import HeldOutPredictions, predict_validation
from medvid.fitting.scales import FitTargets, fit_scales
from medvid.fitting.session import Session
from medvid.formatting import counted, escape_control_characters
from medvid.measuring.names import respell
from medvid.prediction.calibration import without_calibration
from medvid.prediction.pooling.bags import is_distribution
from medvid.prediction.predictor import Predictor
from medvid.runs.model_warnings import describe_prediction_unit
from medvid.statistics.calibration import fit_logistic_regression
from medvid.statistics.decisions import SENSITIVITY, choose_thresholds
from medvid.system.abandoned import remove_abandoned
from medvid.system.folder import broadcast_from_main
from medvid.system.progress import Progress
from medvid_core.arrays import Floats
from medvid_core.errors import ConfigError, DataError, did_you_mean, shell_quote
from medvid_core.io import checkpoint
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import get_model_info
from medvid_core.models.calibration import Calibration
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

Coefficients = Sequence[tuple[float, float]]
"""Intercept and slope for each probability of an output; the slope is NaN where no fit is possible."""

_UNFITTED: tuple[float, float] = (0, math.nan)

DEFAULT_NAME = "calibrated"
MIN_TEMPERATURE = 0.01
MAX_TEMPERATURE = 1000.0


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
            if task_of(output).labels(output) == output.classes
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
            is_possible = np.nansum(prevalences) < 1 if has_unnamed_classes else math.isclose(prevalences.sum(), 1)
            if not is_possible:
                raise ConfigError("--prevalence: all classes must add up to 1. Those you leave out share the rest.")


def calibrate(
    run: Path,
    data: str | None = None,
    settings: Sequence[str] = (),
    aims: CalibrationGoals | None = None,
    name: str = DEFAULT_NAME,
) -> Path:
    """Write a calibrated copy of a run's model beside it, and return the file. The run itself stays as it is.

    Args:
        run: a run directory, or a model file in it.
        data: where the run's data are now, if they have moved.
        settings: ``key=value`` overrides, as for ``evaluate``.
        aims: the sensitivity, prevalences or threshold to calibrate for; None for the defaults.
        name: the name of the new file, without ``.safetensors``.

    Raises:
        ConfigError: the model predicts no probabilities for whole cases, or is a cross-validation; impossible goals.
        DataError: the file exists; the data are not the run's; there are too few validation cases.
    """
    predictor = Predictor.load(run)
    accelerator = predictor.accelerator
    stored_model = predictor.stored
    aims = aims or CalibrationGoals()
    if stored_model.runs:
        raise ConfigError(
            "The mean of several models has no validation cases of its own. Name one run: "
            f"{shell_quote(stored_model.runs[0])}"
        )
    if Path(name).name != name:
        raise ConfigError(f"--name {name} must be a plain name, such as screening: the file is written into the run.")
    output_path = stored_model.file.with_name(f"{name.removesuffix('.safetensors')}.safetensors")
    remove_abandoned(output_path.parent)
    if broadcast_from_main(accelerator, output_path.exists):
        raise DataError(f"{output_path} exists already. Remove it, or choose another --name.")
    info, lines = _apply_goals(predictor, data, settings, aims)

    def write() -> None:
        tensors, header = checkpoint.read(stored_model.file)
        checkpoint.write(output_path, tensors, {**header, **info.to_header()})
        print(*map(escape_control_characters, lines), sep="\n")
        Progress().say(
            f"wrote    {output_path}. Use it in place of the run: medvid-run evaluate {shell_quote(output_path)}"
        )

    broadcast_from_main(accelerator, write)
    return output_path


def _apply_goals(
    predictor: Predictor, data: str | None, settings: Sequence[str], goals: CalibrationGoals
) -> tuple[ModelInfo, list[str]]:
    """Adjust the class probabilities, the lesion threshold or the alarms. Return the metadata, and lines to print."""
    sets_threshold = goals.threshold is not None or goals.false_alarms is not None
    if not sets_threshold:
        info = _calibrate_classes(predictor, data, settings, goals)
        return info, _describe_calibrations(info)
    has_class_options = data or settings or goals.prevalence or goals.sensitivity != SENSITIVITY
    if has_class_options:
        raise ConfigError("--threshold and --false-alarms need only the model. Leave out the data and other settings.")
    if predictor.info.lesions:
        return set_lesion_threshold(predictor.info, goals.threshold)
    return adjust_alarms(predictor.info, goals.threshold, goals.false_alarms)


def _calibrate_classes(
    predictor: Predictor, data: str | None, settings: Sequence[str], goals: CalibrationGoals
) -> ModelInfo:
    """Predict the validation cases without any earlier calibration, and return the metadata with a new one."""
    outputs = [output for output in predictor.info.outputs if has_findings(output)]
    if not outputs:
        remedy = "for its lesions, give --threshold" if predictor.info.lesions else "there is nothing to calibrate"
        if predictor.info.alarms:
            remedy = "for its alarms, give --threshold or --false-alarms"
        raise ConfigError(f"{predictor.stored.home} predicts no classes, grades or labels of whole cases: {remedy}.")
    prevalences = {_respell_class(name, outputs): prevalence for name, prevalence in goals.prevalence.items()}
    goals = replace(goals, prevalence=prevalences)
    goals.check(outputs)
    cases, dataset_name = score_validation(predictor.uncalibrated().stored, data, settings)
    return add_calibration(predictor.info, cases, dataset_name, goals)


def _respell_class(name: str, outputs: Sequence[OutputSpec]) -> str:
    """Return ``class``, or ``output/class`` if there are several outputs, as the model spells it."""
    if len(outputs) == 1:
        return respell(name, outputs[0].classes)
    classes = {output.name: output.classes for output in outputs}
    output_name, _, label = name.partition("/")
    output_name = respell(output_name, classes)
    return f"{output_name}/{respell(label, classes[output_name])}" if label and output_name in classes else name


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
        if labelled_cases := [case for case in cases if output.name in case.true]:
            coefficients = _fit_with_label_smoothing(output, labelled_cases, _find_offset(info, output))
            fit = _build_calibration(
                info, output, labelled_cases, session.config.dataset.name, CalibrationGoals(), coefficients
            )
            method_name = "Platt scaling" if task_of(output).several else describe_calibration(fit, output, 0)
            session.note(f"The output {output.name} is calibrated on {fit.cases}: {method_name}.", "detail")
            fits.append(fit)
        else:
            session.note(
                f"The output {output.name} is not calibrated, and may be overconfident: "
                "that takes validation cases (split.val)."
            )
    return {"calibration": tuple(fits)} if fits else {}


def _find_offset(info: ModelInfo, output: OutputSpec) -> Floats:
    """Return what the correction for class weights adds to the logits [K], after any calibration."""
    return -np.log(info.class_weights.get(output.name, np.ones(len(task_of(output).labels(output)))))


def _fit_maximum_likelihood(output: OutputSpec, cases: Sequence[ScoredCase], offset: Floats) -> Coefficients:
    """Return the coefficients that minimise the log loss."""
    predicted, true = stack_predictions(cases, output)
    has_independent_labels = task_of(output).several
    if not has_independent_labels:  # one temperature for all classes, and no intercept
        temperature = fit_temperature(output, predicted, true, offset)
        return [(0, 1 / temperature)] * predicted.shape[1]
    coefficients: list[tuple[float, float]] = []
    for finding, label_offset in zip(list_findings(output, cases), offset.tolist(), strict=True):
        if finding.has_enough_patients:
            intercept, slope = fit_logistic_regression(_compute_logits(output, finding.p), finding.y)
        else:
            intercept, slope = _UNFITTED
        # The regression has fitted the whole intercept. The offset will be added later, so it is subtracted here.
        coefficients.append((intercept - label_offset, slope))
    return coefficients


def _fit_with_label_smoothing(output: OutputSpec, cases: Sequence[ScoredCase], offset: Floats) -> Coefficients:
    """Return the coefficients that minimise the log loss with label smoothing, which is stronger for few patients."""
    predicted, true = stack_predictions(cases, output)
    logits = _compute_logits(output, predicted)[..., None]
    patients = np.array([case.group_id for case in cases])
    truth = FitTargets.from_output(output, true, patients)
    has_independent_labels = task_of(output).several
    if not has_independent_labels:  # one slope for all classes, and no intercept
        slope = float(fit_scales(logits, truth, offset=offset).factors[0])
        return [(0, slope)] * logits.shape[1]
    coefficients: list[tuple[float, float]] = []
    for column, finding in zip(range(len(offset)), list_findings(output, cases), strict=True):
        scales = fit_scales(logits[:, [column]], truth.column(column), intercept=True, offset=offset[column])
        has_both_outcomes = finding.y.any() and not finding.y.all()
        if has_both_outcomes:
            coefficients.append((float(scales.intercept[0]), float(scales.factors[0])))
        else:
            coefficients.append(_UNFITTED)
    return coefficients


def _build_calibration(
    info: ModelInfo,
    output: OutputSpec,
    cases: Sequence[ScoredCase],
    source: str,
    goals: CalibrationGoals,
    coefficients: Coefficients,
) -> Calibration:
    """Return the calibration with these coefficients, shifted to the prevalences in ``goals``, and its thresholds."""
    predicted, _ = stack_predictions(cases, output)
    labels = task_of(output).labels(output)
    patients = counted(len({case.group_id for case in cases}), "patient")
    reuse_warning = ", which also fitted the pooling: it may remain too sure" if "fitted" in info.pooling else ""
    # A negative slope would reverse the ranking, so such a label stays uncalibrated, as does one without a fit.
    slopes = tuple(slope if slope > 0 else 1.0 for _, slope in coefficients)
    intercepts = tuple(intercept if slope > 0 else 0.0 for intercept, slope in coefficients)
    unfitted_labels = tuple(label for label, (_, slope) in zip(labels, coefficients, strict=True) if not slope > 0)
    fit = Calibration(
        output=output.name,
        slope=slopes,
        intercept=intercepts,
        unfitted=unfitted_labels,
        prior=(),
        cases=f"{len(cases)} validation cases ({patients}) of {source}{reuse_warning}",
        answers=describe_prediction_unit(info.pooling),
    )

    def apply_fit(fit: Calibration) -> Floats:
        """Return the probabilities that the model will give with this calibration and the class weights' offset."""
        corrected = replace(fit, intercept=tuple(np.add(fit.intercept, _find_offset(info, output))))
        return corrected.apply(output, torch.tensor(predicted)).numpy()

    # The prior is the mean calibrated probability of each class: the prevalence from which any shift starts.
    fit = replace(fit, prior=tuple(apply_fit(fit).mean(0).tolist()))
    fit = _shift_prevalence(fit, output, goals.get_prevalences(output))
    calibrated_cases = [
        replace(case, predicted={output.name: p}) for case, p in zip(cases, apply_fit(fit), strict=True)
    ]
    thresholds = {
        finding.name: choose_thresholds(finding.p, finding.y, goals.sensitivity)
        for finding in list_findings(output, calibrated_cases, keep_normal_class=True)
        if finding.has_enough_patients
    }
    return replace(fit, thresholds=thresholds)


def _compute_logits(output: OutputSpec, p: Floats) -> Floats:
    return task_of(output).logits(torch.tensor(p)).numpy()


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


def _describe_calibrations(info: ModelInfo) -> list[str]:
    lines = []
    fits = {fit.output: fit for fit in info.calibration}
    for output in filter(has_findings, info.outputs):
        if (fit := fits.get(output.name)) is None:
            lines.append(f"{output.name}: not calibrated: {TOO_FEW}")
            continue
        lines.append(f"{output.name}: {fit.cases}")
        for column, label in enumerate(task_of(output).labels(output)):
            thresholds = ", ".join(f"{value:.4g} ({rule})" for rule, value in fit.thresholds.get(label, {}).items())
            lines.append(
                f"  {label}: {describe_calibration(fit, output, column)}; thresholds: {thresholds or 'too few cases'}"
            )
    return lines
