"""The path of a walker's pelvis, which the leg that bears the weight carries forward.

Lengths are in body heights, x forward, y up from the ground. The *phase* counts gait cycles (strides): a heel strikes
the ground at each whole number. ``reach`` is a factor on the swing of the hip, which sets the step length.

A cycle has two steps. A step begins with *double support*, in which the weight shifts from the *trailing* leg to the
*leading* leg, whose heel has just struck. A *foothold* is the point of the ground below the ankle of a flat foot.
"""

import functools
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.gait_curves import (
    DOUBLE_SUPPORT,
    SHANK,
    STANCE,
    THIGH,
    Doubles,
    compute_foot_from_curves,
    compute_stance_ankle,
)
from medvid_standard.phantoms.heart import smoothstep

_SWAY_DAMPING = 0.5  # the trunk advances more evenly than the legs alone would carry it
_MAX_LEG_STRETCH = 1.01  # how much longer a leg may look at heel strike: a side view does not show the pelvis tilting
_PELVIC_ROTATION = 0.014  # motion of each hip joint forward and back as the pelvis rotates
_CYCLE_SAMPLES = 240  # samples of the cycle at which the motion of the pelvis is computed; even
_STEP_SAMPLES = _CYCLE_SAMPLES // 2


@dataclass(frozen=True)
class PelvisPath:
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
def compute_pelvis(reach: float) -> PelvisPath:
    """Compute how the weight-bearing leg carries the hips; in double support the weight shifts between the legs."""
    phase = np.arange(_CYCLE_SAMPLES) / _CYCLE_SAMPLES
    ankle_from_hip, tilt = compute_foot_from_curves(phase, reach)
    stance_ankle = compute_stance_ankle(tilt)
    hip_from_foothold = stance_ankle - ankle_from_hip  # where one leg alone would put the hip, [samples, 2]

    # The motion during one step. The speed is in body heights per cycle, so its mean is the length of a stride.
    forward_speed = _blend_legs(np.gradient(hip_from_foothold[:, 0]) * _CYCLE_SAMPLES)
    stride = float(forward_speed.mean())
    sway = _SWAY_DAMPING * np.cumsum(forward_speed - stride) / _CYCLE_SAMPLES
    height = _blend_legs(hip_from_foothold[:, 1])
    unconstrained = PelvisPath(stride=stride, sway=_fit_harmonics(sway), height=_fit_harmonics(height), foothold=0.0)

    # Put the foothold where it fits the path of the hip best, on average over the stance.
    stance = slice(int(STANCE * _CYCLE_SAMPLES))
    hip_x = locate_hip(unconstrained.locate(phase), phase)[stance, 0]
    foothold = float((hip_x - hip_from_foothold[stance, 0]).mean())

    max_height = _compute_max_hip_height(hip_x - foothold, stance_ankle[stance])
    pelvis = replace(unconstrained, foothold=foothold)
    return _limit_hip_height(pelvis, height, max_height)


def _blend_legs(values: Doubles) -> Doubles:
    """Turn what one leg gives over a whole cycle into what both legs give over one step, by the weight that each bears.

    During a step, the leading leg is in the first half of its cycle, and the trailing leg in the second.
    """
    step_phase = np.arange(_STEP_SAMPLES) / _CYCLE_SAMPLES
    leading_weight = smoothstep(step_phase / DOUBLE_SUPPORT)
    return np.asarray(leading_weight * values[:_STEP_SAMPLES] + (1 - leading_weight) * values[_STEP_SAMPLES:])


def _limit_hip_height(pelvis: PelvisPath, height: Doubles, max_height: Doubles) -> PelvisPath:
    """Return the pelvis with its height over one step limited to what both legs can reach."""
    clipped = replace(pelvis, height=_fit_harmonics(np.minimum(height, max_height)))
    # The fitted curve may overshoot the limit, so lower its mean by that much.
    step_phase = np.arange(len(height)) / _CYCLE_SAMPLES
    overshoot = float((clipped.locate(step_phase)[:, 1] - max_height).max())
    lowered_height = clipped.height.copy()
    lowered_height[0] -= max(0.0, overshoot)  # coefficient 0 is the mean
    return replace(clipped, height=lowered_height)


def _compute_max_hip_height(hip_x: Doubles, ankle: Doubles) -> Doubles:
    """Return how high the hips can be during one step, given hip and ankle of a leg throughout its stance."""
    hip_ahead = hip_x - ankle[:, 0]
    one_leg_limit = ankle[:, 1] + np.sqrt((_MAX_LEG_STRETCH * (THIGH + SHANK)) ** 2 - hip_ahead**2)
    max_height: Doubles = one_leg_limit[:_STEP_SAMPLES].copy()
    trailing_leg_limit = one_leg_limit[_STEP_SAMPLES:]  # during double support, at the start of the step
    double_support = slice(len(trailing_leg_limit))
    max_height[double_support] = np.minimum(max_height[double_support], trailing_leg_limit)
    return max_height


def locate_hip(middle: Doubles, phase: Doubles) -> Doubles:
    """Hip joint of the leg whose heel strikes at whole phases: the pelvis rotates with the leg."""
    return np.asarray(middle + _PELVIC_ROTATION * np.stack([np.cos(2 * np.pi * phase), np.zeros_like(phase)], -1))


def _fit_harmonics(values: Doubles, num_harmonics: int = 6) -> npt.NDArray[np.complex128]:
    """Mean and first harmonics of a signal that repeats with each step."""
    terms = np.fft.rfft(values)[: num_harmonics + 1] / len(values)
    terms[1:] *= 2  # each harmonic also stands for its negative frequency
    return np.asarray(terms)
