"""A linear mixed model of a number over time: what a patient's earlier measurements say about the next one.

Every patient has a line of their own, whose level and slope vary normally around the mean line; measurements scatter
around it (Laird & Ware, Biometrics 1982):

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

FEWEST = 10
"""Patients with at least two measurements, without which four variances cannot be told apart."""


@dataclass(frozen=True)
class MixedModel:
    """A fitted model, for times and values as they were given.

    Attributes:
        mean: level and slope of the mean line, [2].
        spread: covariance G of the patients' levels and slopes, [2,2].
        noise: variance σ² of a measurement.
    """

    mean: Floats
    spread: Floats
    noise: float

    def forecast(self, course: Course, time: float) -> float:
        """Return the value expected at a time, given a patient's earlier measurements."""
        times, values = np.array(course, np.float64).T
        lines = np.stack([np.ones_like(times), times], 1)
        covariance = lines @ self.spread @ lines.T + self.noise * np.eye(len(times))
        ahead = np.array([1.0, time])
        own = self.spread @ lines.T @ np.linalg.solve(covariance, values - lines @ self.mean)
        return float(ahead @ (self.mean + own))


def fit(courses: Sequence[Course]) -> MixedModel | None:
    """Fit the model to patients' measurements; None if there are too few or if they do not vary."""
    courses = [course for course in courses if course]
    if sum(len(course) > 1 for course in courses) < FEWEST:
        return None
    longest = max(map(len, courses))
    real = np.array([[place < len(course) for place in range(longest)] for course in courses])
    times, values = (np.zeros(real.shape) for _ in range(2))
    times[real], values[real] = np.array([pair for course in courses for pair in course], np.float64).T
    # in units of their spread, or the search would depend on the units
    period = times[real].std()
    unit = values[real].std()
    if not (period and unit):
        return None
    lines = np.stack([real.astype(np.float64), times / period], -1)
    found = scipy.optimize.minimize(
        lambda logs: _solve(logs, lines, values / unit, real)[0],
        [-0.5, 0.0, -1.0, -1.0],
        method="L-BFGS-B",
        bounds=[(-6, 6)] * 4,  # beyond, matrices become singular: where patients follow lines without any noise
    )
    _, mean, spread, noise = _solve(found.x, lines, values / unit, real)
    scale = unit * np.array([1.0, 1.0 / period])
    return MixedModel(mean * scale, spread * np.outer(scale, scale), float(noise * unit**2))


def _solve(
    parameters: Floats, lines: Floats, values: Floats, real: npt.NDArray[np.bool_]
) -> tuple[float, Floats, Floats, float]:
    """Return minus twice the restricted log-likelihood (up to a constant), and the mean line, G and σ² it belongs to.

    Args:
        parameters: of the Cholesky factor of G, its diagonal as logarithms, and log σ.
        lines: 1 and the time of each measurement, [N,n,2]; 0 where there is none.
        values: [N,n], 0 where there is none.
        real: where there is a measurement, [N,n].
    """
    level, slanted, slope, noise = parameters
    factor = np.array([[np.exp(level), 0.0], [slanted, np.exp(slope)]])
    spread = factor @ factor.T
    variance = float(np.exp(2 * noise))
    covariance: Any = lines @ spread @ lines.transpose(0, 2, 1)
    covariance = covariance + np.where(real, variance, 1.0)[..., None] * np.eye(real.shape[1])
    solved = np.linalg.solve(covariance, np.concatenate([lines, values[..., None]], -1))
    known = np.einsum("nij,nik->jk", lines, solved)
    information = known[:, :2]
    weighted = known[:, 2]
    mean = np.linalg.solve(information, weighted)
    misfit = float(np.einsum("ni,ni->", values, solved[..., 2]) - weighted @ mean)
    determinants = np.linalg.slogdet(covariance)[1].sum() + np.linalg.slogdet(information)[1]
    return misfit + float(determinants), mean, spread, variance
