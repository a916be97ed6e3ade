"""Filters for signals on "the grid": evenly spaced times, `GRID_RATE_HZ` per second, whatever the frame rate."""

import numpy as np
from scipy import ndimage, signal

from medvid_core.arrays import Array

GRID_RATE_HZ = 100
"""The sampling rate of the smoothed signals. It is high enough to locate heel strikes between two frames."""


def smooth(times_s: Array, values: Array, grid_s: Array, cutoff_hz: float = 5) -> Array:
    """Resample values [T] to the even grid, interpolating over NaN, and apply a zero-phase low-pass filter."""
    is_valid = ~np.isnan(values)
    times_s = times_s[is_valid]
    values = values[is_valid]
    if not len(values):
        return np.full(len(grid_s), np.nan)
    resampled = np.interp(grid_s, times_s, values)
    low_pass = signal.butter(2, cutoff_hz, fs=GRID_RATE_HZ, output="sos")
    return np.asarray(signal.sosfiltfilt(low_pass, resampled, padlen=min(GRID_RATE_HZ // 4, len(grid_s) - 1)))


def find_true_runs(mask: Array) -> list[slice]:
    """Return a slice for each run of consecutive true values."""
    labels, _ = ndimage.label(mask)
    return [run for (run,) in ndimage.find_objects(labels)]


def measure_moving_range(values: Array, seconds: float) -> Array:
    """Return the range of some values on the grid within a moving window."""
    window = round(seconds * GRID_RATE_HZ)
    return np.asarray(ndimage.maximum_filter1d(values, window) - ndimage.minimum_filter1d(values, window))
