"""The indices of the body's joint pairs in `JOINTS`, and body measurements. Each pair is left, then right."""

import numpy as np

from medvid_core.arrays import Array

SIDES = ("left", "right")
SHOULDERS, HIPS, KNEES, ANKLES, HEELS, TOES = (slice(left, left + 2) for left in (1, 7, 9, 11, 13, 15))


def measure_distance(joints: Array, first_pair: slice, second_pair: slice) -> Array:
    """Return the distance between two kinds of joint [...,17,2] on each side, [...,2]."""
    return np.asarray(np.linalg.norm(joints[..., first_pair, :] - joints[..., second_pair, :], axis=-1))


def measure_height(joints: Array) -> Array:
    """Return the height of a person from the trunk and the longer leg, which are 78 % of it (Winter 2009)."""
    legs = measure_distance(joints, HIPS, KNEES) + measure_distance(joints, KNEES, ANKLES)
    return np.asarray((measure_distance(joints, SHOULDERS, HIPS).mean(-1) + legs.max(-1)) / 0.78)
