"""A 2D renderer of a dressed person: outlined limbs, shaded as cylinders, with clothes that move with the body.

Every body segment is a bone with an outline in front of and behind it (`BodySegment`). A pixel's position on its
segment determines its shading and texture. Segments are painted from far to near (painter's algorithm).
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.walker import TRUNK, Doubles, Joints

Floats = npt.NDArray[np.float32]
Real = npt.NDArray[np.floating[Any]]
Colour = tuple[float, float, float]

PATTERNS = ("plain", "plain", "rings", "stripes", "checks", "blotches")
_TEXTURE_CELLS = 64  # cells along a side of a cloth texture
_CELLS_PER_METRE = 100.0
_EDGE_BLUR_PX = 1.3  # width of the ramp at an outline: the blur of the lens
_WHOLE_BONE = 9.0  # a position far beyond the end of a bone: the cloth covers all the rest


@dataclass(frozen=True, kw_only=True)
class PersonAppearance:
    """Build and clothes of one person.

    Attributes:
        height_m: body height.
        stout: width of the body relative to a slim one.
        skin, hair, shirt, trousers, shoes: colours in 0 to 1.
        weave: pattern of the shirt, one of `PATTERNS`, and of the trousers.
        accent: second colour of the shirt's pattern.
        sleeve: fraction of the arm that the shirt covers: 0.5 to the elbow, 1 to the wrist.
        legs: fraction of the leg that the trousers cover: 0.5 to the knee, 1 to the foot.
        hem: how far the shirt hangs below the hip joint, in body heights.
        long_hair: whether it reaches the neck.
        seed: random seed of the weave.
    """

    height_m: float
    stout: float
    skin: Colour
    hair: Colour
    shirt: Colour
    accent: Colour
    trousers: Colour
    shoes: Colour
    weave: tuple[str, str]
    sleeve: float
    legs: float
    hem: float
    long_hair: bool
    seed: int


_SKINS = ((0.93, 0.76, 0.65), (0.86, 0.66, 0.53), (0.72, 0.52, 0.39), (0.50, 0.34, 0.25), (0.36, 0.24, 0.18))
_HAIRS = ((0.10, 0.08, 0.07), (0.25, 0.17, 0.11), (0.45, 0.33, 0.20), (0.62, 0.62, 0.62), (0.82, 0.81, 0.79))


def sample_appearance(rng: np.random.Generator, height_m: tuple[float, float] = (1.52, 1.78)) -> PersonAppearance:
    """Sample a person's build and clothes."""
    shirt, accent, trousers = (_sample_cloth_colour(rng) for _ in range(3))
    return PersonAppearance(
        height_m=float(rng.uniform(*height_m)),
        stout=float(rng.uniform(0.92, 1.28)),
        skin=_SKINS[int(rng.integers(len(_SKINS)))],
        hair=_HAIRS[int(rng.integers(len(_HAIRS)))],
        shirt=shirt,
        accent=accent,
        trousers=_scale_colour(trousers, 0.75),
        shoes=_scale_colour(_sample_cloth_colour(rng), float(rng.uniform(0.4, 1.1))),
        weave=(str(rng.choice(PATTERNS)), str(rng.choice(("plain", "plain", "plain", "blotches")))),
        sleeve=float(rng.choice((0.42, 0.5, 1.0, 1.0))),
        legs=float(rng.choice((0.56, 1.0, 1.0, 1.0))),
        hem=float(rng.uniform(0.0, 0.05)),
        long_hair=bool(rng.random() < 0.4),
        seed=int(rng.integers(2**31)),
    )


def _sample_cloth_colour(rng: np.random.Generator) -> Colour:
    """A dyed colour: any hue, mostly muted, from nearly black to white."""
    hue = rng.uniform(0, 6)
    value = rng.uniform(0.15, 0.95)
    saturation = rng.beta(1.3, 1.8)
    wheel = np.clip(np.abs(np.mod(hue + np.array([0.0, 4.0, 2.0]), 6.0) - 3.0) - 1.0, 0.0, 1.0)
    red, green, blue = value * (1.0 - saturation * (1.0 - wheel))
    return float(red), float(green), float(blue)


def _scale_colour(colour: Colour, factor: float) -> Colour:
    red, green, blue = (min(1.0, factor * channel) for channel in colour)
    return red, green, blue


def make_cloth_texture(pattern: str, colour: Colour, accent: Colour, rng: np.random.Generator) -> Floats:
    """One repeat of a cloth [64, 64, 3], one cell per centimetre; rows run along a limb, columns around it."""
    rows, columns = np.indices((_TEXTURE_CELLS, _TEXTURE_CELLS)) / _TEXTURE_CELLS
    count = int(rng.integers(6, 11))
    rings = 0.5 + 0.5 * np.tanh(3.0 * np.sin(2 * np.pi * count * rows))
    stripes = 0.5 + 0.5 * np.tanh(3.0 * np.sin(2 * np.pi * count * columns))
    noise = _sample_smooth_noise(rng, 5)
    accent_weight = {
        "plain": np.zeros_like(rows),
        "rings": rings,
        "stripes": stripes,
        "checks": 0.5 * (rings + stripes),
        "blotches": 0.5 + 0.5 * np.tanh(2.0 * noise),
    }[pattern]
    cloth = np.asarray(colour) + accent_weight[..., None] * (np.asarray(accent) - np.asarray(colour))
    return np.asarray(cloth * (1.0 + 0.06 * _sample_smooth_noise(rng, 9)[..., None]), dtype=np.float32)


def _sample_smooth_noise(rng: np.random.Generator, waves: int) -> Doubles:
    """Smooth periodic noise of unit power [64, 64], with up to this many waves per side."""
    k = np.fft.fftfreq(_TEXTURE_CELLS, 1.0 / _TEXTURE_CELLS)
    low_pass = np.exp(-0.5 * (k[:, None] ** 2 + k**2) / (0.5 * waves) ** 2)
    field = np.fft.ifft2(np.fft.fft2(rng.standard_normal((_TEXTURE_CELLS, _TEXTURE_CELLS))) * low_pass).real
    return np.asarray(field / field.std())


@dataclass(frozen=True, kw_only=True)
class BodySegment:
    """A bone with an outline.

    Attributes:
        start, end: joints; for limbs from the trunk outward, for the foot from heel to toe.
        along: positions on the bone, 0 at the start and 1 at the end, where the outline is given.
        front, back: distance of the outline from the bone at each of those positions, in body heights.
        cloths: what covers the bone, from start to end: (position where it ends, key of `Figure.cloths`).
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


def _make_arm(appearance: PersonAppearance, side: str) -> tuple[BodySegment, ...]:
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


def _make_leg(appearance: PersonAppearance, side: str) -> tuple[BodySegment, ...]:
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


def _make_trunk(appearance: PersonAppearance, bulge: float) -> tuple[BodySegment, ...]:
    """Neck, trunk and head; the trunk from top to bottom."""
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


class _BoneCoordinates(NamedTuple):
    """The pixels of a box in the coordinates of a body segment; each array is [h, w].

    Attributes:
        along: the position along the bone, 0 at its start and 1 at its end.
        along_px: the same in pixels.
        across_px: the distance from the bone in pixels, positive to the front.
        lateral: the same relative to the outline, -1 at the back and 1 at the front.
        outside_px: the distance outside the outline in pixels, negative inside.
    """

    along: Real
    along_px: Real
    across_px: Real
    lateral: Real
    outside_px: Real


class Figure:
    """A person ready to be painted at one scale.

    Args:
        looks: build and clothes.
        bulge: how far the thorax bulges backward, in body heights.
        scale: pixels per metre.
        direction: 1 walks to the right of the image, -1 to the left.
    """

    def __init__(self, looks: PersonAppearance, bulge: float, scale: float, direction: int) -> None:
        self.looks = looks
        self.scale = scale
        self.direction = direction
        rng = np.random.default_rng(looks.seed)
        self.cloths = {
            "shirt": make_cloth_texture(looks.weave[0], looks.shirt, looks.accent, rng),
            "trousers": make_cloth_texture(looks.weave[1], looks.trousers, _scale_colour(looks.trousers, 0.6), rng),
            "shoes": make_cloth_texture("plain", looks.shoes, looks.shoes, rng),
            "skin": make_cloth_texture("plain", looks.skin, looks.skin, rng),
        }
        near, far = ("right", "left") if direction > 0 else ("left", "right")
        neck, trunk, head = _make_trunk(looks, bulge)
        # Each segment with its brightness, from far to near: far limbs are in the shadow of the body.
        self.segments = (
            *((segment, 0.70) for segment in _make_arm(looks, far)),
            *((segment, 0.74) for segment in reversed(_make_leg(looks, far))),
            (neck, 0.9),
            *((segment, 1.0) for segment in reversed(_make_leg(looks, near))),
            (trunk, 1.0),
            (head, 1.0),
            *((segment, 1.04) for segment in _make_arm(looks, near)),
        )

    def paint(self, canvas: Floats, coverage: Floats, joints_px: Joints, frame: int) -> None:
        """Paint one frame over ``canvas`` [H, W, 3] in 0 to 1, and add its coverage to ``coverage`` [H, W].

        ``joints_px``: joints in pixels (column, row) [T, 2].
        """
        for segment, brightness in self.segments:
            self._paint_segment(
                canvas, coverage, segment, brightness, joints_px[segment.start][frame], joints_px[segment.end][frame]
            )

    def _paint_segment(
        self, canvas: Floats, coverage: Floats, segment: BodySegment, brightness: float, start: Doubles, end: Doubles
    ) -> None:
        """Alpha-blend one body segment, between two joints in pixels, into its bounding box on the canvas."""
        height_px = self.scale * self.looks.height_m
        widens_with_build = segment.detail != "head" and "heel" not in segment.start
        width_scale = height_px * (self.looks.stout if widens_with_build else 1.0)
        row_slice, column_slice = _find_bounding_box(segment, width_scale, start, end)
        window = canvas[row_slice, column_slice]
        if window.size == 0:
            return

        # The offsets of the pixel centres from the start of the bone, and the bone's unit vector.
        dy = np.arange(window.shape[0], dtype=np.float32)[:, None] + np.float32(row_slice.start + 0.5 - start[1])
        dx = np.arange(window.shape[1], dtype=np.float32) + np.float32(column_slice.start + 0.5 - start[0])
        length_px = max(float(np.hypot(*(end - start))), 1e-3)
        ux, uy = (np.float32(component) for component in (end - start) / length_px)
        along = (dx * ux + dy * uy) / np.float32(length_px)
        across_px = np.float32(self.direction) * (dx * uy - dy * ux)
        pixels = _locate_on_segment(segment, along, across_px, length_px, width_scale)

        alpha = np.clip(0.5 - pixels.outside_px / _EDGE_BLUR_PX, 0.0, 1.0).astype(np.float32)
        # Shade it like a cylinder that is lit from above and ahead: darker towards the outline.
        lateral = pixels.lateral
        shade = brightness * (0.66 + 0.34 * np.sqrt(1.0 - 0.92 * lateral**2) + 0.06 * lateral * (uy + 0.3))
        colour = self._look_up_colour(segment, pixels) * shade[..., None]
        window += (colour.astype(np.float32) - window) * alpha[..., None]
        window_coverage = coverage[row_slice, column_slice]
        window_coverage += (1.0 - window_coverage) * alpha

    def _look_up_colour(self, segment: BodySegment, pixels: _BoneCoordinates) -> Floats:
        """Return the unshaded colour of each pixel of a segment [..., 3], blending where two cloths meet."""
        cells_per_px = _CELLS_PER_METRE / self.scale
        row = np.floor(cells_per_px * pixels.along_px).astype(np.int64) % _TEXTURE_CELLS
        column = np.floor(cells_per_px * pixels.across_px).astype(np.int64) % _TEXTURE_CELLS
        (border, first_cloth), *later_cloths = segment.cloths
        colour: Floats = self.cloths[first_cloth][row, column]
        for next_border, cloth in later_cloths:
            weight = np.clip((pixels.along - border) * 24.0 + 0.5, 0.0, 1.0)[..., None]
            colour = colour + (self.cloths[cloth][row, column] - colour) * weight
            border = next_border
        return self._add_face(colour, pixels.along, pixels.lateral) if segment.detail == "head" else colour

    def _add_face(self, colour: Floats, along: Real, lateral: Real) -> Floats:
        """Add hair, ear, eye, brow and mouth to a head in profile. ``along`` is 0 at the crown and 1 at the chin."""
        appearance = self.looks
        hairline = np.where(along < 0.34, 0.95 - 1.1 * np.maximum(along - 0.12, 0.0), 0.12 - 1.1 * (along - 0.34))
        hairline = np.where(along > (1.2 if appearance.long_hair else 0.66), -2.0, np.maximum(hairline, -0.22))
        hair = np.clip((hairline - lateral) * 5.0, 0.0, 1.0)
        # Each feature is a Gaussian blob.
        ear = np.exp(-(((along - 0.56) / 0.08) ** 2) - ((lateral + 0.02) / 0.13) ** 2) * 1.3
        eye = np.exp(-(((along - 0.5) / 0.035) ** 2) - ((lateral - 0.68) / 0.11) ** 2)
        brow = np.exp(-(((along - 0.42) / 0.025) ** 2) - ((lateral - 0.7) / 0.18) ** 2)
        mouth = np.exp(-(((along - 0.83) / 0.025) ** 2) - ((lateral - 0.85) / 0.16) ** 2)
        with_hair = colour + (np.asarray(appearance.hair) - colour) * hair[..., None]
        face = with_hair + (0.88 * np.asarray(appearance.skin) - with_hair) * np.clip(ear, 0.0, 1.0)[..., None]
        brightness = 1.0 - 0.8 * eye - 0.4 * brow - 0.45 * mouth
        return np.asarray(face * brightness[..., None], dtype=np.float32)


def _find_bounding_box(segment: BodySegment, width_scale: float, start: Doubles, end: Doubles) -> tuple[slice, slice]:
    """Return the rows and columns that a segment may cover. ``width_scale`` converts its outline to pixels."""
    max_width = max(*segment.front, *segment.back) + max(map(abs, segment.bow), default=0.0)
    margin_px = width_scale * max_width + 2.0
    left, top = np.minimum(start, end) - margin_px
    right, bottom = np.maximum(start, end) + margin_px
    return slice(max(int(top), 0), int(bottom) + 1), slice(max(int(left), 0), int(right) + 1)


def _locate_on_segment(
    segment: BodySegment, along: Real, across_px: Real, length_px: float, width_scale: float
) -> _BoneCoordinates:
    """Relate pixels to a segment's outline, given their positions along and across the straight bone."""
    nearest_along = np.clip(along, segment.along[0], segment.along[-1])
    bow_px = np.interp(nearest_along, segment.along, segment.bow) * width_scale if segment.bow else 0.0
    across_px = across_px - bow_px
    width_px = width_scale * np.where(
        across_px > 0,
        np.interp(nearest_along, segment.along, segment.front),
        np.interp(nearest_along, segment.along, segment.back),
    )
    beyond_end_px = (along - nearest_along) * length_px
    return _BoneCoordinates(
        along=along,
        along_px=along * length_px,
        across_px=across_px,
        lateral=np.clip(across_px / np.maximum(width_px, 1e-3), -1.0, 1.0),
        outside_px=np.hypot(across_px, beyond_end_px) - width_px,
    )


def project_joints(
    joints: Joints, height_m: float, scale: float, direction: int, origin: tuple[float, float]
) -> Joints:
    """Turn joints in body heights [T, 2] into pixels (column, row); ``origin``: pixel of x = 0 on the ground.

    The far foot is a little higher in the image, as the camera looks down on the floor.
    """
    far = "left" if direction > 0 else "right"
    raised = {f"{far}_{name}": 0.014 for name in ("ankle", "heel", "ball", "toe")} | {f"{far}_knee": 0.006}
    height_px = scale * height_m
    origin_column, ground_row = origin
    projected = {}
    for name, position in joints.items():
        columns = origin_column + direction * height_px * position[:, 0]
        rows = ground_row - height_px * (position[:, 1] + raised.get(name, 0.0))
        projected[name] = np.stack([columns, rows], -1)
    return projected
