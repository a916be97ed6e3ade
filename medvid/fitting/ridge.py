"""Ridge regression whose penalty and calibration are chosen by leave-one-patient-out cross-validation.

Classes are fitted as numbers, 1 or 0, and the held-out scores are scaled to probabilities (prevalidation: Tibshirani
and Efron, 2002). Unlike logistic regression, this gives every held-out score in closed form, so no random folds are
needed. scikit-learn has that shortcut only for single cases, which would leave the patient's other cases in the fit.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np

from medvid.fitting.scales import MIN_FACTOR, FitTargets, Patients, fit_scales
from medvid_core.arrays import Floats

STRENGTHS = np.logspace(2, -4, 13)
"""The penalties that are tried, per standardised feature: from hardly any fit to hardly any penalty."""


@dataclass(frozen=True)
class RidgeFit:
    """A linear model ``x @ weight.T + bias`` of logits or standardised numbers, with its cross-validation results.

    Attributes:
        weight: [K,D].
        bias: [K].
        losses: the loss of each case while its patient was held out, [N].
        held_out: the held-out predictions that gave these losses, [N,K]; NaN where there is none.
        are_constant: for each separately fitted target, whether cross-validation gave its features no weight.
    """

    weight: Floats
    bias: Floats
    losses: Floats
    held_out: Floats
    are_constant: tuple[bool, ...] = (False,)


def compute_ridge_path(
    x: Floats, y: Floats, weights: Floats, patients: Patients
) -> Iterator[tuple[Floats, Floats, Floats]]:
    """Yield coefficients [D,K], intercept [K] and held-out predictions [N,K] for each of `STRENGTHS`.

    With H the hat matrix and e the residuals, the residuals of a held-out patient g are (I - H_gg)⁻¹ e_g.

    Args:
        x: standardised features [N,D].
        y: targets [N,K].
        weights: of the cases, [N].
        patients: [N], at least two different ones.
    """
    sqrt_weights = np.sqrt(weights)[:, None]
    x_mean = np.average(x, 0, weights)
    y_mean = np.average(y, 0, weights)
    u, singular, vt = np.linalg.svd(sqrt_weights * (x - x_mean), full_matrices=False)
    centred = sqrt_weights * (y - y_mean)
    constant = sqrt_weights / np.sqrt(weights.sum())
    projected = u.T @ centred
    groups = [np.flatnonzero(patients == patient) for patient in np.unique(patients)]
    for penalty in STRENGTHS * x.shape[1]:
        shrinkage = singular**2 / (singular**2 + penalty)
        residuals = centred - u @ (shrinkage[:, None] * projected)
        for rows in groups:
            hat = (u[rows] * shrinkage) @ u[rows].T + constant[rows] @ constant[rows].T
            residuals[rows] = np.linalg.solve(np.eye(len(rows)) - hat, residuals[rows])
        coefficients = vt.T @ ((singular / (singular**2 + penalty))[:, None] * projected)
        yield coefficients, y_mean - x_mean @ coefficients, y - residuals / sqrt_weights


def fit_ridge(x: Floats, truth: FitTargets, graded: bool = False) -> RidgeFit:
    """Return the fit with the lowest loss on held-out patients, among all penalties.

    Args:
        x: features [N,D].
        truth: known for every case, of at least two patients.
        graded: whether the K values are "above grade k": they then share one direction.
    """
    mean = x.mean(0)
    std = x.std(0)
    std = std.clip(0.1 * std.mean() + 1e-3)  # a feature that hardly varies here may do so in other patients
    y = truth.values.sum(1, keepdims=True) if graded else truth.values
    fits = []
    ridge_path = compute_ridge_path((x - mean) / std, y, truth.weights, truth.patients)
    for coefficients, intercept, held_out in ridge_path:
        # Scale the held-out scores to logits. Numbers stay as they are.
        factor = 1.0
        shift = np.zeros(truth.values.shape[1])
        if truth.link != "none":
            scores = np.broadcast_to(held_out, truth.values.shape)[..., None]
            scales = fit_scales(scores, truth, intercept=truth.link == "sigmoid")
            factor = float(scales.factors[0])
            shift = scales.intercept
        weight = np.broadcast_to(factor * coefficients.T / std, (len(shift), x.shape[1]))
        scaled_held_out = factor * held_out + shift
        losses, _ = truth.compute_loss_and_gradient(scaled_held_out)
        bias = factor * intercept + shift - weight @ mean
        fits.append(RidgeFit(weight, bias, losses, scaled_held_out, are_constant=(factor <= MIN_FACTOR,)))
    return min(fits, key=lambda fit: float(fit.losses.sum()))


def fit_smallest_feature_set(x: Floats, num_base_features: int, truth: FitTargets, graded: bool = False) -> RidgeFit:
    """Fit only the first ``num_base_features``, unless all features are clearly better on held-out patients."""
    base_fit = fit_ridge(x[:, :num_base_features], truth, graded)
    full_fit = fit_ridge(x, truth, graded)
    if truth.is_clearly_better(full_fit.losses, base_fit.losses):
        return full_fit
    return replace(base_fit, weight=np.pad(base_fit.weight, ((0, 0), (0, x.shape[1] - num_base_features))))
