"""How a person walks, seen from the side: joints in the sagittal plane from the phase of the gait cycle.

Lengths are in body heights, x forward, y up from the ground. A phase of n is the n-th heel strike of the right foot;
the left leg lags half a cycle behind. Segment lengths: Drillis & Contini (1966), as in Winter, "Biomechanics and Motor
Control of Human Movement", fig. 4.1. The joint angles are Fourier series written for this phantom from the normative
curves of natural cadence (Winter, "The Biomechanics and Motor Control of Human Gait", 1991; arms: Murray et al., 1967,
"Patterns of sagittal rotation of the upper limbs in walking"); they are approximate; the hip angle is measured from the
vertical.

With these angles alone, the feet would slide. So `joints` builds the body in four steps:

1. `_compute_pelvis`: the leg that bears the weight carries the pelvis forward.
2. `_compute_leg`: in *stance*, a foot stays on its *foothold* and rolls from heel to ball. In *swing*, it follows the
   angle curves, corrected so that it lands on the next foothold.
3. `_solve_knee`: the knee follows from hip and ankle (inverse kinematics), within a few degrees of the curves.
4. Trunk, head and arms are placed on the pelvis.

``reach`` is a factor on the swing of the hip, which sets the step length; 1 is the normative curve.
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

    def deviation(self, phase: Doubles) -> Doubles:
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
_HELD_UPPER_ARM_DEG = 35.0  # with the arms held up: the upper arm against the trunk
_HELD_FOREARM_DEG = 140.0  # and the forearm against the upper arm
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


def joints(phase: Doubles, style: GaitStyle) -> Joints:
    """Where the joints are at phases [T]: name → [T, 2] in body heights.

    Names: hips, waist, thorax, shoulders, neck, chin, crown; and prefixed with ``right_`` or ``left_``: shoulder,
    elbow, wrist, fingers, hip, knee, ankle, heel, ball, toe.
    """
    hips = _compute_pelvis(style.reach).locate(phase)
    trunk_angle = np.deg2rad(style.lean_deg + 1.2 * np.cos(4 * np.pi * (phase - 0.05)))
    positions = _compute_trunk_and_head(hips, trunk_angle, style)
    for side, phase_offset in (("right", 0.0), ("left", 0.5)):
        side_phase = phase - phase_offset
        hip = _locate_hip(hips, side_phase)
        shoulder = _locate_shoulder(positions["shoulders"], trunk_angle, side_phase, style)
        if style.arms_held:
            arm_angles = _compute_held_arm_angles(trunk_angle)
        else:
            arm_angles = _compute_swinging_arm_angles(side_phase, style)
        side_joints = {
            "shoulder": shoulder,
            "hip": hip,
            **_compute_leg(side_phase, style.reach, hip, phase_offset),
            **_compute_arm(shoulder, *arm_angles),
        }
        positions |= {f"{side}_{name}": position for name, position in side_joints.items()}
    return positions


def compute_standing_joints(frames: int, style: GaitStyle) -> Joints:
    """Joints of a person standing still for this many frames, named as in `joints`; x = 0 is at the hips."""
    mid_stance_phase = np.array([0.27])
    positions = joints(mid_stance_phase, replace(style, arm_swing=0.15))
    positions = {name: position - [positions["hips"][0, 0], 0.0] for name, position in positions.items()}
    for side, ahead in (("right", 0.02), ("left", -0.03)):
        ankle = np.array([[ahead, ANKLE]])
        positions[f"{side}_hip"] = positions["hips"]
        positions[f"{side}_ankle"] = ankle
        positions[f"{side}_knee"] = _solve_knee(positions["hips"], ankle)
        for name, along in (("heel", -HEEL_BACK), ("ball", BALL), ("toe", BALL + TOE)):
            positions[f"{side}_{name}"] = ankle + np.array([along, -ANKLE])
    return {name: np.repeat(position, frames, axis=0) for name, position in positions.items()}


def leg_angles(phase: Doubles, reach: float = 1.0) -> tuple[Doubles, Doubles, Doubles]:
    """Hip flexion, knee flexion and ankle dorsiflexion in degrees, according to the curves."""
    knee = np.maximum(_KNEE.mean + _KNEE.deviation(phase), 0.0)
    return _HIP.mean + reach * _HIP.deviation(phase), knee, _ANKLE.mean + _ANKLE.deviation(phase)


def _compute_foot_from_curves(phase: Doubles, reach: float) -> tuple[Doubles, Doubles]:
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
    """The motion of the hips over the gait cycle: steady progress, plus a periodic part that repeats with each step.

    Attributes:
        stride: the distance covered in one cycle.
        sway: Fourier coefficients of the forward and backward deviation from steady progress.
        height: Fourier coefficients of the height above the ground.
        foothold: x of the right ankle while that foot lies flat, in the first cycle.
    """

    stride: float
    sway: npt.NDArray[np.complex128]
    height: npt.NDArray[np.complex128]
    foothold: float

    def locate(self, phase: Doubles) -> Doubles:
        """Return the midpoint between the hip joints [..., 2]."""
        # A cycle has two steps, so the k-th harmonic of a step is exp(2πi · 2k · phase).
        harmonics = np.exp(4j * np.pi * phase[..., None] * np.arange(len(self.sway)))
        sway = (harmonics * self.sway).real.sum(-1)
        height = (harmonics * self.height).real.sum(-1)
        return np.stack([self.stride * phase + sway, height], -1)


@functools.lru_cache(maxsize=1024)
def _compute_pelvis(reach: float) -> _Pelvis:
    """Compute how the weight-bearing leg carries the hips; in double support the weight shifts between the legs."""
    phase = np.arange(_CYCLE_SAMPLES) / _CYCLE_SAMPLES
    ankle_from_hip, tilt = _compute_foot_from_curves(phase, reach)
    stance_ankle = _compute_stance_ankle(tilt)
    hip_positions = stance_ankle - ankle_from_hip  # relative to the foothold

    # During one step, the leading leg is in the first half of its cycle, and the trailing leg in the second.
    step_samples = _CYCLE_SAMPLES // 2
    leading_weight = smoothstep(phase[:step_samples] / DOUBLE_SUPPORT)

    def blend_legs(values: Doubles) -> Doubles:
        return np.asarray(leading_weight * values[:step_samples] + (1 - leading_weight) * values[step_samples:])

    forward_speed = blend_legs(np.gradient(hip_positions[:, 0]) * _CYCLE_SAMPLES)
    stride = float(forward_speed.mean())
    sway = _SWAY_DAMPING * np.cumsum(forward_speed - stride) / _CYCLE_SAMPLES
    height = blend_legs(hip_positions[:, 1])
    unconstrained = _Pelvis(stride, _fit_harmonics(sway), _fit_harmonics(height), foothold=0.0)

    # Put the foothold where it fits the path of the hip best, on average over the stance.
    stance = slice(int(STANCE * _CYCLE_SAMPLES))
    hip_x = _locate_hip(unconstrained.locate(phase), phase)[stance, 0]
    foothold = float((hip_x - hip_positions[stance, 0]).mean())

    max_height = _compute_max_hip_height(hip_x - foothold, stance_ankle[stance])
    pelvis = replace(unconstrained, foothold=foothold)
    return _limit_hip_height(pelvis, height, max_height)


def _limit_hip_height(pelvis: _Pelvis, height: Doubles, max_height: Doubles) -> _Pelvis:
    """Return the pelvis with its height over one step limited to what both legs can reach."""
    clipped = replace(pelvis, height=_fit_harmonics(np.minimum(height, max_height)))
    # The fitted curve may overshoot the limit, so lower its mean by that much.
    step_phase = np.arange(len(height)) / _CYCLE_SAMPLES
    overshoot = float((clipped.locate(step_phase)[:, 1] - max_height).max())
    lowered_height = clipped.height.copy()
    lowered_height[0] -= max(0.0, overshoot)
    return replace(clipped, height=lowered_height)


def _compute_max_hip_height(hip_x: Doubles, ankle: Doubles) -> Doubles:
    """Return how high the hips can be during one step, given hip and ankle of a leg throughout its stance."""
    hip_ahead = hip_x - ankle[:, 0]
    one_leg_limit = ankle[:, 1] + np.sqrt((_MAX_LEG_STRETCH * (THIGH + SHANK)) ** 2 - hip_ahead**2)
    step_samples = _CYCLE_SAMPLES // 2
    max_height: Doubles = one_leg_limit[:step_samples].copy()
    trailing_leg_limit = one_leg_limit[step_samples:]  # during double support, at the start of the step
    double_support = slice(len(trailing_leg_limit))
    max_height[double_support] = np.minimum(max_height[double_support], trailing_leg_limit)
    return max_height


def _locate_hip(middle: Doubles, phase: Doubles) -> Doubles:
    """Hip joint of the leg whose heel strikes at whole phases: the pelvis rotates with the leg."""
    return np.asarray(middle + _PELVIC_ROTATION * np.stack([np.cos(2 * np.pi * phase), np.zeros_like(phase)], -1))


def _fit_harmonics(values: Doubles, num_harmonics: int = 6) -> npt.NDArray[np.complex128]:
    """Mean and first harmonics of a signal that repeats with each step."""
    terms = np.fft.rfft(values)[: num_harmonics + 1] / len(values)
    terms[1:] *= 2
    return np.asarray(terms)


def _compute_leg(phase: Doubles, reach: float, hips: Doubles, phase_offset: float = 0.0) -> Joints:
    """Return the joints of a leg, given its hip [T, 2]. Its heel strikes ``phase_offset`` after whole phases."""
    pelvis = _compute_pelvis(reach)
    cycle = np.floor(phase)
    cycle_phase = phase - cycle
    ankle_from_hip, tilt = _compute_foot_from_curves(cycle_phase, reach)
    in_swing = cycle_phase >= STANCE

    # The foot, relative to the ankle. During stance, the toes stay on the ground while the heel rises.
    toe_tilt = np.where(in_swing, tilt * smoothstep((cycle_phase - STANCE) / 0.12), np.maximum(tilt, 0.0))
    heel = _rotate_foot_point(-HEEL_BACK, -ANKLE, tilt)
    ball = _rotate_foot_point(BALL, -ANKLE, tilt)
    tip = ball + TOE * np.stack([np.cos(toe_tilt), np.sin(toe_tilt)], -1)

    foothold = np.stack([pelvis.foothold + pelvis.stride * (cycle + phase_offset), np.zeros_like(cycle)], -1)
    stance_ankle = foothold + _compute_stance_ankle(tilt)
    swing_ankle = _compute_swing_ankle(hips + ankle_from_hip, cycle_phase, reach)
    lowest_foot_y = np.minimum(np.minimum(heel[:, 1], ball[:, 1]), tip[:, 1])
    swing_ankle[:, 1] = np.maximum(swing_ankle[:, 1], -lowest_foot_y)  # keep the whole foot above the ground
    ankle = np.where(in_swing[:, None], swing_ankle, stance_ankle)
    return {
        "knee": _solve_knee(hips, ankle),
        "ankle": ankle,
        "heel": ankle + heel,
        "ball": ankle + ball,
        "toe": ankle + tip,
    }


def _compute_swing_ankle(uncorrected_ankle: Doubles, cycle_phase: Doubles, reach: float) -> Doubles:
    """Correct the ankle's path from the angle curves [T, 2], so that the swing begins and ends at the footholds."""
    toe_off_correction = _compute_ankle_correction(STANCE, reach, foothold_shift=0.0)
    heel_strike_correction = _compute_ankle_correction(1.0, reach, foothold_shift=_compute_pelvis(reach).stride)
    swing_fraction = (cycle_phase - STANCE) / (1.0 - STANCE)
    weight = smoothstep(swing_fraction)[:, None]
    ankle: Doubles = uncorrected_ankle + toe_off_correction * (1.0 - weight) + heel_strike_correction * weight
    ankle[:, 1] += _CLEARANCE * np.sin(np.pi * np.clip(swing_fraction, 0.0, 1.0))
    return ankle


def _compute_ankle_correction(phase: float, reach: float, foothold_shift: float) -> Doubles:
    """Return the vector [2] from the ankle according to the angle curves to that of the foot on its foothold."""
    pelvis = _compute_pelvis(reach)
    phases = np.array([phase])
    ankle_from_hip, tilt = _compute_foot_from_curves(phases % 1.0, reach)
    stance_ankle = _compute_stance_ankle(tilt)[0] + [pelvis.foothold + foothold_shift, 0.0]
    return np.asarray(stance_ankle - _locate_hip(pelvis.locate(phases), phases)[0] - ankle_from_hip[0])


def _solve_knee(hips: Doubles, ankle: Doubles) -> Doubles:
    """Where thigh and shank meet, in front of the line from hip to ankle."""
    hip_to_ankle = ankle - hips
    length = np.hypot(hip_to_ankle[:, 0], hip_to_ankle[:, 1])
    stretch = np.maximum(length / (0.9999 * (THIGH + SHANK)), 1.0)  # above 1 only if the ankle is out of reach
    thigh = THIGH * stretch
    shank = SHANK * stretch
    leg_angle = np.arctan2(hip_to_ankle[:, 0], -hip_to_ankle[:, 1])  # of that line, from the vertical
    thigh_to_leg_angle = np.arccos((thigh**2 + length**2 - shank**2) / (2 * thigh * length))  # the law of cosines
    return np.asarray(hips + thigh[:, None] * _point_down(leg_angle + thigh_to_leg_angle))


def _point_up(angle: Doubles) -> Doubles:
    """Unit vector [..., 2] pointing up, inclined forward by an angle."""
    return -_point_down(-angle)


def _compute_trunk_and_head(hips: Doubles, trunk_angle: Doubles, style: GaitStyle) -> Joints:
    """Return the joints from the hips up to the crown. ``trunk_angle`` [T] is the forward inclination in radians."""
    up = _point_up(trunk_angle)
    back = np.stack([-up[:, 1], up[:, 0]], -1)
    shoulders = hips + TRUNK * up
    neck = shoulders + 0.012 * up + 0.3 * style.kyphosis * back
    neck_angle = trunk_angle + np.deg2rad(10.0 + style.slump_deg)
    chin = neck + NECK * _point_up(neck_angle)
    mean_head_angle = np.deg2rad(2.0 + 0.35 * style.lean_deg + 0.6 * style.slump_deg)
    head_angle = mean_head_angle + 0.3 * (trunk_angle - np.deg2rad(style.lean_deg))
    return {
        "hips": hips,
        "waist": hips + 0.3 * TRUNK * up - 0.35 * style.kyphosis * back,
        "thorax": hips + 0.72 * TRUNK * up + style.kyphosis * back,
        "shoulders": shoulders,
        "neck": neck,
        "chin": chin,
        "crown": chin + HEAD * _point_up(head_angle),
    }


def _locate_shoulder(shoulders: Doubles, trunk_angle: Doubles, phase: Doubles, style: GaitStyle) -> Doubles:
    """Shoulder joint on the side whose heel strikes at whole phases: the shoulders rotate against the pelvis."""
    rotation = np.cos(2 * np.pi * phase)[:, None] * np.array([1.0, 0.0])
    amplitude = 0.0 if style.arms_held else 0.02 * style.arm_swing
    return np.asarray(shoulders - 0.018 * _point_up(trunk_angle) - amplitude * rotation)


def _compute_swinging_arm_angles(phase: Doubles, style: GaitStyle) -> tuple[Doubles, Doubles]:
    """Angles of upper arm and forearm from the vertical; an arm swings opposite to the leg on its side."""
    upper = np.deg2rad(_SHOULDER.mean + 0.25 * style.lean_deg + style.arm_swing * _SHOULDER.deviation(phase))
    return upper, upper + np.deg2rad(0.7 * _ELBOW.mean + style.arm_swing * _ELBOW.deviation(phase))


def _compute_held_arm_angles(trunk_angle: Doubles) -> tuple[Doubles, Doubles]:
    """The same angles for an arm held against the trunk, which is inclined by ``trunk_angle``."""
    upper = np.deg2rad(_HELD_UPPER_ARM_DEG) - trunk_angle
    return upper, upper + np.deg2rad(_HELD_FOREARM_DEG)


def _compute_arm(shoulder: Doubles, upper_arm_angle: Doubles, forearm_angle: Doubles) -> Joints:
    """The arm from the shoulder down."""
    elbow = shoulder + UPPER_ARM * _point_down(upper_arm_angle)
    wrist = elbow + FOREARM * _point_down(forearm_angle)
    return {"elbow": elbow, "wrist": wrist, "fingers": wrist + HAND * _point_down(forearm_angle + 0.15)}
