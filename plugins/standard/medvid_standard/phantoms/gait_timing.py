"""The timing of a walk in the gait phantom: how far it is ahead of or behind a steady pace, in seconds.

This *lag* has up to two components. Everybody has a slow drift, about once per stride. Some patients also have fast
surges, about five per second.
"""

from typing import NamedTuple

import numpy as np

from medvid_standard.phantoms.gait_curves import Doubles

# The ranges from which a patient's values are sampled.
_DRIFT_PERIOD_S = (1.2, 1.6)  # period of the slow drift that everybody has
_DRIFT_LAG_S = (0.03, 0.045)  # its amplitude
_SURGE_PERIOD_S = (0.17, 0.23)  # period of the surges
_SURGE_DEPTH = (0.6, 0.72)  # how much faster and slower than average; below 1 with the drift, so nobody steps back


class GaitTiming(NamedTuple):
    """The period and the amplitude of a patient's slow drift and fast surges."""

    drift_period_s: float
    drift_lag_s: float
    surge_period_s: float
    surge_lag_s: float


def sample_gait_timing(rng: np.random.Generator) -> GaitTiming:
    """Sample the timing of one patient."""
    drift_period_s = float(rng.uniform(*_DRIFT_PERIOD_S))
    drift_lag_s = float(rng.uniform(*_DRIFT_LAG_S))
    surge_period_s = float(rng.uniform(*_SURGE_PERIOD_S))
    surge_depth = float(rng.uniform(*_SURGE_DEPTH))
    surge_lag_s = surge_depth * surge_period_s / (2 * np.pi)
    return GaitTiming(drift_period_s, drift_lag_s, surge_period_s, surge_lag_s)


def sample_lag_s(
    rng: np.random.Generator, times_s: Doubles, timing: GaitTiming, *, has_surges: bool, surge_scale: float
) -> Doubles:
    """Sample the lag [T] at the times [T] of one video. ``surge_scale`` is a factor on the amplitude of the surges."""
    drift = _sample_waves(rng, times_s, timing.drift_period_s)
    surges = _sample_waves(rng, times_s, timing.surge_period_s) * surge_scale
    if has_surges:
        return timing.drift_lag_s * drift + timing.surge_lag_s * surges
    # Without surges the drift is larger, so that the overall deviation is the same in both classes.
    return float(np.hypot(timing.drift_lag_s, timing.surge_lag_s)) * drift


def _sample_waves(rng: np.random.Generator, times_s: Doubles, period_s: float) -> Doubles:
    """Return waves between -1 and 1 [T], each of nearly that period, starting at a random phase."""
    num_waves = int(times_s[-1] / (0.9 * period_s)) + 3
    durations_s = period_s * rng.uniform(0.9, 1.1, num_waves)
    starts_s = np.concatenate([[0.0], np.cumsum(durations_s)]) - period_s * rng.uniform()
    elapsed_waves = np.interp(times_s, starts_s, np.arange(num_waves + 1))
    return np.asarray(np.sin(2 * np.pi * elapsed_waves))
