"""A linear mixed model with a random intercept and slope, which forecasts a patient's next measurement.

Each patient follows a straight line, whose intercept and slope are normally distributed around those of the mean line.
Measurements scatter around that line (Laird & Ware, Biometrics 1982):

    y_ij = (β0 + b0_i) + (β1 + b1_i) t_ij + ε_ij,  b_i ~ N(0, G),  ε_ij ~ N(0, σ²)

Restricted maximum likelihood finds G and σ²; the forecast for a patient is the expected value given the earlier ones.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import scipy

from medvid_core.arrays import Floats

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


def fit_mixed_model(courses: Sequence[Course]) -> MixedModel | None:
    """Fit the model to patients' measurements; None if there are too few or if they do not vary."""
    courses = [course for course in courses if course]
    if sum(len(course) > 1 for course in courses) < MIN_PATIENTS:
        return None
    max_length = max(map(len, courses))
    is_observed = np.array([[index < len(course) for index in range(max_length)] for course in courses])
    times = np.zeros(is_observed.shape)
    values = np.zeros(is_observed.shape)
    times[is_observed], values[is_observed] = np.array([pair for course in courses for pair in course], np.float64).T
    # Both are scaled by their standard deviation, so that the optimisation does not depend on their units.
    time_std = times[is_observed].std()
    value_std = values[is_observed].std()
    if not (time_std and value_std):
        return None
    design = np.stack([is_observed.astype(np.float64), times / time_std], -1)
    result = scipy.optimize.minimize(
        lambda parameters: _evaluate_reml(parameters, design, values / value_std, is_observed)[0],
        [-0.5, 0.0, -1.0, -1.0],
        method="L-BFGS-B",
        bounds=[(-6, 6)] * 4,  # beyond these, matrices become singular if patients follow their lines without noise
    )
    _, mean, covariance, noise = _evaluate_reml(result.x, design, values / value_std, is_observed)
    scale = value_std * np.array([1.0, 1.0 / time_std])
    return MixedModel(mean * scale, covariance * np.outer(scale, scale), float(noise * value_std**2))


def _evaluate_reml(
    parameters: Floats, design: Floats, values: Floats, is_observed: npt.NDArray[np.bool_]
) -> tuple[float, Floats, Floats, float]:
    """Return minus twice the restricted log-likelihood (up to a constant), and the mean line, G and σ² it belongs to.

    Args:
        parameters: of the Cholesky factor of G, its diagonal as logarithms, and log σ.
        design: the design matrices: 1 and the time of each measurement, [N,n,2]; 0 where there is none.
        values: [N,n], 0 where there is none.
        is_observed: where there is a measurement, [N,n].
    """
    log_level_std, off_diagonal, log_slope_std, log_noise_std = parameters
    cholesky_factor = np.array([[np.exp(log_level_std), 0.0], [off_diagonal, np.exp(log_slope_std)]])
    effects_covariance = cholesky_factor @ cholesky_factor.T
    variance = float(np.exp(2 * log_noise_std))
    covariance: Any = design @ effects_covariance @ design.transpose(0, 2, 1)
    covariance = covariance + np.where(is_observed, variance, 1.0)[..., None] * np.eye(is_observed.shape[1])
    solved = np.linalg.solve(covariance, np.concatenate([design, values[..., None]], -1))
    normal_equations = np.einsum("nij,nik->jk", design, solved)
    information = normal_equations[:, :2]
    right_hand_side = normal_equations[:, 2]
    mean = np.linalg.solve(information, right_hand_side)
    residual_term = float(np.einsum("ni,ni->", values, solved[..., 2]) - right_hand_side @ mean)
    log_determinants = np.linalg.slogdet(covariance)[1].sum() + np.linalg.slogdet(information)[1]
    return residual_term + float(log_determinants), mean, effects_covariance, variance
