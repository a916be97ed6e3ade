"""Least-squares fits to a walking bout: its cadence, and the slope of its path in the image."""

import numpy as np

from medvid_core.arrays import Array

_STRIKE_ERROR_S = 0.15  # by how much a heel strike of a small or blurred person may be misplaced
_MAX_SLOPE_ERROR_DEG = 2  # a slope that may be wrong by more is not reported


def fit_cadence(times_s: Array, ankle_distance: Array, strikes_s: Array) -> float:
    """Return the cadence in steps per minute. Both legs have equal weight, even if one of them has one more step.

    If a sinusoid explains the spread of the ankles, its frequency refines the estimate. That fit uses every frame, so a
    misplaced heel strike hardly matters even in a short bout.
    """
    steps_s = np.diff(strikes_s)
    steps_by_leg_s = (steps_s[::2], steps_s[1::2])
    mean_step_s = np.mean([leg_steps_s.mean() for leg_steps_s in steps_by_leg_s if len(leg_steps_s)])
    # Try the cadences that are possible if the strikes are misplaced, and fit a sinusoid for each by least squares.
    cadences = 60 / (mean_step_s + np.linspace(-_STRIKE_ERROR_S, _STRIKE_ERROR_S, 81) / len(steps_s))
    is_inside = (strikes_s[0] - mean_step_s < times_s) & (times_s < strikes_s[-1] + mean_step_s)
    observed = ankle_distance[is_inside]
    phases = 2 * np.pi / 60 * cadences[:, None] * times_s[is_inside]
    bases = np.stack([np.cos(phases), np.sin(phases), np.ones_like(phases)], axis=-1)
    residual_variances = [np.var(observed - basis @ np.linalg.lstsq(basis, observed)[0]) for basis in bases]
    is_sinusoidal = min(residual_variances) < np.var(observed) / 2
    has_even_steps = np.ptp(steps_s) < 2 * _STRIKE_ERROR_S
    if is_sinusoidal and has_even_steps:
        return float(cadences[np.argmin(residual_variances)])
    return float(60 / mean_step_s)


def fit_path_slope(hips: Array, heights: Array) -> float | None:
    """Return the clockwise slope of the hips' path [T,2] in degrees, given the person's height [T] in pixels.

    The result is None if there is no path, as on a treadmill or with a panning camera. It is also None if the path is
    crooked or leads towards the camera.
    """
    x, y = hips.T
    if len(x) < 3 or np.ptp(x) < heights.mean() / 2:
        return None
    line = np.polyfit(x, y, 1)
    height_change_per_pixel = abs(np.polyfit(x, heights, 1)[0])
    crookedness = np.std(y - np.polyval(line, x)) / np.ptp(x)
    is_known = np.degrees(height_change_per_pixel / 2 + crookedness) < _MAX_SLOPE_ERROR_DEG
    return float(np.degrees(np.arctan(line[0]))) if is_known else None
