"""Measures of calibration, thresholds and prevalence, against MONAI, scikit-learn and known truths."""

import math

import numpy as np
import pytest
import torch
from monai.metrics import CalibrationErrorMetric
from scipy.special import expit, logit
from sklearn.calibration import calibration_curve
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import brier_score_loss, precision_score, roc_curve

from medvid import create_metric
from medvid.evaluation.analysis.calibration import compute_operating_points
from medvid.evaluation.findings import Finding
from medvid.statistics import decisions
from medvid.statistics.calibration import adaptive_ece, assign_bins, ece, ece_by_chance, intercept, slope
from medvid_core import OutputSpec
from medvid_core.tasks.scored_case import ScoredCase

Z = np.random.default_rng(0).normal(0, 3, 1000)
P, Y = expit(Z), np.random.default_rng(1).random(1000) < expit(Z / 2 - 1)


def test_ece():
    theirs = CalibrationErrorMetric(num_bins=10)(torch.tensor(P)[None, None], torch.tensor(Y).float()[None, None])
    assert ece(P, Y) == pytest.approx(float(theirs), abs=1e-6)
    observed, predicted = calibration_curve(Y[:200], P[:200], n_bins=10, strategy="quantile")
    assert adaptive_ece(P[:200], Y[:200]) == pytest.approx(np.abs(observed - predicted).mean())
    assert math.isnan(adaptive_ece(P[:199], Y[:199]))
    assert ece_by_chance(np.full(100, 0.5)) == pytest.approx(0.05 * (2 / math.pi) ** 0.5, rel=0.15)
    assert assign_bins(np.array([0, 0.1, 0.3, 0.31, 1])).tolist() == [0, 0, 2, 3, 9]


def test_intercept_and_slope():
    assert slope(P, Y) == pytest.approx(LogisticRegression(C=1e12, tol=1e-9).fit(Z[:, None], Y).coef_.item(), rel=1e-5)
    assert intercept(np.full(1000, 0.8), Y) == pytest.approx(logit(Y.mean()) - logit(0.8))
    assert math.isnan(slope(P, P > 0.4))
    assert 0 < slope(P.round(), Y) < 0.1


@pytest.mark.parametrize("classes", ["ab", "abc"])
def test_metrics(classes):
    rng, output = np.random.default_rng(0), OutputSpec(name="y", task="classification", classes=tuple(classes))
    p, y = rng.dirichlet(np.ones(len(classes)), 50), rng.integers(len(classes), size=50)
    cases = [
        ScoredCase(case_id=str(k), group_id="p", predicted={"y": p[k]}, true={"y": np.array(y[k], float)})
        for k in range(50)
    ]
    assert create_metric("brier", [output]).summarise(cases) == {"brier": pytest.approx(brier_score_loss(y, p))}
    found = create_metric("ece", [output]).summarise(cases)
    assert found["ece"] == pytest.approx(np.mean([ece(p[:, k], y == k) for k in range(len(classes))]))
    top = [torch.tensor(values).float()[None, None] for values in (p.max(1), p.argmax(1) == y)]
    assert found["ece/top-class"] == pytest.approx(float(CalibrationErrorMetric(num_bins=15)(*top)), abs=1e-6)


@pytest.mark.parametrize("p", [P, P.round(1)])
def test_thresholds(p):
    false, true, _ = roc_curve(Y, p, drop_intermediate=False)
    places = np.argmax(true >= 0.9), np.argmax(true - false)
    for threshold, at in zip(decisions.choose_thresholds(p, Y).values(), places, strict=True):
        rates = decisions.compute_sensitivity_specificity(p, Y, threshold)
        assert rates == pytest.approx((true[at], 1 - false[at]))
        wanted = precision_score(Y, p >= threshold), precision_score(~Y, p < threshold)
        assert decisions.predictive_values(*rates, Y.mean()) == pytest.approx(wanted)


def test_ten_patients_without_an_error_are_no_proof():
    y = np.arange(40) < 20
    values = compute_operating_points(Finding("ill", 1, y * 0.9, y, np.arange(40) // 2), {"rule": 0.5}, 0.01)[0][
        "values"
    ]
    assert values["sensitivity"] == pytest.approx([1, 10 / (10 + 1.96**2), 1], abs=1e-4)
    assert math.isnan(values["ppv@0.01"][1])


def test_net_benefit():
    p, y = np.array([0.9, 0.2, 0.1, 0.3, 0.1]), np.arange(5) < 3
    assert decisions.net_benefit(p, y, np.array([0.2, 0.5])) == pytest.approx([2 / 5 - 1 / 5 / 4, 1 / 5])


def test_em_finds_the_prevalence_where_the_mean_does_not():
    p = expit(2 * np.random.default_rng(0).normal(np.where(np.arange(5000) < 500, 1, -1)))  # exact for one half
    assert p.mean() > 0.25
    assert decisions.estimate_prevalence(np.c_[1 - p, p], np.full(2, 0.5)) == pytest.approx([0.9, 0.1], abs=0.015)
