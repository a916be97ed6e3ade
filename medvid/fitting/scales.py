"""Fit the factors that scale and blend models' scores into probabilities or numbers, robustly for few patients.

`fit_scales` minimises the loss of ``link(scores @ factors + intercept)``. With the scores of one model, this is
temperature scaling, or with an intercept Platt scaling. With several, it finds their blend. Calibration, the linear
probe and its ridge regression all use it.

In shapes, N counts cases, K an output's classes, labels or numbers, and M models.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from scipy import optimize, special

from medvid.evaluation.findings import encode_binary_targets
from medvid.fitting.patients import HeldOutGain
from medvid.prediction.pooling.bags import is_distribution
from medvid_core.arrays import Floats
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

Patients = npt.NDArray[np.str_]

MIN_FACTOR = 1e-3
MAX_FACTOR = 100.0
"""Bounds of a factor. It stays above 0, so that the order of the scores is kept."""


@dataclass(frozen=True)
class FitTargets:
    """The targets of N cases, with their patients, sample weights and link function.

    Attributes:
        values: [N,K]: 1 or 0 for each probability, or standardised numbers; NaN where unknown.
        patients: [N].
        weights: how much each case counts, [N], with a mean of 1.
        link: ``softmax``, ``sigmoid`` or ``none``.
    """

    values: Floats
    patients: Patients
    weights: Floats
    link: str

    @classmethod
    def from_output(cls, output: OutputSpec, true: Floats, patients: Patients, balanced: bool = False) -> FitTargets:
        """Encode the targets [N,...] of an output. If ``balanced``, every class gets the same total weight."""
        weights = np.ones(len(true))
        if task_of(output).numeric:
            values = (true.reshape(len(true), -1) - np.array(output.center or 0.0)) / np.array(output.scale or 1.0)
            return cls(values, patients, weights, "none")
        values = encode_binary_targets(output, true).reshape(len(true), -1)
        if balanced and is_distribution(output):
            weights = 1 / (values @ values.sum(0))
        return cls(values, patients, weights / weights.mean(), "softmax" if is_distribution(output) else "sigmoid")

    def column(self, column: int) -> FitTargets:
        """Return the targets of one label or number."""
        return FitTargets(self.values[:, [column]], self.patients, self.weights, self.link)

    def compute_loss_and_gradient(self, scores: Floats) -> tuple[Floats, Floats]:
        """Return the weighted loss of each case [N], and its gradient with respect to the scores [N,K].

        For P patients, the labels are smoothed by 1 / (P + 2) (the rule of succession, as in Platt scaling). So a few
        patients who are all classified correctly do not lead to full confidence.
        """
        is_known = ~np.isnan(self.values)
        y = np.nan_to_num(self.values)
        smoothing = 1 / (len(np.unique(self.patients)) + 2)
        if self.link == "softmax":
            y = y * (1 - smoothing) + (1 - y) * smoothing / max(1, y.shape[1] - 1)
            loss = -y * special.log_softmax(scores, 1)
            gradient = special.softmax(scores, 1) - y
        elif self.link == "sigmoid":
            y = y * (1 - smoothing) + (1 - y) * smoothing
            loss = np.logaddexp(0, scores) - y * scores
            gradient = special.expit(scores) - y
        else:
            loss = (scores - y) ** 2 / 2
            gradient = scores - y
        weights = is_known * self.weights[:, None]
        return (loss * weights).sum(1), gradient * weights

    def compute_squared_errors(self, scores: Floats) -> Floats:
        """Return the weighted squared error of each case [N], of the probabilities or numbers for scores [N,K]."""
        predicted = scores
        if self.link != "none":
            predicted = special.softmax(scores, 1) if self.link == "softmax" else special.expit(scores)
        errors: Floats = self.weights * np.nansum((predicted - self.values) ** 2, axis=1)
        return errors

    def is_clearly_better(self, better: Floats, worse: Floats) -> bool:
        """Whether the losses [N] of one model are below another's by more than a standard error over patients."""
        _, patient_indices = np.unique(self.patients, return_inverse=True)
        gains = np.bincount(patient_indices, worse - better)
        return HeldOutGain.measure(gains).is_sufficient(standard_errors=1)


@dataclass(frozen=True)
class Scales:
    """The fitted blend ``scores @ factors + intercept``, for the scores [N,K,M] of M models.

    Attributes:
        factors: [M].
        intercept: [K].
        losses: of each case on which they were fitted, [N].
    """

    factors: Floats
    intercept: Floats
    losses: Floats


def fit_scales(scores: Floats, truth: FitTargets, intercept: bool = False, offset: Floats | float = 0.0) -> Scales:
    """Return the factors of scores [N,K,M], and optionally an ``intercept``, that minimise the loss of ``truth``.

    The ``offset`` [K] is added to the scaled scores, and is not fitted.
    """
    num_cases, num_values, num_models = scores.shape

    def compute_losses(parameters: Floats) -> tuple[Floats, Floats]:
        """Return each case's loss, and its gradient. The parameters are the M factors, then the K intercepts."""
        return truth.compute_loss_and_gradient(scores @ parameters[:num_models] + parameters[num_models:] + offset)

    def objective(parameters: Floats) -> tuple[float, Floats]:
        losses, gradient = compute_losses(parameters)
        factor_gradient = np.einsum("nk,nkm->m", gradient, scores)
        intercept_gradient = gradient.sum(0)
        return float(losses.mean()), np.concatenate([factor_gradient, intercept_gradient]) / num_cases

    intercept_bounds = (-MAX_FACTOR, MAX_FACTOR) if intercept else (0.0, 0.0)
    bounds = [(MIN_FACTOR, MAX_FACTOR)] * num_models + [intercept_bounds] * num_values
    start = np.concatenate([np.full(num_models, 1 / num_models), np.zeros(num_values)])
    solution = optimize.minimize(objective, start, jac=True, method="L-BFGS-B", bounds=bounds, tol=1e-12).x
    losses, _ = compute_losses(solution)
    return Scales(factors=solution[:num_models], intercept=solution[num_models:], losses=losses)
