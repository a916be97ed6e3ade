"""Judge the shape of a curve of the left ventricle's volume over time.

    volume   ED __            __
                  \\          /      stroke: the volume at end diastole (ED) minus that at end systole (ES)
                   \\        /       limb: the part of the curve between ED and ES
                    \\__ ES /

- `beat_obstacle`: is the curve as a whole long and smooth enough to show a beat?
- `is_heartbeat`: does one limb have the duration and the course of a heartbeat?
- `shows_ed_and_es`: does the clip reach both ends of a beat, or does it hold only part of one?

``interval_s`` is the time between frames, and 0 if that is unknown.
"""

import numpy as np

from medvid.measuring.reasons import Reason
from medvid_core.arrays import Floats

MASK_NOISE_PERCENT = 5
"""The volumes from a still image can vary by this many percent. A smaller stroke counts only between named frames."""
VOLUME_TOLERANCE = 0.1
"""Volumes that differ by less than this fraction of the stroke volume count as equal."""
MIN_SYSTOLE_S = 0.15
"""A shorter clip cannot hold a systole."""

# Limits on the whole curve.
_MAX_STEP_FRACTION = 0.5
_MAX_VOLUMES_PER_S = 8.0
"""No heart changes both by this fraction of its largest volume between two frames, and by this many volumes/s."""
_DENSE_INTERVAL_S = 0.05
_MAX_ROUGHNESS = 0.6
"""At frame intervals up to this, steps of the curve have less than this fraction of the power that white noise has."""
_MIN_FRAMES_FOR_ROUGHNESS = 15
"""The roughness of a shorter curve is not judged."""
MIN_CINE_FRAMES = 5
"""A clip with fewer frames cannot hold a systole."""

# Limits on a single beat.
_SYSTOLE_LIMITS_S = (0.13, 1.5)
"""The shortest and the longest time from the largest to the smallest volume. A slower change may be breathing."""
MAX_BEAT_S = 4.0
"""The duration of the slowest beat."""
MIN_SYSTOLE_FRAMES = 3
"""In a cine, end systole is at least this many frames away from end diastole."""
_MAX_TOTAL_VARIATION = 1.6
"""The largest sum of absolute steps from one end of a beat to the other, as a multiple of the stroke volume."""
_MAX_NOISE = 0.17
"""The largest median second difference, as a fraction of the stroke volume."""
_MIN_FRAMES_FOR_NOISE = 15
"""The noise of a shorter curve is not estimated."""
_MAX_STROKE_PER_FRAME = 0.75
"""A mask that loses this fraction of the stroke volume from one frame to the next has collapsed."""

# Clips that may hold only part of a beat.
_PLATEAU_SLOPE_ED = 0.6
_PLATEAU_SLOPE_ES = 0.4
"""The volume has reached its plateau where its slope is below this fraction of the steepest, at end diastole and at end
systole. What a clip may then lack of either costs about 3 points of the ejection fraction."""
_MIN_FRAMES_FOR_FIT = 6
"""A cubic is fitted to a contraction of at least this many frames."""
_USUAL_SYSTOLE_S = 0.26
_NUM_STANDARD_ERRORS = 1.0
"""A clip as long as a usual systole counts as partial only if that is clear by this many standard errors."""


def beat_obstacle(volumes: Floats, seconds: float | None) -> str:
    """Return why a clip's volume curve [T] does not show both end diastole and end systole; empty if it does."""
    if len(volumes) < MIN_CINE_FRAMES or (seconds is not None and seconds < MIN_SYSTOLE_S):
        return Reason.SHORT
    steps = np.diff(volumes)
    interval_s = (seconds or 0) / (len(volumes) - 1)
    max_step = max(_MAX_STEP_FRACTION, _MAX_VOLUMES_PER_S * interval_s) * volumes.max()
    if np.abs(steps).max() > max_step:
        return Reason.JUMPS
    if volumes.min() == volumes.max():
        return Reason.STILL
    is_densely_sampled = 0 < interval_s <= _DENSE_INTERVAL_S and len(volumes) >= _MIN_FRAMES_FOR_ROUGHNESS
    # The steps of white noise have a mean square of twice its variance. Those of a densely sampled beat have far less.
    if is_densely_sampled and np.mean(steps**2) > _MAX_ROUGHNESS * 2 * volumes.var():
        return Reason.JUMPS
    return "" if shows_ed_and_es(volumes, seconds) else Reason.PARTIAL


def is_heartbeat(curve: Floats, ed: int, es: int, interval_s: float) -> bool:
    """Whether the volume goes steadily from one of these frames to the other, in a time that a heart could take."""
    stroke = curve[ed] - curve[es]
    limb = _extract_limb(curve, ed, es)
    # Between distant frames, even a true beat has large second differences.
    max_noise = _MAX_NOISE + (interval_s / MIN_SYSTOLE_S) ** 2 / 2
    return bool(
        _has_heartbeat_duration(limb, ed, es, interval_s)
        and _is_steady(limb, stroke)
        and measure_noise(curve) < max_noise * stroke
    )


def _extract_limb(curve: Floats, ed: int, es: int) -> Floats:
    """Return the volumes from ED to ES, without the plateau on which a slow heart rests when it is full."""
    stroke = curve[ed] - curve[es]
    limb = curve[ed : es + 1] if ed < es else curve[es : ed + 1][::-1]
    plateau_end = np.flatnonzero(limb >= curve[ed] - VOLUME_TOLERANCE * stroke).max(initial=0)
    return limb[plateau_end:]


def _has_heartbeat_duration(limb: Floats, ed: int, es: int, interval_s: float) -> bool:
    """Return whether ED and ES are far enough apart, and the limb between them does not last too long."""
    shortest_systole_s, longest_systole_s = _SYSTOLE_LIMITS_S
    frames_apart = abs(es - ed)
    if frames_apart < MIN_SYSTOLE_FRAMES or 0 < frames_apart * interval_s < shortest_systole_s:
        return False
    # If ES comes first, the limb is the filling of the ventricle, which may take the rest of the longest beat.
    longest_s = longest_systole_s if ed < es else MAX_BEAT_S - longest_systole_s
    return (len(limb) - 1) * interval_s <= longest_s


def _is_steady(limb: Floats, stroke: float) -> bool:
    """Return whether the volume neither wobbles along a limb, nor collapses in a single step."""
    steps = np.abs(np.diff(limb))
    return bool(steps.sum() < _MAX_TOTAL_VARIATION * stroke and steps.max(initial=0) < _MAX_STROKE_PER_FRAME * stroke)


def measure_noise(curve: Floats) -> float:
    """Return the median absolute second difference of a curve; 0 if the curve is too short to estimate it."""
    return float(np.median(np.abs(np.diff(curve, 2)))) if len(curve) >= _MIN_FRAMES_FOR_NOISE else 0.0


def shows_ed_and_es(volumes: Floats, duration_s: float | None) -> bool:
    """Return whether a volume curve [T] reaches both ends of a beat.

    An end is seen if the curve turns there, or if the clip starts or ends on its plateau. Filling also pauses before
    the atrium contracts, so a plateau counts only before a contraction (ED) or after one (ES).
    """
    filling = (volumes - volumes.min()) / np.ptp(volumes)  # 1 at ED
    emptying = 1 - filling  # 1 at ES
    relative_noise = MASK_NOISE_PERCENT / 100 * volumes.max() / np.ptp(volumes)
    margin = float(np.clip(relative_noise, VOLUME_TOLERANCE, 0.5))
    is_shorter_than_systole = duration_s is not None and duration_s < _USUAL_SYSTOLE_S
    num_errors = 0 if is_shorter_than_systole else _NUM_STANDARD_ERRORS
    has_ed = _has_inner_peak(filling, margin) or _starts_on_plateau(filling, _PLATEAU_SLOPE_ED, num_errors)
    has_es = _has_inner_peak(emptying, margin) or _starts_on_plateau(emptying[::-1], _PLATEAU_SLOPE_ES, num_errors)
    return has_ed and has_es


def _has_inner_peak(curve: Floats, margin: float) -> bool:
    """Whether a curve [T] from 0 to 1 is near its top in some frame, and lower by a margin both before and after."""
    min_before = np.minimum.accumulate(curve)
    min_after = np.minimum.accumulate(curve[::-1])[::-1]
    return bool(((curve >= 1 - VOLUME_TOLERANCE) & (curve - np.maximum(min_before, min_after) > margin)).any())


def _starts_on_plateau(curve: Floats, max_slope_fraction: float, num_standard_errors: float) -> bool:
    """Return whether a curve [T] from 0 to 1 may start at its top, with a slope below this fraction of its steepest.

    Deviations within ``num_standard_errors`` of a cubic fit are attributed to noise, not to a partial beat.
    """
    limb = curve[: np.argmax(curve <= VOLUME_TOLERANCE) + 1]
    if len(limb) < MIN_SYSTOLE_FRAMES:
        return False
    if len(limb) < _MIN_FRAMES_FOR_FIT:  # too short for a fit, so the steps serve as slopes
        changes = -np.diff(limb)
        return bool(curve[:2].max() >= 1 - VOLUME_TOLERANCE and changes[0] < max_slope_fraction * changes.max())
    frames = np.arange(len(limb))
    cubic, covariance = np.polyfit(frames, limb, 3, cov=True)
    noise = np.std(limb - np.polyval(cubic, frames), ddof=len(cubic))
    slopes = -np.polyval(np.polyder(cubic), frames)
    is_at_top = curve[:2].max() + num_standard_errors * noise >= 1 - VOLUME_TOLERANCE
    slope_error = covariance[2, 2] ** 0.5  # the slope at the first frame is the cubic's linear coefficient
    is_flat = slopes[0] - num_standard_errors * slope_error < max_slope_fraction * slopes.max()
    return bool(is_at_top and is_flat)
