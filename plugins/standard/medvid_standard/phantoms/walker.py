"""How a person walks, seen from the side: joints in the sagittal plane from the phase of the gait cycle.

Lengths are in body heights, x forward, y up from the ground. The *phase* counts gait cycles (strides): the right heel
strikes the ground at each whole number, and the left heel half a cycle later. Segment lengths: Drillis & Contini
(1966), as in Winter, "Biomechanics and Motor Control of Human Movement", fig. 4.1.

`joints` builds the body from the joint angles of a normal gait (`medvid_standard.phantoms.gait_curves`):

1. The leg that bears the weight carries the pelvis forward (`medvid_standard.phantoms.pelvis`).
2. The legs are fitted between the pelvis and the ground, so that no foot slides (`medvid_standard.phantoms.legs`).
3. Trunk, head and arms are placed on the pelvis, in this module.
"""

from dataclasses import dataclass, replace

import numpy as np

from medvid_standard.phantoms.gait_curves import ELBOW_CURVE, SHOULDER_CURVE, Doubles, Joints, point_down
from medvid_standard.phantoms.legs import compute_leg, compute_standing_leg
from medvid_standard.phantoms.pelvis import compute_pelvis, locate_hip

# Segment lengths, in body heights.
UPPER_ARM = 0.186
FOREARM = 0.146
HAND = 0.075
TRUNK = 0.288
NECK = 0.052
HEAD = 0.13

_HELD_UPPER_ARM_DEG = 35.0  # with the arms held up: the upper arm against the trunk
_HELD_FOREARM_DEG = 140.0  # and the forearm against the upper arm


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
        return compute_pelvis(self.reach).stride


def joints(phase: Doubles, style: GaitStyle) -> Joints:
    """Where the joints are at phases [T]: name → [T, 2] in body heights.

    Names: hips, waist, thorax, shoulders, neck, chin, crown; and prefixed with ``right_`` or ``left_``: shoulder,
    elbow, wrist, fingers, hip, knee, ankle, heel, ball, toe.
    """
    hips = compute_pelvis(style.reach).locate(phase)
    rocking_deg = 1.2 * np.cos(4 * np.pi * (phase - 0.05))  # the trunk rocks once per step, twice per cycle
    trunk_angle = np.deg2rad(style.lean_deg + rocking_deg)
    positions = _compute_trunk_and_head(hips, trunk_angle, style)
    for side, phase_offset in (("right", 0.0), ("left", 0.5)):
        side_phase = phase - phase_offset
        hip = locate_hip(hips, side_phase)
        shoulder = _locate_shoulder(positions["shoulders"], trunk_angle, side_phase, style)
        if style.arms_held:
            arm_angles = _compute_held_arm_angles(trunk_angle)
        else:
            arm_angles = _compute_swinging_arm_angles(side_phase, style)
        side_joints = {
            "shoulder": shoulder,
            "hip": hip,
            **compute_leg(side_phase, style.reach, hip, phase_offset),
            **_compute_arm(shoulder, *arm_angles),
        }
        positions |= {f"{side}_{name}": position for name, position in side_joints.items()}
    return positions


def compute_standing_joints(frames: int, style: GaitStyle) -> Joints:
    """Joints of a person standing still for this many frames, named as in `joints`; x = 0 is at the hips."""
    mid_stance_phase = np.array([0.27])
    positions = joints(mid_stance_phase, replace(style, arm_swing=0.15))
    hips_x = positions["hips"][0, 0]
    positions = {name: position - [hips_x, 0.0] for name, position in positions.items()}
    for side, ankle_x in (("right", 0.02), ("left", -0.03)):
        leg = {"hip": positions["hips"], **compute_standing_leg(positions["hips"], ankle_x)}
        positions |= {f"{side}_{name}": position for name, position in leg.items()}
    return {name: np.repeat(position, frames, axis=0) for name, position in positions.items()}


def _point_up(angle: Doubles) -> Doubles:
    """Unit vector [..., 2] pointing up, inclined forward by an angle."""
    return -point_down(-angle)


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
    upper = np.deg2rad(SHOULDER_CURVE.mean + 0.25 * style.lean_deg + style.arm_swing * SHOULDER_CURVE.deviation(phase))
    return upper, upper + np.deg2rad(0.7 * ELBOW_CURVE.mean + style.arm_swing * ELBOW_CURVE.deviation(phase))


def _compute_held_arm_angles(trunk_angle: Doubles) -> tuple[Doubles, Doubles]:
    """The same angles for an arm held against the trunk, which is inclined by ``trunk_angle``."""
    upper = np.deg2rad(_HELD_UPPER_ARM_DEG) - trunk_angle
    return upper, upper + np.deg2rad(_HELD_FOREARM_DEG)


def _compute_arm(shoulder: Doubles, upper_arm_angle: Doubles, forearm_angle: Doubles) -> Joints:
    """The arm from the shoulder down."""
    elbow = shoulder + UPPER_ARM * point_down(upper_arm_angle)
    wrist = elbow + FOREARM * point_down(forearm_angle)
    return {"elbow": elbow, "wrist": wrist, "fingers": wrist + HAND * point_down(forearm_angle + 0.15)}
