"""How a person walks, seen from the side: joints in the sagittal plane from the phase of the gait cycle.

Lengths are in body heights, x forward, y up from the ground. A phase of n is the n-th heel strike of the right foot;
the left leg lags half a cycle behind. Segment lengths: Drillis & Contini (1966), as in Winter, "Biomechanics and Motor
Control of Human Movement", fig. 4.1. The joint angles are Fourier series written for this phantom from the normative
curves of natural cadence (Winter, "The Biomechanics and Motor Control of Human Gait", 1991; arms: Murray et al., 1967,
"Patterns of sagittal rotation of the upper limbs in walking"); they are approximate; the hip angle is measured from the
vertical.

With angles alone, the feet would slide. Here a foot on the ground stays in place and rolls over heel and ball; the
weight-bearing leg carries the pelvis; hip and knee angles follow from both (inverse kinematics) and stay within a few
degrees of the curves.
"""

import functools
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.heart import smoothstep

Doubles = npt.NDArray[np.float64]
Joints = dict[str, Doubles]

# Segment lengths, in body heights.
THIGH = 0.245
SHANK = 0.246
ANKLE = 0.039  # its height above the sole
UPPER_ARM = 0.186
FOREARM = 0.146
HAND = 0.075
TRUNK = 0.288
NECK = 0.052
HEAD = 0.13
HEEL_BACK = 0.038  # ankle to heel, along the sole
BALL = 0.075  # ankle to ball
TOE = 0.045  # ball to tip

STANCE = 0.62  # fraction of the cycle in which a foot is on the ground
DOUBLE_SUPPORT = STANCE - 0.5  # fraction at its beginning with both feet on the ground


@dataclass(frozen=True)
class _AngleCurve:
    """An angle over the cycle in degrees: its mean, then cosine and sine of each harmonic."""

    mean: float
    harmonics: tuple[tuple[float, float], ...]

    def swing(self, phase: Doubles) -> Doubles:
        """How far the angle is from its mean."""
        deviation = np.zeros_like(phase)
        for k, (cosine, sine) in enumerate(self.harmonics, start=1):
            deviation = deviation + cosine * np.cos(2 * np.pi * k * phase) + sine * np.sin(2 * np.pi * k * phase)
        return deviation


# Flexion of hip and knee, dorsiflexion of the ankle and forward swing of the arm are positive.
_HIP = _AngleCurve(9.0, ((19.0, -2.6), (-4.2, -2.1), (-0.2, 1.4)))
_KNEE = _AngleCurve(23.6, ((-3.6, -20.1), (-15.1, 8.0), (-0.3, 3.9), (-0.5, 0.7)))
_ANKLE = _AngleCurve(2.6, ((-0.7, 5.9), (0.7, -7.2), (-3.2, 1.4), (2.6, -0.7), (-0.4, -1.0)))
_SHOULDER = _AngleCurve(-5.0, ((-19.0, 0.0), (1.5, -1.0)))
_ELBOW = _AngleCurve(30.0, ((-11.0, -4.0), (2.0, 0.0)))
_FLAT_DEG = 5.0  # the sole lies flat if the curves tilt it by less
_SWAY_DAMPING = 0.5  # the trunk advances more evenly than the legs alone would carry it
_MAX_LEG_STRETCH = 1.01  # how much longer a leg may look at heel strike: a side view does not show the pelvis tilting
_PELVIC_ROTATION = 0.014  # motion of each hip joint forward and back as the pelvis rotates
_HELD_DEG = (35.0, 140.0)  # arms held up: upper arm against the trunk, forearm against the upper arm
_CLEARANCE = 0.012  # clearance of the swinging foot in addition to the curves
_CYCLE_SAMPLES = 240  # samples of the cycle at which the motion of the pelvis is computed; even


@dataclass(frozen=True, kw_only=True)
class GaitStyle:
    """How one person walks.

    Attributes:
        reach: swing of the hip relative to the normative curve; it sets the step length.
        arm_swing: swing of shoulder and elbow relative to the normative curves.
        lean_deg: trunk inclination, forward positive.
        kyphosis: how far the thorax bulges backward, in body heights.
        slump_deg: how far the head is bent forward in addition to the lean.
        arms_held: whether the fists rest on the collarbones, as for a side view of the spine, instead of swinging.
    """

    reach: float = 1.0
    arm_swing: float = 1.0
    lean_deg: float = 4.0
    kyphosis: float = 0.012
    slump_deg: float = 0.0
    arms_held: bool = False

    @property
    def stride(self) -> float:
        """Distance between two strikes of the same heel, in body heights."""
        return _compute_pelvis(self.reach).stride


def leg_angles(phase: Doubles, reach: float = 1.0) -> tuple[Doubles, Doubles, Doubles]:
    """Hip flexion, knee flexion and ankle dorsiflexion in degrees, according to the curves."""
    knee = np.maximum(_KNEE.mean + _KNEE.swing(phase), 0.0)
    return _HIP.mean + reach * _HIP.swing(phase), knee, _ANKLE.mean + _ANKLE.swing(phase)


def _compute_free_leg(phase: Doubles, reach: float) -> tuple[Doubles, Doubles]:
    """Ankle seen from the hip [..., 2], and the tilt of the foot in radians (toes up), according to the curves."""
    hip, knee, ankle = (np.deg2rad(angle) for angle in leg_angles(phase, reach))
    ankle_position = THIGH * _point_down(hip) + SHANK * _point_down(hip - knee)
    tilt = hip - knee + ankle
    return ankle_position, np.sign(tilt) * np.maximum(np.abs(tilt) - np.deg2rad(_FLAT_DEG), 0.0)


def _point_down(angle: Doubles) -> Doubles:
    """Unit vector [..., 2] pointing down, rotated forward by an angle."""
    return np.stack([np.sin(angle), -np.cos(angle)], -1)


def _rotate_foot_point(x: float | Doubles, y: float, tilt: Doubles) -> Doubles:
    """A point of the foot, rotated about the ankle [..., 2]."""
    return np.stack([x * np.cos(tilt) - y * np.sin(tilt), x * np.sin(tilt) + y * np.cos(tilt)], -1)


def _compute_stance_ankle(tilt: Doubles) -> Doubles:
    """Ankle of a foot on the ground [..., 2], relative to the point below it when flat: rotates about heel or ball."""
    pivot_x = np.where(tilt > 0, -HEEL_BACK, BALL)
    pivot = np.stack([pivot_x, np.zeros_like(tilt)], -1)
    return np.asarray(pivot - _rotate_foot_point(pivot_x, -ANKLE, tilt))


@dataclass(frozen=True)
class _Pelvis:
    """Motion of the hips over the cycle: steady progress and harmonics of the step; where the right foot lands."""

    stride: float
    sway: npt.NDArray[np.complex128]
    height: npt.NDArray[np.complex128]
    foothold: float

    def place(self, phase: Doubles) -> Doubles:
        """Hip joints [..., 2]."""
        waves = np.exp(4j * np.pi * phase[..., None] * np.arange(len(self.sway)))
        x, y = ((waves * terms).real.sum(-1) for terms in (self.sway, self.height))
        return np.stack([self.stride * phase + x, y], -1)


@functools.lru_cache(maxsize=1024)
def _compute_pelvis(reach: float) -> _Pelvis:
    """Compute how the weight-bearing leg carries the hips; in double support the weight shifts between the legs."""
    phase = np.arange(_CYCLE_SAMPLES) / _CYCLE_SAMPLES
    free_ankle, tilt = _compute_free_leg(phase, reach)
    hip_positions = _compute_stance_ankle(tilt) - free_ankle  # hips, relative to the foothold
    half = _CYCLE_SAMPLES // 2
    weight = smoothstep(phase[:half] / DOUBLE_SUPPORT)
    speed = np.gradient(hip_positions[:, 0]) * _CYCLE_SAMPLES
    forward_speed = weight * speed[:half] + (1 - weight) * speed[half:]
    stride = float(forward_speed.mean())
    sway = _SWAY_DAMPING * np.cumsum(forward_speed - stride) / _CYCLE_SAMPLES
    height = weight * hip_positions[:half, 1] + (1 - weight) * hip_positions[half:, 1]
    unconstrained = _Pelvis(stride, _fit_harmonics(sway), _fit_harmonics(height), 0.0)
    stance_samples = int(STANCE * _CYCLE_SAMPLES)
    progress = _locate_hip(unconstrained.place(phase), phase)[:stance_samples, 0]
    foothold = float((progress - hip_positions[:stance_samples, 0]).mean())
    # Limit the height of the hips to what both legs can reach.
    ahead = progress - foothold - _compute_stance_ankle(tilt)[:stance_samples, 0]
    max_height = _compute_stance_ankle(tilt)[:stance_samples, 1] + np.sqrt(
        (_MAX_LEG_STRETCH * (THIGH + SHANK)) ** 2 - ahead**2
    )
    limit = max_height[:half].copy()
    limit[: stance_samples - half] = np.minimum(limit[: stance_samples - half], max_height[half:])
    heights = _fit_harmonics(np.minimum(height, limit))
    pelvis = _Pelvis(stride, unconstrained.sway, heights, foothold)
    heights[0] -= max(0.0, float((pelvis.place(phase[:half])[:, 1] - limit).max()))
    return pelvis


def _locate_hip(middle: Doubles, phase: Doubles) -> Doubles:
    """Hip joint of the leg whose heel strikes at whole phases: the pelvis rotates with the leg."""
    return np.asarray(middle + _PELVIC_ROTATION * np.stack([np.cos(2 * np.pi * phase), np.zeros_like(phase)], -1))


def _fit_harmonics(values: Doubles, count: int = 6) -> npt.NDArray[np.complex128]:
    """Mean and first harmonics of a signal that repeats with each step."""
    terms = np.fft.rfft(values)[: count + 1] / len(values)
    terms[1:] *= 2
    return np.asarray(terms)


def _compute_leg(phase: Doubles, reach: float, hips: Doubles, phase_offset: float = 0.0) -> Joints:
    """Return the joints of a leg, given its hip [T, 2]. Its heel strikes ``phase_offset`` after whole phases."""
    pelvis = _compute_pelvis(reach)
    cycle = np.floor(phase)
    cycle_phase = phase - cycle
    free_ankle, tilt = _compute_free_leg(cycle_phase, reach)
    foothold = np.stack([pelvis.foothold + pelvis.stride * (cycle + phase_offset), np.zeros_like(cycle)], -1)
    planted = foothold + _compute_stance_ankle(tilt)
    # Correct the free leg's path, so that the swing begins and ends exactly at the footholds.
    toe_off = np.array([STANCE])
    heel_strike = np.array([1.0])
    errors = []
    for moment, ahead in ((toe_off, 0.0), (heel_strike, pelvis.stride)):
        free_position, foot_tilt = _compute_free_leg(moment % 1.0, reach)
        stance_position = _compute_stance_ankle(foot_tilt)[0] + [pelvis.foothold + ahead, 0.0]
        errors.append(stance_position - _locate_hip(pelvis.place(moment), moment)[0] - free_position[0])
    swing_progress = smoothstep((cycle_phase - STANCE) / (1.0 - STANCE))[:, None]
    swinging = hips + free_ankle + errors[0] * (1.0 - swing_progress) + errors[1] * swing_progress
    swinging[:, 1] += _CLEARANCE * np.sin(np.pi * np.clip((cycle_phase - STANCE) / (1.0 - STANCE), 0.0, 1.0))
    in_swing = cycle_phase >= STANCE
    toes = np.where(in_swing, tilt * smoothstep((cycle_phase - STANCE) / 0.12), np.maximum(tilt, 0.0))
    ball = _rotate_foot_point(BALL, -ANKLE, tilt)
    tip = ball + TOE * np.stack([np.cos(toes), np.sin(toes)], -1)
    heel = _rotate_foot_point(-HEEL_BACK, -ANKLE, tilt)
    lowest = np.minimum(np.minimum(heel[:, 1], ball[:, 1]), tip[:, 1])
    swinging[:, 1] = np.maximum(swinging[:, 1], -lowest)
    ankle = np.where(in_swing[:, None], swinging, planted)
    return {
        "knee": _solve_knee(hips, ankle),
        "ankle": ankle,
        "heel": ankle + heel,
        "ball": ankle + ball,
        "toe": ankle + tip,
    }


def _solve_knee(hips: Doubles, ankle: Doubles) -> Doubles:
    """Where thigh and shank meet, in front of the line from hip to ankle."""
    line = ankle - hips
    length = np.hypot(line[:, 0], line[:, 1])
    stretch = np.maximum(length / (0.9999 * (THIGH + SHANK)), 1.0)
    thigh = THIGH * stretch
    shank = SHANK * stretch
    inner = np.arccos((thigh**2 + length**2 - shank**2) / (2 * thigh * length))
    return np.asarray(hips + thigh[:, None] * _point_down(np.arctan2(line[:, 0], -line[:, 1]) + inner))


def joints(phase: Doubles, style: GaitStyle) -> Joints:
    """Where the joints are at phases [T]: name → [T, 2] in body heights.

    Names: hips, waist, thorax, shoulders, neck, chin, crown; and prefixed with ``right_`` or ``left_``: shoulder,
    elbow, wrist, fingers, hip, knee, ankle, heel, ball, toe.
    """
    hips = _compute_pelvis(style.reach).place(phase)
    sway = np.deg2rad(style.lean_deg + 1.2 * np.cos(4 * np.pi * (phase - 0.05)))
    up = -_point_down(-sway)
    back = np.stack([-up[:, 1], up[:, 0]], -1)
    shoulders = hips + TRUNK * up
    neck_angle = sway + np.deg2rad(10.0 + style.slump_deg)
    neck = shoulders + 0.012 * up + 0.3 * style.kyphosis * back
    chin = neck + NECK * -_point_down(-neck_angle)
    head_angle = np.deg2rad(2.0 + 0.35 * style.lean_deg + 0.6 * style.slump_deg) + 0.3 * (
        sway - np.deg2rad(style.lean_deg)
    )
    crown = chin + HEAD * -_point_down(-head_angle)
    positions = {
        "hips": hips,
        "waist": hips + 0.3 * TRUNK * up - 0.35 * style.kyphosis * back,
        "thorax": hips + 0.72 * TRUNK * up + style.kyphosis * back,
        "shoulders": shoulders,
        "neck": neck,
        "chin": chin,
        "crown": crown,
    }
    for side, phase_offset in (("right", 0.0), ("left", 0.5)):
        # the pelvis rotates with the legs, the shoulders against them
        rotation = np.cos(2 * np.pi * (phase - phase_offset))[:, None] * np.array([1.0, 0.0])
        shoulder = shoulders - 0.018 * up - (0.0 if style.arms_held else 0.02 * style.arm_swing) * rotation
        hip = _locate_hip(hips, phase - phase_offset)
        side_joints = {
            "shoulder": shoulder,
            "hip": hip,
            **_compute_leg(phase - phase_offset, style.reach, hip, phase_offset),
        }
        arm_angles = (
            _compute_held_arm_angles(sway)
            if style.arms_held
            else _compute_swinging_arm_angles(phase - phase_offset, style)
        )
        side_joints |= _compute_arm(shoulder, *arm_angles)
        positions |= {f"{side}_{name}": position for name, position in side_joints.items()}
    return positions


def _compute_swinging_arm_angles(phase: Doubles, style: GaitStyle) -> tuple[Doubles, Doubles]:
    """Angles of upper arm and forearm from the vertical; an arm swings opposite to the leg on its side."""
    upper = np.deg2rad(_SHOULDER.mean + 0.25 * style.lean_deg + style.arm_swing * _SHOULDER.swing(phase))
    return upper, upper + np.deg2rad(0.7 * _ELBOW.mean + style.arm_swing * _ELBOW.swing(phase))


def _compute_held_arm_angles(sway: Doubles) -> tuple[Doubles, Doubles]:
    """The same angles for an arm held against the trunk, which is inclined by ``sway``."""
    upper = np.deg2rad(_HELD_DEG[0]) - sway
    return upper, upper + np.deg2rad(_HELD_DEG[1])


def _compute_arm(shoulder: Doubles, upper_arm_angle: Doubles, forearm_angle: Doubles) -> Joints:
    """The arm from the shoulder down."""
    elbow = shoulder + UPPER_ARM * _point_down(upper_arm_angle)
    wrist = elbow + FOREARM * _point_down(forearm_angle)
    return {"elbow": elbow, "wrist": wrist, "fingers": wrist + HAND * _point_down(forearm_angle + 0.15)}


def compute_standing_joints(frames: int, style: GaitStyle) -> Joints:
    """Joints of a person standing still for this many frames, named as in `joints`; x = 0 is at the hips."""
    positions = joints(np.array([0.27]), replace(style, arm_swing=0.15))
    positions = {name: position - [positions["hips"][0, 0], 0.0] for name, position in positions.items()}
    for side, ahead in (("right", 0.02), ("left", -0.03)):
        hip = positions[f"{side}_hip"] = positions["hips"]
        ankle = np.array([[ahead, ANKLE]])
        positions[f"{side}_ankle"] = ankle
        positions[f"{side}_knee"] = _solve_knee(hip, ankle)
        for name, along in (("heel", -HEEL_BACK), ("ball", BALL), ("toe", BALL + TOE)):
            positions[f"{side}_{name}"] = ankle + np.array([along, -ANKLE])
    return {name: np.repeat(position, frames, axis=0) for name, position in positions.items()}
