"""Find the contractions in a curve of the left ventricle's volume over time.

A *fall* goes from a peak, end diastole (ED), to the next trough, end systole (ES)::

    frame      0    1    2    3    4    5    6    7    8    9
    volume    90  120  100   60   50   80  120   90   50   70      falls: (1, 4) and (6, 8)

Peaks and troughs are sought in a smoothed curve, and must have a minimum *prominence*, as in ``scipy.signal``.
``interval_s`` is the time between frames, and 0 if that is unknown.
"""

import itertools

import numpy as np
from scipy import ndimage

from medvid.measuring.curve_shape import (
    MASK_NOISE_PERCENT,
    VOLUME_TOLERANCE,
    is_heartbeat,
    measure_noise,
)
from medvid.measuring.ventricle import (
    compute_ejection_fraction,
)
from medvid_core.arrays import Floats, Integers

BeatFrames = tuple[int, int]
"""The frame indices of a beat's ED and ES."""

_SMOOTHING_RADIUS_S = 0.05
_UNTIMED_SMOOTHING_FRAMES = 3
"""The moving average reaches this far to either side or, without a frame rate, spans this many frames."""

_STRONG_PROMINENCE_IN_NOISE = 6
_STRONG_PROMINENCE_LIMITS = (1 / 6, 1 / 4)
"""The prominence of a strong fall is this multiple of the noise, clipped to these fractions of the curve's range."""


def find_contractions(volumes: Floats, interval_s: float) -> list[BeatFrames]:
    """Return the falls of the volumes [T] that may be beats.

    Strong falls always count. Weak ones could be noise in the masks. They count only if they recur between the strong
    ones, as in bigeminy, and if every fall has the course and the duration of a heartbeat.
    """
    smoothing_frames = 2 * round(_SMOOTHING_RADIUS_S / interval_s) + 1 if interval_s else _UNTIMED_SMOOTHING_FRAMES
    smooth = ndimage.uniform_filter1d(volumes, smoothing_frames)
    strong_falls = _find_strong_falls(volumes, smooth)
    if not interval_s:
        return strong_falls
    all_falls = _find_falls_above_noise(volumes, smooth)
    num_weak = len(all_falls) - len(strong_falls)
    do_weak_falls_recur = num_weak >= max(2, len(strong_falls) - 1)
    if do_weak_falls_recur and all(is_heartbeat(volumes, ed, es, interval_s) for ed, es in all_falls):
        return all_falls
    return strong_falls


def _find_strong_falls(volumes: Floats, smooth: Floats) -> list[BeatFrames]:
    """Return the falls that stand out from the noise, and span a good part of the curve's range."""
    lowest, highest = (fraction * np.ptp(smooth) for fraction in _STRONG_PROMINENCE_LIMITS)
    min_prominence = np.clip(_STRONG_PROMINENCE_IN_NOISE * measure_noise(volumes), lowest, highest)
    return _find_falls(volumes, smooth, min_prominence)


def _find_falls_above_noise(volumes: Floats, smooth: Floats) -> list[BeatFrames]:
    """Return all falls, strong or weak, that lose more of the volume than noise in the masks could explain."""
    # Half of the noise level suffices as prominence here, since smoothing may halve the height of a short beat.
    candidates = _find_falls(volumes, smooth, MASK_NOISE_PERCENT / 200 * volumes.max())
    return [
        (ed, es) for ed, es in candidates if compute_ejection_fraction(volumes[ed], volumes[es]) > MASK_NOISE_PERCENT
    ]


def _find_falls(volumes: Floats, smooth: Floats, min_prominence: float) -> list[BeatFrames]:
    """Return each peak of the volumes [T] with the trough that follows it, of at least this prominence when smooth."""
    # A clip may begin at ED, but `find_peaks` never takes the first value for a peak. So one value is put before it.
    starts_full = volumes[:2].max() >= volumes.max() - VOLUME_TOLERANCE * np.ptp(volumes)
    value_before = smooth.min() if starts_full else smooth[0]
    peaks = find_peaks(np.insert(smooth, 0, value_before), min_prominence) - 1  # as indices of `smooth` again
    troughs = find_peaks(-smooth, min_prominence)
    falls = []
    for peak, next_peak in itertools.pairwise([*peaks, len(volumes)]):
        troughs_between = troughs[(peak < troughs) & (troughs < next_peak)]
        if len(troughs_between):
            falls.append((_refine_peak(volumes, peak), _refine_peak(-volumes, troughs_between[0])))
    return falls


def _refine_peak(curve: Floats, frame: int) -> int:
    """Return which of a frame and its neighbours is highest."""
    start = max(0, int(frame) - 1)
    return start + int(curve[start : frame + 2].argmax())


def find_peaks(curve: Floats, min_prominence: float) -> Integers:
    """Return the peaks of at least this prominence, as ``scipy.signal`` does, whose import takes half a second."""
    # Each run of equal values is reduced to one level. A flat peak lies in the middle of its run.
    run_starts = np.flatnonzero(np.diff(curve, prepend=np.nan))
    run_stops = np.append(run_starts[1:], len(curve))
    run_middles = (run_starts + run_stops - 1) // 2
    levels = curve[run_starts]
    exceeds_neighbours = levels[1:-1] > np.maximum(levels[:-2], levels[2:])
    tops = 1 + np.flatnonzero(exceeds_neighbours)
    # The prominence is the smaller of the descents to the left and to the right.
    prominences = np.array([min(_measure_descent(levels[top::-1]), _measure_descent(levels[top:])) for top in tops])
    peaks: Integers = run_middles[tops[prominences >= min_prominence]]
    return peaks


def _measure_descent(curve: Floats) -> float:
    """Return how far a curve falls before it first exceeds its first value."""
    is_higher = curve > curve[0]
    end = is_higher.argmax() if is_higher.any() else len(curve)
    return float(curve[0] - curve[:end].min())
