"""The legs of a walker, fitted between the pelvis and the ground so that the feet do not slide.

Lengths are in body heights, x forward, y up from the ground. The *phase* counts gait cycles (strides): a heel strikes
the ground at each whole number. ``reach`` is a factor on the swing of the hip, which sets the step length.

- In *stance*, a foot stays on its *foothold* on the ground, and rolls from heel to ball.
- In *swing*, it follows the angle curves of a normal gait, corrected so that it lands on the next foothold.
- The knee follows from hip and ankle (inverse kinematics), within a few degrees of the curves.
"""

import numpy as np

from medvid_standard.phantoms.gait_curves import (
    ANKLE_HEIGHT,
    ANKLE_TO_BALL,
    ANKLE_TO_HEEL,
    BALL_TO_TIP,
    SHANK,
    STANCE,
    THIGH,
    Doubles,
    Joints,
    compute_foot_from_curves,
    compute_stance_ankle,
    point_down,
    rotate_foot_point,
)
from medvid_standard.phantoms.heart import smoothstep
from medvid_standard.phantoms.pelvis import compute_pelvis, locate_hip

_CLEARANCE = 0.012  # clearance of the swinging foot in addition to the curves


def compute_leg(phase: Doubles, reach: float, hip: Doubles, phase_offset: float = 0.0) -> Joints:
    """Return knee, ankle, heel, ball and toe of a walking leg, each [T, 2].

    Args:
        phase: the phase of this leg [T].
        reach: the factor on the swing of the hip.
        hip: its hip joint [T, 2].
        phase_offset: how far it lags behind the right leg, in cycles; its footholds lie that many strides further on.
    """
    pelvis = compute_pelvis(reach)
    cycle = np.floor(phase)
    cycle_phase = phase - cycle
    ankle_from_hip, tilt = compute_foot_from_curves(cycle_phase, reach)
    in_swing = cycle_phase >= STANCE

    # The foot, relative to the ankle. During stance, the toes stay on the ground while the heel rises.
    toe_tilt = np.where(in_swing, tilt * smoothstep((cycle_phase - STANCE) / 0.12), np.maximum(tilt, 0.0))
    heel = rotate_foot_point(-ANKLE_TO_HEEL, -ANKLE_HEIGHT, tilt)
    ball = rotate_foot_point(ANKLE_TO_BALL, -ANKLE_HEIGHT, tilt)
    tip = ball + BALL_TO_TIP * np.stack([np.cos(toe_tilt), np.sin(toe_tilt)], -1)

    foothold = np.stack([pelvis.foothold + pelvis.stride * (cycle + phase_offset), np.zeros_like(cycle)], -1)
    stance_ankle = foothold + compute_stance_ankle(tilt)
    swing_ankle = _compute_swing_ankle(hip + ankle_from_hip, cycle_phase, reach)
    lowest_foot_y = np.minimum(np.minimum(heel[:, 1], ball[:, 1]), tip[:, 1])
    swing_ankle[:, 1] = np.maximum(swing_ankle[:, 1], -lowest_foot_y)  # keep the whole foot above the ground
    ankle = np.where(in_swing[:, None], swing_ankle, stance_ankle)
    return {
        "knee": _solve_knee(hip, ankle),
        "ankle": ankle,
        "heel": ankle + heel,
        "ball": ankle + ball,
        "toe": ankle + tip,
    }


def compute_standing_leg(hip: Doubles, ankle_x: float) -> Joints:
    """Return the same joints, each [1, 2], for a leg whose foot lies flat on the ground."""
    ankle = np.array([[ankle_x, ANKLE_HEIGHT]])
    return {
        "knee": _solve_knee(hip, ankle),
        "ankle": ankle,
        "heel": ankle + np.array([-ANKLE_TO_HEEL, -ANKLE_HEIGHT]),
        "ball": ankle + np.array([ANKLE_TO_BALL, -ANKLE_HEIGHT]),
        "toe": ankle + np.array([ANKLE_TO_BALL + BALL_TO_TIP, -ANKLE_HEIGHT]),
    }


def _compute_swing_ankle(uncorrected_ankle: Doubles, cycle_phase: Doubles, reach: float) -> Doubles:
    """Correct the ankle's path from the angle curves [T, 2], so that the swing begins and ends at the footholds."""
    toe_off_correction = _compute_ankle_correction(STANCE, reach, foothold_shift=0.0)
    heel_strike_correction = _compute_ankle_correction(1.0, reach, foothold_shift=compute_pelvis(reach).stride)
    swing_fraction = (cycle_phase - STANCE) / (1.0 - STANCE)
    weight = smoothstep(swing_fraction)[:, None]
    ankle: Doubles = uncorrected_ankle + toe_off_correction * (1.0 - weight) + heel_strike_correction * weight
    ankle[:, 1] += _CLEARANCE * np.sin(np.pi * np.clip(swing_fraction, 0.0, 1.0))
    return ankle


def _compute_ankle_correction(phase: float, reach: float, foothold_shift: float) -> Doubles:
    """Return the vector [2] from the ankle according to the angle curves to that of the foot on its foothold."""
    pelvis = compute_pelvis(reach)
    phases = np.array([phase])
    ankle_from_hip, tilt = compute_foot_from_curves(phases % 1.0, reach)
    stance_ankle = compute_stance_ankle(tilt)[0] + [pelvis.foothold + foothold_shift, 0.0]
    hip = locate_hip(pelvis.locate(phases), phases)
    return np.asarray(stance_ankle - hip[0] - ankle_from_hip[0])


def _solve_knee(hip: Doubles, ankle: Doubles) -> Doubles:
    """Where thigh and shank meet, in front of the line from hip to ankle."""
    hip_to_ankle = ankle - hip
    length = np.hypot(hip_to_ankle[:, 0], hip_to_ankle[:, 1])
    stretch = np.maximum(length / (0.9999 * (THIGH + SHANK)), 1.0)  # above 1 only if the ankle is out of reach
    thigh = THIGH * stretch
    shank = SHANK * stretch
    leg_angle = np.arctan2(hip_to_ankle[:, 0], -hip_to_ankle[:, 1])  # of that line, from the vertical
    thigh_to_leg_angle = np.arccos((thigh**2 + length**2 - shank**2) / (2 * thigh * length))  # the law of cosines
    return np.asarray(hip + thigh[:, None] * point_down(leg_angle + thigh_to_leg_angle))
