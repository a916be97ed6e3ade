"""Ridge regression whose strength and confidence come from leaving out one patient at a time.

Classes are fitted as numbers, 1 or 0, and the left-out scores are scaled to probabilities (prevalidation: Tibshirani
and Efron, 2002). Unlike logistic regression, this gives every left-out score in closed form, so no random folds are
drawn. scikit-learn has that shortcut only for single cases, whose patient would stay in the fit.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np

from medvid.fitting.scales import LEAST, Patients, Truth, fit_scales
from medvid_core.arrays import Floats

STRENGTHS = np.logspace(2, -4, 13)
"""The penalties that are tried, per standardised feature: from hardly any fit to hardly any penalty."""


@dataclass(frozen=True)
class Fit:
    """Logits or standardised numbers, ``x @ weight.T + bias``.

    Attributes:
        weight: [K,D].
        bias: [K].
        losses: of each case while its patient was left out, [N].
        left_out: the answers that gave these losses, [N,K]; NaN where there is none.
        are_constant: for each part that was fitted by itself, whether those patients gave its features no weight.
    """

    weight: Floats
    bias: Floats
    losses: Floats
    left_out: Floats
    are_constant: tuple[bool, ...] = (False,)


def ridge_path(x: Floats, y: Floats, weights: Floats, patients: Patients) -> Iterator[tuple[Floats, Floats, Floats]]:
    """Yield coefficients [D,K], intercept [K] and left-out predictions [N,K] for each of `STRENGTHS`.

    With H the hat matrix and e the residuals, those of a patient g who is left out are (I - H_gg)⁻¹ e_g.

    Args:
        x: standardised features [N,D].
        y: targets [N,K].
        weights: of the cases, [N].
        patients: [N], at least two different ones.
    """
    root = np.sqrt(weights)[:, None]
    x_mean, y_mean = np.average(x, 0, weights), np.average(y, 0, weights)
    u, singular, vt = np.linalg.svd(root * (x - x_mean), full_matrices=False)
    centred, constant = root * (y - y_mean), root / np.sqrt(weights.sum())
    projected = u.T @ centred
    groups = [np.flatnonzero(patients == patient) for patient in np.unique(patients)]
    for penalty in STRENGTHS * x.shape[1]:
        kept = singular**2 / (singular**2 + penalty)
        residuals = centred - u @ (kept[:, None] * projected)
        for own in groups:
            hat = (u[own] * kept) @ u[own].T + constant[own] @ constant[own].T
            residuals[own] = np.linalg.solve(np.eye(len(own)) - hat, residuals[own])
        coefficients = vt.T @ ((singular / (singular**2 + penalty))[:, None] * projected)
        yield coefficients, y_mean - x_mean @ coefficients, y - residuals / root


def fit_ridge(x: Floats, truth: Truth, graded: bool = False) -> Fit:
    """Return the fit, among all strengths, with the least loss on patients who were left out.

    Args:
        x: features [N,D].
        truth: known for every case, of at least two patients.
        graded: whether the K values are "above grade k": they then share one direction.
    """
    centre, spread = x.mean(0), x.std(0)
    spread = spread.clip(0.1 * spread.mean() + 1e-3)  # a feature that hardly varies here may do so in other patients
    y = truth.values.sum(1, keepdims=True) if graded else truth.values
    fits = []
    for coefficients, intercept, left_out in ridge_path((x - centre) / spread, y, truth.weights, truth.patients):
        factor, shift = 1.0, np.zeros(truth.values.shape[1])
        if truth.link != "none":
            scores = np.broadcast_to(left_out, truth.values.shape)[..., None]
            scales = fit_scales(scores, truth, intercept=truth.link == "sigmoid")
            factor, shift = float(scales.factors[0]), scales.intercept
        weight = np.broadcast_to(factor * coefficients.T / spread, (len(shift), x.shape[1]))
        losses = truth.errors(factor * left_out + shift)[0]
        bias = factor * intercept + shift - weight @ centre
        fits.append(Fit(weight, bias, losses, factor * left_out + shift, are_constant=(factor <= LEAST,)))
    return min(fits, key=lambda fit: float(fit.losses.sum()))


def fit_simplest(x: Floats, first: int, truth: Truth, graded: bool = False) -> Fit:
    """Fit the ``first`` features alone, unless left-out patients show that all of them do better."""
    few, every = fit_ridge(x[:, :first], truth, graded), fit_ridge(x, truth, graded)
    if truth.shows(every.losses, few.losses):
        return every
    return replace(few, weight=np.pad(few.weight, ((0, 0), (0, x.shape[1] - first))))
