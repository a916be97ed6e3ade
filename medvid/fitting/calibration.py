"""Fit a model's calibration and thresholds on the validation cases of its run, and write them to a new model file."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy import optimize, special

from medvid.evaluation.analysis.calibration import method
from medvid.evaluation.evaluator import score_validation
from medvid.evaluation.findings import TOO_FEW, events, findings, has_findings
from medvid.evaluation.gather import together
from medvid.fitting.patients import LeftOut, predict_validation
from medvid.fitting.scales import Truth, fit_scales
from medvid.fitting.session import Session
from medvid.fitting.thresholds import AlarmCurve
from medvid.formatting import counted, printable
from medvid.measuring.names import respell
from medvid.prediction.calibration import uncalibrated
from medvid.prediction.pooling.bags import are_shares
from medvid.prediction.predictor import Predictor
from medvid.runs.cautions import answers_for
from medvid.statistics.calibration import logistic
from medvid.statistics.decisions import SENSITIVITY, choose_thresholds
from medvid.system.abandoned import remove_abandoned
from medvid.system.folder import from_main
from medvid.system.progress import Progress
from medvid_core.arrays import Floats
from medvid_core.errors import ConfigError, DataError, did_you_mean, quoted
from medvid_core.io import checkpoint
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import describe
from medvid_core.models.info import Calibration, ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

Pairs = Sequence[tuple[float, float]]
"""Intercept and slope for each probability of an output; the slope is NaN where no fit is possible."""

NAME = "calibrated"
COLDEST, HOTTEST = 0.01, 1000.0


@dataclass(frozen=True)
class Aims:
    """What a calibrated model is for.

    Attributes:
        sensitivity: that one of the thresholds must reach on the validation cases, above 0 and at most 1.
        prevalence: by class or label (or ``output/class``), its share where the model will be used.
        threshold: the anomaly score above which it raises alarms, or the peak probability that a lesion needs.
        false_alarms: how many of these it may raise in an hour of normal video, if no threshold is given.
    """

    sensitivity: float = SENSITIVITY
    prevalence: Mapping[str, float] = field(default_factory=dict)
    threshold: float | None = None
    false_alarms: float | None = None

    def shares(self, output: OutputSpec) -> Floats:
        """Return the prevalence of each of an output's probabilities, [K]; NaN where none is named."""
        named, labels = self.prevalence, task_of(output).labels(output)
        return np.array([named.get(f"{output.name}/{label}", named.get(label, math.nan)) for label in labels])

    def check(self, outputs: Sequence[OutputSpec]) -> None:
        """Raise a ConfigError if the aims are impossible for these outputs."""
        if not 0 < self.sensitivity <= 1:
            raise ConfigError(f"--sensitivity {self.sensitivity:g} must be above 0 and at most 1, such as 0.9.")
        pairs = [(o.name, label) for o in outputs if task_of(o).labels(o) == o.classes for label in o.classes]
        known = [label if len(outputs) == 1 else f"{name}/{label}" for name, label in pairs]
        for name, share in self.prevalence.items():
            if name not in known:
                choice = ", ".join(known) or "none, as grades cannot be shifted"
                raise ConfigError(f"--prevalence: there is no {name!r}.{did_you_mean(name, known)} Known: {choice}.")
            if not 0 < share < 1:
                raise ConfigError(f"--prevalence {name}={share:g} must lie between 0 and 1: 0.05 for 5 %.")
        for shares in map(self.shares, filter(are_shares, outputs)):
            if not (np.nansum(shares) < 1 if np.isnan(shares).any() else math.isclose(shares.sum(), 1)):
                raise ConfigError("--prevalence: all classes must add up to 1. Those you leave out share the rest.")


def calibrate(
    run: Path, data: str | None = None, settings: Sequence[str] = (), aims: Aims | None = None, name: str = NAME
) -> Path:
    """Write a calibrated copy of a run's model beside it, and return the file. The run itself stays as it is.

    Args:
        run: a run directory, or a model file in it.
        data: where the run's data are now, if they have moved.
        settings: ``key=value`` words, as for ``evaluate``.
        aims: sensitivity and prevalence; None for the defaults.
        name: of the new file, without ``.safetensors``.

    Raises:
        ConfigError: the model predicts no probabilities for whole cases, or is a cross-validation; impossible aims.
        DataError: the file exists; the data are not the run's; there are too few validation cases.
    """
    predictor = Predictor.load(run)
    accelerator = predictor.accelerator
    loaded = predictor.stored
    aims = aims or Aims()
    if loaded.runs:
        raise ConfigError(
            f"The mean of several models has no validation cases of its own. Name one run: {quoted(loaded.runs[0])}"
        )
    if Path(name).name != name:
        raise ConfigError(f"--name {name} must be a plain name, such as screening: the file is written into the run.")
    out = loaded.file.with_name(f"{name.removesuffix('.safetensors')}.safetensors")
    remove_abandoned(out.parent)
    if from_main(accelerator, out.exists):
        raise DataError(f"{out} exists already. Remove it, or choose another --name.")
    if aims.threshold is None and aims.false_alarms is None:
        info = _calibrate_classes(predictor, data, settings, aims)
        lines = _in_lines(info)
    elif data or settings or aims.prevalence or aims.sensitivity != SENSITIVITY:
        raise ConfigError("--threshold and --false-alarms need only the model. Leave out the data and other settings.")
    elif predictor.info.lesions:
        if aims.threshold is None or not 0 <= aims.threshold < 1:
            raise ConfigError("For lesions, give a --threshold from 0 to below 1. The report shows what each finds.")
        info = replace(predictor.info, lesions={**predictor.info.lesions, "threshold": aims.threshold})
        lines = [f"A lesion needs a peak of {aims.threshold:g}."]
    else:
        info, lines = _move_alarms(predictor.info, aims)

    def write() -> None:
        tensors, header = checkpoint.read(loaded.file)
        checkpoint.write(out, tensors, {**header, **info.to_header()})
        print(*map(printable, lines), sep="\n")
        Progress().say(f"wrote    {out}. Use it in place of the run: medvid-run evaluate {quoted(out)}")

    from_main(accelerator, write)
    return out


def _calibrate_classes(predictor: Predictor, data: str | None, settings: Sequence[str], aims: Aims) -> ModelInfo:
    outputs = [output for output in predictor.info.outputs if has_findings(output)]
    if not outputs:
        remedy = "for its lesions, give --threshold" if predictor.info.lesions else "there is nothing to calibrate"
        if predictor.info.alarms:
            remedy = "for its alarms, give --threshold or --false-alarms"
        raise ConfigError(f"{predictor.stored.home} predicts no classes, grades or labels of whole cases: {remedy}.")
    aims = replace(aims, prevalence={_respell_class(name, outputs): share for name, share in aims.prevalence.items()})
    aims.check(outputs)
    return with_calibration(predictor.info, *score_validation(predictor.uncalibrated().stored, data, settings), aims)


def _move_alarms(info: ModelInfo, aims: Aims) -> tuple[ModelInfo, list[str]]:
    """Return the description with another point on each curve of alarms, and the new rules in words."""
    curves = {name: curve for name in info.alarms if (curve := AlarmCurve.find(info, name))}
    if not curves:
        raise ConfigError("This model raises no alarms. Train one on anomalies, with normal validation videos.")
    alarms, lines = dict(info.alarms), []
    for name, curve in curves.items():
        if aims.threshold is None:
            rule = curve.choose_by_rate(aims.false_alarms or 0)
            if not rule.false_alarms_per_hour <= (aims.false_alarms or 0) or name not in info.alarm_curves:
                raise ConfigError(
                    f"The normal video that was left out in training cannot support --false-alarms "
                    f"{aims.false_alarms:g}. It supports {rule.false_alarms_per_hour:g}. Give a --threshold instead."
                )
        elif math.isfinite(aims.threshold) and len(curves) == 1:
            rule = curve.choose_by_threshold(aims.threshold)
        else:
            raise ConfigError("--threshold takes a finite score of a single output. Otherwise, give --false-alarms.")
        alarms[name] = {**alarms[name], **asdict(rule)}
        lines.append(f"{name}: {rule.describe()}")
    return replace(info, alarms=alarms), lines


def _respell_class(name: str, outputs: Sequence[OutputSpec]) -> str:
    """Return ``class``, or ``output/class`` if there are several outputs, as the model spells it."""
    if len(outputs) == 1:
        return respell(name, outputs[0].classes)
    classes = {output.name: output.classes for output in outputs}
    head, _, label = name.partition("/")
    head = respell(head, classes)
    return f"{head}/{respell(label, classes[head])}" if label and head in classes else name


def with_calibration(info: ModelInfo, cases: Sequence[ScoredCase], source: str, aims: Aims) -> ModelInfo:
    """Return a model's description with the calibration that fits its validation cases, from the data ``source``.

    Raises:
        DataError: there are too few patients for every output.
    """
    fits = []
    for output in filter(has_findings, info.outputs):
        known = [case for case in cases if output.name in case.true]
        if any(finding.enough for finding in findings(output, known)):
            fits.append(_fit(info, output, known, source, aims, _exact(output, known, _find_offset(info, output))))
    if not fits:
        raise DataError(
            f"Too few validation cases to calibrate ({len(cases)}): {TOO_FEW}. Train again with a larger split.val."
        )
    return replace(info, calibration=tuple(fits))


def fit_calibration(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Fit `ModelInfo.calibration` if ``train.calibrate`` asks, from any number of validation patients."""
    if not session.config.train.calibrate:
        return {}
    cases = predict_validation(session, uncalibrated(session.network), "calibration")
    info = describe(session.network)
    fits = []
    for output in filter(has_findings, info.outputs):
        if known := [case for case in cases if output.name in case.true]:
            pairs = _cautious(output, known, _find_offset(info, output))
            fit = _fit(info, output, known, session.config.dataset.name, Aims(), pairs)
            how = "Platt scaling" if task_of(output).several else method(fit, output, 0)
            session.note(f"{output.name} is calibrated on {fit.cases}: {how}", "detail")
            fits.append(fit)
        else:
            session.note(
                f"{output.name} is not calibrated, and may be too sure: that takes validation cases (split.val)"
            )
    return {"calibration": tuple(fits)} if fits else {}


def _find_offset(info: ModelInfo, output: OutputSpec) -> Floats:
    """Return what the correction for class weights adds to the logits [K], after any calibration."""
    return -np.log(info.class_weights.get(output.name, np.ones(len(task_of(output).labels(output)))))


def _exact(output: OutputSpec, cases: Sequence[ScoredCase], offset: Floats) -> Pairs:
    """Return what minimises the log loss."""
    predicted, true = together(cases, output)
    if task_of(output).several:
        pairs = [logistic(_logits(output, f.p), f.y) if f.enough else (0, math.nan) for f in findings(output, cases)]
        return [(intercept - shift, slope) for (intercept, slope), shift in zip(pairs, offset.tolist(), strict=True)]
    return [(0, 1 / temperature(output, predicted, true, offset))] * predicted.shape[1]


def _cautious(output: OutputSpec, cases: Sequence[ScoredCase], offset: Floats) -> Pairs:
    """Return what minimises `Truth.errors`, which allows for the number of patients."""
    predicted, true = together(cases, output)
    logits = _logits(output, predicted)[..., None]
    truth = Truth.of(output, true, np.array([case.group_id for case in cases]))
    if not task_of(output).several:
        return [(0, float(fit_scales(logits, truth, offset=offset).factors[0]))] * logits.shape[1]
    each = (fit_scales(logits[:, [k]], truth.column(k), intercept=True, offset=offset[k]) for k in range(len(offset)))
    seen = [found.y.any() and not found.y.all() for found in findings(output, cases)]
    return [
        (float(one.intercept[0]), float(one.factors[0])) if both else (0, math.nan)
        for one, both in zip(each, seen, strict=True)
    ]


def _fit(
    info: ModelInfo, output: OutputSpec, cases: Sequence[ScoredCase], source: str, aims: Aims, pairs: Pairs
) -> Calibration:
    predicted = together(cases, output)[0]
    labels = task_of(output).labels(output)
    patients = counted(len({case.group_id for case in cases}), "patient")
    reused = ", which also fitted the pooling: it may remain too sure" if "fitted" in info.pooling else ""
    fit = Calibration(
        output=output.name,
        slope=tuple(b if b > 0 else 1.0 for _, b in pairs),  # a negative one would reverse the ranking
        intercept=tuple(a if b > 0 else 0.0 for a, b in pairs),
        unfitted=tuple(label for label, (_, b) in zip(labels, pairs, strict=True) if not b > 0),
        prior=(),
        cases=f"{len(cases)} validation cases ({patients}) of {source}{reused}",
        answers=answers_for(info.pooling),
    )

    def applied(fit: Calibration) -> Floats:
        corrected = replace(fit, intercept=tuple(np.add(fit.intercept, _find_offset(info, output))))
        return corrected.apply(output, torch.tensor(predicted)).numpy()

    fit = _shift(replace(fit, prior=tuple(applied(fit).mean(0).tolist())), output, aims.shares(output))
    after = [replace(case, predicted={output.name: p}) for case, p in zip(cases, applied(fit), strict=True)]
    enough = [finding for finding in findings(output, after, both=True) if finding.enough]
    return replace(fit, thresholds={one.name: choose_thresholds(one.p, one.y, aims.sensitivity) for one in enough})


def _logits(output: OutputSpec, p: Floats) -> Floats:
    return task_of(output).logits(torch.tensor(p)).numpy()


def temperature(output: OutputSpec, predicted: Floats, true: Floats, offset: Floats | float = 0.0) -> float:
    """Return the T that minimises the log loss of logits / T + offset, for probabilities [N,K] and the truth [N].

    NaN if there is no such T: every case is right (T → 0), or the model is no better than chance (T → ∞).
    """
    logits, y = _logits(output, predicted), events(output, true)

    def gradient(inverse: float) -> float:
        scaled = inverse * logits + offset
        p = special.softmax(scaled, 1) if are_shares(output) else special.expit(scaled)
        return float(((p - y) * logits).mean())

    if not (gradient(1 / HOTTEST) < 0 and gradient(1 / COLDEST) > 1e-12):
        return math.nan
    return 1 / float(optimize.brentq(gradient, 1 / HOTTEST, 1 / COLDEST))


def _shift(fit: Calibration, output: OutputSpec, shares: Floats) -> Calibration:
    """Move a calibration to other prevalences [K]. Classes with NaN share the rest; such labels stay as they are."""
    prior, free = np.array(fit.prior), np.isnan(shares)
    if free.all():
        return fit
    wanted = np.where(free, prior, shares)
    if are_shares(output) and free.any():
        wanted[free] *= (1 - np.nansum(shares)) / prior[free].sum()
    moved = np.array(fit.intercept) + _logits(output, wanted) - _logits(output, prior)
    named = ", ".join(f"{share:g} for {name}" for name, share in zip(output.classes, shares, strict=True) if share > 0)
    cases = f"{fit.cases}; shifted to a prevalence of {named}"
    return replace(fit, intercept=tuple(moved.tolist()), prior=tuple(wanted.tolist()), cases=cases)


def _in_lines(info: ModelInfo) -> list[str]:
    lines, fits = [], {fit.output: fit for fit in info.calibration}
    for output in filter(has_findings, info.outputs):
        if (fit := fits.get(output.name)) is None:
            lines.append(f"{output.name}: not calibrated: {TOO_FEW}")
            continue
        lines.append(f"{output.name}: {fit.cases}")
        for column, label in enumerate(task_of(output).labels(output)):
            cuts = ", ".join(f"{value:.4g} ({rule})" for rule, value in fit.thresholds.get(label, {}).items())
            lines.append(f"  {label}: {method(fit, output, column)}; thresholds: {cuts or 'too few cases'}")
    return lines
