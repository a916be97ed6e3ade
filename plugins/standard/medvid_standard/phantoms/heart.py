"""The timing of a regular heartbeat: the volume of the left ventricle, and the opening of the mitral valve.

Times are seconds after the R peak. A beat has these phases, in order:

1. isovolumic contraction: the ventricle is full, and its volume is constant;
2. ejection: it ends at `systole_s`;
3. isovolumic relaxation: the volume is constant, until the mitral valve opens and diastole begins;
4. early filling (E wave), then a pause (diastasis), then the atrial kick (A wave).

`medvid_standard.phantoms.ventricle` defines the shape of the ventricle.
"""

from typing import Any

import numpy as np
import numpy.typing as npt

Doubles = npt.NDArray[np.float64]

ISOVOLUMIC_CONTRACTION_S = 0.05
ISOVOLUMIC_RELAXATION_S = 0.07

# The two waves of filling: their volumes as fractions of the stroke volume, their durations as fractions of diastole.
EARLY_FILLING_VOLUME = 0.74
EARLY_FILLING_DURATION = 0.42
ATRIAL_KICK_VOLUME = 0.26
ATRIAL_KICK_DURATION = 0.35
_ATRIAL_KICK_START = 0.65

FILLING_RATE_STEP_S = 0.01  # the step of the central difference that gives the filling rate
_FULLY_OPEN_FILLING_RATE = 4.0  # in stroke volumes per second
_DIASTASIS_OPENING = 0.35  # how far the mitral valve stays open while no blood flows
_VALVE_SWING_S = 0.04  # the time that the valve takes to open or close


def smoothstep(u: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Smoothstep of ``u`` clipped to [0, 1]."""
    u = np.clip(u, 0.0, 1.0)
    return np.asarray(u * u * (3.0 - 2.0 * u))


def systole_s(heart_rate_bpm: float) -> float:
    """From the R peak to the end of ejection: Weissler (1968), ejection = 413 - 1.7 * rate in ms."""
    return ISOVOLUMIC_CONTRACTION_S + 0.413 - 0.0017 * heart_rate_bpm


def volume_curve(time_s: Doubles, heart_rate_bpm: float) -> Doubles:
    """Return the fraction of the stroke volume that is in the ventricle: 1 at end-diastole, 0 at end-systole."""
    beat_s = 60.0 / heart_rate_bpm
    since_r_s = np.mod(time_s, beat_s)
    filling_start_s = compute_filling_start_s(heart_rate_bpm)
    diastole_s = beat_s - filling_start_s
    since_filling_s = since_r_s - filling_start_s
    ejected = compute_ejected_fraction(since_r_s, heart_rate_bpm)
    early_filling = smoothstep(since_filling_s / (EARLY_FILLING_DURATION * diastole_s))
    atrial_kick = smoothstep((since_filling_s - _ATRIAL_KICK_START * diastole_s) / (ATRIAL_KICK_DURATION * diastole_s))
    fullness = 1.0 - ejected + EARLY_FILLING_VOLUME * early_filling + ATRIAL_KICK_VOLUME * atrial_kick
    return np.asarray(fullness, dtype=np.float64)


def compute_filling_start_s(heart_rate_bpm: float) -> float:
    """Return the time from the R peak to the opening of the mitral valve."""
    return systole_s(heart_rate_bpm) + ISOVOLUMIC_RELAXATION_S


def compute_ejected_fraction(since_r_s: Doubles, heart_rate_bpm: float) -> Doubles:
    """Return the fraction of the stroke volume that has been ejected since the R peak."""
    ejection_s = systole_s(heart_rate_bpm) - ISOVOLUMIC_CONTRACTION_S
    return smoothstep((since_r_s - ISOVOLUMIC_CONTRACTION_S) / ejection_s)


def valve_opening(time_s: Doubles, heart_rate_bpm: float) -> Doubles:
    """How far the mitral valve is open in a regular rhythm, 0 to 1."""
    volume_before = volume_curve(time_s - FILLING_RATE_STEP_S, heart_rate_bpm)
    volume_after = volume_curve(time_s + FILLING_RATE_STEP_S, heart_rate_bpm)
    beat_s = 60.0 / heart_rate_bpm
    since_r_s = np.mod(time_s, beat_s)
    return compute_opening_from_inflow(
        filling_rate=(volume_after - volume_before) / (2 * FILLING_RATE_STEP_S),
        since_filling_s=since_r_s - compute_filling_start_s(heart_rate_bpm),
        until_next_beat_s=beat_s - since_r_s,
    )


def compute_opening_from_inflow(filling_rate: Doubles, since_filling_s: Doubles, until_next_beat_s: Doubles) -> Doubles:
    """Return how far the mitral valve is open, 0 to 1: shut in systole, and wider the faster the ventricle fills.

    Args:
        filling_rate: in stroke volumes per second.
        since_filling_s: the time since filling began; negative in systole.
        until_next_beat_s: the time until the next R peak.
    """
    opening_by_inflow = np.clip(filling_rate / _FULLY_OPEN_FILLING_RATE, 0.0, 1.0) ** 0.6
    diastole_window = smoothstep(since_filling_s / _VALVE_SWING_S) * smoothstep(until_next_beat_s / _VALVE_SWING_S)
    diastolic_opening = np.maximum(opening_by_inflow, _DIASTASIS_OPENING) * diastole_window
    return np.asarray(np.where(since_filling_s < 0, 0.0, diastolic_opening), dtype=np.float64)
