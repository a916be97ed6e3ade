"""Judge the shape of a curve of the left ventricle's volume over time.

    volume   ED __            __
                  \\          /      stroke: the volume at end diastole (ED) minus that at end systole (ES)
                   \\        /       limb: the part of the curve between ED and ES
                    \\__ ES /

A *step* is the change of the volume from one frame to the next. There are three tests, each with its own limits:

- `beat_obstacle`: is the curve as a whole long and smooth enough to show a beat?
- `is_heartbeat`: does one limb have the duration and the course of a heartbeat?
- `shows_ed_and_es`: does the clip reach both ends of a beat, or does it hold only part of one?

A curve has one volume per frame, [T], in any unit. ``ed`` and ``es`` are frame indices. ``interval_s`` is the time
between frames, and 0 if that is unknown.
"""

from typing import NamedTuple

import numpy as np

from medvid.measuring.reasons import Reason
from medvid_core.arrays import Array, Floats

MASK_NOISE_PERCENT = 5
"""By how many percent the volume of a motionless heart can vary, merely because its masks differ between frames."""
VOLUME_TOLERANCE = 0.1
"""Volumes that differ by less than this fraction of the stroke count as equal."""
MIN_SYSTOLE_S = 0.15
"""The shortest duration of a clip that can hold a systole (a contraction from ED to ES)."""
MIN_CINE_FRAMES = 5
"""The fewest frames of a clip that can hold a systole."""
MIN_SYSTOLE_FRAMES = 3
"""The fewest frames by which ED and ES are apart."""
MAX_BEAT_S = 4.0
"""The duration of the slowest whole beat, from one ED to the next."""


# 1. The curve as a whole.

_MAX_STEP_FRACTION = 0.5
"""The largest plausible step between close frames, as a fraction of the largest volume."""
_MAX_VOLUMES_PER_S = 8.0
"""The fastest plausible change, in largest volumes per second. It permits larger steps between distant frames."""
_MAX_ROUGHNESS = 0.6
"""The largest mean squared step, as a fraction of what white noise with the curve's variance would have."""
_MAX_INTERVAL_FOR_ROUGHNESS_S = 0.05
"""Roughness is judged only if frames are at most this far apart, since a sparsely sampled beat is rough too."""
_MIN_FRAMES_FOR_ROUGHNESS = 15


def beat_obstacle(volumes: Floats, seconds: float | None) -> str:
    """Return the `Reason` why a curve does not show both ED and ES; empty if it does.

    ``seconds`` is the time from the first frame to the last, or None if that is unknown.
    """
    is_too_brief = seconds is not None and seconds < MIN_SYSTOLE_S
    if len(volumes) < MIN_CINE_FRAMES or is_too_brief:
        return Reason.SHORT
    interval_s = (seconds or 0) / (len(volumes) - 1)
    if _has_implausible_step(volumes, interval_s):
        return Reason.JUMPS
    if volumes.min() == volumes.max():
        return Reason.STILL
    if _is_rough(volumes, interval_s):
        return Reason.JUMPS
    if not shows_ed_and_es(volumes, seconds):
        return Reason.PARTIAL
    return ""


def _has_implausible_step(volumes: Floats, interval_s: float) -> bool:
    """Return whether some step is both too large and too fast for a heart."""
    max_step = max(_MAX_STEP_FRACTION, _MAX_VOLUMES_PER_S * interval_s) * volumes.max()
    return bool(np.abs(np.diff(volumes)).max() > max_step)


def _is_rough(volumes: Floats, interval_s: float) -> bool:
    """Return whether a densely sampled curve resembles white noise. A beat would have far smaller steps."""
    is_densely_sampled = 0 < interval_s <= _MAX_INTERVAL_FOR_ROUGHNESS_S and len(volumes) >= _MIN_FRAMES_FOR_ROUGHNESS
    if not is_densely_sampled:
        return False
    mean_squared_step = np.mean(np.diff(volumes) ** 2)
    # A step of white noise is the difference of two independent values, so its variance is twice theirs.
    white_noise_squared_step = 2 * volumes.var()
    return bool(mean_squared_step > _MAX_ROUGHNESS * white_noise_squared_step)


# 2. A single limb.

_MIN_ED_TO_ES_S = 0.13
"""The shortest time between ED and ES, in either order."""
_MAX_CONTRACTION_S = 1.5
"""The longest limb from ED to ES. A slower change may be breathing."""
_MAX_FILLING_S = MAX_BEAT_S - _MAX_CONTRACTION_S
"""The longest limb from ES to ED."""
_MAX_TOTAL_VARIATION = 1.6
"""The largest sum of absolute steps along a limb, as a multiple of the stroke. A monotonic limb has about 1."""
_MAX_STROKE_PER_FRAME = 0.75
"""A mask that loses this fraction of the stroke in one step has collapsed."""
_MAX_NOISE = 0.17
"""The largest result of `measure_noise` for a densely sampled curve, as a fraction of the stroke."""
_MIN_FRAMES_FOR_NOISE = 15


def is_heartbeat(curve: Floats, ed: int, es: int, interval_s: float) -> bool:
    """Whether the volume goes steadily from ED to ES, or from ES to ED, in a time that a heart could take."""
    stroke = curve[ed] - curve[es]
    limb = _extract_limb(curve, ed, es)
    # The second differences of even a noiseless curve grow with the square of the interval, so the limit grows too.
    curvature_allowance = (interval_s / MIN_SYSTOLE_S) ** 2 / 2
    max_noise = _MAX_NOISE + curvature_allowance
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
    frames_apart = abs(es - ed)
    is_too_fast = 0 < frames_apart * interval_s < _MIN_ED_TO_ES_S
    if frames_apart < MIN_SYSTOLE_FRAMES or is_too_fast:
        return False
    limb_s = (len(limb) - 1) * interval_s
    return limb_s <= (_MAX_CONTRACTION_S if ed < es else _MAX_FILLING_S)


def _is_steady(limb: Floats, stroke: float) -> bool:
    """Return whether the volume neither wobbles along a limb, nor collapses in a single step."""
    steps = np.abs(np.diff(limb))
    return bool(steps.sum() < _MAX_TOTAL_VARIATION * stroke and steps.max(initial=0) < _MAX_STROKE_PER_FRAME * stroke)


def measure_noise(curve: Floats) -> float:
    """Return the median absolute second difference of a curve; 0 if the curve is too short to estimate it."""
    return float(np.median(np.abs(np.diff(curve, 2)))) if len(curve) >= _MIN_FRAMES_FOR_NOISE else 0.0


# 3. Clips that may hold only part of a beat.
#
# These functions look for the top of a curve that is scaled to the range from 0 to 1. To find ES, they get the curve
# upside down.

_MIN_TOP_LEVEL = 1 - VOLUME_TOLERANCE
"""From this level on, a scaled curve counts as being at its top."""
_MAX_PROMINENCE = 0.5
"""However noisy a scaled curve is, a peak counts if it stands out by more than this."""
_PLATEAU_SLOPE_ED = 0.6
"""A clip starts at ED if its first slope is below this fraction of the contraction's steepest slope."""
_PLATEAU_SLOPE_ES = 0.4
"""A clip ends at ES if its last slope is below this fraction of the contraction's steepest slope.

A clip that only just passes either slope limit misses a little of the beat: about 3 points of the ejection fraction.
"""
_MIN_FRAMES_FOR_FIT = 6
"""The slopes of a limb with at least this many frames come from a cubic fit; those of a shorter one from its steps."""
_USUAL_SYSTOLE_S = 0.26
"""A shorter clip probably holds only part of a beat, so it gets no benefit of the doubt."""
_NUM_STANDARD_ERRORS = 1.0
"""The benefit of the doubt for other clips: they may miss a limit by this many standard errors of the fit."""


def shows_ed_and_es(volumes: Floats, duration_s: float | None) -> bool:
    """Return whether a volume curve reaches both ends of a beat.

    ED is seen if the curve has a peak, or starts on a plateau and then falls. ES is seen if the curve has a trough, or
    falls and then ends on a plateau. A plateau after a rise is not ED: filling also pauses before the atrium contracts.
    """
    stroke = np.ptp(volumes)
    fullness = (volumes - volumes.min()) / stroke  # 1 at ED, and 0 at ES
    emptiness = 1 - fullness
    mask_noise = MASK_NOISE_PERCENT / 100 * volumes.max() / stroke  # on the scale of these two curves
    prominence = float(np.clip(mask_noise, VOLUME_TOLERANCE, _MAX_PROMINENCE))
    is_shorter_than_systole = duration_s is not None and duration_s < _USUAL_SYSTOLE_S
    num_errors = 0 if is_shorter_than_systole else _NUM_STANDARD_ERRORS
    has_ed = _has_inner_peak(fullness, prominence) or _starts_on_plateau(fullness, _PLATEAU_SLOPE_ED, num_errors)
    # Played backwards, a clip that ends on a plateau starts on one.
    has_es = _has_inner_peak(emptiness, prominence) or _starts_on_plateau(
        emptiness[::-1], _PLATEAU_SLOPE_ES, num_errors
    )
    return has_ed and has_es


def _has_inner_peak(curve: Floats, min_prominence: float) -> bool:
    """Whether a scaled curve is at its top in some frame, and lower by ``min_prominence`` both before and after."""
    min_before = np.minimum.accumulate(curve)
    min_after = np.minimum.accumulate(curve[::-1])[::-1]
    prominence = curve - np.maximum(min_before, min_after)
    return bool(((curve >= _MIN_TOP_LEVEL) & (prominence > min_prominence)).any())


def _starts_on_plateau(curve: Floats, max_slope_fraction: float, num_standard_errors: float) -> bool:
    """Return whether a scaled curve starts at its top, with a slope below a fraction of its steepest.

    Both conditions may be missed by ``num_standard_errors``, which is attributed to noise.
    """
    first_frame_at_bottom = np.argmax(curve <= VOLUME_TOLERANCE)
    limb = curve[: first_frame_at_bottom + 1]
    if len(limb) < MIN_SYSTOLE_FRAMES:
        return False
    descent = _estimate_descent(limb)
    start_level = curve[:2].max()
    is_at_top = start_level + num_standard_errors * descent.level_error >= _MIN_TOP_LEVEL
    first_slope = descent.slopes[0] - num_standard_errors * descent.first_slope_error
    is_flat = first_slope < max_slope_fraction * descent.slopes.max()
    return bool(is_at_top and is_flat)


class _Descent(NamedTuple):
    """How far a limb falls per frame (positive downwards), and the standard errors of a level and the first slope."""

    slopes: Array
    level_error: float | np.floating
    first_slope_error: float


def _estimate_descent(limb: Floats) -> _Descent:
    """Fit a cubic to a limb. If the limb is too short for that, its steps serve as slopes, without errors."""
    if len(limb) < _MIN_FRAMES_FOR_FIT:
        return _Descent(slopes=-np.diff(limb), level_error=0.0, first_slope_error=0.0)
    frames = np.arange(len(limb))
    cubic, covariance = np.polyfit(frames, limb, 3, cov=True)
    residuals = limb - np.polyval(cubic, frames)
    return _Descent(
        slopes=-np.polyval(np.polyder(cubic), frames),
        level_error=np.std(residuals, ddof=len(cubic)),
        first_slope_error=covariance[2, 2] ** 0.5,  # of c in a t³ + b t² + c t + d, which is the slope at t = 0
    )
