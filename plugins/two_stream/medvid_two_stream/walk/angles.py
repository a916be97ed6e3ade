"""The angles of the trunk and the knees in each frame, and their range in a stride."""

from collections.abc import Sequence

import numpy as np

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import ANKLES, HIPS, KNEES, SHOULDERS
from medvid_two_stream.walk.bouts import Bout
from medvid_two_stream.walk.grid import GRID_RATE_HZ, smooth
from medvid_two_stream.walk.steps import GaitAnalysis

_ANGLE_CUTOFF_HZ = 10  # a lower cutoff would flatten the peak of knee extension
_FILTER_MARGIN_S = 0.2  # the filter needs some time before and after a bout


def select_frames(walk: GaitAnalysis, strikes_s: Array | Sequence[float]) -> Array:
    """Return a mask [T] of the frames between the first and the last of the given heel strikes."""
    return np.asarray((strikes_s[0] <= walk.times_s) & (walk.times_s <= strikes_s[-1]))


def measure_tilt(walk: GaitAnalysis) -> Array:
    """Return the clockwise tilt of the trunk in the image, in degrees, [T]."""
    right, down = (walk.joints[:, SHOULDERS] - walk.joints[:, HIPS]).mean(1).T
    return np.asarray(np.degrees(np.arctan2(right, -down)))


def measure_lean(walk: GaitAnalysis) -> Array:
    """Return the forward lean against the path in degrees, [T]; NaN unless a bout is seen from the side."""
    tilts_deg = measure_tilt(walk)
    leans_deg = np.full(len(tilts_deg), np.nan)
    for bout in walk.bouts:
        if not bout.is_lateral:
            continue
        frames = select_frames(walk, bout.strikes_s)
        leans_deg[frames] = np.sign(bout.heading_deg) * (tilts_deg[frames] - (bout.slope_deg or 0))
    return leans_deg


def measure_bend(walk: GaitAnalysis) -> Array:
    """Return the clockwise angle from the thigh to the shank in degrees, [T,2]."""
    # As complex numbers x + iy, so that the angle between two segments is that of one times the other's conjugate.
    thighs = (walk.joints[:, KNEES] - walk.joints[:, HIPS]) @ [1, 1j]
    shanks = (walk.joints[:, ANKLES] - walk.joints[:, KNEES]) @ [1, 1j]
    return np.asarray(np.degrees(np.angle(shanks * np.conj(thighs))))


def measure_range(walk: GaitAnalysis, angles_deg: Array, bouts: Sequence[Bout]) -> tuple[float, list[float]]:
    """Return the range of motion of an angle in the mean stride, which noise inflates less, and in each stride.

    Each stride is resampled to 101 points of the gait cycle. Strides of the same bout and side are averaged.
    """
    stride_groups: dict[tuple[int, int], list[Array]] = {}
    for bout_index, bout in enumerate(bouts):
        grid_s = np.arange(
            bout.strikes_s[0] - _FILTER_MARGIN_S, bout.strikes_s[-1] + _FILTER_MARGIN_S, 1 / GRID_RATE_HZ
        )
        smoothed = smooth(walk.times_s, angles_deg, grid_s, _ANGLE_CUTOFF_HZ)
        for first, side in enumerate(bout.sides[:-2]):
            times_s = np.interp(np.linspace(0, 2, 101), range(3), bout.strikes_s[first : first + 3])
            stride_groups.setdefault((bout_index, side), []).append(np.interp(times_s, grid_s, smoothed))
    if not stride_groups:
        return np.nan, []
    groups = list(stride_groups.values())
    group_ranges = [np.ptp(np.mean(strides, axis=0)) for strides in groups]
    mean_range = float(np.average(group_ranges, weights=[len(strides) for strides in groups]))
    return mean_range, [float(np.ptp(stride)) for strides in groups for stride in strides]
