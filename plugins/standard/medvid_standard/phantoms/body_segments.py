"""The shapes of the body segments of a dressed person, seen from the side.

A segment is a bone between two joints, with an outline in front of it and behind it. For example, this thigh tapers
from the hip to the knee, and is covered by trousers::

    BodySegment(start="left_hip", end="left_knee", along=(0.0, 1.0), front=(0.056, 0.033), back=(0.060, 0.030),
                cloths=((_WHOLE_BONE, "trousers"),))
"""

from dataclasses import dataclass

from medvid_standard.phantoms.appearance import PersonAppearance
from medvid_standard.phantoms.walker import TRUNK

_WHOLE_BONE = 9.0  # a position far beyond the end of a bone: the cloth covers all the rest


@dataclass(frozen=True, kw_only=True)
class BodySegment:
    """A bone with an outline.

    Attributes:
        start, end: joints; for limbs from the trunk outward, for the foot from heel to toe.
        along: positions on the bone, 0 at the start and 1 at the end, where the outline is given.
        front, back: distance of the outline from the bone at each of those positions, in body heights.
        cloths: what covers the bone, from start to end: (position where it ends, name of its texture).
        bow: how far the bone itself bends forward at each of those positions.
        detail: "head" if it gets hair and a face; otherwise empty.
    """

    start: str
    end: str
    along: tuple[float, ...]
    front: tuple[float, ...]
    back: tuple[float, ...]
    cloths: tuple[tuple[float, str], ...]
    bow: tuple[float, ...] = ()
    detail: str = ""


def make_arm(appearance: PersonAppearance, side: str) -> tuple[BodySegment, ...]:
    """Upper arm, forearm and hand."""
    has_long_sleeves = appearance.sleeve > 0.5
    slack = 0.004 if has_long_sleeves else 0.0  # of the cloth, in body heights
    upper_arm_cloths: tuple[tuple[float, str], ...]
    forearm_cloths: tuple[tuple[float, str], ...]
    if has_long_sleeves:
        upper_arm_cloths = ((_WHOLE_BONE, "shirt"),)
        forearm_cloths = ((2 * appearance.sleeve - 1.0, "shirt"), (_WHOLE_BONE, "skin"))
    else:
        upper_arm_cloths = ((2 * appearance.sleeve, "shirt"), (_WHOLE_BONE, "skin"))
        forearm_cloths = ((_WHOLE_BONE, "skin"),)
    return (
        BodySegment(
            start=f"{side}_shoulder", end=f"{side}_elbow", along=(0.0, 0.25, 0.6, 1.0),
            front=(0.027, 0.028, 0.025 + slack, 0.020 + slack), back=(0.030, 0.030, 0.025 + slack, 0.021 + slack),
            cloths=upper_arm_cloths,
        ),
        BodySegment(
            start=f"{side}_elbow", end=f"{side}_wrist", along=(0.0, 0.3, 0.7, 1.0),
            front=(0.020 + slack, 0.022 + slack, 0.017 + slack, 0.013 + slack),
            back=(0.021 + slack, 0.021 + slack, 0.016 + slack, 0.013 + slack), cloths=forearm_cloths,
        ),
        BodySegment(
            start=f"{side}_wrist", end=f"{side}_fingers", along=(0.0, 0.3, 0.7, 1.0),
            front=(0.013, 0.021, 0.019, 0.009), back=(0.012, 0.016, 0.014, 0.008), cloths=((_WHOLE_BONE, "skin"),),
        ),
    )  # fmt: skip


def make_leg(appearance: PersonAppearance, side: str) -> tuple[BodySegment, ...]:
    """Thigh, shank, foot and toes."""
    shank_cloths: tuple[tuple[float, str], ...] = ((0.97, "trousers"), (_WHOLE_BONE, "shoes"))
    slack = 0.008
    if appearance.legs < 0.75:  # shorts that end below the knee
        shank_cloths = ((2 * appearance.legs - 1.0, "trousers"), (0.93, "skin"), (_WHOLE_BONE, "shoes"))
        slack = 0.0
    return (
        BodySegment(
            start=f"{side}_hip", end=f"{side}_knee", along=(0.0, 0.2, 0.6, 1.0),
            front=(0.056, 0.056, 0.043, 0.033), back=(0.060, 0.056, 0.041, 0.030), cloths=((_WHOLE_BONE, "trousers"),),
        ),
        BodySegment(
            start=f"{side}_knee", end=f"{side}_ankle", along=(0.0, 0.12, 0.35, 0.7, 1.0),
            front=(0.033, 0.031, 0.026 + slack / 2, 0.021 + slack, 0.018 + slack),
            back=(0.030, 0.032, 0.040, 0.026 + slack, 0.020 + slack), cloths=shank_cloths,
        ),
        BodySegment(
            start=f"{side}_heel", end=f"{side}_ball", along=(0.0, 0.15, 0.4, 0.75, 1.0),
            front=(0.020, 0.044, 0.046, 0.032, 0.024), back=(0.0, 0.0, 0.0, 0.0, 0.0), cloths=((_WHOLE_BONE, "shoes"),),
        ),
        BodySegment(
            start=f"{side}_ball", end=f"{side}_toe", along=(0.0, 0.6, 1.0), front=(0.024, 0.018, 0.010),
            back=(0.0, 0.0, 0.0), cloths=((_WHOLE_BONE, "shoes"),),
        ),
    )  # fmt: skip


def make_trunk(appearance: PersonAppearance, bulge: float) -> tuple[BodySegment, ...]:
    """Neck, trunk and head; the trunk from top to bottom. ``bulge`` is the kyphosis, in body heights."""
    hem_position = 1.0 + appearance.hem / TRUNK
    return (
        BodySegment(
            start="neck", end="chin", along=(0.0, 0.5, 1.0), front=(0.030, 0.026, 0.028), back=(0.034, 0.031, 0.034),
            cloths=((0.1, "shirt"), (_WHOLE_BONE, "skin")),
        ),
        BodySegment(
            start="shoulders", end="hips", along=(0.0, 0.12, 0.3, 0.5, 0.7, 0.88, 1.0, 1.12),
            front=(0.020, 0.046, 0.066, 0.063, 0.058, 0.062, 0.056, 0.044),
            back=(0.030, 0.048, 0.056, 0.050, 0.047, 0.064, 0.073, 0.060),
            bow=(0.0, -0.6 * bulge, -bulge, -0.4 * bulge, 0.5 * bulge, 0.2 * bulge, 0.0, 0.0),
            cloths=((hem_position, "shirt"), (_WHOLE_BONE, "trousers")),
        ),
        BodySegment(
            start="crown", end="chin", along=(0.46, 0.54, 0.60, 0.66, 0.73, 0.78, 0.86, 0.96, 1.0),
            front=(0.060, 0.058, 0.066, 0.069, 0.057, 0.059, 0.055, 0.050, 0.034),
            back=(0.060, 0.060, 0.058, 0.054, 0.048, 0.042, 0.032, 0.020, 0.008),
            cloths=((_WHOLE_BONE, "skin"),), detail="head",
        ),
    )  # fmt: skip
