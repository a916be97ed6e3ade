"""The joint angles of a normal gait, and the position of the foot that follows from them.

Lengths are in body heights, x forward, y up from the ground. The *phase* counts gait cycles (strides): a heel strikes
the ground at each whole number. ``reach`` is a factor on the swing of the hip, which sets the step length.

The angles are Fourier series written for this phantom from the normative curves of natural cadence (Winter, "The
Biomechanics and Motor Control of Human Gait", 1991; arms: Murray et al., 1967, "Patterns of sagittal rotation of the
upper limbs in walking"). They are approximate. The hip angle is measured from the vertical.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Doubles = npt.NDArray[np.float64]
Joints = dict[str, Doubles]

# Segment lengths, in body heights (Drillis & Contini 1966).
THIGH = 0.245
SHANK = 0.246
ANKLE_HEIGHT = 0.039  # above the sole
ANKLE_TO_HEEL = 0.038  # along the sole
ANKLE_TO_BALL = 0.075
BALL_TO_TIP = 0.045

STANCE = 0.62  # fraction of the cycle in which a foot is on the ground
DOUBLE_SUPPORT = STANCE - 0.5  # fraction at its beginning with both feet on the ground
_FLAT_DEG = 5.0  # the sole lies flat if the curves tilt it by less


@dataclass(frozen=True)
class AngleCurve:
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
HIP_CURVE = AngleCurve(9.0, ((19.0, -2.6), (-4.2, -2.1), (-0.2, 1.4)))
KNEE_CURVE = AngleCurve(23.6, ((-3.6, -20.1), (-15.1, 8.0), (-0.3, 3.9), (-0.5, 0.7)))
ANKLE_CURVE = AngleCurve(2.6, ((-0.7, 5.9), (0.7, -7.2), (-3.2, 1.4), (2.6, -0.7), (-0.4, -1.0)))
SHOULDER_CURVE = AngleCurve(-5.0, ((-19.0, 0.0), (1.5, -1.0)))
ELBOW_CURVE = AngleCurve(30.0, ((-11.0, -4.0), (2.0, 0.0)))


def leg_angles(phase: Doubles, reach: float = 1.0) -> tuple[Doubles, Doubles, Doubles]:
    """Hip flexion, knee flexion and ankle dorsiflexion in degrees, according to the curves."""
    knee = np.maximum(KNEE_CURVE.mean + KNEE_CURVE.deviation(phase), 0.0)
    return HIP_CURVE.mean + reach * HIP_CURVE.deviation(phase), knee, ANKLE_CURVE.mean + ANKLE_CURVE.deviation(phase)


def compute_foot_from_curves(phase: Doubles, reach: float) -> tuple[Doubles, Doubles]:
    """Ankle seen from the hip [..., 2], and the tilt of the foot in radians (toes up), according to the curves."""
    hip, knee, ankle = (np.deg2rad(angle) for angle in leg_angles(phase, reach))
    ankle_position = THIGH * point_down(hip) + SHANK * point_down(hip - knee)
    tilt = hip - knee + ankle
    tilt_beyond_flat = np.maximum(np.abs(tilt) - np.deg2rad(_FLAT_DEG), 0.0)
    return ankle_position, np.sign(tilt) * tilt_beyond_flat


def point_down(angle: Doubles) -> Doubles:
    """Unit vector [..., 2] pointing down, rotated forward by an angle."""
    return np.stack([np.sin(angle), -np.cos(angle)], -1)


def rotate_foot_point(x: float | Doubles, y: float, tilt: Doubles) -> Doubles:
    """A point of the foot, rotated about the ankle [..., 2]."""
    return np.stack([x * np.cos(tilt) - y * np.sin(tilt), x * np.sin(tilt) + y * np.cos(tilt)], -1)


def compute_stance_ankle(tilt: Doubles) -> Doubles:
    """Return the ankle [..., 2] of a foot on the ground, which rolls about its heel (toes up) or its ball (heel up).

    The origin is the foothold: the point of the ground below the ankle while the foot lies flat.
    """
    pivot_x = np.where(tilt > 0, -ANKLE_TO_HEEL, ANKLE_TO_BALL)
    pivot = np.stack([pivot_x, np.zeros_like(tilt)], -1)
    return np.asarray(pivot - rotate_foot_point(pivot_x, -ANKLE_HEIGHT, tilt))
