"""A linear mixed model with a random intercept and slope, which forecasts a patient's next measurement.

Each patient follows a straight line, whose intercept and slope are normally distributed around those of the mean line.
Measurements scatter around that line (Laird & Ware, Biometrics 1982):

    y_ij = (β0 + b0_i) + (β1 + b1_i) t_ij + ε_ij,  b_i ~ N(0, G),  ε_ij ~ N(0, σ²)

Restricted maximum likelihood finds G and σ²; the forecast for a patient is the expected value given the earlier ones.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import scipy

from medvid_core.arrays import Bools, Floats

Course = Sequence[tuple[float, float]]
"""Time and value of a patient's measurements."""

MIN_PATIENTS = 10
"""The four variance parameters can be estimated only from this many patients with at least two measurements."""


@dataclass(frozen=True)
class MixedModel:
    """A fitted model, for times and values as they were given.

    Attributes:
        mean: the fixed effects: intercept and slope of the mean line, [2].
        effects_covariance: the covariance G of the random effects, the patients' intercepts and slopes, [2,2].
        noise_variance: the residual variance σ² of a measurement.
    """

    mean: Floats
    effects_covariance: Floats
    noise_variance: float

    def forecast(self, course: Course, time: float) -> float:
        """Return the value expected at a time, given a patient's earlier measurements."""
        times, values = np.array(course, np.float64).T
        design = np.stack([np.ones_like(times), times], 1)
        covariance = design @ self.effects_covariance @ design.T + self.noise_variance * np.eye(len(times))
        future_design = np.array([1.0, time])
        random_effects = self.effects_covariance @ design.T @ np.linalg.solve(covariance, values - design @ self.mean)
        return float(future_design @ (self.mean + random_effects))


class _Measurements(NamedTuple):
    """The measurements of N patients, padded with zeros to the length n of the longest course.

    Attributes:
        design: the design matrices X: 1 and the time of each measurement, [N,n,2].
        values: the measured values y, [N,n].
        is_observed: False in the padding, [N,n].
    """

    design: Floats
    values: Floats
    is_observed: Bools


class _Candidate(NamedTuple):
    """A model and its loss: minus twice the restricted log-likelihood, up to a constant."""

    model: MixedModel
    loss: float


def fit_mixed_model(courses: Sequence[Course]) -> MixedModel | None:
    """Fit the model to patients' measurements; None if there are too few or if they do not vary."""
    courses = [course for course in courses if course]
    if sum(len(course) > 1 for course in courses) < MIN_PATIENTS:
        return None
    times, values, is_observed = _pad_courses(courses)
    # Both are scaled by their standard deviation, so that the optimisation does not depend on their units.
    time_std = times[is_observed].std()
    value_std = values[is_observed].std()
    if not (time_std and value_std):
        return None
    design = np.stack([is_observed.astype(np.float64), times / time_std], -1)
    scaled_model = _maximise_reml(_Measurements(design, values / value_std, is_observed))
    units = value_std * np.array([1.0, 1.0 / time_std])  # of the intercept and of the slope
    return MixedModel(
        mean=scaled_model.mean * units,
        effects_covariance=scaled_model.effects_covariance * np.outer(units, units),
        noise_variance=float(scaled_model.noise_variance * value_std**2),
    )


def _pad_courses(courses: Sequence[Course]) -> tuple[Floats, Floats, Bools]:
    """Return times, values and where they are observed, each [N,n] as in `_Measurements`."""
    max_length = max(map(len, courses))
    is_observed = np.array([[index < len(course) for index in range(max_length)] for course in courses])
    times = np.zeros(is_observed.shape)
    values = np.zeros(is_observed.shape)
    pairs = np.array([pair for course in courses for pair in course], np.float64)
    times[is_observed], values[is_observed] = pairs.T
    return times, values, is_observed


def _maximise_reml(measurements: _Measurements) -> MixedModel:
    """Return the model with the highest restricted likelihood. `_unpack_variances` explains the four parameters."""
    result = scipy.optimize.minimize(
        lambda parameters: _evaluate_reml(parameters, measurements).loss,
        x0=[-0.5, 0.0, -1.0, -1.0],
        method="L-BFGS-B",
        bounds=[(-6, 6)] * 4,  # beyond these, matrices become singular if patients follow their lines without noise
    )
    return _evaluate_reml(result.x, measurements).model


def _unpack_variances(parameters: Floats) -> tuple[Floats, float]:
    """Return G and σ². The parameters are G's Cholesky factor, with its diagonal as logarithms, and log σ."""
    log_intercept_std, off_diagonal, log_slope_std, log_noise_std = parameters
    cholesky_factor = np.array([[np.exp(log_intercept_std), 0.0], [off_diagonal, np.exp(log_slope_std)]])
    return cholesky_factor @ cholesky_factor.T, float(np.exp(2 * log_noise_std))


def _evaluate_reml(parameters: Floats, measurements: _Measurements) -> _Candidate:
    """Fit the mean line β for given variances, by generalised least squares.

    With the covariance V = X G Xᵀ + σ² I of a patient's measurements, and sums over the patients:

        β = (Σ XᵀV⁻¹X)⁻¹ Σ XᵀV⁻¹y
        loss = Σ yᵀV⁻¹y - βᵀ Σ XᵀV⁻¹y + Σ log|V| + log|Σ XᵀV⁻¹X|
    """
    design, values, is_observed = measurements
    effects_covariance, noise_variance = _unpack_variances(parameters)
    diagonal = np.where(is_observed, noise_variance, 1.0)  # with 1, the padding adds nothing to log|V|
    covariance: Any = design @ effects_covariance @ design.transpose(0, 2, 1)
    covariance = covariance + diagonal[..., None] * np.eye(is_observed.shape[1])  # V, [N,n,n]

    # One call solves for the two columns of X and for y.
    solved = np.linalg.solve(covariance, np.concatenate([design, values[..., None]], -1))  # V⁻¹ [X y], [N,n,3]
    normal_equations = np.einsum("nij,nik->jk", design, solved)
    information = normal_equations[:, :2]  # Σ XᵀV⁻¹X
    right_hand_side = normal_equations[:, 2]  # Σ XᵀV⁻¹y
    mean = np.linalg.solve(information, right_hand_side)

    weighted_squares = np.einsum("ni,ni->", values, solved[..., 2])  # Σ yᵀV⁻¹y
    residual_term = float(weighted_squares - right_hand_side @ mean)
    log_determinants = np.linalg.slogdet(covariance).logabsdet.sum() + np.linalg.slogdet(information).logabsdet
    return _Candidate(MixedModel(mean, effects_covariance, noise_variance), residual_term + float(log_determinants))
