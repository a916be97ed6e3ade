"""The exact moments of heel strikes, given the peaks of the distance between the ankles.

All signals are sampled on one even time grid, and all positions are indices into it.
"""

import itertools

import numpy as np

from medvid_core.arrays import Array


def locate_strikes(peaks: Array, heel_reach: Array, ankle_distance: Array) -> Array:
    """Return the index near each peak at which a heel is farthest ahead. A strike before the first sample is omitted.

    Args:
        peaks: the indices at which ``ankle_distance`` peaks, at least two.
        heel_reach: how far the leading heel is ahead.
        ankle_distance: how far the ankles are apart.
    """
    troughs = _find_troughs(peaks, ankle_distance)
    strikes = []
    for peak, (start, stop) in zip(peaks, itertools.pairwise(troughs), strict=True):
        search_end = (peak + stop) // 2  # after this, the other heel comes ahead
        maximum = start + int(heel_reach[start : search_end + 1].argmax())
        if maximum > 0:
            strikes.append(start + _refine_peak(heel_reach[start : stop + 1], int(maximum - start)))
    return np.array(strikes, int)


def _find_troughs(peaks: Array, ankle_distance: Array) -> list[np.intp]:
    """Return the minimum before, between and after the peaks. The outer two are sought within one step."""
    one_step_before = max(0, 2 * peaks[0] - peaks[1])
    one_step_after = min(len(ankle_distance), 2 * peaks[-1] - peaks[-2])
    bounds = [one_step_before, *peaks, one_step_after]
    return [start + ankle_distance[start:stop].argmin() for start, stop in itertools.pairwise(bounds)]


def _refine_peak(values: Array, peak_index: int) -> int:
    """Refine the index of a wave's peak. Its flanks locate it better than its flat and noisy top.

    Where a quick step meets a slow one, the top lies nearer to the steep flank. A pause there belongs to the next step.
    """
    left_flank = values[: peak_index + 1][::-1]
    right_flank = values[peak_index:]
    prominence = values[peak_index] - max(left_flank.min(), right_flank.min())
    if not prominence:
        return peak_index
    plateau_level = values[peak_index] - prominence * 0.1
    slope_level = values[peak_index] - prominence * 0.4
    plateau_before = _measure_width_above(left_flank, plateau_level)
    plateau_after = _measure_width_above(right_flank, plateau_level)
    rise = _measure_width_above(left_flank, slope_level) - plateau_before
    fall = _measure_width_above(right_flank, slope_level) - plateau_after
    # Divide the plateau in proportion to the durations of the rise and the fall.
    offset = (plateau_before + plateau_after) * (rise + 0.5) / (rise + fall + 1)
    return round(float(peak_index - plateau_before + min(offset, 2 * rise + 1)))


def _measure_width_above(flank: Array, level: float) -> float:
    """Return how many samples of a flank, from the peak to its minimum, exceed a level. The peak counts half."""
    descent = flank[: flank.argmin() + 1]
    return float((descent > level).sum() - 0.5)
