"""What an evaluation finds out about probabilities, as plain data: ``probabilities`` in ``summary.json``.

A measured value is ``[value, low, high]``, with its 95 % interval over patients; NaN where undefined.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch

from medvid.evaluation.findings import Finding, findings, has_findings
from medvid.evaluation.gather import together
from medvid.evaluation.scored import Scored
from medvid.prediction.pooling.bags import are_shares
from medvid.statistics import decisions
from medvid.statistics.calibration import adaptive_ece, bins_of, brier, ece, ece_by_chance, intercept, slope
from medvid.statistics.curves import auroc
from medvid.statistics.intervals import bootstrap_places, bound_share, find_wilson_ends
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import describe
from medvid_core.models.info import Calibration
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

Plain = dict[str, Any]

RESAMPLES = 1000
MEASURES = (ece, adaptive_ece, brier, intercept, slope, auroc)
RISKS = np.arange(1, 100) / 100
"""The thresholds of a decision curve."""
NO_FIT = "not calibrated"
"""The ``method`` of an output for which the model holds no calibration."""


def assess(scored: Scored) -> list[Plain]:
    """Return an entry for every finding of every output that has probabilities for whole cases."""
    cases = [row.scored for row in scored.rows if row["scored_frames"] and row.scored]
    outputs = filter(has_findings, scored.scorer.outputs)
    each = [(output, finding) for output in outputs for finding in findings(output, cases)]
    if not each:
        return []
    with scored.progress:
        return [_entry(scored, output, one, cases) for output, one in scored.progress.track(each, "probabilities")]


@dataclass(frozen=True)
class _Carried:
    """What a finding keeps from validation; ``prior`` [K] is None unless its probability is calibrated."""

    method: str
    prior: Floats | None = None
    thresholds: Mapping[str, float] = field(default_factory=dict)


def _from_validation(scored: Scored, output: OutputSpec, column: int) -> _Carried:
    """Trace a scored probability back to the model's own, which a mapping may have renamed, moved or merged."""
    info = describe(scored.model)
    matching = scored.scorer.matching
    fit = next((fit for fit in info.calibration if fit.output == output.name), None)
    if fit is None:
        return _Carried(NO_FIT)

    def mapped(values: Floats) -> Floats:
        return matching.convert({output.name: torch.tensor(values)})[output.name].numpy() if matching else values

    own = next(own for own in info.outputs if own.name == output.name)
    source, *merged = np.flatnonzero(mapped(np.eye(len(fit.prior)))[:, column]).tolist()
    label = task_of(own).labels(own)[source]
    prior = None if label in fit.unfitted else mapped(np.array(fit.prior))
    if not merged:
        return _Carried(method(fit, own, source), prior, fit.thresholds.get(label, {}))
    if are_shares(own):
        return _Carried(f"{method(fit, own, source)}; merged classes have no threshold from validation", prior)
    return _Carried("not calibrated: it is the largest probability of several merged labels")


def _entry(scored: Scored, output: OutputSpec, finding: Finding, cases: Sequence[ScoredCase]) -> Plain:
    counts = {"cases": len(finding.y), "patients": len(set(finding.patients)), "positive": int(finding.y.sum())}
    entry: Plain = {"output": output.name, "finding": finding.name, **counts, "too_few": not finding.enough}
    if not finding.enough:
        return entry
    settings = scored.scorer.settings
    known = _from_validation(scored, output, finding.column)
    entry["method"] = known.method
    entry["operating_points"] = operating_points(finding, known.thresholds, settings.prevalence)
    if known.prior is None:
        return entry | {"uncalibrated": reliability(finding)}
    raw = [replace(case, predicted=case.uncalibrated) for case in cases]
    entry["uncalibrated"] = reliability(findings(output, raw, both=True)[finding.column])
    entry["calibrated"] = reliability(finding)
    entry["prevalence"] = _prevalence(finding, known.prior, together(cases, output)[0] if are_shares(output) else None)
    if settings.consecutive:
        entry["decision_curve"] = {
            "threshold": RISKS.tolist(),
            "model": decisions.net_benefit(finding.p, finding.y, RISKS).tolist(),
            "treat_all": decisions.net_benefit(np.ones_like(finding.p), finding.y, RISKS).tolist(),
        }
    return entry


def _measured(finding: Finding, measure: Callable[[Floats, Bools], Mapping[str, float]], **shares: Bools) -> Plain:
    """Return values with intervals, unless over 5 % of resamples have none. ``shares`` mark the cases that count."""
    found = bootstrap_places(finding.patients, lambda drawn: measure(finding.p[drawn], finding.y[drawn]), RESAMPLES)
    found |= {name: bound_share(found[name], len(set(finding.patients[among]))) for name, among in shares.items()}
    return {
        name: [i.value, i.low, i.high] if i.undefined <= 0.05 else [i.value, math.nan, math.nan]
        for name, i in found.items()
    }


def reliability(finding: Finding) -> Plain:
    """Return the `MEASURES`, and the occupied ``bins`` of a reliability diagram, with Wilson's intervals over cases."""
    bins = bins_of(finding.p)
    found = []
    for number in np.unique(bins).tolist():
        p = finding.p[bins == number]
        y = finding.y[bins == number]
        observed = [float(y.mean()), *find_wilson_ends(float(y.mean()), len(y))]
        found.append({"bin": number, "cases": len(p), "predicted": float(p.mean()), "observed": observed})
    measured = _measured(finding, lambda p, y: {measure.__name__: measure(p, y) for measure in MEASURES})
    return measured | {"ece_by_chance": ece_by_chance(finding.p, _group_by_truth(finding)), "bins": found}


def _group_by_truth(finding: Finding) -> Integers | None:
    """Return the number of each case's patient [N] if the finding belongs to patients; None if it varies in them."""
    patients = np.unique(finding.patients, return_inverse=True)[1]
    mixed_count = len(np.intersect1d(patients[finding.y], patients[~finding.y]))
    prevalence = finding.y.mean()
    sizes = np.bincount(patients)
    mixed_if_independent = (1 - prevalence**sizes - (1 - prevalence) ** sizes)[sizes > 1].sum()
    return patients if mixed_count < mixed_if_independent / 2 else None


def operating_points(finding: Finding, thresholds: Mapping[str, float], prevalence: float | None) -> list[Plain]:
    """Return the results at thresholds from validation, by rule; last, without intervals, the best possible one."""
    named = {f"@{prevalence:g}": prevalence} if prevalence else {}

    def at(p: Floats, y: Bools, threshold: float) -> dict[str, float]:
        rates = decisions.rates(p, y, threshold)
        found = dict(zip(("sensitivity", "specificity"), rates, strict=True))
        for where, share in {"": float(y.mean()), **named}.items():
            found[f"ppv{where}"], found[f"npv{where}"] = decisions.predictive_values(*rates, share)
        return found

    def carried(rule: str, threshold: float) -> Plain:
        is_called = finding.p >= threshold
        shares = {"sensitivity": finding.y, "specificity": ~finding.y, "ppv": is_called, "npv": ~is_called}
        values = _measured(finding, lambda p, y: at(p, y, threshold), **shares)
        return {"rule": rule, "chosen_on": "validation", "threshold": threshold, "values": values}

    best = decisions.youden(finding.p, finding.y)
    values = {name: [value, math.nan, math.nan] for name, value in at(finding.p, finding.y, best).items()}
    own = {"rule": "best possible", "chosen_on": "these cases", "threshold": best, "values": values}
    return [*(carried(rule, threshold) for rule, threshold in thresholds.items()), own]


def _prevalence(finding: Finding, prior: Floats, classes: Floats | None) -> Plain:
    """Estimate the prevalence without the ground truth; ``classes``: all probabilities [N,K], if they add up to 1."""
    column = finding.column
    if classes is None:
        classes = np.stack([1 - finding.p, finding.p], 1)
        prior = np.array([1 - prior[column], prior[column]])
        column = 1
    estimate = decisions.estimate_prevalence(classes, prior)
    after = brier(decisions.shifted(classes, prior, estimate)[:, column], finding.y)
    return {"assumed": float(prior[column]), "estimated": float(estimate[column]), "brier_if_shifted": after}


def method(fit: Calibration, output: OutputSpec, column: int) -> str:
    """Say how one of an output's probabilities is calibrated."""
    label = task_of(output).labels(output)[column]
    if label in fit.unfitted:
        why = "the model is flawless on the validation cases, or no better than chance"
        return f"not calibrated: {why if label in fit.thresholds else 'too few validation cases'}"
    if task_of(output).several:
        return f"Platt scaling, a = {fit.intercept[column]:.3f}, b = {fit.slope[column]:.3f}"
    return f"temperature {1 / fit.slope[column]:.3f}"
